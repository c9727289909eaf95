"""`raftkv backup` and `raftkv restore`: download a backup from a running node, verify it, and restore it.

`raftkv.engine.offline.backups` defines the format of backups, and `sharded` that of a sharded cluster's.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

import hiredis

from raftkv import __version__
from raftkv.cli.backup.sharded import SetWriter, opened_shard, origin_of_set, read_shards
from raftkv.cli.client import Address, CliFailure, ConnectionBroken, Login, NodeClient, encode_request
from raftkv.cli.offline.inspect import progress_bar
from raftkv.cli.offline.rows import time_text
from raftkv.cli.shard.view import ASK_SHARDS, view_in
from raftkv.engine.offline.backups import (
    Backup,
    BackupInfo,
    BackupWriter,
    opened_backup,
    part_of,
    verify_backup,
)
from raftkv.engine.offline.findings import OnProgress
from raftkv.engine.offline.retention import NAME_FORMAT, delete_old_backups, next_backup, origin_of_backup
from raftkv.engine.snapshots.limits import TokenBucket, TransferLimits
from raftkv.engine.snapshots.messages import ChunkRequest, Decline, Done, Offer, SnapshotMessage, make_chunk
from raftkv.engine.snapshots.receiver import SnapshotReceiver
from raftkv.engine.storage.errors import SnapshotRefused
from raftkv.engine.storage.state.incoming import IncomingSnapshot
from raftkv.engine.storage.state.manifest import Manifest
from raftkv.engine.storage.threads import Worker
from raftkv.raft.types import ProtocolError
from raftkv.server.core.keyspace.ownership import minus
from raftkv.server.sharding.state.repair import complete_slots, slots_by_newest_owner
from raftkv.server.sharding.state.table import count_slots

_CHUNK_BYTES: Final = 1 << 20
_WINDOW_CHUNKS: Final = 4
#: Longest waits for a chunk, and for the node to prepare the backup. Both outlast a long write.
_ANSWER_SECONDS_MAX: Final = 100.0
_BEGIN_SECONDS_MAX: Final = 600.0
#: Number of attempts to repeat a request, and the seconds between two.
_RETRIES_MAX: Final = 5
_RETRY_SECONDS: Final = 1.0
#: Pause until the rate of the download is checked again.
_PAUSE_SECONDS: Final = 0.005
#: How often shards are backed up again, because slots have reached them since their backup.
_REPEATS_MAX: Final = 10

#: By number: the hosts and ports of a shard's nodes, the leader first.
_Shards = dict[int, list[tuple[str, int]]]


def run_backup(
    node: Address,
    target: Path,
    *,
    login: Login,
    rate_bytes_max: int = 0,
    may_be_stale: bool = False,
    shard: int | None = None,
) -> None:
    """Download a backup, with at most `rate_bytes_max` bytes per second (0: no limit).

    `may_be_stale` accepts the data of a node that has no leader. A sharded cluster is backed up as a whole,
    unless `shard` is given. Raises CliFailure, StorageFailure, SnapshotRefused, BackupDamaged. The part that
    has arrived by then is kept.
    """
    if target.exists():
        raise CliFailure(f"{target} already exists; choose another path")
    if not target.absolute().parent.is_dir():
        raise CliFailure(f"the directory {target.absolute().parent} does not exist")
    logging.basicConfig(format="raftkv: %(message)s")  # for the warnings of the receiver
    with progress_bar(is_in_bytes=True) as on_progress:
        job = _Job(node, login, TokenBucket(rate_bytes_max), may_be_stale, on_progress)
        summary = asyncio.run(job.run(target, shard))
    sys.stdout.write(f"{target}: {summary}\n")


def back_up_any(
    nodes: Sequence[Address], path: Path, keep_count: int | None, back_up: Callable[[Address, Path], None]
) -> None:
    """Call `back_up(node, target)` for one node after the other, until it succeeds. Raises the last failure.

    With `keep_count`, `path` is a directory that keeps so many dated backups.
    """
    if keep_count and not path.is_dir():
        raise CliFailure(f"the directory {path} does not exist")
    name = time.strftime(NAME_FORMAT, time.gmtime())
    with next_backup(path, name) if keep_count else contextlib.nullcontext(path) as target:
        for node in nodes[:-1]:
            try:
                back_up(node, target)
                break
            except (CliFailure, SnapshotRefused) as failure:
                sys.stderr.write(f"raftkv: {failure}; trying the next node\n")
        else:
            back_up(nodes[-1], target)
        if keep_count:
            origin_of = origin_of_backup if read_shards(target) is None else origin_of_set
            for old in delete_old_backups(target, keep_count, origin_of):
                sys.stdout.write(f"{old}: deleted\n")


def run_verify(path: Path) -> int:
    """Verify a backup, print what it contains, and return the exit code. Raises BackupDamaged, OSError."""
    faults = []
    if (shards := read_shards(path)) is None:
        with opened_backup(path) as backup:
            faults += _verify(backup)
    for number, slots in (shards or {}).items():
        sys.stdout.write(f"shard {number}, with {count_slots(slots)} slots\n")
        with opened_shard(path, number) as backup:
            faults += _verify(backup)
    if not faults:
        sys.stdout.write("no damage found\n")
    elif shards:
        sys.stdout.write("damage found\n")
    return 1 if faults else 0


def _verify(backup: Backup) -> list[str]:
    with progress_bar(is_in_bytes=True) as on_progress:
        faults = verify_backup(backup, partial(on_progress, "verifying"))
    info = backup.info
    sys.stdout.write(
        f"backup {backup.path}: {_content_of(backup.manifest)}\n"
        f"made {time_text(info.made_ms)} from node {info.node_id} of cluster {info.cluster_id},"
        f" by raftkv {info.version}\n"
    )
    for fault in faults:
        sys.stdout.write(f"DAMAGED: {fault}\n")
    return faults


def _content_of(manifest: Manifest) -> str:
    return (
        f"the state after entry {manifest.index} of term {manifest.term}"
        f" ({time_text(manifest.log_time_ms)}), {manifest.size_bytes} bytes"
    )


@dataclass(frozen=True, slots=True)
class _Job:
    """One run of `raftkv backup`. The downloads of all shards share its rate and its progress bars."""

    node: Address
    login: Login
    bucket: TokenBucket
    may_be_stale: bool
    on_progress: OnProgress

    async def run(self, target: Path, number: int | None) -> str:
        """Back up the node's cluster, or only the shard with this number. Return a summary."""
        download = _Download(self, self.node, "backup")
        with contextlib.closing(download):
            shards = await download.ask_shards()
            if not shards and number is not None:
                raise CliFailure(f"{self.node} is not a node of a sharded cluster; leave out --shard")
            if not shards:
                return await download.run(target)
        if number is not None:
            return await self._back_up_shard(shards, number, target)
        return await self._back_up_all(shards, target)

    async def _back_up_all(self, shards: _Shards, target: Path) -> str:
        """Back up all shards at once. Repeat that for each one whose backup lacks slots that others sent."""
        writer = SetWriter(target)
        stored = {}
        due = set(shards)
        for _ in range(_REPEATS_MAX + 1):
            backups = [self._back_up_shard(shards, number, writer.prepare(number)) for number in sorted(due)]
            for outcome in await asyncio.gather(*backups, return_exceptions=True):
                if isinstance(outcome, BaseException):
                    raise outcome
            stored.update({number: writer.read_slots(number) for number in due})
            owners = slots_by_newest_owner([table for table, _ in stored.values()])
            complete = {number: complete_slots(*each) for number, each in stored.items()}
            lacking = {each: minus(slots, complete.get(each, ())) for each, slots in owners.items()}
            with contextlib.closing(_Download(self, self.node, "")) as download:
                shards = await download.ask_shards()
            due = {number for number, slots in lacking.items() if slots} | (shards.keys() - stored.keys())
            if not due:
                writer.finish(owners)
                return f"all slots, in the backups of the shards {', '.join(map(str, owners))}"
            for number in sorted(due):
                sys.stderr.write(
                    f"raftkv: shard {number} is new or has got slots meanwhile; copying it now\n"
                )
        raise CliFailure(
            "slots move faster than the shards can be copied; try again when the moves have ended"
        )

    async def _back_up_shard(self, shards: _Shards, number: int, target: Path) -> str:
        if number not in shards:
            raise CliFailure(f"{self.node} knows no shard {number}, only {', '.join(map(str, shards))}")
        failures = []
        for host, port in shards[number]:
            node = Address(host, port, self.node.tls)
            try:
                with contextlib.closing(_Download(self, node, f"shard {number}: backup")) as download:
                    return await download.run(target)
            except (CliFailure, SnapshotRefused) as failure:
                failures.append(str(failure))
        raise CliFailure(f"shard {number} can't be backed up: {'; '.join(failures)}")


class _Download:
    """Carries the messages of a `SnapshotReceiver` as RAFT BACKUP, over another connection if one breaks."""

    def __init__(self, job: _Job, node: Address, title: str) -> None:
        """`title` is for the progress bar."""
        self._job = job
        self._node = node
        self._title = title
        self._client = NodeClient(node, login=job.login, encoding=None)
        #: Identifies the backup that the node holds ready.
        self._backup_id = b""

    def close(self) -> None:
        self._client.close()

    async def ask_shards(self) -> _Shards:
        """Return the shards of the node's cluster. Empty if it has none."""
        (reply,) = await self._client.ask(encode_request(*ASK_SHARDS), seconds_max=_ANSWER_SECONDS_MAX)
        view = view_in(reply, self._node)
        return {} if view is None else {shard.number: shard.nodes for shard in view.shards}

    async def run(self, target: Path) -> str:
        """Download a backup, and return a summary."""
        manifest, info = await self._begin(may_be_stale=self._job.may_be_stale)
        outcome = []
        try:
            writer = BackupWriter(target, manifest)
            await self._receive(writer.incoming, info.node_id, self._job.bucket)
            writer.finish(info)
            outcome = ["COMPLETE"]
        except (CliFailure, SnapshotRefused):
            part = part_of(target)
            sys.stderr.write(f"raftkv: {part} has the received part; run the same command to resume\n")
            raise
        finally:
            # If this fails, the node deletes its copy later by itself.
            with contextlib.suppress(CliFailure):
                await self._ask("END", self._backup_id, *outcome, seconds_max=2.0)
        return f"{_content_of(manifest)}, from node {info.node_id} of cluster {info.cluster_id}"

    async def _begin(self, *, may_be_stale: bool) -> tuple[Manifest, BackupInfo]:
        """Make the node prepare the backup."""
        words = ("BEGIN", "STALE") if may_be_stale else ("BEGIN",)
        for attempt in range(_RETRIES_MAX + 1):
            try:
                reply = await self._ask(*words, seconds_max=_BEGIN_SECONDS_MAX)
                break
            except CliFailure as refusal:
                if "CLUSTERDOWN" not in str(refusal):
                    raise
                if attempt == _RETRIES_MAX:
                    raise CliFailure(f"{refusal}; use --stale to back it up anyway") from None
            await asyncio.sleep(_RETRY_SECONDS)  # there may be an election
        try:
            self._backup_id, manifest, cluster_id, node_id = reply
            made_ms = time.time_ns() // 1_000_000
            info = BackupInfo(cluster_id.decode(), int(node_id), made_ms, __version__)
            return Manifest.decode(manifest), info
        except (TypeError, ValueError, AttributeError, ProtocolError) as error:
            raise CliFailure(f"{self._node} sent an invalid backup: {error}") from None

    async def _receive(self, files: IncomingSnapshot, node_id: int, bucket: TokenBucket) -> None:
        """Run a receiver until the files are verified. It needs no ticks, because `_read` loses no chunk."""
        loop = asyncio.get_running_loop()
        events = asyncio.Queue[object]()

        def tell(event: SnapshotMessage | Callable[[], None] | BaseException) -> bool:
            loop.call_soon_threadsafe(events.put_nowait, event)
            return True

        worker = Worker(on_failure=tell, call_soon_threadsafe=tell, name="backup")
        receiver = SnapshotReceiver(
            limits=TransferLimits(_WINDOW_CHUNKS, _CHUNK_BYTES),
            send=lambda _to, message: tell(message),
            worker=worker,
            now_ns=time.monotonic_ns,
            check_offer=lambda _offer: lambda: files,
            on_complete=lambda _files: None,
        )
        snapshot_id = files.manifest.snapshot_id
        size_bytes = files.manifest.size_bytes
        receiver.on_message(node_id, Offer(snapshot_id, 0, node_id, 1, 0, _WINDOW_CHUNKS, _CHUNK_BYTES, b""))
        title = f"{self._title} of node {node_id}"
        with contextlib.closing(worker):
            while not isinstance(event := await events.get(), Done):
                if isinstance(event, ChunkRequest):
                    data = await self._read(event, bucket)
                    receiver.on_message(node_id, make_chunk(snapshot_id, event.name, event.offset, data))
                elif isinstance(event, Decline):
                    raise SnapshotRefused(event.reason)
                elif isinstance(event, BaseException):
                    raise event
                elif callable(event):
                    event()
                self._job.on_progress(title, size_bytes - files.missing_bytes, size_bytes)

    async def _read(self, want: ChunkRequest, bucket: TokenBucket) -> bytes:
        while not bucket.is_open(time.monotonic_ns()):
            await asyncio.sleep(_PAUSE_SECONDS)
        bucket.take(want.length)
        for attempt in range(_RETRIES_MAX + 1):
            try:
                data = await self._ask("READ", self._backup_id, want.name, want.offset, want.length)
                break
            except ConnectionBroken:
                if attempt == _RETRIES_MAX:
                    raise
            await asyncio.sleep(_RETRY_SECONDS)
        if not isinstance(data, bytes) or len(data) != want.length:
            raise CliFailure(f"{self._node} did not send the requested {want.length} bytes of {want.name}")
        return data

    async def _ask(self, *words: str | bytes | int, seconds_max: float = _ANSWER_SECONDS_MAX) -> Any:
        (reply,) = await self._client.ask(encode_request("RAFT", "BACKUP", *words), seconds_max=seconds_max)
        if isinstance(reply, hiredis.ReplyError):
            raise CliFailure(f"{self._node} answers: {reply}")
        return reply
