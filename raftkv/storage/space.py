"""Measures the free space on the disk of the data directory, and decides if it is too low to accept writes.

Writes are refused below a floor: `disk_free_min`, or a tenth of the disk if that is less, so that small disks
are usable. The space below the floor is for entries that were proposed earlier, for flushes and for
compactions. Writes are accepted again at 1.25 times the floor. Without that margin the node would switch back
and forth at the limit.

`engine.fitness` takes a sample about once a second, never for a command, and acts on the result.
`Disks` combines the free space with the open data directory and its databases.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftkv.config.runtime import RuntimeSettings
from raftkv.storage.directory import DataDir
from raftkv.storage.errors import disk_failures
from raftkv.storage.log.protocols import AnyLogStore
from raftkv.storage.state.store import KvStore

#: The floor is at most the disk's size divided by this.
_DISK_SHARE: Final = 10
#: With less free space at the start, `clear_leftovers` runs. Recovering the log can need as much.
_START_BYTES: Final = 64 << 20
#: `Disks.kept_log_bytes_max` is this multiple of the state's size, but at least so many bytes.
_KEPT_LOG_PER_STATE: Final = 2
_KEPT_LOG_BYTES_MIN: Final = 1 << 30


@dataclass(slots=True)
class Room:
    """Free space and total size of a disk."""

    free_bytes: int
    disk_bytes: int


def room_of(path: Path) -> Room:
    """Return the space of the file system that holds `path`. Blocks reserved for the superuser are not free.

    Raises StorageFailure.
    """
    with disk_failures("reading the free disk space"):
        usage = shutil.disk_usage(path)
    return Room(usage.free, usage.total)


def clear_leftovers(data_dir: DataDir) -> None:
    """On a nearly full disk, delete what an interrupted compaction of the state has left.

    That can be as much as the state itself. RocksDB deletes it when it opens the state, but the log is opened
    first and needs space. RESERVE helps only once, because there may be no room for a new one before the next
    crash. Opening the state takes some KB, so RocksDB's diagnostic logs are deleted first.

    Raises StorageFailure.
    """
    state_path = data_dir.state_path
    if room_of(data_dir.path).free_bytes >= _START_BYTES or not (state_path / "CURRENT").exists():
        return
    with disk_failures("deleting diagnostic logs"):
        for path in (data_dir.log_path, state_path):
            for file in path.glob("LOG*"):
                file.unlink()
    KvStore(state_path, create=False).close()  # a running store deletes files later, on a thread


class DiskSpace:
    """The free space on one node's disk, as of the last sample."""

    def __init__(self, look: Callable[[], Room], settings: RuntimeSettings) -> None:
        self._look = look
        self._settings = settings
        self.free_bytes = self.disk_bytes = self.floor_bytes = 0
        self.is_short = False
        self.sample()

    def sample(self) -> None:
        """Measure the free space and update `is_short`."""
        room = self._look()
        self.free_bytes, self.disk_bytes = room.free_bytes, room.disk_bytes
        self.floor_bytes = min(self._settings.config.disk_free_min, room.disk_bytes // _DISK_SHARE)
        enough_bytes = self.floor_bytes + (self.floor_bytes // 4 if self.is_short else 0)
        self.is_short = room.free_bytes < enough_bytes


@dataclass(slots=True)
class Disks:
    """What a running node has open on disk: the locked data directory and its two databases."""

    data_dir: DataDir
    log_store: AnyLogStore
    kv_store: KvStore
    space: DiskSpace

    def flush(self) -> None:
        """Make the state durable, and reserve disk space for the next start if there is room.

        Blocks, so it runs on a thread. Raises StorageFailure.
        """
        self.kv_store.flush()
        self.data_dir.reserve_space(self.space.floor_bytes)

    def kept_log_bytes_max(self) -> int:
        """Return how large the log may get for followers that are being sent a snapshot.

        A follower that receives its snapshot faster than clients write then lacks less log than the state's
        size. For a slower follower, another snapshot is cheaper than keeping the log. In any case the log may
        only use disk space above the floor.
        """
        state_bytes = max(_KEPT_LOG_BYTES_MIN, _KEPT_LOG_PER_STATE * self.kv_store.table_bytes())
        return min(state_bytes, self.space.free_bytes - self.space.floor_bytes)
