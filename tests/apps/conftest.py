"""A new cluster for each application."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.apps.trial import Trial
from tests.integration.cluster import Cluster
from tests.integration.conftest import cluster, pytest_runtest_makereport  # noqa: F401 (pytest finds them)


@pytest.fixture
def trial(cluster: Cluster, request: pytest.FixtureRequest) -> Iterator[Trial]:  # noqa: F811 (a fixture)
    """A trial on the standalone port, unless the test has the mark `on_both_ports`."""
    made = Trial(cluster, is_cluster=getattr(request, "param", "") == "cluster")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("APP_URL", made.url)
        patch.setenv("APP_JOURNAL", str(made.journal))
        yield made
    made.close()
