"""Entries that are applied in parts, from the clients' point of view."""

from __future__ import annotations

import pytest

from raftkv.group import applier
from raftkv.keyspace import keyspace
from raftkv.machine import machine
from raftkv.raft.types import EntryId
from tests.driven.cluster import Node, single_node, three_nodes


@pytest.fixture(autouse=True)
def _parts_of_one_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "_WORK_PER_LOOK", -1)
    monkeypatch.setattr(applier, "_PART_NS", -1)
    monkeypatch.setattr(machine.Machine, "_apply_alike", lambda *_: None)


def turn_until(node: Node, done: int) -> None:
    """Run turns until this number of commands in an entry is applied, but not the next one."""
    for _ in range(100):
        if not node.loop.run_once():
            node.cluster.sync()
        if node.rows.applied.done == done:
            return
    raise AssertionError("no entry was interrupted there")


def test_replies_leave_with_their_part() -> None:
    node = single_node()
    client, other = node.connect(), node.connect()
    client.send(*["INCR k"] * 3)
    other.send(*["INCR k"] * 2)
    turn_until(node, 2)
    assert client.replies() == [1, 2]
    assert node.core.last_applied < node.core.commit_index
    assert node.group.has_pending
    turn_until(node, 4)
    assert (client.replies(), other.replies()) == ([3], [4])
    node.cluster.settle()
    assert other.replies() == [5]
    assert not node.group.has_pending


def test_reads_that_come_in_the_middle_see_the_whole_entry() -> None:
    """Another node may have applied the whole entry, and answered other clients."""
    node = single_node()
    client, answered, other = node.connect(), node.connect(), node.connect()
    answered.send("INCR k")
    client.send(*["INCR k"] * 4)
    turn_until(node, 2)
    assert answered.replies() == [1]
    for each in client, answered, other:
        each.send("GET k")
    assert other.take() == b""
    node.cluster.settle()
    assert client.replies() == [2, 3, 4, 5, b"5"]
    assert answered.replies() == [b"5"]
    assert other.replies() == [b"5"]


def test_a_stall_in_the_middle_repeats_nothing() -> None:
    node = single_node()
    client = node.connect()
    client.send(*["INCR k"] * 5)
    turn_until(node, 1)
    node.rows.is_stalled = True
    node.cluster.run(50)
    assert client.replies() == [1]
    node.rows.is_stalled = False
    node.cluster.run(50)
    assert client.replies() == [2, 3, 4, 5]
    assert node.ask("GET k") == [b"5"]


def test_a_stall_in_the_middle_of_a_command_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    """DEL of many keys is applied in steps. Its rows are stored at the end."""
    monkeypatch.setattr(keyspace, "_WORK_PER_STEP", 0)
    node = single_node()
    node.ask("MSET {k}1 1 {k}2 2 {k}3 3")
    client = node.connect()
    client.send("DEL {k}1 {k}2 {k}3")
    while not node.machine.is_in_command:
        if not node.loop.run_once():
            node.cluster.sync()
    node.rows.is_stalled = True
    node.cluster.run(50)
    assert client.take() == b""
    node.rows.is_stalled = False
    node.cluster.run(50)
    assert client.replies() == [3]
    assert node.ask("EXISTS {k}1 {k}2 {k}3") == [0]


def test_commands_that_are_not_applied_in_time_have_an_unknown_outcome() -> None:
    node = single_node()
    client = node.connect()
    client.send(*["INCR k"] * 5)
    turn_until(node, 1)
    node.rows.is_stalled = True
    node.cluster.run(6000)
    assert client.take().count(b"-UNKNOWN") == 4
    node.rows.is_stalled = False
    node.cluster.run(50)
    assert node.ask("GET k") == [b"5"]


def test_a_snapshot_in_the_middle_tells_the_clients() -> None:
    node = single_node()
    client = node.connect()
    client.send(*["INCR k"] * 5, "GET k")
    turn_until(node, 1)
    node.machine.begin_anew()
    node.group.applier.begin_anew()
    node.group.proposals.on_snapshot(EntryId(node.core.current_term, node.core.commit_index))
    node.cluster.settle()
    assert client.take().count(b"-UNKNOWN") == 4


@pytest.mark.parametrize(("size_bytes", "entries_count"), [(1, 1), (2 << 20, 4)])
def test_a_client_moves_one_large_value_at_a_time(size_bytes: int, entries_count: int) -> None:
    """Otherwise 2,048 short requests create an entry that copies gigabytes, which delays all other writes."""
    node = single_node()
    node.ask(f"SETRANGE a {size_bytes - 1} x")
    client = node.connect_standalone()
    before = node.core.last_index
    client.send("COPY a b", "COPY b c", "RENAME c d", "APPEND d x")
    node.cluster.run(100)
    assert client.replies() == [1, 1, b"OK", size_bytes + 1]
    assert node.core.last_index - before == entries_count


@pytest.mark.parametrize("command", ["COPY a {}", "APPEND a {}", "SETRANGE {} 9000000 x"])
def test_clients_copy_large_values_one_after_the_other(command: str) -> None:
    """Otherwise hundreds of clients create an entry that copies more than any disk can store."""
    node = single_node()
    node.ask("SETRANGE a 8999999 x")
    clients = [node.connect_standalone() for _ in range(8)]
    first_index = node.core.last_index
    for position, client in enumerate(clients):
        client.send(command.format(position))
    other = node.connect()
    other.send("INCR k", "APPEND short x")
    node.cluster.run(100)
    assert other.replies() == [1, 1]
    assert all(len(client.replies()) == 1 for client in clients)
    assert node.core.last_index - first_index >= len(clients) // 2


def test_a_large_value_is_written_before_the_same_client_copies_it() -> None:
    node = single_node()
    client = node.connect_standalone()
    first_index = node.core.last_index
    client.send(f"SET a {'x' * 2_000_000}", "COPY a b", "COPY a c", "COPY a d")
    node.cluster.run(100)
    assert client.replies() == [b"OK", 1, 1, 1]
    assert node.core.last_index - first_index == 4


def test_who_waits_too_long_to_copy_a_large_value_is_refused() -> None:
    """The second copy is submitted when the first one has timed out."""
    node = single_node()
    node.ask("SETRANGE a 16777215 x")
    clients = [node.connect_like_http() for _ in range(3)]
    node.rows.is_stalled = True
    for client in clients:
        client.send("COPY a b REPLACE")
    node.cluster.run(11000)
    assert [client.take()[:9] for client in clients] == [b"-UNKNOWN ", b"-UNKNOWN ", b"-TRYAGAIN"]


def test_origins_of_forwarded_batches_get_all_replies() -> None:
    cluster = three_nodes()
    cluster.elect(1)
    clients = [cluster[node_id].connect_standalone() for node_id in (2, 3, 1)]
    for client in clients:
        client.send(*["INCR k"] * 4, "GET k")
    cluster.settle()
    cluster.run(100)
    numbers = [client.replies() for client in clients]
    assert sorted(number for replies in numbers for number in replies[:4]) == list(range(1, 13))
    for replies in numbers:
        assert replies[:4] == sorted(replies[:4])
        assert int(replies[4]) >= replies[3]
    assert len({node.machine.digest().run()[0] for node in cluster.nodes.values()}) == 1


def test_a_batch_whose_own_clients_are_answered_is_never_overdue() -> None:
    """The commands of other nodes' clients may take longer than the timeout of any client."""
    cluster = three_nodes()
    leader = cluster[1]
    own, passed_on = leader.connect(), cluster[2].connect_standalone()
    passed_on.send(*["INCR k"] * 4)
    while not cluster.network:
        cluster.turn()
    cluster.deliver()
    own.send("INCR k")
    while leader.rows.applied.done < 2:
        assert cluster.turn() | cluster.sync() | cluster.deliver(), "no entry was interrupted there"
    assert own.replies() == [1]
    leader.rows.is_stalled = True
    cluster.run(6000)
    leader.rows.is_stalled = False
    cluster.run(100)
    assert leader.ask("GET k") == [b"5"]


def test_a_client_whose_writes_are_answered_waits_for_no_other_client() -> None:
    """On a follower, a read waits for earlier writes of the same connection."""
    cluster = three_nodes()
    follower = cluster[2]
    first, second = follower.connect_standalone(), follower.connect_standalone()
    first.send("INCR k")
    second.send(*["INCR k"] * 4)
    while follower.rows.applied.done < 1:
        assert cluster.turn() | cluster.sync() | cluster.deliver(), "no entry was interrupted there"
    assert first.replies() == [1]
    first.send("GET k")
    cluster.settle()
    assert second.replies() == [2, 3, 4, 5]
    assert first.replies() == [b"5"]


@pytest.mark.parametrize("node_id", [1, 2])
def test_a_committed_write_waits_for_its_reply_however_long_applying_takes(node_id: int) -> None:
    """request_timeout_ms: the reply was -UNKNOWN, although the result was certain."""
    cluster = three_nodes()
    node = cluster[node_id]
    client = node.connect_standalone()

    def take_long() -> None:
        node.clock.advance(2000)
        node.loop.call_soon(node.group.on_tick)

    node.rows.on_write = take_long
    client.send(*["INCR k"] * 5)
    cluster.settle()
    assert client.replies() == [1, 2, 3, 4, 5]


def test_a_client_changes_many_keys_in_one_request_at_a_time() -> None:
    """Twenty such requests took a busy node longer than any timeout, so their results were unknown."""
    node = single_node()
    client = node.connect()
    before = node.core.last_index
    client.send(*["DEL" + " a" * 5000] * 3, *["DEL a a"] * 3)
    node.cluster.run(100)
    assert client.replies() == [0] * 6
    assert node.core.last_index - before == 4


def test_a_follower_syncs_new_entries_before_it_applies_older_ones() -> None:
    """The leader waits for the sync. If the disk is slow, the next tick applies them."""
    cluster = three_nodes()
    follower = cluster[2]
    cluster[1].ask("SET a 1")
    follower.disk.is_slow = True
    cluster[1].ask("SET a 2")
    assert follower.core.last_applied == follower.core.commit_index - 1
    cluster.run(10)
    assert follower.core.last_applied == follower.core.commit_index


def test_a_follower_collects_small_entries_until_a_tick_a_read_or_a_large_entry() -> None:
    cluster = three_nodes()
    leader, core = cluster[1], cluster[2].core
    cluster.run(10)
    for end in (
        lambda: cluster.run(10),
        lambda: cluster[2].ask("READONLY", "GET a"),
        lambda: (leader.ask(f"SET b {'x' * 40_000}"), leader.ask("DEL b")),
    ):
        for _ in range(4):
            leader.ask("INCR a")
        assert core.last_applied <= core.commit_index - 3
        end()
        assert core.last_applied == core.commit_index
