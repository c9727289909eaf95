"""Sends RAFT IMPORT to a cluster, and repeats it through the loss of any node.

`server.commands.admin.imports` describes that command. Repeating it does no harm.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Any, Final

import hiredis
import msgspec

from raftkv.cli.client import (
    Address,
    CliFailure,
    ConnectionBroken,
    NodeClient,
    NodeUnavailable,
    as_map,
    encode_request,
)
from raftkv.cli.transfer.rdb_reader import Limits
from raftkv.server.commands.admin.imports import NO_SUCH_IMPORT, OTHER_POSITION

#: Longer than a write may run by default.
_ANSWER_SECONDS_MAX: Final = 40.0
_RETRY_SECONDS: Final = 0.2
_RETRIED_ERRORS: Final = ("CLUSTERDOWN", "TRYAGAIN", "LOADING", "UNKNOWN")


class Position(msgspec.Struct, frozen=True):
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


@dataclass(frozen=True, slots=True)
class RunningImport:
    id: bytes
    source: str
    is_merge: bool
    follows: bool
    #: By the name of the part. A part is missing until its first batch is applied.
    positions: dict[str, Position]


class Refused(CliFailure):
    """The cluster has answered with an error, which is the text."""


class ImportEnded(CliFailure):
    def __init__(self) -> None:
        super().__init__("another command has ended the import")


class PositionMoved(Exception):
    """Another process has applied a batch. It may be the last one of a process that was killed."""


class Target:
    """A client of a cluster, for one task at a time. It stays with the given node until that fails."""

    def __init__(self, addresses: list[Address], *, password: str, user: str) -> None:
        """With one address, the first failure is final, until `connect` has returned."""
        self.user = user
        self._password = password
        self._given = addresses[0]
        #: The current address comes first.
        self._addresses = list(addresses)
        self._client = self._new_client()
        #: Why the current request is being repeated, or "".
        self.trouble = ""

    def _new_client(self) -> NodeClient:
        return NodeClient(self._addresses[0], password=self._password, user=self.user, encoding=None)

    def another(self) -> Target:
        """Return a client of the same cluster, with a connection of its own."""
        return Target(self._addresses, password=self._password, user=self.user)

    async def connect(self) -> None:
        """Learn the members. Raises NodeUnavailable if the given node can't be reached."""
        given = self._given
        try:
            rows = await self.call("RAFT", "MEMBERS")
        except Refused as refusal:
            raise NodeUnavailable(str(given), f"is not a data port of a raftkv node: {refusal}") from None
        members = map(as_map, rows)
        self._addresses += [Address(each[b"host"].decode(), each[b"port"], given.tls) for each in members]

    def close(self) -> None:
        self._client.close()

    async def call(self, *words: str | bytes | int) -> Any:
        """Send a request until it is answered. Raises CliFailure, such as Refused, and PositionMoved."""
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
        raise Refused(str(reply))

    async def limits(self) -> Limits:
        found = as_map(await self.call("CONFIG", "GET", "proto-max-bulk-len", "command-bytes-max"))
        return Limits(int(found[b"proto-max-bulk-len"]), int(found[b"command-bytes-max"]))

    async def running_import(self) -> RunningImport | None:
        if (reply := await self.call("RAFT", "IMPORT", "STATE")) is None:
            return None
        import_id, source, is_merge, follows, words = reply
        positions = {
            part.decode(): msgspec.json.decode(position, type=Position)
            for part, position in zip(words[::2], words[1::2], strict=True)
        }
        return RunningImport(
            import_id, source.decode(errors="surrogateescape"), bool(is_merge), bool(follows), positions
        )

    async def apply(
        self,
        import_id: bytes,
        part: str,
        before: Position | None,
        after: Position,
        arguments: list[bytes | int],
    ) -> None:
        positions = (b"" if before is None else msgspec.json.encode(before), msgspec.json.encode(after))
        await self.call(b"RAFT", b"IMPORT", b"APPLY", import_id, part, *positions, *arguments)
