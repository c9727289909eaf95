"""Makes snapshots of this node's state: the files of a RocksDB checkpoint, and a manifest that lists them.

A checkpoint consists of hard links to tables, which never change. So it takes the same time for any amount of
data, and disk space only for tables that the state has replaced since. All functions block on the disk: call
them on a thread.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from raftkv.engine.storage.errors import StorageFailure, disk_failures, reading
from raftkv.engine.storage.files import remove_tree
from raftkv.engine.storage.state.manifest import Manifest, SnapshotFile, digest_of, is_snapshot_file
from raftkv.engine.storage.state.store import KvStore, read_applied
from raftkv.engine.storage.state.verify import verify_table
from raftkv.raft.types import ProtocolError


class Snapshot:
    """A snapshot in a directory of its own. It does not change until it is removed."""

    def __init__(self, path: Path, manifest: Manifest) -> None:
        """Wrap an existing checkpoint. Use `make_snapshot` to make one."""
        self.manifest = manifest
        self._path = path
        self._sizes = {file.name: file.size_bytes for file in manifest.files}

    def has_range(self, name: str, offset: int, length: int) -> bool:
        """True if there is such a file, and it has these bytes."""
        return 0 <= offset < offset + length <= self._sizes.get(name, 0)

    def read(self, name: str, offset: int, length: int) -> bytes:
        """Read a range of a file.

        Raises ProtocolError if the snapshot has no such range, since a peer asked for it; StorageFailure.
        """
        if not self.has_range(name, offset, length):
            raise ProtocolError(
                f"bytes {offset} to {offset + length} of {name!r} are not part of the snapshot"
            )
        action = f"reading the snapshot at {self._path}"
        with disk_failures(action), open(self._path / name, "rb", buffering=0) as file:
            data = os.pread(file.fileno(), length, offset)
        if len(data) != length:
            raise StorageFailure(action, f"{name} has become shorter")
        return data

    def remove(self) -> None:
        """Delete the files. Nothing may be read afterwards. Raises StorageFailure."""
        with disk_failures(f"removing the snapshot at {self._path}"):
            remove_tree(self._path)


def make_checkpoint(kv_store: KvStore, snapshots_path: Path) -> Path:
    """Make a checkpoint of the current state in a new directory below `snapshots_path`, and return that.

    Call this on one thread at a time. The store must stay open. Raises StorageFailure.
    """
    with disk_failures(f"making a snapshot in {snapshots_path}"):
        snapshots_path.mkdir(exist_ok=True)
        # Other names here: RocksDB builds a checkpoint in "<name>.tmp", and reading one makes "0....".
        numbers = [int(name.partition(".")[0]) for name in os.listdir(snapshots_path)]
    path = snapshots_path / str(max(numbers, default=0) + 1)  # RocksDB makes it
    try:
        kv_store.checkpoint(path)
    except BaseException:
        shutil.rmtree(path, ignore_errors=True)
        raise
    return path


def make_snapshot(kv_store: KvStore, snapshots_path: Path) -> Snapshot:
    """Like `make_checkpoint`, then verify all files and compute their digests. An entry must be applied.

    The receiver verifies the files too. But it may have to delete its own data before it can receive them,
    and relies on this check then. Raises StateCorrupted if the files are damaged.
    """
    path = make_checkpoint(kv_store, snapshots_path)
    try:
        with kv_store.recorder.watching("verifying the snapshot"):
            # Read the copy's own index: the store has applied more entries since.
            applied = read_applied(path)
        assert applied.index > 0, "there is nothing to make a snapshot of"
        with kv_store.recorder.watching(f"reading the snapshot at {path}"), reading(path):
            for log in path.glob("*.log"):
                assert log.stat().st_size == 0, "rows in a write-ahead log, which the state doesn't use"
            # Only what a peer needs, not diagnostic logs and options.
            names = sorted(name for name in os.listdir(path) if is_snapshot_file(name))
            files = []
            for name in names:  # one file at a time, so that its second read comes from the page cache
                if name.endswith(".sst"):
                    verify_table(path / name, scratch=snapshots_path)
                files.append(SnapshotFile(name, (path / name).stat().st_size, digest_of(path / name)))
    except BaseException:
        # The node may go on, and links to old tables would keep their space in use until the next start.
        shutil.rmtree(path, ignore_errors=True)
        raise
    return Snapshot(
        path, Manifest(applied.index, applied.term, applied.log_time_ms, applied.membership, tuple(files))
    )
