"""Writes and reads the backup of a sharded cluster: one backup of each shard, in a directory or a tar file.

    SHARDS         JSON with a checksum: each shard's number, and the slots for which its backup counts
    shard-1/ ...   ordinary backups; see `engine.offline.backups`

The backups are not from one moment, so two of them may hold a slot that moved meanwhile. SHARDS names the
newer one, as `raftkv shard repair` does after a restore. All functions block on the disk.
"""

from __future__ import annotations

import os
import tarfile
from collections.abc import Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, Final

from raftkv.engine.offline.backups import (
    FILES,
    TAR_SUFFIX,
    Backup,
    BackupDamaged,
    has_exact_files,
    opened_backup,
    part_of,
    read_small_file,
)
from raftkv.engine.offline.retention import Origin
from raftkv.engine.offline.state_check import closed_state
from raftkv.engine.storage.errors import disk_failures
from raftkv.engine.storage.files import (
    decode_fields,
    encode_fields,
    remove_tree,
    replace_file,
    sync_directory,
)
from raftkv.server.core.keyspace.layout import OWNED_SLOTS_ROW, SLOT_TABLE_ROW
from raftkv.server.core.keyspace.ownership import FIRST_SHARD, SlotRanges, decode_ranges
from raftkv.server.sharding.state.table import SlotTable, decode_table

_FORMAT: Final = 1
_LIST: Final = "SHARDS"
_LIST_BYTES_MAX: Final = 4 << 20


def name_of(number: int) -> str:
    """Return the name of the directory that has a shard's backup."""
    return f"shard-{number}"


def read_shards(path: Path) -> dict[int, SlotRanges] | None:
    """Return the slots of each shard, by number. Each slot is listed once. None for any other kind of backup.

    A shard's backup has all rows of these slots, even of those that it had released. It may have rows of
    other slots too. Raises BackupDamaged, OSError.
    """

    def decode(fields: dict[str, Any]) -> dict[int, SlotRanges]:
        if fields["format"] != _FORMAT:
            raise ValueError(f"its format is {fields['format']}, but this version supports {_FORMAT}")
        return {
            int(each["shard"]): tuple((int(first), int(last) + 1) for first, last in each["slots"])
            for each in fields["shards"]
        }

    content = read_small_file(path, _LIST, _LIST_BYTES_MAX)
    try:
        return None if content is None else decode_fields(content, decode)
    except ValueError as error:
        raise BackupDamaged(path, f"{_LIST} can't be read: {error}") from error


def opened_shard(path: Path, number: int) -> AbstractContextManager[Backup]:
    """Open the backup of one shard of a set. Raises BackupDamaged, OSError."""
    return opened_backup(path, inside=name_of(number))


def origin_of_set(path: Path) -> Origin | None:
    """Return the origin of shard 1 in a directory, or None unless that has a whole set and nothing else."""
    shards = read_shards(path)
    if shards is None or {each.name for each in path.iterdir()} != {_LIST, *map(name_of, shards)}:
        return None
    for number in shards:
        with opened_shard(path, number) as backup:
            if not has_exact_files(backup):
                return None
    with opened_shard(path, FIRST_SHARD) as backup:
        return Origin(backup.info.cluster_id, backup.manifest.index)


class SetWriter:
    """Collects the backups of the shards in "<name>.part/", and gives the whole its final name."""

    def __init__(self, target: Path) -> None:
        """`target` must not exist. Raises StorageFailure."""
        self._target = target
        self._part = part_of(target)
        self._action = f"writing the backup {target}"
        with disk_failures(self._action):
            self._part.mkdir(exist_ok=True)

    def prepare(self, number: int) -> Path:
        """Return the target for a new backup of a shard. Raises StorageFailure.

        An earlier backup may be days old. It becomes a part again, so that only its unchanged files are used.
        """
        path = self._part / name_of(number)
        with disk_failures(self._action):
            if path.exists():
                remove_tree(part_of(path))
                part_of(path).mkdir()
                path.rename(part_of(path) / "earlier")
        return path

    def read_slots(self, number: int) -> tuple[SlotTable, SlotRanges]:
        """Return the table and the served slots in a shard's backup. Raises BackupDamaged, StorageFailure."""
        path = self._part / name_of(number)
        # A backup job may have no other directory that it can write to.
        with closed_state(path / FILES, scratch=self._part.parent) as state:
            row: Any = state.get(SLOT_TABLE_ROW)
            owned: Any = state.get(OWNED_SLOTS_ROW)
        if row is None or (table := decode_table(row)).shard != number:
            raise BackupDamaged(path, f"it is not of shard {number}")
        return table, decode_ranges(owned)

    def finish(self, shards: Mapping[int, SlotRanges]) -> None:
        """List the shards with their slots, and give the set its final name. Raises StorageFailure."""
        rows = [
            {"shard": number, "slots": [[first, end - 1] for first, end in slots]}
            for number, slots in sorted(shards.items())
        ]
        names = [name_of(number) for number in sorted(shards)]
        whole = self._part
        with disk_failures(self._action):
            for path in list(whole.iterdir()):
                if path.name not in names:
                    remove_tree(path)
            replace_file(whole / _LIST, encode_fields({"format": _FORMAT, "shards": rows}))
            if self._target.suffix == TAR_SUFFIX:
                whole = self._part / "backup.tar"
                with open(whole, "wb") as file:
                    with tarfile.open(fileobj=file, mode="w", format=tarfile.PAX_FORMAT) as tar:
                        for name in (_LIST, *names):
                            tar.add(self._part / name, arcname=name)
                    file.flush()
                    os.fsync(file.fileno())
            os.rename(whole, self._target)
            sync_directory(self._target.absolute().parent)
            remove_tree(self._part)
