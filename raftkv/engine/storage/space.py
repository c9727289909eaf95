"""Measures the free space on the disk of the data directory, and decides which writes it still allows.

Freeing space needs space: a deletion is logged, flushed, and takes effect on the disk only when a compaction
has rewritten the tables around it. So the free space is divided like this:

    0        floor / 4     floor / 2       floor                         free_bytes_min
    |           FULL           |                       SHORT                   |     NONE
    | exhausted |                            |<- next flush and compaction   ->|

The floor is `disk_free_min`, or a quarter of the disk if that is less, so that small disks are usable. It is
for the log, and for writes that were accepted earlier. The two lowest limits also rise by the size of the
next flush. Disk pressure ends a quarter of the floor above the point where it began. Without that margin the
node would switch back and forth at the limit.

Retained log entries must not cause rejections. They may take half of the space that would otherwise be free
above `free_bytes_min`, so they are dropped gradually as the disk fills up. If the free space falls suddenly,
they count as room for the compaction, which waits until their space is freed.

One long write could cross all of these limits at once. So its size is limited to what fits above FULL.

`health.disk_space` takes a sample about once a second, never for a command, and acts on the result.
`Disks` combines the free space with the open data directory and its databases.
"""

from __future__ import annotations

import shutil
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path
from typing import Final

from raftkv.engine.config.settings import RuntimeSettings
from raftkv.engine.storage.directory import DataDir
from raftkv.engine.storage.errors import DROPPED_TEXT, StateCorrupted, disk_failures
from raftkv.engine.storage.log.protocols import AnyLogStore
from raftkv.engine.storage.rocks import SLACK_BYTES
from raftkv.engine.storage.state.corruption import read_corruption
from raftkv.engine.storage.state.store import KvStore

#: The floor is at most the disk's size divided by this.
_DISK_SHARE: Final = 4
#: An entry can be in the write-ahead log, a table of the log and a table of the state at the same time.
_COPIES_PER_ENTRY: Final = 3
#: With less free space at the start, `clear_leftovers` runs. Recovering the log can need as much.
_START_BYTES: Final = 64 << 20


class DiskPressure(IntEnum):
    """How short of space a disk is."""

    NONE = 0
    #: The data must not grow. Deletions are accepted.
    LOW = 1
    #: All writes are refused.
    FULL = 2


@dataclass(slots=True)
class DiskUsage:
    """Free space and total size of a disk, and what the node on it is going to need."""

    free_bytes: int
    disk_bytes: int
    #: For the next flush.
    unflushed_bytes: int = 0
    #: For the largest compaction, without what a running one has taken already.
    compaction_bytes: int = 0
    #: The size of the log, whose own flush writes its newest part again.
    log_bytes: int = 0
    #: True if the state can't take writes, because it has made way for a snapshot.
    is_dropped: bool = False


def disk_usage_of(path: Path) -> DiskUsage:
    """Return the space of the file system that holds `path`. Blocks reserved for the superuser are not free.

    Raises StorageFailure.
    """
    with disk_failures("reading the free disk space"):
        usage = shutil.disk_usage(path)
    return DiskUsage(usage.free, usage.total)


def node_disk_usage(data_dir: DataDir, log_store: AnyLogStore, kv_store: KvStore) -> DiskUsage:
    """Return the space of a running node. Raises StorageFailure."""
    # A compaction gives its space back when it ends, unless a snapshot has links to its inputs.
    returning_bytes = 0 if any(data_dir.snapshots_path.glob("*")) else kv_store.transient_bytes()
    usage = disk_usage_of(data_dir.path)
    usage.unflushed_bytes = kv_store.unflushed_bytes()
    usage.compaction_bytes = max(0, kv_store.compaction_bytes() + usage.unflushed_bytes - returning_bytes)
    usage.log_bytes = log_store.size_bytes()
    usage.is_dropped = kv_store.corruption == DROPPED_TEXT
    return usage


def clear_leftovers(data_dir: DataDir) -> None:
    """Delete a dropped state and, on a nearly full disk, what an interrupted compaction has left.

    That can be as much as the state itself. RocksDB deletes it when it opens the state, but the log is opened
    first and needs space. RESERVE helps only once, because there may be no room for a new one before the next
    crash. Opening the state takes some KB, so RocksDB's diagnostic logs are deleted first.

    Raises StorageFailure.
    """
    state_path = data_dir.state_path
    if read_corruption(state_path) == DROPPED_TEXT:
        data_dir.remove_corrupt_tables()
    if disk_usage_of(data_dir.path).free_bytes >= _START_BYTES or not (state_path / "CURRENT").exists():
        return
    with disk_failures("deleting diagnostic logs"):
        for path in (data_dir.log_path, state_path):
            for file in path.glob("LOG*"):
                file.unlink()
    if read_corruption(state_path):
        return
    with suppress(StateCorrupted):  # the state is marked now, and `open_state` handles that
        KvStore(state_path, create=False).close()  # a running store deletes files later, on a thread


class DiskSpace:
    """The free space on one node's disk: the last sample, and the entries that have arrived since."""

    def __init__(self, measure: Callable[[], DiskUsage], settings: RuntimeSettings) -> None:
        """Take the first sample. `measure` returns the current space, as `node_disk_usage` does."""
        self._measure = measure
        self._settings = settings
        self.free_bytes = self.disk_bytes = self.floor_bytes = 0
        #: With less free space, the disk is short, unless dropping retained log makes up for it.
        self.free_bytes_min = 0
        self.disk_pressure = DiskPressure.NONE
        #: The largest write that a leader should accept for this disk.
        self.write_bytes_max = sys.maxsize
        #: The largest entry that a follower takes. It is larger, because the leader's view may be old.
        self.entry_bytes_max = sys.maxsize
        #: The space that is left until the disk is exhausted.
        self._spare_bytes = 0
        self.sample()

    @property
    def is_low(self) -> bool:
        """True if the disk pressure is SHORT or FULL."""
        return self.disk_pressure is not DiskPressure.NONE

    @property
    def is_full(self) -> bool:
        """True if the disk pressure is FULL, as it also is while the state is dropped."""
        return self.disk_pressure is DiskPressure.FULL

    @property
    def is_exhausted(self) -> bool:
        """True if there is no room for entries in the log, even if a leader has accepted them."""
        return self._spare_bytes < 0

    @property
    def has_compaction_space(self) -> bool:
        """True if RocksDB may start compactions of the state. It does not check the free space itself."""
        return not self.is_low and self.free_bytes >= self.free_bytes_min

    @property
    def retention_bytes_max(self) -> int:
        """How much log may be retained for followers and backups."""
        return self.free_bytes - self.free_bytes_min if self.has_compaction_space else 0

    def charge(self, entry_bytes: int) -> None:
        """Count the space of new entries as used until the next sample. A burst can't wait for that."""
        self._spare_bytes -= _COPIES_PER_ENTRY * entry_bytes

    @property
    def unseen_bytes_max(self) -> int:
        """Bytes that may be queued, or written between two samples.

        It is an eighth of the room, because the log, the flush and the compaction each need a copy.
        """
        if not self.floor_bytes:
            return self.disk_bytes
        return max(self.floor_bytes, self.free_bytes - self.free_bytes_min) // 8

    def sample(self, next_entry_bytes: int = 0) -> None:
        """Measure the free space, and update `disk_pressure` and the limits. Raises StorageFailure.

        The disk is also FULL if it has no room for an entry of `next_entry_bytes`.
        """
        usage = self._measure()
        self.free_bytes = usage.free_bytes
        self.disk_bytes = usage.disk_bytes
        self.floor_bytes = min(self._settings.config.disk_free_min, usage.disk_bytes // _DISK_SHARE)
        full_bytes = self.free_bytes_min = 0
        self.write_bytes_max = self.entry_bytes_max = sys.maxsize
        if self.floor_bytes:
            full_bytes = self.floor_bytes // 2 + usage.unflushed_bytes
            self.free_bytes_min = self.floor_bytes + usage.unflushed_bytes + usage.compaction_bytes
            fitting_bytes = (usage.free_bytes - full_bytes) // _COPIES_PER_ENTRY
            self.write_bytes_max = max(fitting_bytes, self.floor_bytes // 8)  # deletions must go on
            self.entry_bytes_max = max(0, usage.free_bytes - usage.unflushed_bytes) // _COPIES_PER_ENTRY
        margin_bytes = self.floor_bytes // 4
        # Half of the margin stays, so that a follower takes what a leader with an equal disk has accepted.
        log_flush_bytes = min(usage.log_bytes, margin_bytes // 2)
        exhausted_bytes = full_bytes - margin_bytes + log_flush_bytes
        self._spare_bytes = usage.free_bytes - exhausted_bytes
        # The newest entries can't be dropped before they are flushed, and may be stored twice.
        retained_bytes = max(0, usage.log_bytes - 2 * self._settings.config.flush_bytes_max)
        low_bytes = self.free_bytes_min - min(retained_bytes, usage.compaction_bytes)
        is_blocked = usage.is_dropped or next_entry_bytes > self.entry_bytes_max
        if is_blocked or usage.free_bytes < full_bytes + margin_bytes * self.is_full:
            self.disk_pressure = DiskPressure.FULL
        elif usage.free_bytes < low_bytes + margin_bytes * self.is_low:
            self.disk_pressure = DiskPressure.LOW
        else:
            self.disk_pressure = DiskPressure.NONE


@dataclass(slots=True)
class Disks:
    """What a running node has open on disk: the locked data directory and its two databases."""

    data_dir: DataDir
    log_store: AnyLogStore
    kv_store: KvStore
    space: DiskSpace

    def flush(self) -> None:
        """Make the state durable. Blocks, so it runs on a thread. Raises StorageFailure.

        The log can only be dropped after a flush. So on a full disk both get their space from the reserve.
        """
        self.data_dir.draw_on_reserve(self.kv_store.unflushed_bytes() + 3 * SLACK_BYTES)
        self.kv_store.flush()
        self.reserve_space()

    def reserve_space(self) -> None:
        """Fill up the reserve, unless that would make the disk low. Blocks. Raises StorageFailure."""
        self.data_dir.reserve_space(self.space.free_bytes_min + self.space.floor_bytes // 4)

    def compact_state(self) -> None:
        """Give back the space of deleted rows, as far as there is room. Blocks. Raises StorageFailure."""
        self.kv_store.compact(keep_free_bytes=self.space.floor_bytes // 2)
