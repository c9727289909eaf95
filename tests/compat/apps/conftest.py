"""A new cluster with default settings for each application."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.compat.apps.trial import Trial
from tests.integration.conftest import cluster, pytest_runtest_makereport  # noqa: F401 (pytest finds them)
from tests.support.cluster import Cluster


@pytest.fixture
def trial(cluster: Cluster, request: pytest.FixtureRequest) -> Iterator[Trial]:  # noqa: F811 (the fixture)
    """A trial on the standalone port, unless the test is marked `on_both_ports`."""
    is_cluster = getattr(request, "param", "") == "cluster"
    with Trial(cluster, is_cluster=is_cluster) as made, pytest.MonkeyPatch.context() as patch:
        for name, value in made.environment.items():
            patch.setenv(name, value)
        yield made
