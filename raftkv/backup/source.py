"""The client's side of RAFT BACKUP: asks nodes for their state, their log, and the files of a snapshot."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterable
from typing import Any, Final

import hiredis
from msgspec import DecodeError, json

from raftkv.admin.connection import (
    Address,
    AdminError,
    ConnectionBroken,
    Login,
    NodeClient,
    NodeUnavailable,
    PasswordRefused,
    encode_request,
)
from raftkv.admin.shards.view import ASK_SHARDS, view_in
from raftkv.engine.snapshots.limits import TokenBucket
from raftkv.engine.storage.state.manifest import Manifest
from raftkv.raft.codec import decode_entry
from raftkv.raft.types import Entry, ProtocolError
from raftkv.server.admin.backup import SourceState
from raftkv.server.sharding.state.views import ClusterView

#: The most bytes that one request asks for. The node serves no other client while it reads entries.
_LOG_BYTES: Final = 256 << 10
#: Longest waits for an answer, and for a node to make a snapshot. Both outlast a long write.
_ANSWER_SECONDS_MAX: Final = 100.0
_BEGIN_SECONDS_MAX: Final = 600.0
#: Longest wait for an answer that another node can give as well.
_SHORT_SECONDS_MAX: Final = 10.0
#: Once one node has answered a question to all, the others get this time.
_STRAGGLER_SECONDS_MAX: Final = 1.0
#: Pause until the rate of a download is checked again.
_PAUSE_SECONDS: Final = 0.005

States = dict[Address, SourceState]


class Nodes:
    """Connections to any nodes. Several tasks may ask at once. All requests raise AdminError."""

    def __init__(self, login: Login) -> None:
        self._login = login
        self._idle: dict[Address, list[NodeClient]] = {}

    def close(self) -> None:
        for clients in self._idle.values():
            for client in clients:
                client.close()

    async def ask(
        self, node: Address, *requests: bytes, seconds_max: float = _SHORT_SECONDS_MAX
    ) -> list[Any]:
        """Send requests over one connection, and return their replies. An error reply is raised."""
        idle = self._idle.setdefault(node, [])
        client = idle.pop() if idle else NodeClient(node, login=self._login, encoding=None)
        try:
            replies = await client.ask(*requests, seconds_max=seconds_max)
        except ConnectionBroken:
            while idle:  # the node may have restarted
                idle.pop().close()
            raise
        idle.append(client)
        for reply in replies:
            if isinstance(reply, hiredis.ReplyError):
                raise NodeUnavailable(str(node), f"answers: {reply}")
        return replies

    async def ask_all(self, nodes: Iterable[Address], request: bytes) -> dict[Address, Any]:
        """Return the replies of the nodes that answer, in the order of `nodes`. Raises if none does."""
        replies = {}
        failures = {}

        async def ask(node: Address) -> None:
            try:
                (replies[node],) = await self.ask(node, request, seconds_max=_ANSWER_SECONDS_MAX)
            except NodeUnavailable as failure:
                failures[node] = failure
            else:
                if timeout.when() is None:
                    timeout.reschedule(asyncio.get_running_loop().time() + _STRAGGLER_SECONDS_MAX)

        distinct = list(dict.fromkeys(nodes))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None) as timeout:
                await asyncio.gather(*map(ask, distinct))
        if not replies:
            refusals = [each for each in failures.values() if isinstance(each, PasswordRefused)]
            raise refusals[0] if refusals else failures[distinct[-1]]
        return {node: replies[node] for node in distinct if node in replies}

    async def states(self, nodes: Iterable[Address], *cluster_id: str) -> States:
        """Return the states of the nodes that answer, at least one. With a cluster id, only its nodes do."""
        states = {}
        for node, reply in (await self.ask_all(nodes, backup_request("STATE", *cluster_id))).items():
            try:
                states[node] = json.decode(reply, type=SourceState)
            except (DecodeError, TypeError) as error:
                raise NodeUnavailable(str(node), f"is not a raftkv node: {error}") from None
        return states

    async def shards(self, node: Address) -> ClusterView | None:
        """Return the shards that a node of a sharded cluster knows."""
        (reply,) = await self.ask(node, encode_request(*ASK_SHARDS))
        return view_in(reply, node)

    async def entries(self, node: Address, cluster_id: str, first: int) -> list[Entry] | None:
        """Return applied entries from `first` on, at least two if there are. None if `first` was dropped.

        All come from one process, so the first one shows which history the others belong to.
        """
        head, rest = await self.ask(
            node,
            backup_request("LOG", cluster_id, first, 0),
            backup_request("LOG", cluster_id, first + 1, _LOG_BYTES),
        )
        if head is None or rest is None:
            return None
        try:
            return [decode_entry(each) for each in (head[0], *rest)] if head else []
        except (ProtocolError, TypeError) as error:
            raise NodeUnavailable(str(node), f"sent an invalid log entry: {error}") from None


class Download:
    """Reads one snapshot of a node. After `close`, the node gives that snapshot up for the next one."""

    def __init__(self, node: Address, login: Login, bucket: TokenBucket) -> None:
        self._node = node
        self._bucket = bucket
        self._connection = Nodes(login)
        self._loop = asyncio.get_running_loop()
        self._backup_id = b""
        self._is_closed = False

    def close(self) -> None:
        self._is_closed = True
        self._connection.close()

    async def begin(self, cluster_id: str, *, may_be_stale: bool) -> Manifest:
        """Have the node make the snapshot. Raises AdminError."""
        words = ("BEGIN", "STALE") if may_be_stale else ("BEGIN",)
        reply = await self._ask(*words, seconds_max=_BEGIN_SECONDS_MAX)
        try:
            self._backup_id, manifest, found_id, _ = reply
            if found_id != cluster_id.encode():
                raise NodeUnavailable(str(self._node), "belongs to another cluster")
            return Manifest.decode(manifest)
        except (TypeError, ValueError, ProtocolError) as error:
            raise NodeUnavailable(str(self._node), f"sent an invalid snapshot: {error}") from None

    def read(self, name: str, offset: int, length: int) -> bytes:
        """Return up to 4 MB of a file. It blocks, so call it outside the event loop. Raises AdminError."""
        if self._is_closed:
            raise AdminError("the snapshot was cancelled")
        return asyncio.run_coroutine_threadsafe(self._read(name, offset, length), self._loop).result()

    async def end(self, *, is_complete: bool) -> None:
        """Remove the snapshot from the node. Without `is_complete`, the node checks its files for damage."""
        with contextlib.suppress(NodeUnavailable):  # the node removes it later by itself
            outcome = ["COMPLETE"] if is_complete else []
            await self._ask("END", self._backup_id, *outcome, seconds_max=_SHORT_SECONDS_MAX)

    async def _read(self, name: str, offset: int, length: int) -> bytes:
        while not self._bucket.is_open(time.monotonic_ns()):
            await asyncio.sleep(_PAUSE_SECONDS)
        self._bucket.take(length)
        try:
            data = await self._ask("READ", self._backup_id, name, offset, length)
        except ConnectionBroken:  # the snapshot outlives a connection
            data = await self._ask("READ", self._backup_id, name, offset, length)
        if not isinstance(data, bytes) or len(data) != length:
            raise NodeUnavailable(str(self._node), f"did not send the requested {length} bytes of {name}")
        return data

    async def _ask(self, *words: str | bytes | int, seconds_max: float = _ANSWER_SECONDS_MAX) -> Any:
        (reply,) = await self._connection.ask(self._node, backup_request(*words), seconds_max=seconds_max)
        return reply


def backup_request(*words: str | bytes | int) -> bytes:
    """Encode RAFT BACKUP with these arguments."""
    return encode_request("RAFT", "BACKUP", *words)


def leader_of(states: States) -> Address | None:
    """Return the node that leads in the newest term of a group's `states`. None if it has not answered."""
    term = max(state.term for state in states.values())
    return next((node for node, state in states.items() if state.is_leader and state.term == term), None)
