"""Opens a node's state at the start. If the state is damaged, opens a placeholder without data instead.

This is how a node heals:

1. Any read finds damage, or a majority agrees on another digest. The state is marked (`state.damage`).
2. The node starts again, because the failed read may have interrupted any work.
3. It finds the mark, and runs on the placeholder. The damaged files are left as they are. The log is intact,
   so the node votes and stores entries as before. But it applies no entries, and so serves nothing.
4. It asks the leader for a snapshot (`snapshots.manager`). Only a leader with a sound state gives one.
5. The snapshot replaces the placeholder and the damaged files. The entries after the snapshot stay, because
   this node may have acknowledged them (`raft.snapshot`).

In step 3 the node needs two parts of the state: the membership, and the users, to check logins. So the
file MEMBERS has a copy of both.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from raftkv.engine.storage.directory import DataDir
from raftkv.engine.storage.errors import DataDirRefused, StateDamaged, StorageFailure
from raftkv.engine.storage.row_store import AppliedState
from raftkv.engine.storage.state.damage import DamageRecorder, read_damage
from raftkv.engine.storage.state.installs import PLACEHOLDER
from raftkv.engine.storage.state.recovery import lost_rows_text
from raftkv.engine.storage.state.store import KvStore, read_applied
from raftkv.raft.types import EntryId


def open_state(
    data_dir: DataDir, boundary: EntryId, open_store: Callable[[Path, bool], KvStore], *, is_new: bool
) -> KvStore:
    """Return the node's state, or a placeholder whose `damage` says what is wrong with the state.

    The log begins after `boundary`. `open_store` gets a directory, and True if the store is to be created.
    Raises StorageFailure, and DataDirRefused if the state is damaged and the members are unknown.
    """
    path = data_dir.state_path
    # Look at the state read-only first. If RocksDB's list of tables has lost its end, opening the state for
    # writing would delete the tables that the list no longer names.
    reason = ""
    with suppress(StorageFailure):  # `open_store` meets the failure too
        if not (is_new or read_damage(path)):
            reason = lost_rows_text(read_applied(path), boundary, data_dir.installed)
    if reason:
        DamageRecorder(path).mark(reason)
    try:
        return open_store(path, is_new)
    except StateDamaged as damage:
        reason = damage.reason

    applied = data_dir.members
    if applied is None:
        refusal = f"its state is damaged ({reason}), and it has no valid MEMBERS file"
        raise DataDirRefused(data_dir.path, refusal, is_damage=True)
    if applied.index < boundary.index:
        applied = AppliedState(boundary.index, boundary.term, membership=applied.membership)
    placeholder = open_store(data_dir.path / PLACEHOLDER, True)
    placeholder.write(data_dir.login_rows or {}, [], applied)
    placeholder.become_placeholder(reason)
    return placeholder
