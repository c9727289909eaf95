"""Runs one client's requests in order and produces their replies: bytes in, bytes out, no socket.

Requests are taken in runs: consecutive writes, or reads of one command, that have one key each. Every other
request is a run of its own. What happens to the next run depends on the replies that are still pending:

    next run           no reply is pending                  replies are pending
    ---------------    ---------------------------------    ---------------------------------------------
    a write            goes to the log                      goes to the log
    a read             runs when the state may be read,     runs behind the client's newest write in the
                       mostly at the end of this turn       log; without a lease it waits for all replies
    a local command    runs at once                         waits for all replies
    an invalid one     is answered with an error            is answered with an error

A run that has to wait holds the conversation: later requests stay in the backlog, later bytes are not parsed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from raftkv.clients import refusals
from raftkv.clients.lookup import Lookup
from raftkv.clients.replies import ReplyStream
from raftkv.clients.requests import (
    cluster_refusal,
    common_command,
    copied_by,
    first_slot_of,
    may_return_value,
    size_of,
)
from raftkv.clients.service import Service
from raftkv.clients.waiting import BLOCKED, NODE, ORDER, Hold, OwnBatches
from raftkv.commands.session import Session
from raftkv.commands.table import LOCAL, READ, WRITE, Awaited, CommandRefused, CommandSpec, Sliced
from raftkv.group.pending import PendingBatch
from raftkv.keyspace.keyspace import ReadsDueKey
from raftkv.raft.types import ProposalDropped
from raftkv.resp.parser import GuardedParser, RequestParser
from raftkv.resp.replies import LONG_BYTES, NO_CLUSTER, Error, Reply, is_long, moved

#: Requests that run before their replies are sent. This bounds the memory for the replies of a long pipeline.
_PIECE_COUNT: Final = 64

#: A request with more arguments than this ends a piece, because it costs as much as many short ones.
_PIECE_ARGS_MAX: Final = 256

#: Cost of an argument of such a request; see `_add_cost`. 4096 arguments take about 20 ms to apply.
_ARG_BYTES: Final = 256

#: Cost of the pending writes and reads in the log that one client may have. The last one may exceed it.
_COST_BYTES_MAX: Final = 1 << 20

#: The event loop keeps reading from one socket while more bytes come, as for a million arguments. If the tick
#: is overdue, larger chunks than this are therefore parsed later.
_LARGE_CHUNK_BYTES: Final = 64 << 10


class Conversation:
    """The requests and replies of one client. Implements `ReplySink`, `Reader` and `Asker`."""

    def __init__(self, service: Service, session: Session, write: Callable[[bytes | None], None]) -> None:
        """`write` gets encoded replies, or None if something else changed: see `Connection.write`."""
        self.session = session
        self.lookup = Lookup(session, service.table)
        self.replies = ReplyStream(session, service.count_error)
        self._service, self._group = service, service.group
        self._pause, self._calls = service.pause, service.calls
        self._write = write
        self._parser = self._make_parser()
        #: Chunks that are not parsed yet.
        self._unparsed: deque[bytes] = deque()
        self.unparsed_bytes = 0
        #: Requests that have not started.
        self.backlog: deque[list[bytes]] = deque()
        #: What the next request waits for.
        self.hold: Hold | None = None
        self._is_running = False
        self._is_output_full = False
        #: Reads that wait in `group.reads`.
        self.reads: list[list[bytes]] = []
        self.reads_spec: CommandSpec
        #: The time at which they met a due key, or 0. They keep it, or they could meet one after the other.
        self._due_at_ms = 0
        #: Time since which requests have been waiting for the cluster. None if the last one did not have to.
        self._waiting_since_ns: int | None = None
        self._own_batches = OwnBatches()
        #: True if pending writes may store long values, so that the stored sizes underestimate replies.
        self._has_long_writes = False
        #: By how much they may have made the value of any key longer.
        self._grown_bytes = 0
        #: See `_add_cost`.
        self._cost_bytes = 0
        #: True once the client has closed its sending side. It can still receive replies.
        self.has_ended = False
        #: True once the connection is closed. Nothing more is run or answered.
        self.is_lost = False

    # -- bytes in ---------------------------------------------------------------------------

    def receive(self, data: bytes) -> None:
        """Parse a chunk and run its requests."""
        if self.session.is_closing:
            return
        if self.hold is not None or (len(data) > _LARGE_CHUNK_BYTES and self._service.is_overdue()):
            self._unparsed.append(data)
            self.unparsed_bytes += len(data)
            if self.hold is None:
                self._defer()
            return
        parser = self._parser
        was_between = parser.is_between
        requests = parser.read(data)
        # The size in RESP is an upper bound of the size in a log entry, and is known already.
        size_bytes = len(data) if was_between and not parser.has_read_inline else 0
        if requests:
            self._run_piece(requests, 0, size_bytes)
        if self.hold is None and (self.backlog or self._parser.error is not None):
            self._run_backlog()

    def end_input(self) -> None:
        """Note that the client sends nothing more, and unblock it if a command such as WAIT blocks."""
        self.has_ended = True
        self._service.awaited.unblock(self.session.client_id)

    def end(self) -> None:
        """Drop all pending requests, because the connection is closed."""
        self.is_lost = self.session.is_closing = True
        self.backlog.clear()
        self._unparsed.clear()
        # Break reference cycles: old ones are never collected, see `_GC_THRESHOLDS` in `node.run`.
        self.lookup.end()
        self._write = lambda _data: None

    def adopt_limits(self) -> None:
        """Apply changed limits of requests."""
        self._parser.limits = self._service.parser_limits

    @property
    def is_idle(self) -> bool:
        """True if nothing is left to run or to answer."""
        is_to_run = self._is_running or self.backlog or self._unparsed or self._parser.error
        return self.hold is None and not self.replies.pending and (self.session.is_closing or not is_to_run)

    @property
    def waiting_bytes(self) -> int:
        """Bytes of all requests that have not started."""
        return self._parser.buffered_bytes + self.unparsed_bytes + size_of(self.backlog)

    def _make_parser(self) -> RequestParser:
        """Make the parser. Clients that have not authenticated may only send small requests."""
        kind = GuardedParser if self.lookup.is_locked else RequestParser
        return kind(limits=self._service.parser_limits)

    def _change_parser(self) -> None:
        self.lookup.has_lock_changed = False
        former, self._parser = self._parser, self._make_parser()
        self._parser.take_over(former)
        self.backlog.extend(self._parser.drain())

    # -- the loop ---------------------------------------------------------------------------

    def _run_backlog(self, clock_ms: int = 0) -> None:
        """Run the backlog up to the first request that has to wait. Yield to the tick if it is overdue.

        `clock_ms` is set if the state may be read for all of these requests; see `Reader`.
        """
        self._is_running = True
        while self.hold is None and not self.session.is_closing:
            if not self.backlog:
                clock_ms = 0
                if not self._read_on():
                    break
            if self._service.is_overdue():
                if not clock_ms:
                    self._defer()
                    break
                clock_ms = 0  # so that the next read waits for the end of a turn
            if piece := [self.backlog.popleft() for _ in range(min(len(self.backlog), _PIECE_COUNT))]:
                self._run_piece(piece, clock_ms)
        self._is_running = False

    def _read_on(self) -> bool:
        """Parse the next chunk that was postponed. Return False if there is none."""
        if self._unparsed:
            data = self._unparsed.popleft()
            self.unparsed_bytes -= len(data)
            self.backlog.extend(self._parser.read(data))
            return True
        self._waiting_since_ns = None
        if self._parser.error is not None:
            self.replies.answers.append(Error(str(self._parser.error)))  # redis setProtocolError
            self.session.is_closing = True
            self._send()
        return False

    def _run_piece(self, requests: list[list[bytes]], clock_ms: int, size_bytes: int = 0) -> None:
        """Run requests until one has to wait. Put the others back into the backlog.

        `size_bytes` is an upper bound of their size, or 0 if it is not known.
        """
        first, count, session = 0, len(requests), self.session
        if count > _PIECE_COUNT:
            self.backlog.extend(requests[_PIECE_COUNT:])
            requests, count = requests[:_PIECE_COUNT], _PIECE_COUNT
        common = spec = common_command(requests, self.lookup.known)  # most pieces are one run
        end = count
        while first < count and self.hold is None and not session.is_closing:
            if spec is None:
                try:
                    spec, end = self._next_run(requests, first)
                except CommandRefused as refused:
                    self.replies.answers.append(refused.reply)
                    first += 1
                    continue
            if self._pause.end_ns and not self._is_unpaused(spec):
                self._wait(BLOCKED, partial(self._is_unpaused, spec))
                break
            session.last_command = spec.name
            run = requests if common else requests[first:end]
            if spec.route is READ:
                first += self._read(spec, run, clock_ms)
            elif spec.route is LOCAL:
                first += self._run_local(spec, run[0])
            else:
                first += self._propose(common, run, (common and size_bytes) or size_of(run))
            if len(run[0]) > _PIECE_ARGS_MAX:
                self._add_cost(_ARG_BYTES * len(run[0]))
                break
            if first == count or (spec.is_slow and self._service.is_overdue()):
                break
            common = spec = None
        if first < count:
            self.backlog.extendleft(reversed(requests[first:]))
        if self.lookup.has_lock_changed:
            self._change_parser()
        if self.replies.answers:
            self._send()

    def _next_run(self, requests: list[list[bytes]], first: int) -> tuple[CommandSpec, int]:
        """Return the first command of the next run, and the run's end. Raises CommandRefused."""
        args = requests[first]
        spec, end = self.lookup.resolve(args), first + 1
        if not (spec.has_one_key or spec.route is LOCAL or self.session.is_standalone):
            refusal = cluster_refusal(spec, args)
            if refusal is not None:
                raise CommandRefused(refusal)
        known = self.lookup.known
        if spec.has_one_key and known(args[0]) is spec:
            while end < len(requests) and (other := known(requests[end][0])) is not None:
                is_alike = other is spec or (spec.route is other.route is WRITE and other.has_one_key)
                if not (is_alike and other.accepts(len(requests[end]))):
                    break
                end += 1
        return spec, end

    def _is_unpaused(self, spec: CommandSpec) -> bool:
        """True unless CLIENT PAUSE blocks the command. Clients can always authenticate."""
        return self.lookup.is_locked or not self._pause.holds(spec)

    # -- waiting ----------------------------------------------------------------------------

    def _wait(self, hold: Hold, is_over: Callable[[], bool]) -> None:
        """Hold the conversation until a tick finds that the wait `is_over`."""
        if hold is BLOCKED:
            self._waiting_since_ns = None
        elif self._waiting_since_ns is None:
            self._waiting_since_ns = self._service.clock.now_ns()
        self.hold = hold
        self._service.watch(self.session.client_id, is_over, self.go_on)

    def _has_waited(self, limit_ms: int) -> bool:
        """True if the client has waited for longer than this. Requests that must wait are then refused."""
        since_ns = self._waiting_since_ns
        return since_ns is not None and self._service.clock.now_ns() - since_ns > limit_ms * 1_000_000

    def _is_leader_wait_over(self) -> bool:
        service, is_standalone = self._service, self.session.is_standalone
        return (
            self._has_waited(service.config.leader_wait_ms)
            or service.takes_writes(forwards=is_standalone)
            or not (is_standalone or service.other_leader() is None)
        )

    def _go_on_if_answered(self) -> None:
        """End the hold ORDER if all earlier requests are answered and the client takes its replies."""
        if not (self.replies.pending or self.reads or self._is_output_full):
            self.go_on()

    def go_on(self) -> None:
        """End the hold and run the backlog."""
        self.hold = ORDER if self._is_output_full else None
        self._run_backlog()
        self._send()

    def set_output_full(self, is_full: bool) -> None:
        """Start no more requests while the client does not take its replies."""
        self._is_output_full = is_full
        if is_full and self.hold is None:
            self.hold = ORDER
        elif self.hold is ORDER:
            self._go_on_if_answered()

    def _defer(self) -> None:
        """Yield to the tick, which continues with `go_on`."""
        self.hold = NODE
        self._service.defer(self.session.client_id, self.go_on)
        self._write(None)

    # -- reads ------------------------------------------------------------------------------

    @property
    def may_follow(self) -> bool:
        """True if a follower may answer the pending reads."""
        return self.session.is_standalone or self.session.is_readonly or self.reads_spec.keys.has_none

    def _read(self, spec: CommandSpec, requests: list[list[bytes]], clock_ms: int) -> int:
        """Run reads of one command, or have them run later. Return how many were answered or queued."""
        if (
            self._own_batches.batches
            and self.replies.pending
            and (behind := self._own_batches.newest_unsettled()) is not None
        ):
            return self._read_behind(behind, spec, requests)
        self.reads_spec, self._due_at_ms = spec, 0
        if clock_ms and (self._group.is_leader or self.may_follow):
            return self._read_now(spec, requests, clock_ms)
        if self._waiting_since_ns is not None and self._has_waited(self._service.config.leader_wait_ms):
            if self._group.is_leader or self.may_follow:
                return self._answer_all(requests, refusals.NOT_CONFIRMED)
            return self._redirect(requests)
        self.reads, self.hold = requests, ORDER
        self._group.queue_reads(self)
        return len(requests)

    def _read_behind(self, behind: PendingBatch, spec: CommandSpec, requests: list[list[bytes]]) -> int:
        """Place reads behind the client's own writes in the log, or wait until these are answered."""
        group, db = self._group, self.session.db
        if not group.has_lease(self._service.clock.now_ns()):
            self.hold = ORDER
            return 0
        for done_count, args in enumerate(requests, 1):
            slot = self.replies.reserve(1)
            group.place_read(self, slot, behind=behind, spec=spec, args=args, db=db)
            self._calls[spec.name] += 1
            self._add_cost(group.machine.reply_bytes(spec, args, db=db) + self._grown_bytes * (len(args) - 1))
            if self.hold is not None:
                return done_count
        return len(requests)

    def _read_now(self, spec: CommandSpec, requests: list[list[bytes]], clock_ms: int) -> int:
        """Run reads up to the first long reply. Return how many were run."""
        clock_ms = self._due_at_ms or clock_ms
        try:
            replies = self._group.machine.read_run(spec, requests, db=self.session.db, clock_ms=clock_ms)
        except ReadsDueKey:
            self.reads, self.reads_spec, self._due_at_ms = requests, spec, clock_ms
            self.hold = ORDER
            self._group.read_after_next_entry(self)
            return len(requests)
        count = len(replies)
        self._calls[spec.name] += count
        self._waiting_since_ns = None
        last = replies[-1]
        if isinstance(last, Sliced):
            self.replies.answers += replies[:-1]  # type: ignore[arg-type]  # only the last one is `Sliced`
            self._compute(last)
        else:
            self.replies.answers += replies  # type: ignore[arg-type]
            if is_long(last):
                self._send()  # keeps few long replies in memory at a time
        return count

    def answer_reads(self, data: bytes, clock_ms: int) -> None:
        """Send the encoded replies of the pending reads, and go on."""
        if self.is_lost:
            return
        if self.replies.silent is not None:  # one of the replies is not to be sent
            self.run_reads(clock_ms)
            return
        count, self.reads = len(self.reads), []
        self._calls[self.reads_spec.name] += count
        self._waiting_since_ns = None
        self.hold = ORDER if self._is_output_full else None
        self._write(self.replies.answer_encoded(data, count))
        if self.backlog or self._unparsed or self._parser.error is not None:
            self._run_backlog(clock_ms)
            self._write(None)

    def run_reads(self, clock_ms: int) -> None:
        """Run the pending reads one by one, and go on."""
        if self.is_lost:
            return
        requests, self.reads = self.reads, []
        self.hold = ORDER if self._is_output_full else None
        self._is_running = True
        done_count = 0 if self._is_output_full else self._read_now(self.reads_spec, requests, clock_ms)
        self.backlog.extendleft(reversed(requests[done_count:]))
        self._run_backlog(clock_ms)
        self._send()

    def refuse_reads(self) -> None:
        """Answer that the state could not be confirmed, or redirect the client to the leader, and go on."""
        if self.is_lost:
            return
        requests, self.reads = self.reads, []
        self.hold = None
        if self._group.is_leader or self.may_follow:
            self._waiting_since_ns = 0  # requests behind them need not wait as long again
            refusal = refusals.EXPIRY_UNSETTLED if self._due_at_ms else refusals.NOT_CONFIRMED
            count = self._answer_all(requests, refusal)
        else:
            count = self._redirect(requests)
        self.backlog.extendleft(reversed(requests[count:]))
        if self.hold is None:
            self.go_on()

    def settle_read(self, slot: int, reply: Reply | Sliced) -> None:
        """Take the reply of a read in the log. Compute it first if it is `Sliced`."""
        if isinstance(reply, Sliced):
            self._group.run_sliced(reply, partial(self.settle_read, slot), self)
        else:
            self.settle(slot, [reply])

    # -- writes -----------------------------------------------------------------------------

    def _propose(self, common: CommandSpec | None, requests: list[list[bytes]], size_bytes: int) -> int:
        """Submit writes to the group. Return how many were submitted or refused.

        `common` is their command, or None if there may be several.
        """
        service = self._service
        if not (self._group.core.is_serving or service.takes_writes(forwards=self.session.is_standalone)):
            return self._redirect(requests)
        args_count = len(requests[0]) if len(requests) == 1 else max(map(len, requests))
        copied_bytes = (
            0 if common and args_count < common.value_args_min else self._copied_by(common, requests)
        )
        if copied_bytes is None:
            self.hold = ORDER
            return 0
        if size_bytes >= service.long_bytes or copied_bytes >= service.long_bytes:
            return self._propose_long(common, requests, copied_bytes)
        self._submit(common, requests, size_bytes)
        if copied_bytes:
            self._add_cost(copied_bytes)
        return len(requests)

    def _copied_by(self, common: CommandSpec | None, requests: list[list[bytes]]) -> int | None:
        """Return how many stored bytes writes copy or return. None if that depends on pending writes."""
        resolve, machine, db = self.lookup.resolve, self._group.machine, self.session.db
        found = [(spec, args) for args in requests if may_return_value(spec := common or resolve(args), args)]
        if found and self._has_long_writes and self.replies.pending:
            return None
        self._has_long_writes = self._has_long_writes and not found
        return sum([copied_by(machine, spec, args, db=db) for spec, args in found])

    def _propose_long(
        self, common: CommandSpec | None, requests: list[list[bytes]], copied_bytes: int
    ) -> int:
        """Submit writes that are long, or that copy or return long values."""
        service, config, size_bytes = self._service, self._service.config, size_of(requests)
        is_cut = common is None or copied_bytes >= LONG_BYTES or size_bytes > config.batch_bytes_max
        if is_cut and len(requests) > 1:
            return self._propose(None, requests[:1], size_of(requests[:1]))
        if copied_bytes >= LONG_BYTES and not service.copies.make_room():
            if self._has_waited(limit_ms := config.request_timeout_ms):
                return self._answer_all(requests, service.refusal())
            self._wait(NODE, lambda: self._has_waited(limit_ms) or service.copies.make_room())
            return 0
        if size_bytes > config.command_bytes_max:
            return self._answer_all(requests, refusals.TOO_LARGE)
        self._has_long_writes = self._has_long_writes or size_bytes >= LONG_BYTES
        self._grown_bytes += size_bytes + copied_bytes
        batch = self._submit(None, requests, size_bytes)
        if batch is not None:
            service.copies.add(batch, copied_bytes)
        self._add_cost(copied_bytes)
        return len(requests)

    def _submit(
        self, common: CommandSpec | None, requests: list[list[bytes]], size_bytes: int
    ) -> PendingBatch | None:
        slot = self.replies.reserve(len(requests))
        try:
            batch = self._group.proposals.submit(
                self, slot, db=self.session.db, commands=requests, size_bytes=size_bytes
            )
        except ProposalDropped:
            self.refuse(slot, requests)
            return None
        self._own_batches.add(batch)
        if common is not None:
            self._calls[common.name] += len(requests)
        else:
            for args in requests:
                self._calls[self.lookup.resolve(args).name] += 1
        self._waiting_since_ns = None
        return batch

    def _add_cost(self, cost_bytes: int) -> None:
        """Add the cost of a request in the log. If the sum is high, wait until nothing is pending."""
        self._cost_bytes += cost_bytes
        if self._cost_bytes > _COST_BYTES_MAX:
            self._cost_bytes = self._grown_bytes = 0
            if self.replies.pending and self.hold is None:
                self.hold = ORDER

    def _redirect(self, requests: list[list[bytes]]) -> int:
        """Redirect the client to the leader, or wait until there is one. Return how many were answered."""
        service = self._service
        is_elsewhere = not self.session.is_standalone and service.other_leader() is not None
        if not is_elsewhere and not self._has_waited(service.config.leader_wait_ms):
            self._wait(NODE, self._is_leader_wait_over)
            return 0
        self.replies.answers += map(self._refusal_of, requests)
        return len(requests)

    def _refusal_of(self, args: list[bytes]) -> Error:
        """Return the definite error that applies now: a redirect to the leader, or the reason."""
        leader = self._service.other_leader()
        if leader is not None and not self.session.is_standalone:
            return moved(first_slot_of(self.lookup.resolve(args), args), leader.host, leader.port)
        return self._service.refusal()

    # -- ReplySink --------------------------------------------------------------------------

    def settle(self, first_slot: int, replies: Sequence[Reply]) -> None:
        """Take replies, and send all that are ready."""
        if self.is_lost:
            return
        self._write(self.replies.settle(first_slot, replies))
        if self.hold is ORDER:
            self._go_on_if_answered()

    def refuse(self, first_slot: int, commands: list[list[bytes]]) -> None:
        """Answer commands with a definite error: they were not done and never will be."""
        self.settle(first_slot, [self._refusal_of(args) for args in commands])

    def lose_track(self, first_slot: int, count: int) -> None:
        """Answer commands whose outcome is unknown."""
        self.settle(first_slot, [refusals.UNKNOWN] * count)

    # -- local commands ---------------------------------------------------------------------

    def _run_local(self, spec: CommandSpec, args: list[bytes]) -> int:
        """Run a command that only concerns this node, once all earlier replies are known. Return 0 or 1."""
        if self.replies.pending:
            self.hold = ORDER
            return 0
        session = self.session
        if session.is_standalone and spec.is_of_cluster:
            return self._answer_all([args], NO_CLUSTER)
        session.last_write_index = self._own_batches.settle_all()
        self.replies.encode_answers()  # HELLO changes the protocol of later replies
        outcome = self._service.run_local(spec, session, args)
        self.lookup.update()
        if session.reply_change is not None:
            self.replies.change_mode(session.reply_change)
            session.reply_change = None
        if isinstance(outcome, Awaited):
            reply = outcome.poll()
            if reply is None and self.has_ended:
                reply = outcome.at_last()
            if reply is None:
                self.hold, self._waiting_since_ns = BLOCKED, None
                self._service.awaited.add(session.client_id, outcome, self._unblock)
                return 1
            outcome = reply
        if isinstance(outcome, Sliced):
            self._compute(outcome)
        else:
            self.replies.answers.append(outcome)
        return 1

    def _compute(self, sliced: Sliced) -> None:
        """Answer once a long read has finished, which runs in slices."""
        self.hold = ORDER
        self.settle_read(self.replies.reserve(1), sliced)

    def _unblock(self, reply: Reply) -> None:
        """Answer the blocking command, and go on."""
        if not self.is_lost:
            self.replies.answers.append(reply)
            self.go_on()

    # -- replies ----------------------------------------------------------------------------

    def _answer_all(self, requests: list[list[bytes]], reply: Reply) -> int:
        """Add the same reply for each request. Return their number."""
        self.replies.answers += [reply] * len(requests)
        return len(requests)

    def _send(self) -> None:
        """Send all replies that are ready."""
        self._write(self.replies.take())
