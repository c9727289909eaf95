"""The client side of RAFT BACKUP: fetches node states, log entries and snapshot files."""

import asyncio
import contextlib
import time
from collections.abc import Iterable
from typing import Any, Final
from zlib import crc32

import hiredis

from raftkv.admin.cluster import ClusterClient, Word, combined
from raftkv.admin.connection import (
    Address,
    AdminError,
    ConnectionBroken,
    ConnectionClosed,
    Login,
    NodeUnavailable,
    Refused,
    encode_request,
)
from raftkv.engine.snapshots.backups import READ_BYTES_MAX
from raftkv.engine.snapshots.limits import TokenBucket
from raftkv.engine.storage.state.manifest import Manifest
from raftkv.raft.codec import decode_entry
from raftkv.raft.types import Entry, ProtocolError
from raftkv.server.admin.backup import SourceState
from raftkv.server.core.error_codes import ErrorCode

#: Maximum size of a log request. The node serves no other client while it reads the entries.
_LOG_BYTES: Final = 256 << 10
#: A node disconnects a client whose replies exceed its buffer limits, so requests shrink down to this size.
_REQUEST_BYTES_MIN: Final = 1 << 10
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
    bytes_max = _LOG_BYTES
    while True:
        try:
            return await _read_batch(client, node, cluster_id, first, bytes_max)
        except ConnectionClosed:
            if bytes_max <= _REQUEST_BYTES_MIN:
                raise
            bytes_max //= 4
        except (ProtocolError, TypeError, ValueError) as error:
            raise NodeUnavailable(str(node), f"sent an invalid log entry: {error}") from None


async def _read_batch(
    client: ClusterClient, node: Address, cluster_id: str, first: int, bytes_max: int
) -> list[Entry] | None:
    """Implement `read_entries` with replies of about `bytes_max`. Larger entries are read in parts."""

    async def complete(index: int, size_bytes: int, checksum: int, first_part: bytes) -> Entry:
        encoded = bytearray(first_part)
        for offset in range(len(first_part), size_bytes, bytes_max):
            if not (reply := await call_node(client, node, "LOG", cluster_id, index, bytes_max, offset)):
                raise NodeUnavailable(str(node), f"no longer has entry {index}")
            [(_, _, part)] = reply
            encoded += part
        if crc32(encoded) != checksum:
            raise ProtocolError("checksum mismatch")
        return decode_entry(memoryview(encoded))

    # Both replies come from the same process, so the first entry identifies the timeline of the rest. The
    # checksums extend this to the parts that are read later.
    head, rest = await client.pipeline(
        node,
        encode_request("RAFT", "BACKUP", "LOG", cluster_id, first, bytes_max, 0),
        encode_request("RAFT", "BACKUP", "LOG", cluster_id, first + 1, bytes_max),
        seconds_max=SHORT_SECONDS_MAX,
    )
    for reply in (head, rest):
        if isinstance(reply, hiredis.ReplyError):
            raise NodeUnavailable(str(node), f"returned an error: {reply}")
    if head is None or rest is None:
        return None
    return [
        decode_entry(each) if isinstance(each, bytes) else await complete(index, *each)
        for index, each in enumerate([*head, *rest] if head else [], first)
    ]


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
        self._request_bytes_max = READ_BYTES_MAX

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

    async def keep_alive(self, manifest: Manifest) -> None:
        """Read one byte, because the node deletes a snapshot that nobody reads."""
        name = next(file.name for file in manifest.files if file.size_bytes)
        with contextlib.suppress(AdminError):  # if the snapshot is gone, `read` reports that
            await self._read_part(name, 0, 1)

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
        data = bytearray()
        while part_bytes := min(length - len(data), self._request_bytes_max):
            try:
                data += await self._read_part(name, offset + len(data), part_bytes)
            except ConnectionClosed:
                if part_bytes <= _REQUEST_BYTES_MIN:
                    raise
                self._request_bytes_max = part_bytes // 4
        return bytes(data)

    async def _read_part(self, name: str, offset: int, length: int) -> bytes:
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
