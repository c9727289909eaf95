"""Batches on their way into the log: each client gets its result once."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import pytest

from raftkv.commands import build_table
from raftkv.commands.session import Session
from raftkv.group.pacing import COMMANDS_MAX, EntrySize
from raftkv.group.pending import Gatherer, Pending, PendingBatch, WaitingRead
from raftkv.raft.types import EntryId
from raftkv.resp.replies import OK, Reply
from tests.commands.fake_node import FakeNode

GET = build_table().resolve([b"get", b"a"])


class Sink:
    """Records what it is told."""

    def __init__(self) -> None:
        self.session = Session(1, FakeNode())
        self.told: list[object] = []
        self.replies: list[Reply] = []
        self.on_told: Callable[[], object] = lambda: None

    def settle(self, first_slot: int, replies: Sequence[Reply]) -> None:
        self.on_told()
        self.told += enumerate(replies, first_slot)
        self.replies += replies

    def settle_encoded(self, _read: WaitingRead, data: bytes) -> bool:
        self.told.append(data.decode())
        return False

    def end_read(self, _read: WaitingRead, run_count: int) -> None:
        self.told.append(f"{run_count} run")

    def refuse_read(self, _read: WaitingRead) -> None:
        self.told.append("refused")

    def refuse(self, first_slot: int, commands: list[list[bytes]]) -> None:
        self.on_told()
        self.told += [(slot, "refused", args[0]) for slot, args in enumerate(commands, first_slot)]

    def lose_track(self, first_slot: int, count: int) -> None:
        self.on_told()
        self.told += [(slot, "unknown") for slot in range(first_slot, first_slot + count)]


def gatherer_of(batch_bytes_max: int) -> Gatherer:
    return Gatherer(batch_bytes_max, EntrySize(), deadline_ns=lambda: 100)


def add(
    gatherer: Gatherer, sink: Sink, first_slot: int, *names: bytes, db: int = 0, size_bytes: int = 10
) -> PendingBatch:
    commands = [[name] for name in names]
    return gatherer.add(sink, first_slot, db=db, commands=commands, size_bytes=size_bytes)


def place(batch: PendingBatch, sink: Sink, slot: int) -> WaitingRead:
    read = WaitingRead(sink, slot, (GET,), [[b"get", b"a"]], after=batch.count, deadline_ns=100)
    batch.placed_reads.append(read)
    return read


def test_each_waiter_gets_its_own_replies() -> None:
    """PendingBatch.settle"""
    gatherer = gatherer_of(1000)
    one, other = Sink(), Sink()
    add(gatherer, one, 5, b"a", b"b")
    add(gatherer, other, 0, b"c")
    batch = add(gatherer, one, 7, b"d")
    batch.settle([OK, 1, 2, 3])
    assert one.told == [(5, OK), (6, 1), (7, 3)]
    assert other.told == [(0, 2)]
    assert batch.is_settled


def test_who_sent_in_pieces_is_told_once() -> None:
    """PendingBatch.add: a long pipeline arrives in pieces of 64; each notification costs a system call."""
    gatherer = gatherer_of(1000)
    one, other = Sink(), Sink()
    add(gatherer, one, 0, b"a")
    add(gatherer, one, 1, b"b", b"c", db=1)
    add(gatherer, other, 7, b"d")
    batch = add(gatherer, one, 4, b"e")  # slot 3 belongs to a read
    assert [(first_slot, count) for _, first_slot, count in batch.waiters] == [(0, 3), (7, 1), (4, 1)]
    batch.settle([OK, 1, 2, 3, 4])
    assert one.told == [(0, OK), (1, 1), (2, 2), (4, 4)]
    assert other.told == [(7, 3)]


def test_a_refused_batch_names_each_waiters_own_commands() -> None:
    """PendingBatch.refuse: also for commands of several databases. Reads after them are refused as well."""
    gatherer = gatherer_of(1000)
    one, other = Sink(), Sink()
    add(gatherer, one, 0, b"a")
    add(gatherer, other, 0, b"b", b"c", db=1)
    batch = add(gatherer, one, 1, b"d")
    assert [run.db for run in batch.runs] == [0, 1, 0]
    place(batch, one, 2)
    batch.refuse()
    assert one.told == [(0, "refused", b"a"), (1, "refused", b"d"), (2, "refused", b"get")]
    assert other.told == [(0, "refused", b"b"), (1, "refused", b"c")]


def test_nobody_knows_of_a_lost_batch_but_its_reads_are_refused() -> None:
    """PendingBatch.lose_track: a read changes nothing, so its error is definite."""
    gatherer = gatherer_of(1000)
    sink = Sink()
    batch = add(gatherer, sink, 3, b"a", b"b")
    place(batch, sink, 5)
    batch.lose_track()
    assert sink.told == [(3, "unknown"), (4, "unknown"), (5, "refused", b"get")]


def test_a_batch_counts_as_settled_before_anybody_hears() -> None:
    """A client with all its replies continues at once, and must not place reads after the batch."""
    seen: list[bool] = []
    for end in ("settle", "lose_track", "refuse"):
        sink = Sink()
        batch = add(gatherer_of(1000), sink, 0, b"a")
        sink.on_told = partial(lambda batch: seen.append(batch.is_settled), batch)
        getattr(batch, end)(*([[OK]] if end == "settle" else []))
    assert seen == [True, True, True]


def test_a_batch_is_settled_once() -> None:
    """A client never gets both replies and -UNKNOWN."""
    batch = add(gatherer_of(1000), Sink(), 0, b"a")
    batch.lose_track()
    with pytest.raises(AssertionError, match="already settled"):
        batch.settle([OK])


def test_a_read_is_answered_or_refused_once() -> None:
    """WaitingRead: a read that was refused while its rows could not be stored stays refused."""
    sink = Sink()
    read = place(add(gatherer_of(1000), sink, 0, b"a"), sink, 1)
    read.refuse()
    read.settle(b"1")
    read.refuse()
    assert sink.told == [(1, "refused", b"get")]


def test_a_full_batch_is_closed() -> None:
    """batch_bytes_max: batches are taken in the order in which they were started. A large one is alone."""
    gatherer = gatherer_of(100)
    sink = Sink()
    first = add(gatherer, sink, 0, b"a", size_bytes=60)
    assert add(gatherer, sink, 1, b"b", size_bytes=40) is first
    second = add(gatherer, sink, 2, b"c", size_bytes=500)
    third = add(gatherer, sink, 3, b"d", size_bytes=1)
    assert (len(gatherer), gatherer.size_bytes) == (3, 601)
    assert [gatherer.pop() for _ in range(3)] == [first, second, third]
    assert (len(gatherer), gatherer.size_bytes) == (0, 0)


def test_a_batch_of_many_commands_is_closed() -> None:
    """The number of commands is limited as well, because an entry is applied in one piece."""
    gatherer = gatherer_of(1 << 20)
    names = [b"a"] * (COMMANDS_MAX - 1)
    first = add(gatherer, Sink(), 0, *names)
    assert add(gatherer, Sink(), 0, b"a") is first
    assert add(gatherer, Sink(), 0, b"a") is not first
    assert [gatherer.pop().count for _ in range(2)] == [COMMANDS_MAX, 1]


def test_a_batch_is_overdue_at_its_deadline() -> None:
    gatherer = gatherer_of(100)
    batch = add(gatherer, Sink(), 0, b"a")
    assert (gatherer.is_overdue(99), gatherer.is_overdue(100)) == (False, True)
    assert gatherer.pop_all() == [batch]
    assert (len(gatherer), gatherer.size_bytes) == (0, 0)
    pending = Pending()
    batch.entry_id = EntryId(1, 7)
    pending.add(batch)
    assert (pending.is_overdue(99), pending.is_overdue(100)) == (False, True)
    assert pending.pop_all() == [batch]
    assert len(pending) == 0


def test_only_its_own_entry_settles_a_proposed_batch() -> None:
    pending, batch = Pending(), add(gatherer_of(1), Sink(), 0, b"a")
    batch.entry_id = EntryId(3, 5)
    pending.add(batch)
    assert pending.find(EntryId(2, 5)) is pending.pop(EntryId(2, 5)) is None
    assert pending.find(EntryId(3, 5)) is pending.pop(EntryId(3, 5)) is batch
    assert len(pending) == 0
