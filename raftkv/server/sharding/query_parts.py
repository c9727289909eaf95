"""Runs this shard's part of an FT.* command for the node that coordinates it; see `queries`."""

from collections.abc import Sequence
from functools import partial
from itertools import count
from typing import Final

from msgspec import msgpack

from raftkv.server.core.budget import Usage
from raftkv.server.core.clients.context import ServerContext
from raftkv.server.core.command_table import CommandSpec, Sliced
from raftkv.server.core.executor.waiting_read import WaitingRead
from raftkv.server.core.keyspace.keyspace import Keyspace
from raftkv.server.core.resp.replies import Error, Reply, try_again
from raftkv.server.core.session.session import Session
from raftkv.server.search.phases import Phase, PhaseRead
from raftkv.server.sharding.component import Component, ShardParts
from raftkv.server.sharding.messages import OnResponse, Query, QueryAnswer, RequestFailed, Response
from raftkv.server.sharding.state.indexes import (
    DROP_KEYS,
    INDEX_DIFFERS,
    DropKeys,
    Served,
    served_in,
    sharded_index,
    stamp_of,
)

#: Each shard lets its parts wait this much longer for memory than the previous shard, in cycles of this many
#: shards. If two shards gave up together, their queries would collide again.
_STAGGER_NS: Final = 100_000_000
_STAGGERED_COUNT: Final = 16


class QueryParts(Component):
    def __init__(self, parts: ShardParts, context: ServerContext) -> None:
        super().__init__(parts)
        self._context = context
        #: Negative, so that no connection has them.
        self._client_ids = count(-1, -1)
        #: The unfinished parts, by client id.
        self._readers: dict[int, _Reader] = {}
        context.budget.add_stall_listener(self._on_stall)

    def _on_stall(self, stalled_ns: int) -> None:
        """Fail the parts that wait for memory, which may be held by a query that waits for their shard."""
        if stalled_ns >= self._map.own_number % _STAGGERED_COUNT * _STAGGER_NS:
            for reader in [each for each in self._readers.values() if each.is_held_up]:
                reader.release_memory(must_close=False)

    def on_query(self, query: Query, respond: OnResponse) -> None:
        """Run one phase of a query as a linearizable read.

        It runs without restrictions. The asking node uses the answer only if its client may query an index
        with the same definition.
        """
        spec = self._executor.commands.find(query.args)
        if spec is None or "uses_indexes" not in spec.traits or spec.may_write:
            respond(RequestFailed("it does not support this command"))
            return
        client_id = next(self._client_ids)

        def on_end(response: Response) -> None:
            del self._readers[client_id]
            respond(response)

        reader = _Reader(Session(client_id, self._node), self._context, query.bytes_max, on_end)
        self._readers[client_id] = reader
        read = partial(self._read, spec, query, reader)
        self._group.submit_read(WaitingRead(reader, 0, (spec,), [query.args], function=read), False)

    def _read(self, spec: CommandSpec, query: Query, reader: _Reader, keyspace: Keyspace) -> Reply | Sliced:
        if stamp_of(sharded_index(keyspace, query.args[1])) != query.index_stamp:
            return INDEX_DIFFERS
        reader.on_snapshot(served_in(keyspace, self._shard.table))
        context = PhaseRead(phase=Phase(query.instructions))
        return self._executor.read_as(context, spec, query.args, db=0, clock_ms=keyspace.clock_ms)

    def on_drop_keys(self, step: DropKeys, respond: OnResponse) -> None:
        def on_reply(reply: Reply) -> None:
            if isinstance(reply, bytes):
                served, cursor = msgpack.decode(reply, type=tuple[Served, bytes])
                respond(QueryAnswer(served, cursor))
            else:  # the step can be repeated, whatever its outcome
                respond(RequestFailed(reply.text if isinstance(reply, Error) else "invalid reply"))

        self._writer.submit_command([DROP_KEYS.name, msgpack.encode(step)], 0, on_reply)


class _Reader:
    """Stands in for a client while a part is computed, as a `ReplySink` and as a `Holder` of memory."""

    def __init__(self, session: Session, context: ServerContext, bytes_max: int, respond: OnResponse) -> None:
        self.session = session
        self.client_id = session.client_id
        self._context = context
        self._bytes_max = bytes_max
        self._respond: OnResponse | None = respond
        self._served = Served(())
        context.budget.add(self.client_id, self)

    @property
    def is_held_up(self) -> bool:
        """True if the part waits for memory, or is in line behind reads that may wait for it."""
        is_queued = self._context.callbacks.long_reads.state_of(self.client_id) == "queued"
        return is_queued or self._context.budget.withholds_reply(self.client_id)

    def on_snapshot(self, served: Served) -> None:
        self._served = served

    def _end(self, response: Response) -> None:
        if (respond := self._respond) is not None:
            self._respond = None
            self._context.budget.remove(self.client_id)
            respond(response)

    def resolve(self, _first_seq: int, replies: Sequence[Reply]) -> None:
        for reply in replies:
            if isinstance(reply, bytes) and len(reply) <= self._bytes_max:
                self._end(QueryAnswer(self._served, reply))
            elif isinstance(reply, bytes):
                self._end(QueryAnswer(self._served, needed_bytes=len(reply)))
            elif isinstance(reply, Error) and reply.prefix != "TRYAGAIN":
                self._end(QueryAnswer(self._served, error=reply.text.encode("utf-8", "surrogateescape")))
            else:
                reason = reply.text.removeprefix("TRYAGAIN ") if isinstance(reply, Error) else "invalid reply"
                self._end(RequestFailed(reason))

    def resolve_encoded(self, _read: WaitingRead, _data: bytes) -> bool:
        raise AssertionError("a part is never read in bulk")

    def reject(self, _first_seq: int, _commands: list[list[bytes]]) -> None:
        raise AssertionError("a part is never a write")

    time_out = reject

    def end_read(self, _read: WaitingRead, _run_count: int) -> None:
        """Do nothing, because no other request follows."""

    def reject_read(self, _read: WaitingRead) -> None:
        self.resolve(0, [try_again("it has no leader")])

    def measure(self) -> Usage:
        long_reads = self._context.callbacks.long_reads
        return Usage(
            request_bytes=long_reads.held_bytes(self.client_id),
            reply_bytes=0,
            transferred_bytes=0,
            awaits_node=True,
            long_read=long_reads.state_of(self.client_id),
            is_anonymous=False,
            is_evictable=True,
        )

    def has_unsent_output(self) -> bool:
        return False

    def release_memory(self, *, must_close: bool) -> None:  # noqa: ARG002 - it always gives up
        self.session.connection.is_lost = True  # the read may be queued to run again
        self._context.callbacks.long_reads.cancel(self.client_id)
        self._end(RequestFailed("it has no memory left for queries"))
