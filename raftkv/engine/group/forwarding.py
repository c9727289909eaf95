"""Forwards writes from a follower to the leader, and finds their results in the log.

    origin, a follower                leader of term 7                  the log, on every node
    batches 1, 2, 3  -- Forward -->   queues 1, 2, 3 in this order, ->  rows and answers in entries of term 7,
    (resent if it takes long)         each once                         marked (node, incarnation, number)
    replies to 1, 2, 3 when it has stored these entries  <--------------'

Only the log tells what became of a batch. A reply in a message of its own would be lost if the leader died
after the commit. An entry may have only a part of a batch, because clients take turns. Its answer then names
that part. The origin answers these commands, and after an election forwards only the others. Numbers start at
1 in every term, and in every incarnation, which is one run of the process.

The leader runs batches only while their origin waits for them, which the origin shows by keepalives. Replies
to heartbeats would not do, because a restarted node sends them too. The leader can't tell a dead origin from
one that is cut off or busy. So it *parks* the batches of a silent origin outside the write queue, and queues
them again if that incarnation is heard. It drops them only to free their memory.

Invariants:
* The leader takes the batches of one origin and term in the order of their numbers, each once. It logs the
  commands of each client in this order, but those of different clients in any order.
* The leader drops the queued commands of a client when it takes a batch that says that the client has left.
  So once that batch is applied, those that are not applied yet never will be.
* Terms never decrease along the log. So once an entry of a later term is applied, a batch of an earlier term
  that is not applied yet never will be. It is then forwarded again, to the leader of the new term.
* No batch is forwarded while one of an earlier term is open. This keeps each client's commands in order.
* The origin gives up all open batches together. An empty batch with the next number takes their place, and
  makes the leader drop what it has not run of them. So it never runs a command behind one that it has missed.
* Parked batches are queued again before any later batch of their origin. If they were dropped, the leader
  takes nothing from that origin until it has given up. So no timeout decides about order or gaps.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Set
from dataclasses import dataclass, field
from operator import attrgetter, itemgetter
from typing import Any, Final

from raftkv.engine.group.batch import Answer, CorruptEntry, ForwardedBatch, decode_batch, encode_batch
from raftkv.engine.group.pending import BatchResult, PendingBatch, WriteQueue
from raftkv.raft.types import TRANSFER_NS_PER_MB, Forward

#: Open batches are sent again after this time without progress, plus the time for their transfer.
_RETRY_NS: Final = 200_000_000

#: The number of a `Forward` that is only a keepalive. No leader takes it for a batch: it follows a gap.
_KEEPALIVE_NUMBER: Final = 1 << 62
#: Time between two keepalives, and the silence after which the leader parks the batches of an origin.
_KEEPALIVE_NS: Final = 200_000_000
_SILENCE_NS_MAX: Final = 1_000_000_000
#: One tick adds at most this much silence. After long work, the leader may not have read its messages yet.
_SILENCE_PER_TICK_NS_MAX: Final = 250_000_000

#: Maximum number of bytes to send again at first. For the rest, see `ForwardOutbox.repeat`.
_REPEATED_BYTES_MAX: Final = 1 << 20

#: The payload that cancels all earlier batches; see `ForwardOutbox.give_up`.
CANCELLATION: Final = encode_batch(ForwardedBatch())

_count_of: Final = itemgetter(2)


@dataclass(slots=True)
class _Open:
    """A forwarded batch whose result is not in the log yet. Its clients may already have been answered."""

    number: int
    batch: PendingBatch
    payload: bytes


class ForwardOutbox:
    """The batches that this node has forwarded to the leader."""

    def __init__(self, node_id: int, incarnation: int) -> None:
        """`incarnation` identifies this run of the node's process."""
        self._node_id = node_id
        self._incarnation = incarnation
        self._term = 0
        self._newest_number = 0
        #: By number, in ascending order.
        self._open: dict[int, _Open] = {}
        self._progress_ns = 0
        self._keepalive_ns = 0
        #: Number of the first batch that the last `repeat` has left out. 0 if it has sent all.
        self._left_out_number = 0
        #: Total size of the open batches.
        self.size_bytes = 0

    @property
    def has_unanswered(self) -> bool:
        """True if a client waits for one of the batches. After `give_up` none waits for an open batch."""
        return any(not waiting.batch.is_answered for waiting in self._open.values())

    def client_ids(self) -> set[int]:
        """Return the ids of the clients that wait for one of the batches."""
        return {client_id for waiting in self._open.values() for client_id in waiting.batch.client_ids()}

    def may_forward(self, term: int) -> bool:
        """True if another batch may be forwarded to the leader of `term`."""
        return not self._open or self._term == term

    def forward(self, batch: PendingBatch, *, term: int, to: int, now_ns: int) -> Forward:
        """Add a batch to the open ones, and return the message that forwards it."""
        assert self.may_forward(term), "an older batch is open in an earlier term"
        assert batch.count or batch.left_ids, "an empty batch would cancel the open ones"
        if term != self._term:
            self._term = term
            self._newest_number = self._left_out_number = 0
        if not self._open:
            self._progress_ns = now_ns
        self._newest_number += 1
        waiters = [(sink.client_id, first_seq, count) for sink, first_seq, count in batch.waiters]
        payload = encode_batch(ForwardedBatch(batch.sub_batches, waiters, batch.left_ids))
        waiting = self._open[self._newest_number] = _Open(self._newest_number, batch, payload)
        self.size_bytes += len(payload)
        return self._message(waiting, to)

    def repeat(self, *, term: int, to: int, now_ns: int) -> list[Forward]:
        """Return messages that forward the oldest open batches again, if there was no progress for a while.

        If the leader runs these and then stops again, forward all the others at once. The leader has ignored
        them, because they followed a lost batch, and it ignores every new batch until it has them. Sent in
        parts, they would never catch up with a client that keeps writing.

        Return none if no client waits for any batch. The leader then gets them after the next write.
        """
        if not self.has_unanswered:
            return []
        oldest = next(iter(self._open.values()))
        is_rest_lost = oldest.number == self._left_out_number and oldest.batch.is_whole
        awaited_bytes = len(oldest.payload) if is_rest_lost else self.size_bytes
        timeout_ns = _RETRY_NS + (awaited_bytes >> 20) * TRANSFER_NS_PER_MB
        if self._term != term or now_ns - self._progress_ns < timeout_ns:
            return []
        self._progress_ns = now_ns
        self._left_out_number = 0
        messages: list[Forward] = []
        size = 0
        for waiting in self._open.values():
            size += len(waiting.payload)
            if messages and size > _REPEATED_BYTES_MAX and not is_rest_lost:
                self._left_out_number = waiting.number
                break
            messages.append(self._message(waiting, to))
        return messages

    def keep_alive(self, *, to: int, real_ns: int) -> Forward | None:
        """Return a message that tells the leader that clients still wait. None if no such message is due.

        None is due while a cancellation is open, or the leader could resume the batches that were given up.
        `real_ns` is not by `DeadlineClock`, which almost stops while the leader is busy.
        """
        if not self.has_unanswered:
            return None
        oldest = next(iter(self._open.values()))
        if oldest.payload == CANCELLATION:
            return None
        if real_ns - max(self._keepalive_ns, oldest.batch.proposed_ns) < _KEEPALIVE_NS:
            return None
        self._keepalive_ns = real_ns
        return Forward(self._term, self._node_id, to, self._incarnation, _KEEPALIVE_NUMBER, b"")

    def on_applied(
        self, term: int, answers: list[Answer], replies_in: Callable[[Answer], list[Any]], now_ns: int
    ) -> list[BatchResult]:
        """Match the answers in an entry with the open batches. Return the results, in order."""
        results: list[BatchResult] = []
        for answer in answers if term == self._term else ():
            origin = answer.origin
            if origin is None or (origin.node_id, origin.incarnation) != (self._node_id, self._incarnation):
                continue
            waiting = self._open.get(origin.number)
            if waiting is None:
                batch = PendingBatch(0, is_answered=True)  # it was given up, but its side effects are due
            else:
                self._progress_ns = now_ns
                batch = waiting.batch
                if answer.waiters:
                    counts: Counter[int] = Counter()
                    for client_id, _, count in answer.waiters:
                        counts[client_id] += count
                    batch = batch.take(counts)
                if batch is waiting.batch:
                    self._close(waiting)
                if batch.left_ids:
                    results += self._drop_clients(set(batch.left_ids))
            results.append(BatchResult(batch, replies_in(answer), answer.side_effects))
        return results

    def _drop_clients(self, client_ids: Set[int]) -> list[BatchResult]:
        """Take out the commands of these clients, which the leader has dropped."""
        results = []
        for waiting in list(self._open.values()):
            dropped = waiting.batch.take_clients(client_ids)
            if dropped is not None:
                results.append(BatchResult(dropped, None))
            if dropped is waiting.batch:
                self._close(waiting)
        return results

    def take_lost(self, applied_term: int) -> list[PendingBatch]:
        """Take out the batches of terms before that of an applied entry. They never will be applied.

        Return those that are not answered, oldest first.
        """
        if applied_term <= self._term:
            return []
        lost = [waiting.batch for waiting in self._open.values() if not waiting.batch.is_answered]
        self._open.clear()
        self.size_bytes = 0
        return lost

    def is_overdue(self, now_ns: int) -> bool:
        """True if the deadline of an unanswered batch has passed."""
        return any(
            each.batch.deadline_ns <= now_ns and not each.batch.is_answered for each in self._open.values()
        )

    def give_up(self) -> list[PendingBatch]:
        """Never send the open batches again. Return the unanswered ones, which the caller must answer."""
        if not self._open:
            return []
        unanswered = [waiting.batch for waiting in self._open.values() if not waiting.batch.is_answered]
        self._newest_number += 1
        empty = _Open(self._newest_number, PendingBatch(0, is_answered=True), CANCELLATION)
        self._open = {empty.number: empty}
        self.size_bytes = len(empty.payload)
        return unanswered

    def cancellation(self, to: int) -> Forward:
        """Return the message with the empty batch that `give_up` has just left."""
        return self._message(self._open[self._newest_number], to)

    def _message(self, waiting: _Open, to: int) -> Forward:
        return Forward(self._term, self._node_id, to, self._incarnation, waiting.number, waiting.payload)

    def _close(self, waiting: _Open) -> None:
        del self._open[waiting.number]
        self.size_bytes -= len(waiting.payload)


@dataclass(slots=True)
class _Sender:
    """The leader's record of one incarnation of a follower."""

    #: Number of the newest batch taken.
    taken_number: int = 0
    silence_ns: int = 0
    #: In the order of the write queue.
    parked: list[PendingBatch] = field(default_factory=list)
    #: True from `drop_parked` until the next cancellation.
    has_gap: bool = False

    def drop_parked(self) -> None:
        self.parked = []
        self.has_gap = True


class ForwardInbox:
    """Tracks which forwarded batches a leader has taken in its term, and parks those of silent origins."""

    def __init__(self) -> None:
        self._term = 0
        #: By (node, incarnation). Ended incarnations are kept, because their messages may be late.
        self._senders: dict[tuple[int, int], _Sender] = {}
        self._ticked_ns = 0

    def enter_term(self, term: int) -> None:
        """Forget the batches of any other term."""
        if term != self._term:
            self._term = term
            self._senders.clear()

    def take(self, forward: Forward) -> ForwardedBatch | None:
        """Return the batch; None if it is a duplicate, or if a batch before it was lost or dropped.

        An empty batch is taken even after such a gap. `forward` must be of the term that this node leads.
        Raises CorruptEntry.
        """
        self.enter_term(forward.term)
        source = forward.sender, forward.incarnation
        sender = self._senders.get(source)
        if sender is None:
            sender = self._senders[source] = _Sender()
        follows_gap = sender.has_gap or forward.number > sender.taken_number + 1
        if forward.number <= sender.taken_number or (follows_gap and forward.payload != CANCELLATION):
            return None
        batch = decode_batch(forward.payload)
        if sum(map(_count_of, batch.waiters)) != sum([len(each.commands) for each in batch.sub_batches]):
            raise CorruptEntry("the clients do not match the commands")
        sender.taken_number = forward.number
        sender.has_gap = False
        return batch

    def on_heard(self, forward: Forward, queue: WriteQueue) -> None:
        """End the silence of an origin, and queue its parked batches again. Call this after `take`.

        A batch that was never taken does not count, because it may follow a lost cancellation.
        """
        sender = self._senders.get((forward.sender, forward.incarnation))
        if sender and (forward.number <= sender.taken_number or forward.number == _KEEPALIVE_NUMBER):
            sender.silence_ns = 0
            if sender.parked:
                queue.resume(sender.parked)
                sender.parked = []

    def park_silent(self, queue: WriteQueue, now_ns: int) -> None:
        """Take the commands of origins that have fallen silent out of the queue. Call this at every tick."""
        elapsed_ns = min(max(0, now_ns - self._ticked_ns), _SILENCE_PER_TICK_NS_MAX)
        self._ticked_ns = now_ns
        for source, sender in self._senders.items():
            if sender.silence_ns < _SILENCE_NS_MAX <= sender.silence_ns + elapsed_ns:
                sender.parked = queue.take_source(source, self._term)
            sender.silence_ns += elapsed_ns

    def limit_parked(self, *, silence_ns_max: int, bytes_max: int) -> None:
        """Drop the parked batches of origins that are silent for too long, and the oldest beyond `bytes_max`.

        The origin that was heard last may exceed `bytes_max`, as a single command may.
        """
        senders = [sender for sender in self._senders.values() if sender.parked]
        size_bytes = 0
        for pos, sender in enumerate(sorted(senders, key=attrgetter("silence_ns"))):
            size_bytes += sum(batch.size_bytes for batch in sender.parked)
            if sender.silence_ns > silence_ns_max or (pos > 0 and size_bytes > bytes_max):
                sender.drop_parked()
