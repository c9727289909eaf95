"""Opens a node's state at the start. If the state is damaged, opens a placeholder without data instead.

This is how a node heals:

1. A read fails, or a majority agrees on another digest. The state is marked (`state.corruption`).
2. The node starts again, because the failed read may have interrupted any work.
3. It finds the mark, and runs on the placeholder. The damaged files are left as they are. The log is intact,
   so the node votes and stores entries as before. But it applies no entries, and so serves nothing.
4. It asks the leader for a snapshot (`snapshots.manager`). Only a leader with a sound state gives one.
5. The snapshot replaces the placeholder and the damaged files. The entries after the snapshot stay, because
   this node may have acknowledged them (`raft.snapshot`).

After a failed read, the node also verifies the files meanwhile, and resumes if they are intact
(`health.verification`). The log is not compacted while the placeholder runs, so it still continues them.

In step 3 the node needs two parts of the state: the membership, and the users, to check logins. So the
file MEMBERS has a copy of both.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from raftkv.engine.storage.directory import DataDir
from raftkv.engine.storage.errors import DataDirRefused, StateCorrupted
from raftkv.engine.storage.row_store import AppliedState
from raftkv.engine.storage.state.corruption import (
    SUSPECT_FILE,
    CorruptionRecorder,
    mark_verified,
    read_corruption,
    read_mark,
)
from raftkv.engine.storage.state.installs import PLACEHOLDER
from raftkv.engine.storage.state.recovery import RecoverableLog, durable_index_of, needs_reset
from raftkv.engine.storage.state.store import KvStore, verify_table_list
from raftkv.engine.storage.state.verify import verify_table


def open_state(
    data_dir: DataDir, group_log: RecoverableLog, open_store: Callable[[Path, bool], KvStore], *, is_new: bool
) -> KvStore:
    """Return the node's state, or a placeholder whose `corruption` says what is wrong with the state.

    `open_store` gets a directory, and True if the store is to be created.
    Raises StorageFailure, and DataDirRefused if the state is damaged and the members are unknown.
    """
    path = data_dir.state_path
    boundary = group_log.boundary
    installed = data_dir.installed
    durable_index = durable_index_of(boundary, installed)
    # After an interrupted install, MEMBERS may still describe the previous state.
    applied = None if installed and needs_reset(group_log, installed) else data_dir.members
    if applied is None and read_mark(path / SUSPECT_FILE):  # no placeholder can vote meanwhile
        for table in [] if is_new else verify_table_list(path, durable_index):
            verify_table(table, scratch=data_dir.path)
        mark_verified(path)
    try:
        if not (reason := read_corruption(path)):
            # Read-only first. If RocksDB's list of tables has lost its end, opening the state for writing
            # would delete the tables that the list no longer names.
            if not is_new and (path / "CURRENT").exists():
                with CorruptionRecorder(path).watching("opening the state"):
                    verify_table_list(path, durable_index)
            return open_store(path, is_new)
    except StateCorrupted as corruption:
        reason = corruption.reason

    if applied is None:
        refusal = f"its state is damaged ({reason}), and it has no valid MEMBERS file"
        raise DataDirRefused(data_dir.path, refusal, is_data_loss=True)
    if applied.index < boundary.index:
        applied = AppliedState(boundary.index, boundary.term, membership=applied.membership)
    placeholder = open_store(data_dir.path / PLACEHOLDER, True)
    placeholder.write(data_dir.login_rows or {}, [], applied)
    placeholder.become_placeholder(reason)
    return placeholder
