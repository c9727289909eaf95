"""Runs clients' reads as soon as the applied state is known to be recent enough.

`Reads` decides when. Reads are queued until the end of the turn in which they came. If the leader holds its
lease then, they run at once. On followers, and without a lease, all reads of a turn share one ReadIndex
request (thesis §6.4), and run when its read index is applied. Requests and answers can get lost, so the
request is repeated until any answer comes.

`ReadRunner` runs them. Many clients usually send the same command at the same time, such as GET. The keys of
all these reads are then looked up in one loop and their replies encoded in another.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import accumulate, cycle, groupby, islice, pairwise, repeat
from operator import length_hint
from typing import Final

from raftkv.commands.monitors import Monitors
from raftkv.commands.session import Session
from raftkv.commands.table import CommandSpec, Sliced
from raftkv.group.clock import Clock
from raftkv.group.long_reads import LongReads
from raftkv.group.pending import WaitingRead
from raftkv.keyspace.keyspace import ReadsDueKey
from raftkv.machine.machine import Machine
from raftkv.raft.core import RaftCore
from raftkv.raft.types import LEADER, NotLeader, ReadState
from raftkv.resp.replies import LONG_BYTES, SEQUENCES, Encoded, Reply, encode, encode_many, encode_run

#: Connections whose keys are looked up in one loop.
_READERS_MAX: Final = 256
#: Size of the replies after which a run ends, so that few long ones are in memory at a time.
_RUN_BYTES_MAX: Final = 256 << 10
#: Shorter replies are not shared. This excludes those for missing keys, which INFO counts.
_SHARED_BYTES_MIN: Final = 16


@dataclass(slots=True)
class _Wait:
    """A wait for the answer to a ReadIndex request, and then for an entry to be applied."""

    #: While unconfirmed, the lowest context of a request whose answer confirms it. Then the index to apply.
    until: int
    begin_ns: int
    reads: list[WaitingRead]
    #: When the oldest of the reads was submitted.
    since_ns: int = 0
    #: See `when_caught_up`.
    callback: Callable[[], None] | None = None


class Reads:
    """The reads of one Raft group on this node that have not run yet, except those placed in the log."""

    def __init__(self, core: RaftCore, *, retry_ns: int, run: Callable[[list[WaitingRead]], None]) -> None:
        """`run` runs reads now. Unanswered requests to confirm them are repeated after `retry_ns`."""
        self._core = core
        self._retry_ns = retry_ns
        self._run = run
        #: Reads that run together at the end of this turn. Whether the state is recent enough is checked
        #: once for all. The replies are sent one right after the other, so clients are still awake when the
        #: next one comes. This saves a third of the CPU per GET.
        self.queued: list[WaitingRead] = []
        #: Submission times: `queued_ns` of the oldest queued read, `since_ns` of the oldest running read.
        self.queued_ns = self.since_ns = 0
        #: Waits for a ReadIndex answer, oldest first, and waits for an entry.
        self._unconfirmed: list[_Wait] = []
        self._confirmed: list[_Wait] = []
        #: Context of the newest request, and the time at which to repeat it.
        self._context = self._retry_at_ns = 0
        self._must_ask = False

    @property
    def is_empty(self) -> bool:
        return not (self.queued or self._unconfirmed or self._confirmed)

    @property
    def has_confirmed(self) -> bool:
        """True if reads wait only until entries are applied."""
        return bool(self._confirmed)

    def waiting(self) -> list[WaitingRead]:
        return self.queued + [read for wait in self._unconfirmed + self._confirmed for read in wait.reads]

    def run_queued(self) -> None:
        """Run the queued reads now. The caller holds the lease, and has applied all committed entries."""
        queued, self.queued, self.since_ns = self.queued, [], self.queued_ns
        self._run(queued)

    def run_queued_at(self, index: int, now_ns: int) -> None:
        """Run the queued reads once `index` is applied. The caller holds the lease."""
        queued, self.queued = self.queued, []
        self.run_at(index, queued, now_ns, self.queued_ns)

    def run_at(self, index: int, reads: list[WaitingRead], now_ns: int, since_ns: int = 0) -> None:
        """Run confirmed reads when `index` is applied. `since_ns` is for reads that have waited before."""
        self._confirmed.append(_Wait(index, now_ns, reads, since_ns or now_ns))

    def confirm_queued(self, now_ns: int) -> None:
        """Confirm the queued reads by ReadIndex. A follower refuses those that only the leader may answer."""
        wait, self.queued = _Wait(self._context + 1, now_ns, self.queued, self.queued_ns), []
        if self._core.role is not LEADER:
            _refuse_at_follower(wait)
        if wait.reads:
            self._unconfirmed.append(wait)
            self._must_ask = True

    def when_caught_up(self, callback: Callable[[], None]) -> None:
        """Call `callback` once this node has applied everything that is committed by now."""
        self._unconfirmed.append(_Wait(self._context + 1, 0, [], callback=callback))
        self._must_ask = True

    def when_applied(self, index: int, callback: Callable[[], None]) -> None:
        """Call `callback` when reads that wait for `index` would run."""
        self._confirmed.append(_Wait(index, 0, [], callback=callback))

    def ask(self, now_ns: int) -> None:
        """Send a ReadIndex request if one is needed. Without a leader, wait for one."""
        if not (self._must_ask and self._unconfirmed):
            return
        try:
            self._core.read_index(self._context + 1, now_ns)
        except NotLeader:
            return
        self._context += 1
        self._must_ask, self._retry_at_ns = False, now_ns + self._retry_ns

    def on_tick(self, now_ns: int, patience_ns: int) -> None:
        """Repeat an unanswered request, and refuse reads that have waited for longer than `patience_ns`."""
        self._must_ask = self._must_ask or self._retry_at_ns <= now_ns
        for waits in filter(None, (self._confirmed, self._unconfirmed)):
            for wait in [wait for wait in waits if wait.begin_ns + patience_ns < now_ns]:
                overdue, wait.reads = wait.reads, []
                for read in overdue:
                    read.sink.refuse_read(read)
            waits[:] = [wait for wait in waits if wait.reads or wait.callback]

    def on_follower(self) -> None:
        """Refuse the reads that only a leader may answer, because this node has ceased to lead."""
        for wait in self._confirmed + self._unconfirmed:
            _refuse_at_follower(wait)

    def on_read_states(self, states: Iterable[ReadState]) -> None:
        """Take read indexes from the core."""
        for state in states:
            if not state.index:  # refused: the next tick repeats it
                self._retry_at_ns = 0
                continue
            while self._unconfirmed and self._unconfirmed[0].until <= state.context:
                wait = self._unconfirmed.pop(0)
                wait.until = state.index
                self._confirmed.append(wait)

    def release(self, applied_index: int) -> None:
        """Run the reads whose index is applied."""
        if self._confirmed and (reads := self.take_due(applied_index)):
            self._run(reads)

    def take_due(self, applied_index: int) -> list[WaitingRead]:
        """Take out the reads whose index is applied."""
        if not self._confirmed:
            return []
        due = [wait for wait in self._confirmed if wait.until <= applied_index]
        self._confirmed = [wait for wait in self._confirmed if wait.until > applied_index]
        self.since_ns = min([wait.since_ns for wait in due if wait.reads], default=self.since_ns)
        reads = []
        for wait in due:
            reads += wait.reads
            if wait.callback is not None:
                wait.callback()
        return reads


def _refuse_at_follower(wait: _Wait) -> None:
    reads, wait.reads = wait.reads, []
    for read in reads:
        if read.sink.session.may_read_at_follower(read.specs[0]):
            wait.reads.append(read)
        else:
            read.sink.refuse_read(read)


class ReadRunner:
    """Runs confirmed reads on the state machine, and passes on their replies."""

    def __init__(
        self,
        machine: Machine,
        clock: Clock,
        waits: Reads,
        long_reads: LongReads,
        on_due: Callable[[WaitingRead], None],
        monitors: Monitors,
    ) -> None:
        """`on_due` gets a read that has met a due key, and has to run again after the next entry."""
        self._machine, self._clock, self._long_reads, self._on_due = machine, clock, long_reads, on_due
        #: Replies of the current call of `run`, by database, protocol, time and request. The state does not
        #: change during that call, so clients that request the same part of a collection share the work.
        self._shared: dict[tuple[object, ...], Encoded] = {}
        self._waits, self._durations = waits, monitors.durations.read
        #: Requests that the current call of `run` has taken up, but not answered.
        self._unanswered_count = 0

    def run(self, reads: list[WaitingRead], clock_ms: int, end_ns: int) -> list[WaitingRead]:
        """Run up to `_READERS_MAX` reads until `end_ns`, and return the rest. Keys expire by `clock_ms`."""
        self._unanswered_count = 0
        try:
            left = self._run(reads, clock_ms, end_ns)
        finally:
            self._shared.clear()
        count = -self._unanswered_count
        for read in reads[: -len(left)] if left else reads:
            count += len(read.requests)
        self._durations.observe(self._clock.now_ns() - self._waits.since_ns, count)
        return left

    def _run(self, reads: list[WaitingRead], clock_ms: int, end_ns: int) -> list[WaitingRead]:
        kinds = [
            (read.specs, session.db, session.protocol, session.is_touching and not read.avoids_bulk)
            for read in reads[:_READERS_MAX]
            for session in [read.sink.session]
        ]
        left = iter(reads)
        for (specs, db, protocol, allows_bulk), same in groupby(kinds):
            alike = list(islice(left, len(list(same))))
            replies = None
            if allows_bulk and len(specs) == 1 and specs[0].bulk_handler is not None:
                keys = [request[1] for read in alike for request in read.requests]
                replies = self._machine.read_keys(specs[0], keys, db=db, clock_ms=clock_ms)
            encoded = repeat(None) if replies is None else _encoded(alike, replies, protocol)
            for read, data in zip(alike, encoded, strict=False):
                if data is None:
                    self._run_one_by_one(read, read.due_ms or clock_ms, end_ns)
                elif not read.sink.settle_encoded(read, data) and len(data) <= LONG_BYTES:
                    continue
                if self._clock.now_ns() > end_ns:
                    for other in alike:
                        other.avoids_bulk = True
                    return reads[reads.index(read) + 1 :]
        return reads[_READERS_MAX:]

    def _run_one_by_one(self, read: WaitingRead, clock_ms: int, end_ns: int) -> None:
        """Run requests until time or memory is used up. The rest goes back to the inbox."""
        sink, session, now_ns = read.sink, read.sink.session, self._clock.now_ns
        self._unanswered_count += len(read.requests)
        if session.is_lost:
            return
        if session.is_output_full and read.look is None:
            sink.end_read(read, 0)
            return
        replies: list[Reply] = []
        size_bytes, long_count = 0, 0
        for spec, args in zip(cycle(read.specs), read.requests):
            try:
                if read.look is None:
                    reply = self._reply_to(session, spec, args, clock_ms)
                else:
                    reply = self._machine.look(read.look, db=session.db, clock_ms=clock_ms)
            except ReadsDueKey:
                if replies:
                    break
                read.due_ms = clock_ms
                self._on_due(read)
                return
            if isinstance(reply, Sliced):
                self._long_reads.begin(reply, sink, read.first_slot + len(replies))
                long_count = 1
                break
            replies.append(reply)
            size_bytes += len(reply.data) if type(reply) is Encoded else length_hint(reply)
            if size_bytes > _RUN_BYTES_MAX or now_ns() > end_ns:
                break
        self._unanswered_count -= len(replies) + long_count
        sink.end_read(read, len(replies) + long_count)
        sink.settle(read.first_slot, replies)

    def _reply_to(
        self, session: Session, spec: CommandSpec, args: list[bytes], clock_ms: int
    ) -> Reply | Sliced:
        """Run a request. Encode its reply if that is a container, to learn its size. Raises ReadsDueKey."""
        is_shared = spec.shares_replies and session.is_touching
        request = (session.db, session.protocol, clock_ms, *args) if is_shared else ()
        if request and (shared := self._shared.get(request)) is not None:
            self._machine.keyspace.lookups_count += 1
            return shared
        reply = self._machine.read(spec, args, db=session.db, clock_ms=clock_ms, touches=session.is_touching)
        if type(reply) not in SEQUENCES:
            return reply
        encoded = Encoded(encode(reply, session.protocol))  # type: ignore[arg-type]  # it is not `Sliced`
        if request and _SHARED_BYTES_MIN <= len(encoded.data) <= _RUN_BYTES_MAX:
            self._shared[request] = encoded
        return encoded


def _encoded(alike: list[WaitingRead], replies: list[Reply], protocol: int) -> Iterable[bytes | None]:
    """Return the bytes of each run's replies. None if they are long: the run is then repeated one by one."""
    if len(alike) == len(replies) and max(map(length_hint, replies)) < LONG_BYTES:
        return encode_many(replies, protocol)
    ends = accumulate([len(read.requests) for read in alike], initial=0)
    return (encode_run(replies[first:end], protocol) for first, end in pairwise(ends))
