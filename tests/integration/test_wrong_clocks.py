"""Real nodes whose time of day jumps, with default settings."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.robustness.chaos.clocks import JumpingClocks, cluster_lead_seconds
from tests.support.cli import raftkv
from tests.support.cluster import Cluster, NodeProcess
from tests.support.effort import by_effort
from tests.support.waiting import wait_until

pytestmark = pytest.mark.needs_tool("gcc")

DAY = 86_400


@contextmanager
def running(directory: Path, node_count: int) -> Iterator[tuple[Cluster, JumpingClocks]]:
    clocks = JumpingClocks(directory)
    with Cluster(directory, node_count=node_count) as cluster:
        for node in cluster.nodes:
            node.environment = clocks.environment(node.node_id)
        cluster.start_and_wait()
        yield cluster, clocks


def set_clocks(clocks: JumpingClocks, nodes: Sequence[NodeProcess], seconds: int) -> None:
    for node in nodes:
        clocks.jump(node.node_id, seconds=seconds)

    def has_jumped(node: NodeProcess) -> bool:
        return abs(int(node.ask("TIME")[0]) - time.time() - seconds) < DAY / 2

    wait_until(lambda: all(map(has_jumped, nodes)), "the clocks to jump")


def wait_for_status(node: NodeProcess, text: str) -> None:
    wait_until(lambda: text in raftkv("status", "--port", str(node.port), cwd=node.directory).stdout, text)


def require_right_time(leader: NodeProcess) -> None:
    """An hour from now is in the future, so only one client gets a lock."""
    in_an_hour = int(time.time()) + 3600
    assert leader.ask("SET", "lock", "a", "NX", "EXAT", in_an_hour) == b"OK"
    assert leader.ask("SET", "lock", "b", "NX", "EXAT", in_an_hour) is None
    assert leader.ask("DEL", "lock") == 1
    assert cluster_lead_seconds(leader) == 0


def test_a_wrong_clock_of_the_leader_is_reported_and_has_no_effect(tmp_path: Path) -> None:
    with running(tmp_path, 3) as (cluster, clocks):
        leader = cluster.wait_for_leader()
        assert leader.ask("SET", "session", "v", "EX", 3600) == b"OK"
        set_clocks(clocks, [leader], DAY)
        require_right_time(cluster.wait_for_leader())
        wait_for_status(leader, "+86400")
        warning = f"the clock of node {leader.node_id} is 86400.0 s ahead of those of the majority"
        assert any(warning in node.log_text() for node in cluster.nodes)
        set_clocks(clocks, [leader], 0)
        require_right_time(cluster.wait_for_leader())
        assert cluster.wait_for_leader().ask("GET", "session") == b"v"


@pytest.mark.parametrize("node_count", by_effort(ci=[3], release=[1, 3]))
def test_the_time_can_be_set_back_after_all_clocks_were_ahead(tmp_path: Path, node_count: int) -> None:
    with running(tmp_path, node_count) as (cluster, clocks):
        leader = cluster.wait_for_leader()
        assert leader.ask("SET", "session", "v", "EX", 3600) == b"OK"
        set_clocks(clocks, cluster.nodes, DAY)
        cluster.wait_for(lambda: cluster.wait_for_leader().ask("GET", "session") is None, "the key to expire")
        set_clocks(clocks, cluster.nodes, 0)
        wait_for_status(leader, "s ahead of the clocks")
        assert round(cluster.wait_for_leader().ask("RAFT", "CLOCK", "RESET") / 1000 / DAY, 2) == 1
        require_right_time(cluster.wait_for_leader())
        for node in cluster.nodes:
            node.kill()
        leader = cluster.start_and_wait()
        require_right_time(leader)
        assert leader.ask("GET", "session") is None
