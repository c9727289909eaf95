"""Forwards writes from a follower to the leader, and finds their results in the log.

    origin, a follower                leader of term 7                  the log, on every node
    batches 1, 2, 3  -- Forward -->   runs 1, 2, 3 in this order,   ->  rows and answers in entries of term 7,
    (resent if it takes long)         each once                         marked (node, incarnation, number)
    replies to 1, 2, 3 when it has stored these entries  <--------------'

Only the log tells what became of a batch. A reply in a message of its own would be lost if the leader died
after the commit. An entry can end inside a batch: the origin then answers the first commands, and after an
election forwards only the others. Numbers start at 1 in every term, and in every incarnation, which is one
run of the process.

Invariants:
* The leader takes the batches of one origin and term in the order of their numbers, each once, and logs them
  in this order. So if a later batch of the same term is applied first, the earlier one was dropped.
* Terms never decrease along the log. So once an entry of a later term is applied, a batch of an earlier term
  that is not applied yet never will be. It is then forwarded again, to the leader of the new term.
* No batch is forwarded while one of an earlier term is open. This keeps each client's commands in order.
* The origin gives up all open batches together. An empty batch with the next number takes their place, and
  makes the leader drop what it has not run of them. So it never runs a command behind one that it has missed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from raftkv.engine.group.batch import Answer, SubBatch, decode_batch, encode_batch
from raftkv.engine.group.pending import PendingBatch
from raftkv.raft.types import TRANSFER_NS_PER_MB, Forward

#: Open batches are sent again after this time without progress, plus the time for their transfer.
_RETRY_NS: Final = 200_000_000

#: Maximum number of bytes to send again at once. The rest follows when these have made progress.
_REPEATED_BYTES_MAX: Final = 1 << 20


@dataclass(slots=True)
class _Open:
    """A forwarded batch whose result is not in the log yet. Its clients may already have been answered."""

    number: int
    batch: PendingBatch
    payload: bytes


@dataclass(slots=True)
class BatchResult:
    """A batch whose result is known from the log."""

    batch: PendingBatch
    #: None if the batch was dropped and will never be applied.
    replies: list[Any] | None
    #: See `Answer.side_effects`.
    side_effects: Sequence[Any] = ()

    def deliver(self, *, is_stored: bool) -> None:
        """Answer the clients, unless they were answered already. Replies are sent only if `is_stored`."""
        if self.batch.is_answered:
            return
        if self.replies is None:
            self.batch.reject()
        elif is_stored:
            self.batch.resolve(self.replies)
        else:
            self.batch.time_out()


class ForwardOutbox:
    """The batches that this node has forwarded to the leader."""

    def __init__(self, node_id: int, incarnation: int) -> None:
        """`incarnation` identifies this run of the node's process."""
        self._node_id = node_id
        self._incarnation = incarnation
        self._term = 0
        self._newest_number = 0
        self._open: deque[_Open] = deque()
        self._progress_ns = 0
        #: Total size of the open batches.
        self.size_bytes = 0

    @property
    def has_unanswered(self) -> bool:
        """True if a client waits for one of the batches. After `give_up` none waits for an open batch."""
        return any(not waiting.batch.is_answered for waiting in self._open)

    def may_forward(self, term: int) -> bool:
        """True if another batch may be forwarded to the leader of `term`."""
        return not self._open or self._term == term

    def forward(self, batch: PendingBatch, *, term: int, to: int, now_ns: int) -> Forward:
        """Add a batch to the open ones, and return the message that forwards it."""
        assert self.may_forward(term), "an older batch is open in an earlier term"
        if term != self._term:
            self._term = term
            self._newest_number = 0
        if not self._open:
            self._progress_ns = now_ns
        self._newest_number += 1
        payload = encode_batch(batch.sub_batches)
        self._open.append(_Open(self._newest_number, batch, payload))
        self.size_bytes += len(payload)
        return self._message(self._open[-1], to)

    def repeat(self, *, term: int, to: int, now_ns: int) -> list[Forward]:
        """Return messages that forward the oldest open batches again, if there was no progress for a while.

        Return none if no client waits for any batch. The leader then gets them after the next write.
        """
        if not self._open or self._open[-1].batch.is_answered:
            return []
        patience_ns = _RETRY_NS + (self.size_bytes >> 20) * TRANSFER_NS_PER_MB
        if self._term != term or now_ns - self._progress_ns < patience_ns:
            return []
        self._progress_ns = now_ns
        messages: list[Forward] = []
        size = 0
        for waiting in self._open:
            size += len(waiting.payload)
            if messages and size > _REPEATED_BYTES_MAX:
                break
            messages.append(self._message(waiting, to))
        return messages

    def on_applied(
        self, term: int, answers: list[Answer], replies_in: Callable[[Answer], list[Any]], now_ns: int
    ) -> list[BatchResult]:
        """Match the answers in an entry with the open batches. Return the results, in order."""
        results: list[BatchResult] = []
        for answer in answers if term == self._term else ():
            origin = answer.origin
            if origin is None or (origin.node_id, origin.incarnation) != (self._node_id, self._incarnation):
                continue
            while self._open and self._open[0].number < origin.number:
                results.append(BatchResult(self._pop(now_ns), None))
            if self._open and self._open[0].number == origin.number:
                self._progress_ns = now_ns
                batch = self._open[0].batch if answer.is_cut else self._pop(now_ns)
                if answer.is_cut and not batch.is_answered:
                    batch = batch.cut(len(answer.replies))
            else:
                batch = PendingBatch(0, is_answered=True)  # it was given up, but its side effects are due
            results.append(BatchResult(batch, replies_in(answer), answer.side_effects))
        return results

    def take_lost(self, applied_term: int) -> list[PendingBatch]:
        """Take out the batches of terms before that of an applied entry. They never will be applied.

        Return those that are not answered, oldest first.
        """
        if applied_term <= self._term:
            return []
        lost = [waiting.batch for waiting in self._open if not waiting.batch.is_answered]
        self._open.clear()
        self.size_bytes = 0
        return lost

    def is_overdue(self, now_ns: int) -> bool:
        """True if the deadline of an unanswered batch has passed."""
        return any(each.batch.deadline_ns <= now_ns and not each.batch.is_answered for each in self._open)

    def give_up(self) -> list[PendingBatch]:
        """Never send the open batches again. Return the unanswered ones, which the caller must answer."""
        if not self._open:
            return []
        unanswered = [waiting.batch for waiting in self._open if not waiting.batch.is_answered]
        self._newest_number += 1
        empty = _Open(self._newest_number, PendingBatch(0, is_answered=True), encode_batch([]))
        self._open = deque([empty])
        self.size_bytes = len(empty.payload)
        return unanswered

    def cancellation(self, to: int) -> Forward:
        """Return the message with the empty batch that `give_up` has just left."""
        return self._message(self._open[0], to)

    def _message(self, waiting: _Open, to: int) -> Forward:
        return Forward(self._term, self._node_id, to, self._incarnation, waiting.number, waiting.payload)

    def _pop(self, now_ns: int) -> PendingBatch:
        self._progress_ns = now_ns
        done = self._open.popleft()
        self.size_bytes -= len(done.payload)
        return done.batch


class ForwardInbox:
    """Tracks which forwarded batches a leader has taken in its term."""

    def __init__(self) -> None:
        self._term = 0
        #: (node, incarnation) -> number of the newest batch taken. Ended incarnations are kept, because their
        #: messages may be late.
        self._taken: dict[tuple[int, int], int] = {}

    def take(self, forward: Forward) -> list[SubBatch] | None:
        """Return the batch's commands; None if it is a duplicate, or if the batch before it was lost.

        An empty batch is taken even after a lost one. `forward` must be of the term that this node leads.
        Raises CorruptEntry.
        """
        if forward.term != self._term:
            self._term = forward.term
            self._taken.clear()
        origin = forward.sender, forward.incarnation
        next_number = self._taken.get(origin, 0) + 1
        if forward.number < next_number:
            return None
        sub_batches = decode_batch(forward.payload)
        if forward.number > next_number and any(sub_batch.commands for sub_batch in sub_batches):
            return None
        self._taken[origin] = forward.number
        return sub_batches
