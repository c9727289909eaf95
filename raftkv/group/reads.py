"""Runs clients' reads as soon as the applied state is known to be recent enough.

Reads are queued until the end of the turn in which they came. If the leader holds its lease then, they run
at once. On followers, and without a lease, all reads of a turn share one ReadIndex request (thesis §6.4), and
run when its read index is applied. Requests and answers can get lost, so unanswered ones are repeated.

Many clients usually send the same command at the same time, such as GET. The keys of all these reads are then
looked up in one loop and their replies encoded in another, so a GET costs no function calls of its own.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import groupby, islice, repeat
from operator import attrgetter, length_hint
from typing import Final, Protocol

from raftkv.commands.session import Session
from raftkv.commands.table import CommandSpec
from raftkv.machine.machine import Machine
from raftkv.raft.core import RaftCore
from raftkv.raft.types import LEADER, NotLeader, ReadState
from raftkv.resp.replies import LONG_BYTES, Reply, encode_many, encode_run

#: Connections whose keys are looked up in one loop.
_READERS_MAX: Final = 256
#: Reads can run together if this is equal.
_KIND_OF: Final = attrgetter("reads_spec", "session.db", "session.protocol")


class Reader(Protocol):
    """A connection whose next requests are reads. It waits until exactly one of its methods is called."""

    #: Holds the selected database and the protocol version.
    session: Session
    #: The reads: consecutive requests of one command.
    reads: list[list[bytes]]
    reads_spec: CommandSpec

    @property
    def may_follow(self) -> bool:
        """True if a follower may answer the reads."""

    def answer_reads(self, data: bytes, clock_ms: int) -> None:
        """Send the encoded replies. Then run the next requests, which may read the same state."""

    def run_reads(self, clock_ms: int) -> None:
        """Run the reads and the next requests. `clock_ms` decides which keys have expired."""

    def refuse_reads(self) -> None:
        """Answer that the state could not be confirmed, or redirect the client to the leader."""


@dataclass(slots=True)
class _Bundle:
    """Connections whose reads are confirmed together."""

    #: Runs the reads.
    run: Callable[[list[Reader]], None]
    readers: list[Reader]
    begin_ns: int
    #: True once the reads have run or were refused.
    is_done: bool = False

    def confirm(self) -> None:
        if not self.is_done:
            self.is_done = True
            self.run(self.readers)

    def refuse(self, *, only_of_leader: bool = False) -> None:
        """Refuse all reads, or only those that a follower may not answer."""
        if self.is_done:
            return
        refused = [reader for reader in self.readers if not (only_of_leader and reader.may_follow)]
        self.readers = [reader for reader in self.readers if only_of_leader and reader.may_follow]
        self.is_done = not self.readers
        for reader in refused:
            reader.refuse_reads()


class Reads:
    """The reads of one Raft group on this node that have not run yet."""

    def __init__(self, core: RaftCore, *, retry_ns: int, run: Callable[[list[Reader]], None]) -> None:
        """`run` runs reads now. Unanswered requests to confirm them are repeated after `retry_ns`."""
        self._core = core
        self._retry_ns = retry_ns
        self._run = run
        #: Connections whose reads run together at the end of this turn. Whether the state is recent enough is
        #: checked once for all. The replies are sent one right after the other, so clients are still awake
        #: when the next one comes. This saves a third of the CPU per GET.
        self.queued: list[Reader] = []
        #: Bundles that may have to be refused, oldest first.
        self._bundles: deque[_Bundle] = deque()
        self._context = 0
        # Each bundle that is not done is in at least one of these.
        #: Needs a ReadIndex request.
        self._unasked: list[_Bundle] = []
        #: context of a request -> (its time, its bundles)
        self._asked: dict[int, tuple[int, list[_Bundle]]] = {}
        #: The same for requests that were repeated. On a slow link their answers still come first.
        self._repeated: dict[int, tuple[int, list[_Bundle]]] = {}
        #: (read index, bundles to run once it is applied)
        self._confirmed: list[tuple[int, list[_Bundle]]] = []

    @property
    def has_confirmed(self) -> bool:
        """True if reads wait only until entries are applied."""
        return bool(self._confirmed)

    def run_queued(self) -> None:
        """Run the queued reads now. The caller holds the lease, and has applied all committed entries."""
        queued, self.queued = self.queued, []
        self._run(queued)

    def run_queued_at(self, index: int, now_ns: int) -> None:
        """Run the queued reads once `index` is applied. The caller holds the lease."""
        queued, self.queued = self.queued, []
        self.run_at(index, queued, now_ns)

    def run_at(self, index: int, readers: list[Reader], now_ns: int) -> None:
        """Run reads that were confirmed before once `index` is applied."""
        self._confirmed.append((index, [self._bundle(readers, now_ns)]))

    def confirm_queued(self, now_ns: int) -> None:
        """Confirm the queued reads by ReadIndex. A follower refuses those that only the leader may answer."""
        queued, self.queued = self.queued, []
        bundle = self._bundle(queued, now_ns)
        if self._core.role is not LEADER:
            bundle.refuse(only_of_leader=True)
        self._unasked.append(bundle)

    def _bundle(self, readers: list[Reader], now_ns: int) -> _Bundle:
        while self._bundles and self._bundles[0].is_done:
            self._bundles.popleft()
        self._bundles.append(_Bundle(self._run, readers, now_ns))
        return self._bundles[-1]

    def when_caught_up(self, callback: Callable[[], None]) -> None:
        """Call `callback` once this node has applied everything that is committed by now."""
        self._unasked.append(_Bundle(lambda _: callback(), [], 0))

    def ask(self, now_ns: int) -> None:
        """Send one ReadIndex request for all bundles that need one. Without a leader, wait for one."""
        if not self._unasked:
            return
        bundles, self._unasked = [bundle for bundle in self._unasked if not bundle.is_done], []
        if bundles:
            try:
                self._core.read_index(self._context + 1, now_ns)
            except NotLeader:
                self._unasked = bundles
            else:
                self._context += 1
                self._asked[self._context] = now_ns, bundles

    def on_tick(self, now_ns: int, patience_ns: int) -> None:
        """Repeat unanswered requests, and refuse reads that have waited for longer than `patience_ns`."""
        for context in [c for c, (asked_ns, _) in self._asked.items() if asked_ns + self._retry_ns <= now_ns]:
            self._repeated[context] = self._asked.pop(context)
            self._unasked += self._repeated[context][1]
        self._repeated = {c: asked for c, asked in self._repeated.items() if asked[0] + patience_ns > now_ns}
        while self._bundles and (
            self._bundles[0].is_done or self._bundles[0].begin_ns + patience_ns < now_ns
        ):
            self._bundles.popleft().refuse()

    def on_follower(self) -> None:
        """Refuse the reads that only a leader may answer, because this node has ceased to lead."""
        for bundle in list(self._bundles):
            bundle.refuse(only_of_leader=True)

    def on_read_states(self, states: Iterable[ReadState]) -> None:
        """Take read indexes from the core."""
        for state in states:
            _, bundles = self._asked.pop(state.context, (0, []))
            _, repeated = self._repeated.pop(state.context, (0, []))
            if state.index:
                self._confirmed.append((state.index, bundles or repeated))
            else:  # refused: the next tick repeats it
                self._asked[state.context] = -self._retry_ns, bundles

    def release(self, applied_index: int) -> None:
        """Run the reads whose index is applied."""
        if not self._confirmed:
            return
        due = [bundles for index, bundles in self._confirmed if index <= applied_index]
        self._confirmed = [waiting for waiting in self._confirmed if waiting[0] > applied_index]
        for bundles in due:
            for bundle in bundles:
                bundle.confirm()


def run_together(
    machine: Machine, readers: list[Reader], clock_ms: int, is_time_up: Callable[[], bool]
) -> list[Reader]:
    """Run the reads of many connections. Return the connections that have to wait for the next turn."""
    for (spec, db, protocol), group in groupby(readers[:_READERS_MAX], _KIND_OF):
        alike = list(group)
        replies = None
        if spec.bulk_handler is not None:
            keys = [request[1] for reader in alike for request in reader.reads]
            replies = machine.read_keys(spec, keys, db=db, clock_ms=clock_ms)
        encoded = repeat(None) if replies is None else _encoded(alike, replies, protocol)
        for reader, data in zip(alike, encoded, strict=False):
            if data is None:
                reader.run_reads(clock_ms)
            else:
                reader.answer_reads(data, clock_ms)
            if (data is None or len(data) > LONG_BYTES) and is_time_up():
                return readers[readers.index(reader) + 1 :]
    return readers[_READERS_MAX:]


def _encoded(alike: list[Reader], replies: list[Reply], protocol: int) -> Iterable[bytes | None]:
    """Return the bytes of each connection's replies.

    None if they are long: the connection then runs the reads again, and checks if its client takes them.
    """
    if len(alike) == len(replies) and max(map(length_hint, replies)) < LONG_BYTES:
        return encode_many(replies, protocol)
    left = iter(replies)
    return (encode_run(list(islice(left, len(reader.reads))), protocol) for reader in alike)
