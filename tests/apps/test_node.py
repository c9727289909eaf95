"""Clients and applications for Node.js."""

from __future__ import annotations

import re
from pathlib import Path
from queue import SimpleQueue
from subprocess import PIPE

import pytest
from redis import Redis, exceptions

from tests.apps.trial import CLIENTS, KILLS, Trial, on_both_ports
from tests.certificates import Authority
from tests.integration.cluster import CHECKOUT, Cluster
from tests.integration.programs import run

LEADER_LOST = re.compile("ECONN|EPIPE|closed|offline|redirections|MOVED|CLUSTERDOWN|TRYAGAIN")

pytestmark = pytest.mark.needs_tool("node")


def run_program(trial: Trial, name: str, *arguments: str) -> None:
    """Run the steps in several copies of a program, which reads numbers and prints outcomes."""
    idle = SimpleQueue()
    for _ in range(CLIENTS):
        idle.put(trial.start("node", f"tests/apps/{name}", *arguments, stdin=PIPE, stdout=PIPE))

    def step(number: int) -> None:
        process = idle.get()
        print(number, file=process.stdin, flush=True)
        outcome = process.stdout.readline()
        idle.put(process)
        if outcome != "ok\n":
            raise (exceptions.ConnectionError if LEADER_LOST.search(outcome) else exceptions.ResponseError)(
                outcome
            )

    trial.run(step)


@pytest.mark.parametrize("library", ["ioredis", "node-redis"])
@on_both_ports
def test_client(trial: Trial, library: str) -> None:
    """Each step uses MULTI, BLPOP and a script."""
    run_program(trial, "client.js", library, "cluster" if trial.is_cluster else "standalone", str(trial.port))
    # ioredis repeats the requests that were in flight on a lost connection.
    repeats_max = KILLS * CLIENTS if trial.is_cluster and library == "ioredis" else 0
    for key in ("{a}sent", "{a}done"):
        trial.check_once(Redis(port=trial.node.standalone_port).lrange(key, 0, -1), repeats_max=repeats_max)


@pytest.mark.parametrize("name", ["bullmq", "socket.io", "socket.io-streams"])
def test_application(trial: Trial, name: str) -> None:
    run_program(trial, "applications.js", name)
    trial.check_once(trial.jobs_done())


def test_ioredis_over_tls(tmp_path: Path) -> None:
    ca = Authority(tmp_path)
    with Cluster(tmp_path, settings=ca.cluster_settings(), tls=ca.client("app")) as cluster:
        cluster.start_and_wait()
        node = cluster.followers()[0]
        assert (
            run("node", CHECKOUT / "tests/apps/tls.js", tmp_path, node.port, node.standalone_port)
            == "OK hello\n"
        )
