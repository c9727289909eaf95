"""Keeps a series of dated backups in one directory, and deletes the oldest ones.

    raftkv-20260131T030000Z/        a backup, named by the time of its start in UTC
    raftkv-20260201T030000Z.part/   an unfinished backup, which the next run continues
    .lock

All functions block on the disk.
"""

from __future__ import annotations

import fcntl
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from raftkv.engine.offline.backups import BackupDamaged, has_exact_files, opened_backup, part_of
from raftkv.engine.storage.errors import disk_failures
from raftkv.engine.storage.files import remove_tree

#: For `strftime`. The names sort by time.
NAME_FORMAT: Final = "raftkv-%Y%m%dT%H%M%SZ"
_NAME: Final = re.compile(r"raftkv-[0-9]{8}T[0-9]{6}Z")


@contextmanager
def next_backup(directory: Path, name: str) -> Iterator[Path]:
    """Lock the directory, and yield the path for a new backup. Raises StorageFailure, OSError."""
    assert _NAME.fullmatch(name), "the name does not have NAME_FORMAT"
    with (directory / ".lock").open("a") as lock:
        with disk_failures(f"locking {directory}, which only one backup at a time can use"):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        target = directory / name
        # Otherwise each failed run would leave another part, until the disk is full.
        if parts := _dated(directory, ".part"):
            parts[-1].rename(part_of(target))
        yield target


class Origin(NamedTuple):
    """The cluster of a backup, and the last log entry in it."""

    cluster_id: str
    last_index: int


def origin_of_backup(path: Path) -> Origin | None:
    """Return the origin of a backup. None if files are missing or added. Raises BackupDamaged, OSError."""
    with opened_backup(path) as backup:
        return Origin(backup.info.cluster_id, backup.manifest.index) if has_exact_files(backup) else None


def delete_old_backups(
    newest: Path, keep_count: int, origin_of: Callable[[Path], Origin | None] = origin_of_backup
) -> Iterator[Path]:
    """Keep `newest` and its `keep_count` - 1 latest predecessors. Delete the others, and yield their paths.

    A predecessor is a complete backup of the same cluster, with an earlier name and no higher log index.
    Anything else is neither counted nor deleted. This protects the last good backup from a stale node, from a
    wrong clock, and from a new, empty cluster at the same address. Raises BackupDamaged, OSError.
    """
    assert keep_count >= 1, "the newest backup is always kept"
    if (new := origin_of(newest)) is None:
        raise BackupDamaged(newest, "files are missing or were added")

    def is_predecessor(path: Path) -> bool:
        try:
            old = origin_of(path)
        except BackupDamaged:
            return False
        return old is not None and old.cluster_id == new.cluster_id and old.last_index <= new.last_index

    earlier = [path for path in _dated(newest.parent) if path.name < newest.name and is_predecessor(path)]
    for path in earlier[::-1][keep_count - 1 :]:
        remove_tree(path.rename(part_of(path)))  # renamed first: half a backup must not look like a backup
        yield path


def _dated(directory: Path, suffix: str = "") -> list[Path]:
    """Return the directories with a dated name and this suffix, the oldest first."""
    named = (path for path in directory.iterdir() if _NAME.fullmatch(path.stem) and path.suffix == suffix)
    return sorted(path for path in named if path.is_dir() and not path.is_symlink())
