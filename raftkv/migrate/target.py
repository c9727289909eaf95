"""Finds the shards of the cluster that receives an import, and sends RAFT IMPORT to them.

`server.rdb.imports` describes that command. Repeating it does no harm.

Each shard has its own row for the import, with its own positions. The row of the first shard decides: that
shard begins first, is reset first, and ends last. No batch is sent until all shards have the same id. So the
rows show which step was interrupted:

    a shard's row                                      the next process
    has another id of the same import                  resets it
    is of another import, which a restore brings back  stops; only `finish --force` ends that
    is missing, and no shard has a position            begins there
    is missing otherwise, and the shard has slots      ends the import everywhere
    is missing otherwise, and it has none              leaves the shard out, because it is new
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field, replace
from typing import Any

import msgspec

from raftkv.admin.cluster import ClusterClient, Word
from raftkv.admin.connection import Address, AdminError, Refused, as_map
from raftkv.admin.shards.view import fetch_view
from raftkv.engine.status import ErrorCode
from raftkv.migrate.shards import NO_SHARD, Router
from raftkv.server.core.keyspace.ownership import ALL_SLOTS, FIRST_SHARD, SlotRanges
from raftkv.server.rdb.file_reader import Limits
from raftkv.server.sharding.state.table import is_partition


class ImportPosition(msgspec.Struct, frozen=True, omit_defaults=True):
    """How far the data of one master or file has been imported. The cluster stores it as JSON."""

    #: The fingerprint of the snapshot while that is being imported, then "".
    snapshot: str
    #: The master's replication id, or the fingerprint of a file.
    history: str
    #: The fields of the last `Step`. The offset is one in the snapshot, and then one in the stream.
    db: int
    offset: int
    done_count: int
    keys_count: int
    #: The offset of the stream at which a JSON document was last copied, or 0. It may exceed `offset`.
    copied_offset: int = 0

    @property
    def place(self) -> tuple[bool, int, int]:
        """Rises with each step."""
        return not self.snapshot, self.offset, self.done_count


def earliest(positions: Collection[ImportPosition | None]) -> ImportPosition | None:
    """Return the position up to which all shards have a part. None if one of them has nothing."""
    known = [position for position in positions if position is not None]
    return min(known, key=lambda position: position.place) if known and len(known) == len(positions) else None


@dataclass(frozen=True, slots=True)
class RunningImport:
    id: bytes
    source: str
    follows: bool
    #: By the number of each shard that has this id, and then by the name of the part. A part is missing until
    #: its first batch is applied.
    positions: dict[int, dict[str, ImportPosition]]
    #: The ids of the shards that have missed a reset.
    stale_ids: dict[int, bytes] = field(default_factory=dict)
    #: True if it has ended on some shards. Clients may have written there since.
    is_ending: bool = False

    @property
    def parts(self) -> set[str]:
        """The parts of which some shard has a batch."""
        return set().union(*self.positions.values())

    def positions_of(self, part: str) -> dict[int, ImportPosition | None]:
        return {number: positions.get(part) for number, positions in self.positions.items()}


def _first_id(import_id: bytes) -> bytes:
    """Return the id with which an import has begun. Each reset gives it another suffix."""
    return import_id.partition(b"-")[0]


class ForeignImport(AdminError):
    """A shard has the row of an import that the first shard does not have."""

    def __init__(self, number: int, source: bytes) -> None:
        super().__init__(
            f"shard {number} is in the middle of another import, from {source.decode(errors='replace')}."
            " A backup that was made during an import causes this."
            " `raftkv import finish --force` ends the imports of all shards, and keeps their keys"
        )


class ImportEnded(AdminError):
    def __init__(self) -> None:
        super().__init__("another command has ended the import")


class PositionMoved(Exception):
    """Another process has applied a batch. It may be the last one of a process that was killed."""


class Target:
    """A client of all shards of a cluster. Its methods raise AdminError."""

    def __init__(self, cluster: ClusterClient) -> None:
        self.user = cluster.login.user
        #: By the number of the shard, in order.
        self.clients = {NO_SHARD: cluster}
        self.slots: dict[int, SlotRanges] = {NO_SHARD: ALL_SLOTS}

    @property
    def first(self) -> ClusterClient:
        return next(iter(self.clients.values()))

    @classmethod
    async def connect(cls, cluster: ClusterClient) -> Target:
        """Find the shards, and check that each is reachable."""
        await cluster.discover()
        target = cls(cluster)
        if not await target.maybe_refresh():
            raise AdminError(f"{cluster.node} has not heard from all shards; see `raftkv shard list`")
        return target

    async def maybe_refresh(self) -> bool:
        """Update `clients` and `slots`. Return False if the node that was asked does not know all shards."""
        if (view := await fetch_view(self.first)) is None:
            return True
        slots = {shard.number: shard.slots for shard in view.shards}
        if FIRST_SHARD not in slots or not is_partition(slots.values()):
            return False
        clients = {}
        for shard in view.shards:
            if (client := self.clients.get(shard.number)) is None:
                client = self.first.for_nodes(Address(*node) for node in shard.nodes)
                try:
                    await client.discover()
                except AdminError as failure:
                    raise AdminError(f"no node of shard {shard.number} can be reached: {failure}") from None
            clients[shard.number] = client
        self.clients = clients
        self.slots = slots
        return True

    async def _call(self, number: int, *words: Word) -> Any:
        """Send RAFT IMPORT to a shard. Raises ImportEnded, PositionMoved, Refused."""
        try:
            return await self.clients[number].on_any("RAFT", "IMPORT", *words)
        except Refused as refusal:
            if refusal.code == ErrorCode.NO_IMPORT:
                raise ImportEnded from None
            if refusal.code == ErrorCode.WRONG_POSITION:
                raise PositionMoved from None
            if refusal.code == ErrorCode.NOT_EMPTY:
                owner = f"shard {number}" if len(self.clients) > 1 else "the cluster"
                raise AdminError(
                    f"{owner} has keys or functions already; `INFO keyspace` there lists the databases."
                    " Delete them first, or add --merge, which replaces those that the source has too"
                ) from None
            raise

    async def apply(
        self,
        number: int,
        import_id: bytes,
        part: str,
        before: ImportPosition | None,
        after: ImportPosition,
        arguments: list[bytes | int],
    ) -> None:
        """Run a batch on a shard, and move the position of its part. Raises PositionMoved, Refused."""
        positions = (b"" if before is None else msgspec.json.encode(before), msgspec.json.encode(after))
        await self._call(number, "APPLY", import_id, part, *positions, *arguments)

    async def limits(self) -> Limits:
        names = b"proto-max-bulk-len", b"command-bytes-max"
        found = [as_map(await client.on_any("CONFIG", "GET", *names)) for client in self.clients.values()]
        string_bytes_max, command_bytes_max = (min(int(each[name]) for each in found) for name in names)
        return Limits(string_bytes_max, command_bytes_max)

    async def router(self, running: RunningImport) -> Router:
        """Ask each shard for its slots. They can't change during the import."""
        slots = {}
        for number in running.positions:
            await self._call(number, "STATE")  # this waits until a follower is up to date
            view = await fetch_view(self.clients[number])
            slots[number] = (
                next(each.slots for each in view.shards if each.number == number) if view else ALL_SLOTS
            )
        if not is_partition(slots.values()):
            raise AdminError("slots have moved to a new shard just now")
        return Router(slots)

    async def _import_states(self) -> dict[int, Any]:
        """Return each shard's reply to RAFT IMPORT STATE. Raises ForeignImport."""
        suspects: set[tuple[int, bytes]] = set()
        while True:
            # The first shard is asked last, so that no other one seems to have missed a reset which is newer.
            replies = {number: await self._call(number, "STATE") for number in reversed(self.clients)}
            ids = {number: _first_id(reply[0]) for number, reply in replies.items() if reply is not None}
            foreign = {(number, each) for number, each in ids.items() if each != ids.get(min(replies))}
            if not foreign:
                return replies
            if confirmed := foreign & suspects:
                number, _ = min(confirmed)
                raise ForeignImport(number, replies[number][1])
            suspects = foreign  # the import may have ended between the questions

    async def running_import(self) -> RunningImport | None:
        """Return the import of the first shard, or None. Raises ForeignImport."""
        replies = await self._import_states()
        if (first := replies[min(replies)]) is None:
            return None
        import_id, source, follows, _ = first
        positions = {}
        stale_ids = {}
        for number, reply in sorted(replies.items()):
            if reply is not None and reply[0] != import_id:
                stale_ids[number] = reply[0]
            elif reply is not None:
                positions[number] = {
                    part.decode(): msgspec.json.decode(position, type=ImportPosition)
                    for part, position in zip(reply[-1][::2], reply[-1][1::2], strict=True)
                }
        lacks_owner = any(slots and replies[number] is None for number, slots in self.slots.items())
        is_ending = lacks_owner and any(positions.values())
        name = source.decode(errors="surrogateescape")
        return RunningImport(import_id, name, bool(follows), positions, stale_ids, is_ending)

    async def begin(self, running: RunningImport) -> RunningImport:
        """Bring the import to the shards that lack its id, and return it as it is then."""
        positions = dict(running.positions)
        for number in self.clients:
            if number in running.stale_ids:
                await self._call(number, "RESET", running.stale_ids[number], running.id)
            elif number in positions or running.parts:
                continue
            else:
                words = ["FOLLOW"] * running.follows
                await self._call(number, "BEGIN", running.id, running.source, *words)
            positions[number] = {}
        return replace(running, positions=positions, stale_ids={})

    async def reset(self, running: RunningImport, suffix: bytes) -> RunningImport:
        """Forget the positions, and delete what was imported. Return the new import."""
        new_id = _first_id(running.id) + b"-" + suffix
        ids = dict.fromkeys(running.positions, running.id) | running.stale_ids
        for number in sorted(ids):
            await self._call(number, "RESET", ids[number], new_id)
        return replace(running, id=new_id, positions={number: {} for number in sorted(ids)}, stale_ids={})

    async def end(self, running: RunningImport) -> None:
        for number in reversed(self.clients):
            await self._call(number, "END", running.stale_ids.get(number, running.id))

    async def end_all(self) -> None:
        """End whatever import each shard has."""
        for number in reversed(self.clients):
            if (state := await self._call(number, "STATE")) is not None:
                await self._call(number, "END", state[0])
