"""The client side of RAFT BACKUP: fetches node states, log entries and snapshot files."""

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

#: Maximum size of a log request. The node serves no other client while it reads the entries.
_LOG_BYTES: Final = 256 << 10
#: Timeouts for a reply and for taking a snapshot. Both allow for a long-running write.
REPLY_SECONDS_MAX: Final = 100.0
_BEGIN_SECONDS_MAX: Final = 600.0
#: Taking a snapshot reads all of a node's data, so the timeout is extended assuming this disk throughput.
_BEGIN_BYTES_PER_SECOND: Final = 10 << 20
#: Timeout for requests that can be retried on another node.
SHORT_SECONDS_MAX: Final = 10.0
#: Polling interval while a download is throttled.
_PAUSE_SECONDS: Final = 0.005

States = dict[Address, SourceState]


class NodeBusy(NodeUnavailable):
    """The node is sending a snapshot to another backup or export."""


async def call_node(
    client: ClusterClient, node: Address, *words: Word, seconds_max: float = SHORT_SECONDS_MAX
) -> Any:
    """Send RAFT BACKUP `words` to a node and return the reply. Raises NodeUnavailable on any error."""
    try:
        return await client.on_node(node, "RAFT", "BACKUP", *words, seconds_max=seconds_max)
    except Refused as refusal:
        error = NodeBusy if refusal.code == ErrorCode.BACKUP_BUSY else NodeUnavailable
        raise error(str(node), f"returned an error: {refusal}") from None


async def call_nodes(
    client: ClusterClient, nodes: Iterable[Address], *words: Word, reply_type: type[Any] | None = None
) -> dict[Address, Any]:
    """Send RAFT BACKUP `words` to all `nodes`, and return the replies of the nodes that respond.

    With `reply_type`, the replies are decoded from JSON. Raises AdminError if no node responds.
    """
    replies, failures = await client.for_nodes(nodes).on_all("RAFT", "BACKUP", *words, reply_type=reply_type)
    if not replies:
        raise combined(failures.values())
    return replies


async def fetch_states(client: ClusterClient, nodes: Iterable[Address], *cluster_id: str) -> States:
    """Return each reachable node's role, applied index and members. Raises AdminError if none responds.

    With `cluster_id`, nodes of other clusters are omitted.
    """
    return await call_nodes(client, nodes, "STATE", *cluster_id, reply_type=SourceState)


async def read_entries(
    client: ClusterClient, node: Address, cluster_id: str, first: int
) -> list[Entry] | None:
    """Read a batch of applied log entries from a node, starting at index `first`.

    Return None if entry `first` was compacted, or [] if it is not applied yet. The batch has at least two
    entries unless `first` is the last applied one. Raises NodeUnavailable if the request fails.
    """
    # Both replies come from the same process, so the first entry identifies the timeline of the rest.
    head, rest = await client.pipeline(
        node,
        encode_request("RAFT", "BACKUP", "LOG", cluster_id, first, 0),
        encode_request("RAFT", "BACKUP", "LOG", cluster_id, first + 1, _LOG_BYTES),
        seconds_max=SHORT_SECONDS_MAX,
    )
    for reply in (head, rest):
        if isinstance(reply, hiredis.ReplyError):
            raise NodeUnavailable(str(node), f"returned an error: {reply}")
    if head is None or rest is None:
        return None
    try:
        return [decode_entry(each) for each in (head[0], *rest)] if head else []
    except (ProtocolError, TypeError) as error:
        raise NodeUnavailable(str(node), f"sent an invalid log entry: {error}") from None


class Download:
    """Downloads a snapshot from one node: call `begin`, `read` the files, then call `end` and `close`.

    Once the connection is closed, the node may delete the snapshot to serve another backup.
    """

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
        """Have the node take a snapshot, and return its manifest. Raises AdminError on failure.

        `state` is the node's reported status. The node catches up with the leader first, unless
        `may_be_stale` is set.
        """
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
        """Download up to 4 MB of a snapshot file. Blocks, so call it off the event loop.

        Raises AdminError if the download was canceled or the node does not send exactly `length` bytes.
        """
        if self._is_closed:
            raise AdminError("the snapshot download was canceled")
        return asyncio.run_coroutine_threadsafe(self._read(name, offset, length), self._loop).result()

    async def end(self, *outcome: str) -> None:
        """Have the node delete the snapshot that it took for this download.

        `outcome` is "COMPLETE" if the download is kept as a backup, or "DISCARD" if it was intact but is not
        kept. Omit it if the download was corrupt, which makes the node verify its own files.
        """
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

    async def _ask(self, *words: Word, seconds_max: float = REPLY_SECONDS_MAX) -> Any:
        return await call_node(self._client, self._node, *words, seconds_max=seconds_max)


def leader_of(states: States) -> Address | None:
    """Return the leader of the highest term in `states`, or None if that leader did not respond."""
    term = max(state.term for state in states.values())
    return next((node for node, state in states.items() if state.is_leader and state.term == term), None)
