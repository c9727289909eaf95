"""Sends RAFT IMPORT to a cluster, and repeats it through the loss of any node.

`server.rdb.imports` describes that command. Repeating it does no harm.

Each shard has its own row for the import, with its own positions. The row of the first shard decides: that
shard begins first, is reset first, and ends last. No batch is sent until all shards have the same id. So the
rows show which step was interrupted:

    a shard's row                                      the next process
    has another id of the same import                  resets it
    is of another import, which a restore brings back  stops; only `--finish --force` ends that
    is missing, and no shard has a position            begins there
    is missing otherwise, and the shard has slots      ends the import everywhere
    is missing otherwise, and it has none              leaves the shard out, because it is new
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

import hiredis
import msgspec

from raftkv.admin.connection import (
    Address,
    AdminError,
    ConnectionBroken,
    Login,
    NodeClient,
    NodeUnavailable,
    as_map,
    encode_request,
)
from raftkv.admin.shards.view import ASK_SHARDS
from raftkv.migrate.shards import (
    NO_SHARD,
    Router,
    Shard,
    reachable_node,
    shards_in,
)
from raftkv.server.rdb.file_reader import Limits
from raftkv.server.rdb.imports import HAS_DATA, NO_SUCH_IMPORT, OTHER_POSITION
from raftkv.server.sharding.state.table import is_partition

#: Longer than a write may run by default.
_ANSWER_SECONDS_MAX: Final = 100.0
_RETRY_SECONDS: Final = 0.2
_RETRIED_ERRORS: Final = ("CLUSTERDOWN", "TRYAGAIN", "LOADING", "UNKNOWN")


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
    is_merge: bool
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
            " `raftkv import --finish --force` ends the imports of all shards, and keeps their keys"
        )


class ImportRefused(AdminError):
    """The cluster has answered with an error, which is the text."""


class ImportEnded(AdminError):
    def __init__(self) -> None:
        super().__init__("another command has ended the import")


class PositionMoved(Exception):
    """Another process has applied a batch. It may be the last one of a process that was killed."""


class ShardClient:
    """A client of one Raft group, for one task at a time. It stays with the first node until that fails."""

    def __init__(self, addresses: Sequence[Address], *, login: Login) -> None:
        """With one address, the first failure is final, until `connect` has returned."""
        self._login = login
        self._given = addresses[0]
        #: The current address comes first.
        self._addresses = list(addresses)
        self._client = self._new_client()
        #: Why the current request is being repeated, or "".
        self.trouble = ""

    def _new_client(self) -> NodeClient:
        return NodeClient(self._addresses[0], login=self._login, encoding=None)

    def another(self) -> ShardClient:
        """Return a client of the same group, with a connection of its own."""
        return ShardClient(self._addresses, login=self._login)

    async def connect(self) -> None:
        """Learn the members. Raises NodeUnavailable if the given node can't be reached."""
        given = self._given
        try:
            rows = await self.call("RAFT", "MEMBERS")
        except ImportRefused as refusal:
            raise NodeUnavailable(str(given), f"is not a raftkv node: {refusal}") from None
        self._given = self._addresses[0] = self._client.address
        members = map(as_map, rows)
        self._addresses += [Address(each[b"host"].decode(), each[b"port"], given.tls) for each in members]

    def close(self) -> None:
        self._client.close()

    async def call(self, *words: str | bytes | int) -> Any:
        """Send a request until it is answered. Raises ImportRefused, another AdminError, PositionMoved."""
        request = encode_request(*words)
        while True:
            try:
                (reply,) = await self._client.ask(request, seconds_max=_ANSWER_SECONDS_MAX)
                if not isinstance(reply, hiredis.ReplyError) or not str(reply).startswith(_RETRIED_ERRORS):
                    break
                self.trouble = f"{self._addresses[0]} answers {reply}"
            except NodeUnavailable as failure:
                # The ports that the other members announce may not suit this client.
                is_final = self._addresses[0] == self._given and not isinstance(failure, ConnectionBroken)
                if is_final or len(self._addresses) == 1:
                    raise
                self.trouble = str(failure)
            self._client.close()
            self._addresses.append(self._addresses.pop(0))
            self._client = self._new_client()
            await asyncio.sleep(_RETRY_SECONDS)
        self.trouble = ""
        if not isinstance(reply, hiredis.ReplyError):
            return reply
        if str(reply) == NO_SUCH_IMPORT.text:
            raise ImportEnded
        if str(reply) == OTHER_POSITION.text:
            raise PositionMoved
        raise ImportRefused(str(reply))

    async def shards(self) -> list[Shard]:
        """Return all shards, as the current node knows them."""
        try:
            reply = await self.call(*ASK_SHARDS)
        except ImportRefused as refusal:
            reply = refusal
        return shards_in(reply, self._addresses[0])

    async def apply(
        self,
        import_id: bytes,
        part: str,
        before: ImportPosition | None,
        after: ImportPosition,
        arguments: list[bytes | int],
    ) -> None:
        positions = (b"" if before is None else msgspec.json.encode(before), msgspec.json.encode(after))
        await self.call(b"RAFT", b"IMPORT", b"APPLY", import_id, part, *positions, *arguments)


class Target:
    """A client of all shards of a cluster, for one task at a time. Its methods raise AdminError."""

    def __init__(self, clients: dict[int, ShardClient], user: str, shards: list[Shard]) -> None:
        #: By the number of the shard, in order.
        self.clients = clients
        self.first = next(iter(clients.values()))
        self.user = user
        self._shards = shards

    @classmethod
    async def connect(cls, address: Address, *, login: Login) -> Target:
        """Find the shards. Raises NodeUnavailable if the given node can't be reached."""
        with contextlib.closing(ShardClient([address], login=login)) as given:
            await given.connect()
            shards = await given.shards()
        clients = {}
        for shard in shards:
            node = await reachable_node(shard, login=login)
            clients[shard.number] = (
                given.another()
                if shard.number == NO_SHARD
                else ShardClient([node, *shard.nodes], login=login)
            )
        return cls(clients, login.user, shards)

    def another(self) -> Target:
        """Return a client of the same cluster, with connections of its own."""
        clients = {number: client.another() for number, client in self.clients.items()}
        return Target(clients, self.user, self._shards)

    def close(self) -> None:
        for client in self.clients.values():
            client.close()

    @property
    def trouble(self) -> str:
        """Why a request is being repeated, or ""."""
        return next((client.trouble for client in self.clients.values() if client.trouble), "")

    async def limits(self) -> Limits:
        names = b"proto-max-bulk-len", b"command-bytes-max"
        found = [as_map(await client.call("CONFIG", "GET", *names)) for client in self.clients.values()]
        string_bytes_max, command_bytes_max = (min(int(each[name]) for each in found) for name in names)
        return Limits(string_bytes_max, command_bytes_max)

    async def router(self, running: RunningImport) -> Router:
        """Ask each shard for its slots. They can't change during the import."""
        slots = {}
        for number in running.positions:
            client = self.clients[number]
            await client.call("RAFT", "IMPORT", "STATE")  # this waits until a follower is up to date
            slots[number] = next(shard.slots for shard in await client.shards() if shard.number == number)
        if not is_partition(slots.values()):
            raise AdminError("slots have moved to a new shard just now")
        return Router(slots)

    async def _import_states(self) -> dict[int, Any]:
        """Return each shard's reply to RAFT IMPORT STATE. Raises ForeignImport."""
        suspects: set[tuple[int, bytes]] = set()
        while True:
            # The first shard is asked last, so that no other one seems to have missed a reset which is newer.
            replies = {
                number: await client.call("RAFT", "IMPORT", "STATE")
                for number, client in reversed(self.clients.items())
            }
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
        import_id, source, is_merge, follows, *_ = first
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
        lacks_owner = any(shard.slots and replies[shard.number] is None for shard in self._shards)
        is_ending = lacks_owner and any(positions.values())
        name = source.decode(errors="surrogateescape")
        return RunningImport(import_id, name, bool(is_merge), bool(follows), positions, stale_ids, is_ending)

    async def kept_count(self) -> int:
        """Return how many keys the running import has left out because they existed."""
        return sum(reply[4] for reply in (await self._import_states()).values() if reply is not None)

    async def begin(self, running: RunningImport, *, keeps_existing: bool = False) -> RunningImport:
        """Bring the import to the shards that lack its id, and return it as it is then."""
        positions = dict(running.positions)
        for number, client in self.clients.items():
            if number in running.stale_ids:
                await client.call("RAFT", "IMPORT", "RESET", running.stale_ids[number], running.id)
            elif number in positions or running.parts:
                continue
            else:
                words = (
                    ["MERGE"] * running.is_merge + ["FOLLOW"] * running.follows + ["KEEP"] * keeps_existing
                )
                try:
                    await client.call("RAFT", "IMPORT", "BEGIN", running.id, running.source, *words)
                except ImportRefused as refusal:
                    if str(refusal) != HAS_DATA.text:
                        raise
                    owner = f"shard {number}" if len(self.clients) > 1 else "the cluster"
                    raise AdminError(
                        f"{owner} has keys or functions already; `INFO keyspace` there lists the databases."
                        " Delete them first, or add --merge, which replaces those that the source has too"
                    ) from None
            positions[number] = {}
        return replace(running, positions=positions, stale_ids={})

    async def reset(self, running: RunningImport, suffix: bytes) -> RunningImport:
        """Forget the positions, and delete what was imported unless it merges. Return the new import."""
        new_id = _first_id(running.id) + b"-" + suffix
        ids = dict.fromkeys(running.positions, running.id) | running.stale_ids
        for number in sorted(ids):
            await self.clients[number].call("RAFT", "IMPORT", "RESET", ids[number], new_id)
        return replace(running, id=new_id, positions={number: {} for number in sorted(ids)}, stale_ids={})

    async def end(self, running: RunningImport) -> None:
        for number, client in reversed(self.clients.items()):
            await client.call("RAFT", "IMPORT", "END", running.stale_ids.get(number, running.id))

    async def end_all(self) -> None:
        """End whatever import each shard has."""
        for client in reversed(self.clients.values()):
            if (state := await client.call("RAFT", "IMPORT", "STATE")) is not None:
                await client.call("RAFT", "IMPORT", "END", state[0])
