"""The leader finds replicas with different data, and the majority decides which are wrong."""

from __future__ import annotations

import logging
from collections.abc import Iterator

import pytest

from raftkv.engine.health import corruption_check
from raftkv.engine.storage.errors import StateDamaged
from raftkv.engine.storage.space import Room
from raftkv.raft.types import EMPTY
from raftkv.server.core.keyspace.layout import key_row, pack_value
from tests.support.driven.cluster import Cluster, three_nodes


def spoil(cluster: Cluster, *node_ids: int) -> None:
    """Change a value in the rows of these nodes, differently on each."""
    for node_id in node_ids:
        cluster[node_id].rows.rows[key_row(0, b"k")] = pack_value(1, 0, 1, b"of node %d" % node_id)


def compared(cluster: Cluster) -> set[int]:
    """Let the next leader compare the replicas. Return the nodes that differ."""
    leader = cluster.leader
    assert leader is not None
    leader = cluster.elect(leader.node_id % 2 + 1)
    cluster.run_until(
        lambda: (
            leader.engine.corruption_check._compared_index == leader.engine.corruption_check._newest.index > 0
        )
    )
    return set(leader.engine.corruption_check.differing)


def filled_cluster() -> Cluster:
    """Return three nodes with the same data. Node 1 leads."""
    cluster = three_nodes()
    cluster[1].ask("SET k v", "SET j v PX 100000")
    cluster.run(200)
    return cluster


def test_equal_replicas_are_found_equal() -> None:
    """No node is marked."""
    assert compared(filled_cluster()) == set()


@pytest.mark.parametrize("node_id", [2, 3], ids=["leader", "follower"])
def test_a_node_that_differs_from_the_majority_is_damaged(node_id: int) -> None:
    """The majority decides, not the leader."""
    cluster = filled_cluster()
    spoil(cluster, node_id)
    cluster.elect(2)
    with pytest.raises(StateDamaged, match="differ from those of the majority"):
        cluster.run(10_000)
    assert [each.node_id for each in cluster.nodes.values() if each.rows.recorder.found] == [node_id]
    assert cluster[2].engine.corruption_check.differing == {node_id}


@pytest.mark.slow
def test_a_node_that_refuses_the_leader_is_not_compared(monkeypatch: pytest.MonkeyPatch) -> None:
    """The other two may be clones, which have written other data at the same index."""
    monkeypatch.setattr(corruption_check, "_PAUSE_NS", 3_000_000_000)
    cluster = filled_cluster()
    spoil(cluster, 3)
    monkeypatch.setattr(cluster[2].links, "is_connected", lambda node_id: node_id != 3)
    assert compared(cluster) == set()


def test_without_a_majority_all_are_named() -> None:
    """It is unknown which node is right, so each keeps its state."""
    cluster = filled_cluster()
    spoil(cluster, 1, 2)
    assert compared(cluster) == {1, 2, 3}
    cluster.run(1000)


@pytest.mark.slow
def test_the_leader_compares_again_and_again(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Each comparison uses an entry without commands. A new result is logged."""
    monkeypatch.setattr(corruption_check, "_PAUSE_NS", 5_000_000_000)
    caplog.set_level(logging.INFO, "raftkv.engine.health.corruption_check")
    cluster = filled_cluster()
    leader, first = cluster[1], cluster[1].core.last_index + 1
    row_key = key_row(0, b"k")
    row = cluster[3].rows.rows[row_key]
    spoil(cluster, 2, 3)
    cluster.run_until(lambda: leader.engine.corruption_check.differing, 30_000)
    cluster[2].rows.rows[row_key] = cluster[3].rows.rows[row_key] = row
    cluster.run_until(lambda: not leader.engine.corruption_check.differing, 30_000)
    entries = leader.disk.read(first, leader.core.last_index + 1, 1 << 20)
    assert {entry.kind for entry in entries} == {EMPTY}
    assert [record.message for record in caplog.records] == [
        f"entry {entries[-2].index}: the data of nodes 1, 2, 3 differs, and no majority agrees",
        f"entry {entries[-1].index}: all nodes have the same data again",
    ]


def test_a_digest_takes_a_hundredth_of_the_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clients must not notice the comparison."""
    cluster = three_nodes()
    node = cluster[2]
    node.cluster[1].ask(*(f"SET {number} v" for number in range(2000)))
    real_scan, row_ns = node.rows.scan, 10_000

    def slow_scan(first: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        for row in real_scan(first, end):
            node.clock.ns += row_ns
            yield row

    monkeypatch.setattr(node.rows, "scan", slow_scan)
    cluster[1].core.propose(b"", EMPTY)
    cluster[1].group.wake()
    index = cluster[1].core.last_index
    began_ns = node.clock.ns
    cluster.run_until(lambda: node.engine.corruption_check._newest.index == index)
    assert 0.7 * 2000 * row_ns * 100 < node.clock.ns - began_ns < 1.5 * 2000 * row_ns * 100


def test_a_disk_with_little_room_ends_a_digest() -> None:
    """Its view keeps deleted files on the disk, which must not cause refused writes."""
    cluster = filled_cluster()
    node = cluster[2]
    newest = node.engine.corruption_check._newest
    node.room = Room(free_bytes=300 << 20, disk_bytes=200 << 30)
    cluster.run(1000)
    assert not node.engine.health.status().is_refusing_writes
    cluster[1].core.propose(b"", EMPTY)
    cluster[1].group.wake()
    cluster.run(1000)
    assert node.engine.corruption_check._newest == newest
    assert node.engine.corruption_check._work is None


def test_a_leader_without_answers_does_not_clear_its_own_mark() -> None:
    """It logged that all nodes had the same data again."""
    cluster = filled_cluster()
    spoil(cluster, 1, 2)
    assert compared(cluster) == {1, 2, 3}
    check = cluster[2].engine.corruption_check
    check._found = {2: check._newest.digest}
    check._compare()
    assert set(check.differing) == {1, 2, 3}


@pytest.mark.parametrize("has_backup", [False, True])
def test_a_long_comparison_is_repeated_rarely_until_something_is_written(
    monkeypatch: pytest.MonkeyPatch, has_backup: bool
) -> None:
    """With much data, an idle node computed digests most of the time."""
    monkeypatch.setattr(corruption_check, "_PAUSE_NS", 100_000_000)
    monkeypatch.setattr(corruption_check, "_ASK_NS", 10_000_000)
    cluster = filled_cluster()
    leader = cluster[1]
    leader.ask(*(f"SET {number} v" for number in range(2000)))
    check = leader.engine.corruption_check
    written_index = leader.core.last_index
    cluster.run_until(lambda: check._compared_index > written_index)
    if has_backup:
        leader.group.proposer.maybe_log_time()
    cluster.run(300)
    assert leader.core.last_index == check._compared_index + has_backup
    leader.ask("SET k w")
    cluster.run(20)
    assert leader.core.last_index == check._compared_index + has_backup + 2
