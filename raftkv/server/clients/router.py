"""Submits one client's reads and writes to the group, and receives their replies.

Both travel in the same way: a run of requests reserves its reply slots, and the group fills them later.
Requests that this node can't serve are redirected, or wait for a leader.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import cycle, groupby, islice
from typing import Final

from raftkv.engine.group.batch import memory_of
from raftkv.engine.group.proposals import NoSpace
from raftkv.raft.types import ProposalDropped
from raftkv.server.clients import errors
from raftkv.server.clients.context import ServerContext
from raftkv.server.clients.reply_queue import ReplyQueue
from raftkv.server.clients.request_queue import RequestQueue
from raftkv.server.clients.requests import first_slot_of, size_of
from raftkv.server.clients.waiting import NODE, ORDER
from raftkv.server.command_table import READ
from raftkv.server.executor.waiting_read import Specs, WaitingRead
from raftkv.server.resp.replies import NO_SPACE, Error, Reply
from raftkv.server.session.session import Session

#: Reads of one client in the queue of writes. This bounds the replies in the log, and those that a slow
#: client has not taken. Its next read waits for all replies, and then runs at its own node.
QUEUED_READS_MAX: Final = 64
#: The replies to so many reads fit the default output limit, even if each is the longest string.
_FEW_READS: Final = 3


class Router:
    """The `ReplySink` of a client. `read` and `write` return how many requests they submitted or answered."""

    def __init__(
        self,
        context: ServerContext,
        session: Session,
        queue: RequestQueue,
        replies: ReplyQueue,
        send: Callable[[bytes | None], None],
    ) -> None:
        self.session = session
        self.send = send
        self._context = context
        self._group = context.group
        self._calls = context.calls
        self._queue = queue
        self._replies = replies
        self._proposals = context.group.proposals
        #: The slot of the newest request that went into the queue of writes.
        self._queued_slot = -1
        #: Reads that went there since the last one that ran at this node.
        self._queued_reads_count = 0
        #: True if the last run of reads was cut short, mostly by long replies.
        self._was_cut = False

    # -- reads ------------------------------------------------------------------------------

    def read(self, specs: Specs, requests: list[list[bytes]], *, is_followed: bool = False) -> int:
        """Submit a run of reads. `is_followed` is True if another kind of request waits behind them."""
        queue = self._queue
        replies = self._replies
        if self._queued_slot >= 0:
            if replies.is_pending(self._queued_slot):
                return self._queue_reads(specs, requests, is_followed)
            self._queued_slot = -1
            self._queued_reads_count = 0
        if queue.waiting_since_ns is not None and queue.has_waited(self._context.config.leader_wait_ms):
            return self._refuse_reads(specs, requests, errors.NOT_CONFIRMED)
        if replies.silent is not None and replies.skips_next:
            # Alone, because a run's replies may be one piece.
            specs = specs[:1]
            requests = requests[:1]
        count = len(requests)
        read = WaitingRead(self, replies.reserve(count), specs, requests, self._was_cut)
        self._group.submit_read(read, queue.is_confirmed)
        queue.blocked_reason = ORDER
        queue.is_confirmed = True
        return count

    def _queue_reads(self, specs: Specs, requests: list[list[bytes]], is_followed: bool) -> int:
        """Have the leader run reads behind the client's own writes, or wait until these are answered.

        Queueing lets later writes start at once. This node can't run such reads itself, because an entry
        includes those writes too. Many reads at the end of a pipeline hold up nothing, so they wait.
        Then they run only as fast as the client takes their replies, and these stay out of the log.
        """
        context = self._context
        session = self.session
        is_worthwhile = is_followed or len(requests) <= _FEW_READS
        requests = requests[: QUEUED_READS_MAX - self._queued_reads_count]
        size_bytes = size_of(requests)
        has_room = size_bytes <= context.long_bytes and self._proposals.maybe_make_room()
        has_leader = (
            context.takes_writes(forwards=session.is_standalone) and not self._proposals.disk_pressure
        )
        may_queue = is_worthwhile and session.is_touching and not specs[0].keys.has_none
        if not (requests and may_queue and has_room and has_leader):
            self._queue.blocked_reason = ORDER
            return 0
        self._queued_reads_count += len(requests)
        return self._submit(specs[: len(requests)], requests, size_bytes)

    def _refuse_reads(self, specs: Specs, requests: list[list[bytes]], reason: Error) -> int:
        """Answer with `reason`, or redirect the client if only the leader may answer the reads."""
        if not (self._group.is_leader or self.session.may_read_at_follower(specs[0])):
            return self._redirect(requests)
        self._queue.stop_waiting()
        return self._answer_all(requests, reason)

    # -- writes -----------------------------------------------------------------------------

    def write(self, specs: Specs, requests: list[list[bytes]], size_bytes: int) -> int:
        """Submit a run of writes. `size_bytes` is an upper bound of their size; see `size_of`."""
        context = self._context
        if not (self._group.core.is_serving or context.takes_writes(forwards=self.session.is_standalone)):
            return self._redirect(requests)
        if size_bytes > context.long_bytes:
            specs = specs[:1]
            requests = requests[:1]
            if memory_of(requests[0]) > context.config.command_bytes_max:
                return self._answer_all(requests, errors.TOO_LARGE)
            size_bytes = size_of(requests)
        return self._submit(specs, requests, size_bytes)

    def _submit(self, specs: Specs, requests: list[list[bytes]], size_bytes: int) -> int:
        count = len(requests)
        session = self.session
        slot = self._replies.reserve(count)
        try:
            self._proposals.submit(self, slot, session.context, requests, size_bytes)
        except NoSpace:
            self._replies.release(count)
            # A run may mix deletions with other writes. Handle only the leading requests
            # that are all refused, or all accepted.
            is_refused, alike = next(groupby(requests, self._proposals.lacks_space_for))
            requests = list(alike)
            if is_refused:
                return self._answer_all(requests, NO_SPACE)
            return self._submit(specs[: len(requests)], requests, size_of(requests))
        except ProposalDropped:
            self._replies.release(count)
            if not self._queue.must_wait_for_queue():
                return self._refuse_all(requests)
            self._queue.wait(NODE, lambda: not self._queue.must_wait_for_queue())
            return 0
        self._queued_slot = slot + count - 1
        if len(specs) == 1:
            self._calls[specs[0].name] += count
        else:
            for spec in specs:
                self._calls[spec.name] += 1
        self._queue.waiting_since_ns = None
        return count

    # -- requests that this node can't serve ------------------------------------------------

    def _redirect(self, requests: list[list[bytes]]) -> int:
        """Redirect the client to the leader, or wait until there is one. Return how many were answered."""
        if not self._must_refuse():
            takes_writes = self._context.takes_writes
            forwards = self.session.is_standalone
            self._queue.wait(NODE, lambda: self._must_refuse() or takes_writes(forwards=forwards))
            return 0
        return self._refuse_all(requests)

    def _refuse_all(self, requests: list[list[bytes]]) -> int:
        for args in requests:
            self._context.count_rejected(args)
            self._replies.answer(self._refusal_of(args))
        return len(requests)

    def _must_refuse(self) -> bool:
        """True if the client can be redirected, or has waited long enough for a leader."""
        is_elsewhere = not self.session.is_standalone and self._context.other_leader() is not None
        return is_elsewhere or self._queue.has_waited(self._context.config.leader_wait_ms)

    def _refusal_of(self, args: list[bytes]) -> Error:
        """Return the definite error that applies now: a redirect to the leader, or the reason."""
        context = self._context
        spec = context.executor.commands.find(args)  # it also knows the command that stands for EXEC
        return context.redirect(self.session, first_slot_of(spec, args) if spec else 0) or context.refusal()

    def _answer_all(self, requests: list[list[bytes]], reply: Reply) -> int:
        for args in requests:
            self._context.count_rejected(args)
            self._replies.answer(reply)
        return len(requests)

    # -- ReplySink --------------------------------------------------------------------------

    def resolve(self, first_slot: int, replies: Sequence[Reply]) -> None:
        if first_slot <= self._queued_slot:  # only replies from the queue of writes concern WAIT
            self.session.last_write_index = self._group.core.last_applied
        self._fill(first_slot, replies)

    def reject(self, first_slot: int, commands: list[list[bytes]]) -> None:
        self._fill(first_slot, [self._refusal_of(args) for args in commands])

    def time_out(self, first_slot: int, commands: list[list[bytes]]) -> None:
        def error_for(args: list[bytes]) -> Error:
            spec = self._context.table.find(args)
            return self._refusal_of(args) if spec is not None and spec.route is READ else errors.UNKNOWN

        self._fill(first_slot, list(map(error_for, commands)))

    def _fill(self, first_slot: int, replies: Sequence[Reply]) -> None:
        if not self.session.is_lost:
            self.send(self._replies.resolve(first_slot, replies))
            if self._queue.blocked_reason is ORDER and not self._replies.pending:
                self._queue.resume()

    def resolve_encoded(self, read: WaitingRead, data: bytes) -> bool:
        queue = self._queue
        count = len(read.requests)
        self._calls[read.specs[0].name] += count
        queue.waiting_since_ns = None
        queue.blocked_reason = ORDER if self.session.is_output_full else None
        self.send(self._replies.resolve_encoded(read.first_slot, count, data))
        if tracker := self.session.tracker:
            tracker.on_read()
            self._context.tracked.close(tracker)
        if queue.backlog or queue.unparsed or queue.parser.error is not None:
            queue.resume()
            return True
        return False

    def end_read(self, read: WaitingRead, run_count: int) -> None:
        if self.session.tracker:
            self.session.tracker.on_read()
        for spec in islice(cycle(read.specs), run_count):
            self._calls[spec.name] += 1
        self._queue.waiting_since_ns = None
        if left := read.requests[run_count:]:
            self._replies.release(len(left))
            self._queue.put_back(left)
        self._was_cut = bool(left)

    def reject_read(self, read: WaitingRead) -> None:
        if self.session.is_lost:
            return
        queue = self._queue
        reason = errors.EXPIRY_UNSETTLED if read.due_ms else errors.NOT_CONFIRMED
        self._replies.release(len(read.requests))
        queue.is_confirmed = False
        if self._refuse_reads(read.specs, read.requests, reason):
            queue.resume()
        else:
            queue.put_back(read.requests)
