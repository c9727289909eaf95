"""Writes that a follower forwards to the leader, and the replies (`raftkv.group.forwarding`, `Gatherer`)."""

from __future__ import annotations

import pytest

from raftkv.group.forwarding import ForwardInbox, ForwardOutbox, Settled
from raftkv.group.pacing import EntrySize
from raftkv.group.pending import Gatherer, PendingBatch
from raftkv.machine.batch import Batch, CorruptEntry, Origin, Run, decode_batch, encode_batch
from raftkv.raft.types import Forward
from raftkv.resp.replies import OK, Reply

LIFE = 77


def batch_of(*names: bytes, deadline_ns: int = 1000) -> PendingBatch:
    """Return a batch of commands without a client."""
    return PendingBatch(deadline_ns=deadline_ns, runs=[Run(0, [[name] for name in names])], count=len(names))


def forward(outbox: ForwardOutbox, batch: PendingBatch, term: int = 5) -> Forward:
    return outbox.forward(batch, term=term, to=1, now_ns=0)


def applied(outbox: ForwardOutbox, *forwards: Forward, term: int = 5) -> list[Settled]:
    """Apply an entry with these forwarded batches. The reply to each command is its name."""
    runs = [run for each in forwards for run in decode_batch(each.payload).runs]
    replies: list[Reply] = [command[0] for run in runs for command in run.commands]
    return outbox.on_applied(term, runs, 0, replies, 0)


# -- the origin ---------------------------------------------------------------------------


def test_a_batch_is_settled_by_the_entry_that_holds_it() -> None:
    """The node that forwarded the commands computes the replies when it applies the entry."""
    outbox = ForwardOutbox(2, LIFE)
    one, two = batch_of(b"a", b"b"), batch_of(b"c")
    first, second = forward(outbox, one), forward(outbox, two)
    assert decode_batch(first.payload).runs == [Run(0, [[b"a"], [b"b"]], Origin(2, LIFE, 1))]
    assert (second.term, second.sender, second.to, second.life, second.number) == (5, 2, 1, LIFE, 2)
    assert outbox.size_bytes == len(first.payload) + len(second.payload)
    assert applied(outbox, first, second) == [Settled(one, [b"a", b"b"]), Settled(two, [b"c"])]
    assert (len(outbox), outbox.size_bytes) == (0, 0)
    assert applied(outbox, first) == [], "once"


def test_replies_of_others_between_the_own_are_not_taken() -> None:
    """An entry has the leader's own commands first, then those of other nodes."""
    outbox = ForwardOutbox(2, LIFE)
    batch = PendingBatch(
        deadline_ns=1000, runs=[Run(0, [[b"a"]]), Run(3, [[b"b"], [b"c"]]), Run(0, [[b"d"]])], count=4
    )
    own = decode_batch(forward(outbox, batch).payload).runs
    other = [Run(0, [[b"x"], [b"y"]]), Run(0, [[b"z"]], Origin(3, LIFE, 1))]
    earlier_life = [Run(0, [[b"z"]], Origin(2, LIFE + 1, 1))]
    replies: list[Reply] = [b"x", b"y", b"z", b"a", b"b", b"c", b"d", b"z"]
    assert outbox.on_applied(5, [*other, *own, *earlier_life], 0, replies, 0) == [
        Settled(batch, [b"a", b"b", b"c", b"d"])
    ]


def test_replies_come_in_the_parts_in_which_an_entry_is_applied() -> None:
    outbox = ForwardOutbox(2, LIFE)
    one, two = batch_of(b"a", b"b", b"c"), batch_of(b"d")
    own = [run for batch in (one, two) for run in decode_batch(forward(outbox, batch).payload).runs]
    runs = [Run(0, [[b"x"], [b"y"]]), *own]
    parts: list[list[Reply]] = [[b"x"], [b"y", b"a"], [], [b"b"], [b"c", b"d"]]
    settled = []
    for number, part in enumerate(parts):
        settled.append(outbox.on_applied(5, runs, sum(map(len, parts[:number])), part, 0))
    assert settled == [
        [Settled(one, [])],
        [Settled(one, [b"a"])],
        [Settled(one, [])],
        [Settled(one, [b"b"])],
        [Settled(one, [b"c"]), Settled(two, [b"d"])],
    ]
    assert len(outbox) == 0


def test_a_batch_that_a_later_one_overtook_was_dropped() -> None:
    """Batches are in the log in the order of their numbers."""
    outbox = ForwardOutbox(2, LIFE)
    one, two = batch_of(b"a"), batch_of(b"b")
    forward(outbox, one)
    assert applied(outbox, forward(outbox, two)) == [Settled(one, None), Settled(two, [b"b"])]


def test_an_entry_of_a_later_term_means_that_open_batches_were_not_done() -> None:
    """Terms never decrease in the log.

    A batch that was forwarded in a term can only be in entries of that term.
    """
    outbox = ForwardOutbox(2, LIFE)
    one, two = batch_of(b"a"), batch_of(b"b")
    forward(outbox, one)
    second = forward(outbox, two)
    assert outbox.take_lost(5) == []
    assert not outbox.may_forward(6), "until it is known what became of the older ones"
    assert outbox.take_lost(6) == [one, two]
    assert outbox.may_forward(6)
    again = forward(outbox, one, term=6)
    assert again.number == 1
    assert applied(outbox, second) == [], "an entry of the old term tells nothing of the new numbers"
    assert applied(outbox, again, term=6) == [Settled(one, [b"a"])]


def test_open_batches_are_sent_again_when_nothing_was_heard_of_them() -> None:
    """The message may be lost, or the leader may have had no space."""
    outbox = ForwardOutbox(2, LIFE)
    first = forward(outbox, batch_of(b"a"))
    second = outbox.forward(batch_of(b"b"), term=5, to=1, now_ns=150_000_000)
    assert outbox.repeat(term=5, to=1, now_ns=199_999_999) == []
    assert outbox.repeat(term=6, to=3, now_ns=200_000_000) == [], "not to another leader"
    assert outbox.repeat(term=5, to=1, now_ns=200_000_000) == [first, second]
    assert outbox.repeat(term=5, to=1, now_ns=200_000_001) == []
    applied(outbox, first)
    outbox.on_applied(5, [], 0, [], 300_000_000)
    assert outbox.repeat(term=5, to=1, now_ns=400_000_000) == [second]


def test_a_large_batch_gets_time_to_arrive_before_it_is_sent_again() -> None:
    """Copies of 15 MB, five times a second, overloaded links: most writes were answered -UNKNOWN."""
    outbox = ForwardOutbox(2, LIFE)
    first = forward(outbox, batch_of(bytes(15 << 20)))
    assert outbox.repeat(term=5, to=1, now_ns=3_199_999_999) == []
    assert outbox.repeat(term=5, to=1, now_ns=3_200_000_000) == [first]


def test_a_repetition_is_bounded() -> None:
    """About a megabyte, but at least one batch."""
    outbox = ForwardOutbox(2, LIFE)
    forwards = [forward(outbox, batch_of(bytes(600_000))) for _ in range(4)]
    assert outbox.repeat(term=5, to=1, now_ns=1_000_000_000) == forwards[:1]


def test_an_empty_batch_takes_the_place_of_those_that_are_given_up() -> None:
    """The leader skips them. Otherwise a late copy of the second could be done without the first."""
    outbox, inbox = ForwardOutbox(2, LIFE), ForwardInbox()
    batches = [batch_of(bytes(1000), deadline_ns=100), batch_of(b"a", deadline_ns=200)]
    originals = [forward(outbox, batch) for batch in batches]
    assert (outbox.is_overdue(99), outbox.is_overdue(100)) == (False, True)
    assert outbox.give_up() == batches
    for batch in batches:
        batch.lose_track()
    assert not outbox.is_overdue(200)
    assert outbox.size_bytes < 100
    assert outbox.repeat(term=5, to=1, now_ns=1_000_000_000) == [], "no client waits for them"
    third = forward(outbox, batch_of(b"b"))
    empty, *rest = outbox.repeat(term=5, to=1, now_ns=1_000_000_000)
    assert rest == [third]
    assert inbox.take(empty) == [Run(0, [], Origin(2, LIFE, 2))]
    assert [inbox.take(original) for original in originals] == [None, None]
    assert inbox.take(third) == decode_batch(third.payload).runs


# -- the leader ---------------------------------------------------------------------------


def message(number: int, *, life: int = LIFE, term: int = 5, sender: int = 2) -> Forward:
    origin = Origin(sender, life, number)
    return Forward(term, sender, 1, life, number, encode_batch(Batch(0, [Run(0, [[b"x"]], origin)])))


def test_a_leader_takes_each_batch_once_and_in_order() -> None:
    """Copies and batches after a gap are ignored. The origin repeats the missing ones."""
    inbox = ForwardInbox()
    taken = [number for number in (2, 1, 1, 3, 2, 2, 4, 3, 1) if inbox.take(message(number)) is not None]
    assert taken == [1, 2, 3]


def test_every_origin_life_and_term_is_counted_apart() -> None:
    """A message of an earlier life may arrive after the first one of the new life."""
    inbox = ForwardInbox()
    for life, sender in ((LIFE, 2), (LIFE, 3), (LIFE + 1, 2)):
        assert inbox.take(message(1, life=life, sender=sender)) is not None
    for life, sender in ((LIFE, 2), (LIFE, 3), (LIFE + 1, 2)):
        assert inbox.take(message(1, life=life, sender=sender)) is None
    assert inbox.take(message(1, term=6)) is not None


def test_garbage_is_not_taken() -> None:
    """Contract: raises CorruptEntry, and the number is still unused."""
    inbox = ForwardInbox()
    with pytest.raises(CorruptEntry):
        inbox.take(Forward(5, 2, 1, LIFE, 1, b"\xc1"))
    assert inbox.take(message(1)) is not None


def test_what_was_passed_on_in_an_earlier_term_is_never_proposed() -> None:
    """Its origin forwards it again, so it would be executed twice."""
    gatherer = Gatherer(1000, EntrySize(), deadline_ns=lambda: 100)
    gatherer.add_forwarded(5, [Run(0, [[b"old"]])], size_bytes=10)
    gatherer.add_forwarded(6, [Run(0, [[b"new"]])], size_bytes=10)
    assert gatherer.has_any
    assert taken_numbers(gatherer, term=6) == (0, [b"new"])
    assert not gatherer.has_any
    gatherer.add_forwarded(6, [Run(0, [[b"new"]])], size_bytes=10)
    gatherer.drop_forwarded()
    assert (gatherer.has_any, gatherer.size_bytes) == (False, 0)


def taken_numbers(gatherer: Gatherer, *, term: int = 5) -> tuple[int, list[bytes]]:
    """Return the next entry: the commands of this node's clients, and the numbers of forwarded ones."""
    batch, forwarded = gatherer.take_entry(term)
    return batch.count, [each.runs[0].commands[0][0] for each in forwarded]


def test_what_was_passed_on_is_taken_as_far_as_it_fits_and_put_back_in_order() -> None:
    """batch_bytes_max and commands_max, but at least one batch, so that a large one does not wait forever."""
    size = EntrySize()
    gatherer = Gatherer(80, size, deadline_ns=lambda: 100)
    for number in range(3):
        gatherer.add_forwarded(5, [Run(0, [[b"%d" % number]])], size_bytes=40)
    _, taken = gatherer.take_entry(5)
    assert [each.runs[0].commands for each in taken] == [[[b"0"]], [[b"1"]]]
    assert gatherer.size_bytes == 40
    gatherer.put_back_forwarded(taken)
    assert gatherer.size_bytes == 120
    size.commands_max = 1
    assert [taken_numbers(gatherer) for _ in range(3)] == [(0, [b"0"]), (0, [b"1"]), (0, [b"2"])]
    gatherer.add_forwarded(5, [Run(0, [[b"large"]])], size_bytes=400)
    assert taken_numbers(gatherer) == (0, [b"large"])


def test_what_does_not_fit_beside_the_own_batch_travels_alone() -> None:
    """The older one is first, so neither this node's clients nor those of others wait forever."""
    times = iter((1, 3, 5, 7, 7, 7, 7, 7))
    gatherer = Gatherer(100, EntrySize(), deadline_ns=lambda: next(times))
    gatherer.put_back([PendingBatch(deadline_ns=time, count=1, size_bytes=90) for time in (0, 2, 4)])
    for number, size_bytes in enumerate((90, 10, 90)):
        gatherer.add_forwarded(5, [Run(0, [[b"%d" % number]])], size_bytes=size_bytes)
    entries = [taken_numbers(gatherer) for _ in range(5)]
    assert entries == [(1, []), (0, [b"0", b"1"]), (1, []), (1, []), (0, [b"2"])]
    assert gatherer.size_bytes == 0


def test_own_replies_come_before_those_of_other_nodes_commands() -> None:
    """`PendingBatch.settle` returns the first `count` replies."""
    batch = batch_of(b"a")
    batch.settle([OK, b"another node's"])
    assert batch.is_settled
