"""Real nodes that are started on an old copy of their data directory, or an empty one. Default settings."""

from __future__ import annotations

import shutil
from pathlib import Path

from tests.support.cli import raftkv
from tests.support.cluster import Cluster, NodeProcess
from tests.support.waiting import wait_until


def copy_of(cluster: Cluster, node: NodeProcess) -> Path:
    node.terminate()
    copy = node.directory / "copy"
    shutil.copytree(node.data_dir, copy, ignore=shutil.ignore_patterns("RESERVE"))
    cluster.start_and_wait()
    return copy


def put_back(copy: Path, node: NodeProcess) -> None:
    node.kill()
    shutil.rmtree(node.data_dir)
    shutil.copytree(copy, node.data_dir)


def count_up(leader: NodeProcess, key: str) -> None:
    assert [leader.ask("INCR", key) for _ in range(100)] == list(range(1, 101))


def test_a_node_on_an_old_copy_stays_out_until_it_may_repair_itself(cluster: Cluster) -> None:
    old = cluster.followers()[0]
    config = old.directory / "node.toml"
    defaults = config.read_text()
    config.write_text("auto_repair = false\n" + defaults)
    copy = copy_of(cluster, old)
    count_up(cluster.wait_for_leader(), "c")
    cluster.wait_for_equal_digests()
    put_back(copy, old)
    old.start()
    old.expect_end()
    assert old.wait_for_end() == 1
    assert "[state_lost]" in old.log_text()
    assert "or set auto_repair" in old.log_text()

    # A new leader knows nothing of the loss.
    for node in cluster.awake():
        node.kill()
    cluster.start()
    old.expect_end()
    assert old.wait_for_end() == 1
    leader = cluster.wait_for_leader()
    assert leader.ask("GET", "c") == b"100"

    config.write_text(defaults)
    old.start()
    wait_until(lambda: str(old.node_id) not in leader.raft()["raft_voters"], "the new node to take its place")
    assert old.raft()["raft_state"] == "up"
    cluster.wait_for_equal_digests()


def test_a_node_with_the_only_copy_of_acknowledged_writes_stops_and_keeps_them(cluster: Cluster) -> None:
    copies = {node: copy_of(cluster, node) for node in list(cluster.nodes)}
    leader = cluster.wait_for_leader()
    old, absent = cluster.followers()
    absent.kill()
    count_up(leader, "c")
    leader.kill()
    put_back(copies[old], old)
    old.start()
    absent.start()
    assert cluster.wait_for_leader().ask("GET", "c") is None  # Raft can't prevent that

    for _ in range(2):  # as by a supervisor
        leader.start()
        assert leader.wait_for_end() == 1
        assert "may have the only copy of them" in leader.log_text().splitlines()[-1]

    for node in (old, absent):
        node.kill()
    told = raftkv("recover", str(leader.data_dir), "--force-new-cluster", "--yes", cwd=cluster.directory)
    assert told.returncode == 0, told.stderr
    leader.start()
    assert cluster.wait_for_leader().ask("GET", "c") == b"100"
