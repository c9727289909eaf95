"""Makes the data directory of an initial member of a new cluster from a backup.

The directory gets the backup's state and an empty log that begins after it. It has no members: the initial
members form their cluster as they do with empty directories, if all have the same backup
(`bootstrap_protocol`).

Each step is durable before the next one:

    1. write RESTORING: no node may use the directory, and another restore into it starts from the beginning
    2. copy and verify the files, remove the old members from the state, make the log
    3. write IDENTITY, remove RESTORING
"""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path

from raftkv.engine.offline.backups import Backup, BackupDamaged, OnBytes
from raftkv.engine.offline.owner import as_owner_of_data
from raftkv.engine.storage.directory import DataDir, Identity
from raftkv.engine.storage.errors import disk_failures
from raftkv.engine.storage.files import sync_directory
from raftkv.engine.storage.log.store import LogStore
from raftkv.engine.storage.row_store import CLUSTER_VERSION_ROW, AppliedState
from raftkv.engine.storage.state.store import KvStore
from raftkv.engine.storage.state.verify import verify_tables
from raftkv.engine.version import UnknownClusterVersion
from raftkv.raft.types import NOBODY, EntryId, HardState


def restore(
    backup: Backup, path: Path, node_id: int, members: tuple[tuple[int, str], ...], on_bytes: OnBytes
) -> None:
    """Make a data directory with the backup's state at `path`, which must be empty or not exist.

    `members`: (node id, "host:peer port") of all initial members, by id. Raises BackupDamaged,
    DataDirRefused, StorageFailure. After a failure no node can use the directory; repeat the call to start
    again.
    """
    with as_owner_of_data(path, create=True), closing(DataDir.begin_restore(path, node_id)) as data_dir:
        state_path = path / "state"
        _copy_files(backup, state_path, on_bytes)
        verify_tables(state_path, scratch=path)
        last = _remove_members(backup, state_path, data_dir)
        with closing(LogStore(path / "log", create=True)) as log_store:
            group_log = log_store.log()
            group_log.reset(last)
            group_log.append(HardState(last.term, NOBODY), [])
            log_store.sync()
        restored = backup.manifest.snapshot_id
        data_dir.save_identity(Identity(node_id, members, os.urandom(16), restored=restored))
        data_dir.end_restore()


def _copy_files(backup: Backup, state_path: Path, on_bytes: OnBytes) -> None:
    """Copy the files, verify them and make them durable."""
    done = 0
    with disk_failures(f"restoring into {state_path}"):
        state_path.mkdir()
        for file in backup.manifest.files:
            with open(state_path / file.name, "wb") as target:
                for piece in backup.pieces(file):
                    target.write(piece)
                    done += len(piece)
                    on_bytes(done, backup.manifest.size_bytes)
                target.flush()
                os.fsync(target.fileno())
        sync_directory(state_path)
        sync_directory(state_path.parent)


def _remove_members(backup: Backup, state_path: Path, data_dir: DataDir) -> EntryId:
    """Remove the members of the old cluster from the state. Return the state's last entry.

    If the backup holds only a part of the last entry's commands, the entry counts as whole: the rest is lost.
    """
    manifest = backup.manifest
    with closing(KvStore(state_path, create=False)) as store:
        applied = store.applied
        if (applied.index, applied.term) != (manifest.index, manifest.term):
            raise BackupDamaged(
                backup.path,
                f"its manifest names entry {manifest.index} of term {manifest.term}, but it holds the state"
                f" after entry {applied.index} of term {applied.term}",
            )
        try:
            data_dir.prepare_cluster_version(store.get(CLUSTER_VERSION_ROW))
        except UnknownClusterVersion as unknown:
            raise BackupDamaged(backup.path, str(unknown)) from None
        last = EntryId(applied.term, applied.index)
        store.write({}, [], AppliedState(last.index, last.term, applied.log_time_ms))
        store.flush()
    return last
