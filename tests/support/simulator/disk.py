"""The simulated disk: real files and real RocksDB databases, whose operations take time and can fail.

Each call of RocksDB counts as one operation, because its own system calls can't be intercepted. So a crash
never interrupts such a call, and a read error also hits rows that RocksDB has in its caches.
"""

import errno
import math
import os
import shutil
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random
from typing import Any, Final, Literal

from greenlet import greenlet
from rocksdict import Checkpoint, Options, Rdict

from tests.support.simulator.kernel import Killed, Thread, current
from tests.support.storage.wal import records_end, torn

Operation = Literal["read", "write", "sync"]
OPERATIONS: Final[tuple[Operation, ...]] = ("read", "write", "sync")
#: The fsync latency range of a healthy disk.
_SYNC_SECONDS: Final = (0.0003, 0.003)


class Disk:
    """A volume. Without `operations`, a fault applies to reads, writes and fsyncs. It lasts until `heal`."""

    def __init__(self, path: Path, random: Random) -> None:
        path.mkdir()
        self.path = path
        self.total_bytes = 16 << 30
        #: The free space, or its upper limit after `leave_free`. At 0, writes fail with ENOSPC.
        self.free_bytes = self.total_bytes
        self._quota_bytes: int | None = None
        #: Called on the node's thread before each operation, with the operation and the name of the file.
        self.on_operation: Callable[[Operation, str], object] | None = None
        #: The inode of each write-ahead log that was written -> the offset up to which it is synced.
        self.synced_sizes: dict[int, int] = {}
        self._random = random
        self._delays: dict[Operation, float] = {}
        self._errors: dict[Operation, int] = {}
        self._unreadable_inodes: set[int] = set()
        #: The threads that a slow or hanging operation blocks, each with the time at which it began.
        self.blocked: dict[Thread, float] = {}

    def slow(self, seconds: float, *operations: Operation) -> None:
        """Make each operation take about this long."""
        self._delays.update(dict.fromkeys(operations or OPERATIONS, seconds))

    def hang(self, *operations: Operation) -> None:
        self.slow(math.inf, *operations)

    def fail(self, *operations: Operation, error: int = errno.EIO) -> None:
        self._errors.update(dict.fromkeys(operations or OPERATIONS, error))

    def make_unreadable(self, file: Path) -> None:
        """Give a file a bad sector: reads of it, and of its database, fail with EIO even after `heal`."""
        inode = file.stat().st_ino
        if inode not in self._unreadable_inodes:
            os.link(file, self.path.with_name(f"unreadable-{inode}"))  # so that the inode is never reused
            self._unreadable_inodes.add(inode)

    def leave_free(self, size_bytes: int) -> None:
        """Leave this much space, which from now on shrinks and grows with the node's files."""
        self._quota_bytes = self.used_bytes() + size_bytes

    def used_bytes(self, directory: str = "") -> int:
        """Return the size of the files below a directory of the volume. Hard links count once."""
        sizes = {}
        for path, _, names in os.walk(self.path / directory):
            for name in names:
                with suppress(FileNotFoundError):  # deleted by the flush of a full memtable
                    file = os.lstat(f"{path}/{name}")
                    sizes[file.st_ino] = file.st_size
        return sum(sizes.values())

    def available_bytes(self) -> int:
        """Return the free space that the node sees."""
        if self._quota_bytes is None:
            return self.free_bytes
        return min(self.free_bytes, max(0, self._quota_bytes - self.used_bytes()))

    def heal(self) -> None:
        self._quota_bytes = None
        self._delays.clear()
        self._errors.clear()
        self.free_bytes = self.total_bytes
        self.on_operation = None
        for thread in self.blocked:
            thread.wake()

    def lose_power(self) -> None:
        """Drop the unsynced writes of the Raft log, or some of them. No process may be using the disk."""
        for wal in sorted(self.path.rglob("*.log")):
            status = wal.lstat()
            synced = self.synced_sizes.pop(status.st_ino, status.st_size)
            if synced < status.st_size and synced < (end := records_end(wal, synced)):
                kept = wal.read_bytes()[: self._random.choice((synced, self._random.randint(synced, end)))]
                wal.write_bytes(torn(kept.ljust(status.st_size, b"\0"), synced, Random(end)))

    def copy_to(self, other: Disk) -> None:
        """Copy all files, as a snapshot of the volume would."""

        def copy(source: str, target: str) -> None:
            if Path(source).name != "RESERVE":  # a large sparse file, which the node makes again
                shutil.copy(source, target)

        shutil.copytree(self.path, other.path, symlinks=True, copy_function=copy, dirs_exist_ok=True)

    def perform(self, operation: Operation, target: str | int, *, is_database: bool = False) -> None:
        """Block the current thread for one operation on a path or descriptor. Raises OSError."""
        thread = current()
        if self.on_operation is not None:
            self.on_operation(operation, os.path.basename(target) if isinstance(target, str) else "")
        if seconds := self._delays.get(operation):
            kernel = thread.process.kernel
            self.blocked[thread] = kernel.now
            try:
                thread.block(None if seconds == math.inf else seconds * self._random.uniform(0.9, 1.1))
            finally:
                thread.disk_seconds += kernel.now - self.blocked.pop(thread)
        elif operation == "sync":
            thread.block(self._random.uniform(*_SYNC_SECONDS))
        error = self._errors.get(operation)
        if operation == "write" and not self.available_bytes():
            error = errno.ENOSPC
        elif operation == "read" and self._unreadable_inodes:
            for file in Path(target).glob("*") if is_database else [target]:
                with suppress(FileNotFoundError):
                    if os.stat(file).st_ino in self._unreadable_inodes:
                        error = errno.EIO
        if error:
            raise OSError(error, os.strerror(error))


def outside(function: Callable[..., Any], *args: Any) -> Any:
    """Call a function outside of the simulation, so that its system calls are the real ones."""
    return greenlet(function).switch(*args)


_ROCKSDB_ACTIONS: Final = {
    "read": "While pread offset 0 len 4096",
    "write": "While appending to file",
    "sync": "While fdatasync",
}


def _perform(path: str, *operations: Operation) -> None:
    """Perform operations on a database. Raises a bare Exception with RocksDB's text, as rocksdict does."""
    if type(current()) is not Thread:
        return
    process = current().process
    if not process.is_alive:
        raise Killed
    if process.disk is not None:
        for operation in operations:
            try:
                process.disk.perform(operation, path, is_database=True)
            except OSError as error:
                raise Exception(
                    f"IO error: {_ROCKSDB_ACTIONS[operation]}: {path}: {error.strerror}"
                ) from None


class Database:
    """Wraps an `Rdict`. Its files depend only on the calls: each waits for the work that it causes."""

    def __init__(self, path: str, options: Options, *families: Any, **access: Any) -> None:
        self._is_writable = not access
        _perform(path, *(OPERATIONS if self._is_writable else ["read"]))
        options.set_disable_auto_compactions(True)
        options.set_avoid_unnecessary_blocking_io(False)
        options.set_max_manifest_file_size(512)  # a rollover every few flushes
        # Each of these would allocate many megabytes at each start.
        options.set_memtable_prefix_bloom_ratio(0)
        options.set_max_total_wal_size(64 << 10)  # with one column family, it only limits preallocation
        self._real: Any = Rdict(path, options, *families, **access)
        self._path = path
        self._process = current().process
        self._process.resources[self] = self._abandon
        self._readers: weakref.WeakSet[_Reader] = weakref.WeakSet()
        self._wal = ""
        #: Where the records in `_wal` ended at the last check. Zeros follow them.
        self._wal_end = 0
        if self._is_writable:
            self._find_wal()
            outside(os.unlink, f"{path}/LOG")  # its size differs between runs, and the node measures it

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    @staticmethod
    def repair(path: str, options: Options) -> None:
        _perform(path, "read")
        options.set_manifest_preallocation_size(4096)
        Rdict.repair(path, options)

    def get(self, *args: Any, **options: Any) -> Any:
        _perform(self._path, "read")
        return self._real.get(*args, **options)

    def iter(self, *args: Any) -> _Reader:
        return _Reader(self, self._real.iter(*args))

    def snapshot(self) -> _Reader:
        return _Reader(self, self._real.snapshot())

    def write(self, batch: Any, options: Any) -> None:
        if not options.disable_wal:
            _perform(self._path, "write")
        self._real.write(batch, options)
        self._wait_for_threads()

    def _wait_for_threads(self) -> None:
        """RocksDB's threads delete obsolete files even after `flush` or `compact_range` has returned."""
        while self._is_working():
            outside(time.sleep, 0.001)

    def _is_working(self) -> bool:
        """True while a real thread flushes or compacts, or is about to flush a full memtable."""
        value = self._real.property_int_value
        is_pending = value("rocksdb.mem-table-flush-pending") and not value("rocksdb.background-errors")
        return bool(
            is_pending or value("rocksdb.num-running-flushes") or value("rocksdb.num-running-compactions")
        )

    def flush_wal(self, sync: bool) -> None:
        """If `sync` is set, make earlier writes durable, but not those issued during the call."""
        wal = self._wal
        written = None
        with suppress(FileNotFoundError):  # deleted by the flush of a full memtable, so nothing is unsynced
            written = os.stat(wal), outside(records_end, wal, self._wal_end)
            self._wal_end = written[1]
        _perform(self._path, "sync")
        if sync and written and wal == self._wal:
            self._note_synced(*written)

    def flush(self) -> None:
        _perform(self._path, "write", "sync")
        self._real.flush()
        self._wait_for_threads()
        self._find_wal()

    def compact_range(self, *args: Any) -> None:
        _perform(self._path, *OPERATIONS)
        self._real.compact_range(*args)
        self._wait_for_threads()
        self._find_wal()

    def set_options(self, options: dict[str, str]) -> None:
        _perform(self._path, "write")
        self._real.set_options(options | {"disable_auto_compactions": "true"})

    def create_checkpoint(self, path: str) -> None:
        _perform(self._path, "write", "sync")
        Checkpoint(self._real).create_checkpoint(path)
        self._wait_for_threads()

    def close(self) -> None:
        if self not in self._process.resources:
            return
        try:
            if self._is_writable:
                _perform(self._path, "write", "sync")
        except Exception:
            self._process.resources.pop(self)()
            raise
        del self._process.resources[self]
        self._real.close()

    def _find_wal(self) -> None:
        """Note the current write-ahead log. RocksDB begins a new one when it has flushed the old one."""
        wal = max((each.path for each in os.scandir(self._path) if each.name.endswith(".log")), default="")
        if wal and wal != self._wal:
            self._wal = wal
            self._wal_end = outside(records_end, wal)
            self._note_synced(os.stat(wal), self._wal_end)

    def _note_synced(self, wal: os.stat_result, end: int) -> None:
        if self._process.disk is not None:
            self._process.disk.synced_sizes[wal.st_ino] = end

    def _abandon(self) -> None:
        """Release the database as the death of its process would: without flushing it."""

        def close() -> None:
            for reader in self._readers:
                reader.real = None
            with suppress(Exception):  # a test may have corrupted or deleted its files
                self._real.close()

        path = Path(self._path)
        outside(_changes_undone(path)(close) if self._is_writable and path.exists() else close)


@contextmanager
def _changes_undone(path: Path) -> Iterator[None]:
    """Restore a database's files after the block. RocksDB only creates, deletes and appends to files."""
    before = path.with_name("before-crash")
    before.mkdir()
    sizes = {file.name: file.stat().st_size for file in path.iterdir()}
    for name in sizes:
        os.link(path / name, before / name)
    yield
    shutil.rmtree(path)
    before.rename(path)
    for name, size in sizes.items():
        os.truncate(path / name, size)


class _Reader:
    """Wraps an iterator or a snapshot. As in RocksDB, a failed iterator is invalid, and `status` raises."""

    def __init__(self, database: Database, real: Any) -> None:
        self.real = real
        self._path = database._path
        self._error = ""
        database._readers.add(self)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("seek"):
            try:
                _perform(self._path, "read")
            except Exception as error:  # noqa: BLE001 - `status` raises it
                self._error = str(error)
        return getattr(self.real, name)

    def __getitem__(self, key: bytes) -> Any:
        _perform(self._path, "read")
        return self.real[key]

    def valid(self) -> bool:
        return not self._error and self.real.valid()

    def key(self) -> bytes | None:
        return None if self._error else self.real.key()

    def status(self) -> None:
        try:
            if self._error:
                raise Exception(self._error)
            self.real.status()
        except Exception:
            self.real = None  # this frame stays in the traceback, and would keep the database locked
            raise
