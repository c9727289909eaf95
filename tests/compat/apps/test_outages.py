"""Applications recover from a temporary loss of quorum."""

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.compat.apps.application import LIBRARIES, Application, ask
from tests.compat.apps.servers import RaftkvServers, load_balancer, running_raftkv
from tests.support.effort import by_effort
from tests.support.waiting import wait_until
from tests.support.wire import LOOPBACK

OUTAGE_SECONDS = 30


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[RaftkvServers]:
    with running_raftkv(tmp_path) as running:
        yield running


def run_job(application: Application, library: str, number: int) -> None:
    """Run a job from a new producer, because only the workers are under test."""
    name = f"{library} at {application.url}"
    assert ask(application.start_producer(library), number) == "ok", name
    wait_until(lambda: number in application.jobs_done() or application.ended(), f"job of {name}")
    assert application.ended() == [], name


@pytest.mark.needs_tool("node")
@pytest.mark.needs_tool("sidekiq")
def test_idle_workers_survive_a_temporary_loss_of_quorum(servers: RaftkvServers, tmp_path: Path) -> None:
    """Each library has a worker behind a load balancer. Release runs add one that uses Sentinel."""
    sentinels = [(LOOPBACK, each) for each in servers.sentinel_ports.values()]
    with load_balancer(servers.cluster.nodes) as port, contextlib.ExitStack() as stack:
        ways = {"standalone": {"port": port}, "Sentinel": {"sentinels": sentinels}}
        applications = {}
        for library in LIBRARIES:
            for way in by_effort(ci=["standalone"], release=list(ways)):
                application = stack.enter_context(Application(tmp_path, db=len(applications), **ways[way]))
                application.start_worker(library)
                # Workers that start together can starve the relay between the nodes, and cause an outage.
                run_job(application, library, 1)
                applications[library, way] = application
        servers.network.isolate(1)
        servers.network.isolate(2)
        time.sleep(OUTAGE_SECONDS)
        assert servers.cluster.leader() is None
        servers.network.restore()
        servers.cluster.wait_until_healthy()
        for (library, _), application in applications.items():
            run_job(application, library, 2)
        assert {name: each.ended() for name, each in applications.items() if each.ended()} == {}
