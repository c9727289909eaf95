"""Makes the data directory of an initial member of a new cluster from a backup.

The directory gets the backup's state and an empty log that begins after it. It has no members: the initial
members form their cluster as they do with empty directories, if all have the same moment
(`bootstrap_protocol`).

Each step is durable before the next one:

    1. write RESTORING: no node may use the directory, and another restore into it starts from the beginning
    2. make the state, which the caller does, and then the log
    3. write IDENTITY, remove RESTORING
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from raftkv.engine.offline.owner import as_owner_of_data
from raftkv.engine.offline.state_check import closed_state
from raftkv.engine.storage.directory import DataDir, Identity
from raftkv.engine.storage.log.store import LogStore
from raftkv.engine.storage.row_store import CLUSTER_VERSION_ROW
from raftkv.engine.storage.state.store import APPLIED_KEY, applied_of
from raftkv.raft.types import NOBODY, EntryId, HardState


@contextmanager
def restoring(
    path: Path, node_id: int, members: tuple[tuple[int, str], ...], restored: bytes
) -> Iterator[Path]:
    """Make a data directory at `path`, which must be empty or not exist. It may be a mount point.

    Yields the path at which the caller must make a durable state without members. Root acts as the owner of
    the directory meanwhile. `members` and `restored` are as in `Identity`.

    Raises DataDirRefused, StorageFailure, UnknownClusterVersion. After any exception no node can use the
    directory; repeat the call to start again.
    """
    with (
        as_owner_of_data(path, create=True),
        closing(DataDir.open(path, node_id, is_restore=True)) as data_dir,
    ):
        yield data_dir.state_path
        with closed_state(data_dir.state_path, scratch=data_dir.path) as state:
            applied = applied_of(state.get(APPLIED_KEY))
            cluster_version = state.get(CLUSTER_VERSION_ROW)
        assert not applied.membership, "the state has the members of the old cluster"
        data_dir.prepare_cluster_version(cluster_version)
        with closing(LogStore(data_dir.log_path, create=True)) as log_store:
            group_log = log_store.log()
            group_log.reset(EntryId(applied.term, applied.index))
            group_log.append(HardState(applied.term, NOBODY), [])
            log_store.sync()
        data_dir.save_identity(Identity(node_id, members, os.urandom(16), restored=restored))
        data_dir.end_restore()
