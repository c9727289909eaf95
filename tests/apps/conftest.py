"""A new cluster for each application."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.apps.trial import Trial
from tests.integration.cluster import Cluster
from tests.integration.conftest import pytest_runtest_makereport  # noqa: F401 (pytest finds it)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A long election timeout keeps the last node a follower. Of five nodes, three can elect without it."""
    with Cluster(tmp_path, node_count=5) as running:
        file = running.nodes[-1].directory / "node.toml"
        file.write_text("election_timeout_ms = 4000\nleader_wait_ms = 4000\n" + file.read_text())
        running.start_and_wait()
        running.wait_for(lambda: running.nodes[-1].raft().get("raft_num_voting_nodes") == "5", "five voters")
        yield running


@pytest.fixture
def trial(cluster: Cluster, request: pytest.FixtureRequest) -> Iterator[Trial]:
    """A trial on the standalone port, unless the test has the mark `on_both_ports`."""
    made = Trial(cluster, is_cluster=getattr(request, "param", "") == "cluster")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("APP_URL", made.url)
        patch.setenv("APP_JOURNAL", str(made.journal))
        yield made
    made.close()
