"""The job queues of `make bench`."""

from __future__ import annotations

import pytest

from benchmarks import jobs
from tests.support.cluster import Cluster


@pytest.mark.parametrize("library", [pytest.param("BullMQ", marks=pytest.mark.needs_tool("node")), "Celery"])
def test_jobs_are_completed_and_timed(cluster: Cluster, library: str) -> None:
    with jobs.warmed_up(library, cluster.wait_for_leader().standalone_port, seconds=0.1) as clients:
        before = clients.cpu_seconds()
        assert clients.run().count >= 10
        assert clients.cpu_seconds() > before
