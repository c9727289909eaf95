"""The client's side of RAFT BACKUP: asks nodes for their state, their log, and the files of a snapshot."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterable
from typing import Any, Final

import hiredis

from raftkv.admin.cluster import ClusterClient, Word, combined
from raftkv.admin.connection import (
    Address,
    AdminError,
    ConnectionBroken,
    Login,
    NodeUnavailable,
    Refused,
    encode_request,
)
from raftkv.engine.snapshots.limits import TokenBucket
from raftkv.engine.status import ErrorCode
from raftkv.engine.storage.state.manifest import Manifest
from raftkv.raft.codec import decode_entry
from raftkv.raft.types import Entry, ProtocolError
from raftkv.server.admin.backup import SourceState

#: The most bytes that one request asks for. The node serves no other client while it reads entries.
_LOG_BYTES: Final = 256 << 10
#: Longest waits for an answer, and for a node to make a snapshot. Both outlast a long write.
ANSWER_SECONDS_MAX: Final = 100.0
_BEGIN_SECONDS_MAX: Final = 600.0
#: A node reads all of its data to make a snapshot. The wait is extended for a disk of this speed.
_BEGIN_BYTES_PER_SECOND: Final = 10 << 20
#: Longest wait for an answer that another node can give as well.
SHORT_SECONDS_MAX: Final = 10.0
#: Pause until the rate of a download is checked again.
_PAUSE_SECONDS: Final = 0.005

States = dict[Address, SourceState]


class NodeBusy(NodeUnavailable):
    """The node is sending a snapshot to another backup or export."""


async def ask_node(
    client: ClusterClient, node: Address, *words: Word, seconds_max: float = SHORT_SECONDS_MAX
) -> Any:
    """Send RAFT BACKUP with these arguments. Raises NodeUnavailable, also for an error reply."""
    try:
        return await client.on_node(node, "RAFT", "BACKUP", *words, seconds_max=seconds_max)
    except Refused as refusal:
        error = NodeBusy if refusal.code == ErrorCode.BACKUP_BUSY else NodeUnavailable
        raise error(str(node), f"answers: {refusal}") from None


async def ask_nodes(
    client: ClusterClient, nodes: Iterable[Address], *words: Word, reply_type: type[Any] | None = None
) -> dict[Address, Any]:
    """Send RAFT BACKUP to all `nodes`, and return their replies. Raises AdminError if none answers."""
    replies, failures = await client.for_nodes(nodes).on_all("RAFT", "BACKUP", *words, reply_type=reply_type)
    if not replies:
        raise combined(failures.values())
    return replies


async def ask_states(client: ClusterClient, nodes: Iterable[Address], *cluster_id: str) -> States:
    """Return the states of the nodes that answer, at least one. With a cluster id, only its nodes do."""
    return await ask_nodes(client, nodes, "STATE", *cluster_id, reply_type=SourceState)


async def read_entries(
    client: ClusterClient, node: Address, cluster_id: str, first: int
) -> list[Entry] | None:
    """Return applied entries from `first` on, at least two if there are. None if `first` was dropped.

    All come from one process, so the first one shows which history the others belong to.
    Raises NodeUnavailable.
    """
    head, rest = await client.pipeline(
        node,
        encode_request("RAFT", "BACKUP", "LOG", cluster_id, first, 0),
        encode_request("RAFT", "BACKUP", "LOG", cluster_id, first + 1, _LOG_BYTES),
        seconds_max=SHORT_SECONDS_MAX,
    )
    for reply in (head, rest):
        if isinstance(reply, hiredis.ReplyError):
            raise NodeUnavailable(str(node), f"answers: {reply}")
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
        self._client = ClusterClient([node], login=login)
        self._loop = asyncio.get_running_loop()
        self._backup_id = b""
        self._is_closed = False

    def close(self) -> None:
        self._is_closed = True
        self._client.close()

    async def begin(self, state: SourceState, *, may_be_stale: bool) -> Manifest:
        """Have the node make the snapshot. Raises AdminError."""
        words = ("BEGIN", "STALE") if may_be_stale else ("BEGIN",)
        seconds_max = _BEGIN_SECONDS_MAX + state.state_bytes // _BEGIN_BYTES_PER_SECOND
        reply = await self._ask(*words, seconds_max=seconds_max)
        try:
            self._backup_id, manifest, found_id, _ = reply
            if found_id != state.cluster_id.encode():
                raise NodeUnavailable(str(self._node), "belongs to another cluster")
            return Manifest.decode(manifest)
        except (TypeError, ValueError, ProtocolError) as error:
            raise NodeUnavailable(str(self._node), f"sent an invalid snapshot: {error}") from None

    def read(self, name: str, offset: int, length: int) -> bytes:
        """Return up to 4 MB of a file. It blocks, so call it outside the event loop. Raises AdminError."""
        if self._is_closed:
            raise AdminError("the snapshot was cancelled")
        return asyncio.run_coroutine_threadsafe(self._read(name, offset, length), self._loop).result()

    async def end(self, *outcome: str) -> None:
        """Remove the snapshot from the node. Without COMPLETE or DISCARD, the node verifies its files."""
        with contextlib.suppress(NodeUnavailable):  # the node removes it after a timeout
            await self._ask("END", self._backup_id, *outcome, seconds_max=SHORT_SECONDS_MAX)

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

    async def _ask(self, *words: Word, seconds_max: float = ANSWER_SECONDS_MAX) -> Any:
        return await ask_node(self._client, self._node, *words, seconds_max=seconds_max)


def leader_of(states: States) -> Address | None:
    """Return the node that leads in the newest term of a group's `states`. None if it has not answered."""
    term = max(state.term for state in states.values())
    return next((node for node, state in states.items() if state.is_leader and state.term == term), None)
