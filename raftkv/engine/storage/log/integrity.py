"""Tells a log that has lost synced writes from one that a crash has cut off.

RocksDB opens without an error if a write-ahead log or the list of tables has lost its end, or if a
write-ahead log is missing. So the log counts its *operations*: each put and each deletion since it was made.
Unlike an index, that count also covers votes, and never falls when entries are replaced or dropped.
RocksDB's sequence number can't serve, because the list of tables remembers it even for lost writes.

* Each batch stores the count in a row. So the recovered row says where the log ends.
* After a sync, the file SYNCED gets the count that the sync has covered. A log that ends earlier is damaged.
* The count in the tables, plus the operations that RocksDB replays, must give the recovered count. Otherwise
  there is a gap, and the log ends before it. A loss of power can leave a gap too, among unsynced writes.

SYNCED may lag, but is never ahead of the disk, so a loss of power is not taken for damage. It is made durably
with the log, and then overwritten in place. That relies on the disk to write one sector atomically.

None of this reads old entries. Their checksums are verified when they are sent, applied or compacted.
"""

from __future__ import annotations

import os
import sys
from bisect import bisect_left
from operator import itemgetter
from pathlib import Path
from typing import Final

from rocksdict import Options, Rdict

from raftkv.engine.storage.errors import LogCorrupted, ReadFailed, StorageFailure, disk_failures, reading
from raftkv.engine.storage.files import file_exists, read_file
from raftkv.engine.storage.log.rows import COUNT_KEY, count_of
from raftkv.engine.storage.rocks import is_data_lost, opened_to_read
from raftkv.engine.storage.state.verify import verify_table

#: Holds the count that a sync has covered, as `rows.count_row` encodes it.
SYNCED_FILE: Final = "SYNCED"
#: A write-ahead log consists of blocks of this size. After a gap, RocksDB resumes only where a block begins.
_WAL_BLOCK_BYTES: Final = 32 << 10


def check_integrity(
    path: Path, options: Options, scratch: Path | None = None, table_bytes: int = sys.maxsize
) -> dict[str, int]:
    """Check that a closed log has all synced writes, and that its tables can be read. Changes nothing.

    Only about `table_bytes` of the newest tables are read. The others must exist and have the right size.
    If unsynced writes have a gap, return the length to which each write-ahead log must be cut, by its name.
    `scratch`: see `opened_to_read`. Raises LogCorrupted, StorageFailure.
    """
    with disk_failures(f"reading the Raft log at {path}"):
        # Not `glob`, which finds nothing, instead of failing, in a directory that can't be read.
        names = os.listdir(path) if path.exists() else []
        wals = sorted((name for name in names if name.endswith(".log")), key=lambda name: (len(name), name))
        if not wals:
            raise LogCorrupted(None, f"there is no write-ahead log at {path}")
        wal_sizes = {name: (path / name).stat().st_size for name in wals}
        synced_count = read_synced_count(path)
    try:
        count, cut = _recoverable(path, options, scratch, wal_sizes, table_bytes)
    except (LogCorrupted, ReadFailed):
        raise
    except StorageFailure as failure:
        # RocksDB reports some damaged fields as unsupported or invalid, not as corrupt.
        is_io_error = isinstance(failure.cause, OSError) or str(failure.cause).startswith("IO error")
        if is_io_error and not is_data_lost(failure):
            raise
        raise LogCorrupted(None, f"it can't be read: {failure.cause}") from failure
    if count < synced_count:
        raise LogCorrupted(None, f"{path} was synced up to write {synced_count}, but ends at {count}")
    return cut


def read_synced_count(path: Path) -> int:
    """Return the count in the file SYNCED of the log at `path`. Raises LogCorrupted, OSError."""
    file = path / SYNCED_FILE
    try:
        return count_of(read_file(file))
    except (FileNotFoundError, LogCorrupted) as error:
        raise LogCorrupted(
            None, f"{file}, which says how far it was synced, is missing or invalid"
        ) from error


def _recoverable(
    path: Path, options: Options, scratch: Path | None, wal_sizes: dict[str, int], table_bytes: int
) -> tuple[int, dict[str, int]]:
    """Return the number of operations before the first gap or the end, and the cut that removes the gap."""
    wals = list(wal_sizes)
    with opened_to_read(
        path, options, what="the Raft log", scratch=scratch, cut=dict.fromkeys(wals, 0)
    ) as tables:
        flushed_count = count_of(tables.get(COUNT_KEY))
        _verify_tables(path, tables, scratch, table_bytes)

    def count_after(cut: dict[str, int]) -> int | None:
        """Return the count that RocksDB recovers after this cut. None if there is a gap."""
        with opened_to_read(path, options, what="the Raft log", scratch=scratch, cut=cut) as database:
            count = count_of(database.get(COUNT_KEY))
            replayed_count = database.property_int_value("rocksdb.num-entries-active-mem-table")
        return count if count - flushed_count == replayed_count else None

    if (count := count_after({})) is not None:
        return count, {}
    # All cuts at block boundaries, from the shortest log to the longest. Find the last one without a gap.
    cuts = [
        {**dict.fromkeys(wals[pos:], 0), name: length}
        for pos, name in enumerate(wals)
        for length in range(0, wal_sizes[name], _WAL_BLOCK_BYTES)
    ]
    cut = cuts[bisect_left(cuts, True, key=lambda cut: count_after(cut) is None) - 1]
    count = count_after(cut)
    assert count is not None, "the first cut leaves only the tables, which have no gap"
    return count, cut


def _verify_tables(path: Path, database: Rdict, scratch: Path | None, left_bytes: int) -> None:
    """Check the sizes of all tables, and read the newest `left_bytes`. Raises StorageFailure."""
    for table in sorted(database.live_files(), key=itemgetter("end_key"), reverse=True):
        file = path / table["name"].lstrip("/")
        if left_bytes > 0:
            verify_table(file, scratch=scratch)
        left_bytes -= table["size"]
        with disk_failures(f"verifying {file.name}"), reading(file):
            if not file_exists(file) or file.stat().st_size != table["size"]:
                raise LogCorrupted(None, f"{file} is missing or has the wrong size")
