"""Does a group's work for Redis clients: runs their reads, sends replies, and records the times.

Many clients usually send the same read at the same time, such as GET. `ReadRunner` then looks up the keys of
all of them in one loop, and encodes their replies in another.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import accumulate, cycle, groupby, islice, pairwise, repeat
from operator import length_hint
from typing import Final, cast

from raftkv.engine.group.forwarding import BatchResult
from raftkv.engine.group.group import Group
from raftkv.engine.group.pending import PendingBatch
from raftkv.engine.group.state_machine import GroupCallbacks
from raftkv.server.command_table import CommandSpec, Sliced
from raftkv.server.config.runtime import ServerSettings
from raftkv.server.executor.executor import Executor
from raftkv.server.executor.long_reads import LongReads
from raftkv.server.executor.transactions import EXEC, MAY_HAVE_CHANGED, TOO_LATE, decode_transaction
from raftkv.server.executor.waiting_read import ReplySink, WaitingRead
from raftkv.server.executor.write_times import OldestWrite, WriteTimes
from raftkv.server.keyspace.errors import ReadsDueKey
from raftkv.server.resp.replies import (
    LONG_BYTES,
    SEQUENCES,
    Encoded,
    Error,
    Reply,
    encode,
    encode_many,
    encode_run,
)
from raftkv.server.session.session import Session
from raftkv.server.stats import Monitors

#: Connections whose keys are looked up in one loop.
_READERS_MAX: Final = 256
#: Size of the replies after which a run ends, so that few long ones are in memory at a time.
_RUN_BYTES_MAX: Final = 256 << 10
#: Shorter replies are not shared. This excludes those for missing keys, which INFO counts.
_SHARED_BYTES_MIN: Final = 16
#: Types of the replies that are or contain errors.
_MAY_HAVE_FAILED: Final = frozenset({Error, list})


class ServerCallbacks(GroupCallbacks):
    """The front of the Redis server."""

    long_reads: LongReads

    def __init__(
        self, settings: ServerSettings, executor: Executor, monitors: Monitors, group: Group
    ) -> None:
        self._settings = settings
        self._executor = executor
        self._group = group
        self._durations = monitors.durations
        self.long_reads = LongReads(group.clock, executor.stored_bytes)
        self._runner = ReadRunner(group, executor, self.long_reads, monitors)
        self._write_times = WriteTimes(settings, monitors, group.clock)
        #: Numbers of applied commands and of expired keys at the last `take_sole_writer`.
        self._taken_counts = 0, 0

    # -- writes -----------------------------------------------------------------------------

    def describe_write(self, sink: ReplySink, command: list[bytes]) -> OldestWrite:
        return sink.session, sink.session.last_command, command

    def has_left(self, sink: ReplySink) -> bool:
        session = sink.session
        return session.connection.is_lost or session.connection.has_ended

    def adds_data(self, command: list[bytes]) -> bool:
        return any(spec is not None and spec.adds_data for spec in self._specs_in(command))

    def _specs_in(self, command: list[bytes]) -> list[CommandSpec | None]:
        """Return the row of a submitted command, or those of the commands in a transaction."""
        calls = (
            [call.args for call in decode_transaction(command[1]).calls] if command[0] == EXEC else [command]
        )
        return list(map(self._executor.commands.find, calls))

    def resolve(self, results: list[BatchResult], apply_ns: int) -> None:
        self._durations.apply.observe(apply_ns)
        now_ns = self._group.clock.now_ns()
        for result in results:
            for channel, message, is_shard in result.side_effects:
                self._executor.on_publication(channel, message, is_shard=is_shard)
            replies = result.replies or []
            if not _MAY_HAVE_FAILED.isdisjoint(map(type, replies)):
                self._count_failures(result.batch, replies)
            self._write_times.deliver(result, now_ns)

    def _count_failures(self, batch: PendingBatch, replies: list[Reply]) -> None:
        commands = (command for run in batch.sub_batches for command in run.commands)
        for command, reply in zip(commands, replies, strict=False):  # a settled batch has no commands
            results = reply if command[0] == EXEC and type(reply) is list else [reply]
            if Error not in map(type, results) or reply is TOO_LATE or reply is MAY_HAVE_CHANGED:
                continue
            specs = self._specs_in(command)
            for spec, result in zip(specs, results, strict=False):
                if type(result) is Error and spec is not None and spec.acl_categories:
                    self._executor.counts.failed[spec.name if len(specs) == len(results) else b"exec"] += 1

    def take_sole_writer(self) -> int:
        """Return the id of the client that has caused all changes since the last call, or 0 if in doubt.

        NOLOOP calls this during each commit. A call between commits only starts the count.
        """
        applier = self._group.applier
        if applier.is_stalled:  # the next commit includes earlier changes
            return 0
        commands_count, expired_count = self._taken_counts
        self._taken_counts = applier.commands_count, self._executor.expired_count
        client_ids: set[int] = set()
        for result in applier.results:
            batch = result.batch
            count = len(result.replies or ())
            if count != sum(waiting for _, _, waiting in batch.waiters):
                return 0
            commands_count += count
            client_ids.update(cast(ReplySink, sink).session.client_id for sink, _, _ in batch.waiters)
        is_all = (commands_count, expired_count) == self._taken_counts
        return client_ids.pop() if is_all and len(client_ids) == 1 else 0

    # -- reads ------------------------------------------------------------------------------

    def run_reads(self, reads: list[WaitingRead]) -> None:
        group = self._group
        clock_ms = group.now_ms()
        now_ns = group.clock.now_ns
        end_ns = now_ns() + self._settings.config.slice_ms * 1_000_000
        applied_index = group.core.last_applied
        # A client that got its replies may have submitted its next reads, which are confirmed already.
        while reads := self._runner.run(reads, clock_ms, end_ns) + group.reads.take_due(applied_index):
            if now_ns() > end_ns:
                group.reads.run_at(applied_index, reads, now_ns(), group.reads.since_ns)
                group.wake()
                return

    def run_sliced(self, sliced: Sliced, sink: ReplySink, slot: int) -> None:
        """Run a long read in slices, one per turn. The slot gets its reply."""
        self.long_reads.begin(sliced, sink, slot)
        self._group.wake()

    def continue_long_reads(self) -> None:
        self.long_reads.run(self._settings.config.slice_ms)

    def on_snapshot(self) -> None:
        self.long_reads.abandon()


class ReadRunner:
    """Runs confirmed reads on the state machine, and passes on their replies."""

    def __init__(self, group: Group, executor: Executor, long_reads: LongReads, monitors: Monitors) -> None:
        self._group = group
        self._executor = executor
        self._clock = group.clock
        self._long_reads = long_reads
        #: Replies of the current call of `run`, by database, protocol, time and request. The state does not
        #: change during that call, so clients that request the same part of a collection share the work.
        self._shared: dict[tuple[object, ...], Encoded] = {}
        self._durations = monitors.durations.read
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
        self._durations.observe(self._clock.now_ns() - self._group.reads.since_ns, count)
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
                replies = self._executor.read_keys(specs[0], keys, db=db, clock_ms=clock_ms)
            encoded = repeat(None) if replies is None else _encoded(alike, replies, protocol)
            for read, data in zip(alike, encoded, strict=False):
                if data is None:
                    # The clock is before `due_ms` only after a reset.
                    self._run_one_by_one(read, min(read.due_ms or clock_ms, clock_ms), end_ns)
                elif not read.sink.resolve_encoded(read, data) and len(data) <= LONG_BYTES:
                    continue
                if self._clock.now_ns() > end_ns:
                    for other in alike:
                        other.avoids_bulk = True
                    return reads[reads.index(read) + 1 :]
        return reads[_READERS_MAX:]

    def _run_one_by_one(self, read: WaitingRead, clock_ms: int, end_ns: int) -> None:
        """Run requests until time or memory is used up. The rest goes back to the inbox."""
        sink = read.sink
        session = read.sink.session
        now_ns = self._clock.now_ns
        self._unanswered_count += len(read.requests)
        if session.connection.is_lost:
            return
        if session.connection.is_output_full and read.look is None:
            sink.end_read(read, 0)
            return
        replies: list[Reply] = []
        size_bytes = 0
        long_count = 0
        for spec, args in zip(cycle(read.specs), read.requests):
            try:
                if read.look is None:
                    reply = self._reply_to(session, spec, args, clock_ms)
                else:
                    reply = self._executor.look(read.look, db=session.db, clock_ms=clock_ms)
            except ReadsDueKey:
                if replies:
                    break
                read.due_ms = clock_ms
                self._group.read_after_next_entry(read)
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
        sink.resolve(read.first_slot, replies)

    def _reply_to(
        self, session: Session, spec: CommandSpec, args: list[bytes], clock_ms: int
    ) -> Reply | Sliced:
        """Run a request. Encode its reply if that is a container, to learn its size. Raises ReadsDueKey."""
        is_shared = spec.shares_replies and session.is_touching
        request = (session.db, session.protocol, clock_ms, *args) if is_shared else ()
        if request and (shared := self._shared.get(request)) is not None:
            self._executor.lookups.count += 1
            return shared
        reply = self._executor.read(spec, args, db=session.db, clock_ms=clock_ms, touches=session.is_touching)
        if type(reply) not in SEQUENCES:
            if type(reply) is Error:
                self._executor.counts.failed[spec.name] += 1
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
