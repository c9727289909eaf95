"""The clients of Node.js. Each step of `client.js` uses MULTI, BLPOP and a script."""

from __future__ import annotations

import re
from queue import SimpleQueue
from subprocess import PIPE

import pytest
from redis import Redis, exceptions

from tests.apps.trial import CLIENTS, KILLS, Trial, on_both_ports

LEADER_LOST = re.compile("ECONN|EPIPE|closed|offline|redirections|MOVED|CLUSTERDOWN|TRYAGAIN")


@pytest.mark.needs_tool("node")
@pytest.mark.parametrize("library", ["ioredis", "node-redis"])
@on_both_ports
def test_client(trial: Trial, library: str) -> None:
    arguments = (library, "cluster" if trial.is_cluster else "standalone", str(trial.port))
    idle = SimpleQueue()
    for _ in range(CLIENTS):
        idle.put(trial.start("node", "tests/apps/client.js", *arguments, stdin=PIPE, stdout=PIPE))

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
    # ioredis repeats the requests that were in flight on a lost connection.
    repeats_max = KILLS * CLIENTS if trial.is_cluster and library == "ioredis" else 0
    for key in ("{a}sent", "{a}done"):
        trial.check_once(Redis(port=trial.node.standalone_port).lrange(key, 0, -1), repeats_max=repeats_max)
