"""Writes the data of a checkpoint or backup as an RDB file, in parts of bounded size.

    file       "REDIS0011" | (f5 | code of a library) ... | database ... | ff | CRC-64 of all that 8
    database   fe | number | fb | keys | keys with an expiry | key ...
    key        (fc | expires_ms 8) | type 1 | key | value

Types and values are those of DUMP. Version 11 is the newest that Redis and Valkey have in common. It has no
hashes whose fields expire. With those, the file begins with "REDIS0012" or "VALKEY080".

The keyspace is opened at the time 0. So keys and fields that have expired are written too, and the server
that loads the file drops them. Shards follow each other, so a file may select database 0 several times.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Final, Literal

from rocksdict import Rdict

from raftkv.engine.storage.overlay import WriteBatch
from raftkv.engine.storage.rocks import opened_to_read, rows_between
from raftkv.engine.storage.state.store import state_options
from raftkv.server.core.keyspace import layout
from raftkv.server.core.keyspace.cache import RecordCache
from raftkv.server.core.keyspace.keyspace import Keyspace, Lookups
from raftkv.server.core.keyspace.ownership import ALL_SLOTS, Ownership, SlotRanges
from raftkv.server.core.resp.replies import quoted
from raftkv.server.rdb.commands import dump_value
from raftkv.server.rdb.encoding import REDIS_7_2, REDIS_7_4, VALKEY_9, Opcode, PayloadWriter, checksum_of
from raftkv.server.rdb.functions import dump_libraries
from raftkv.server.scripting.stored_functions import all_libraries

#: The server that is to load the file. "both" refuses data that the servers store in different ways.
Loader = Literal["both", "redis", "valkey", "redis-before-8.8", "valkey-before-9.1"]

_PART_BYTES: Final = 256 << 10
_CACHE_BYTES: Final = 8 << 20
#: The progress is also reported after so many keys that don't match.
_SKIPPED_PER_PART: Final = 10_000


class ExportRefused(Exception):
    """The data can't be written as requested. The text says what to do."""


@dataclass(slots=True)
class ExportProgress:
    """How many keys an export has written so far, and how many there are in total."""

    written_count: int = 0
    total_count: int = 0
    #: Number of written keys that hold JSON.
    json_count: int = 0
    #: True if some shard has other function libraries than the first one, whose libraries are written.
    has_library_conflict: bool = False


#: A callback that gets the next bytes of the RDB file, and the progress. It may raise OSError.
OnPart = Callable[[bytes, ExportProgress], None]


def write_rdb(
    states: Mapping[Path, SlotRanges | None],
    loader: Loader,
    on_part: OnPart,
    *,
    has_keys: bool = True,
    pattern: re.Pattern[bytes] | None = None,
) -> ExportProgress:
    """Encode closed RocksDB states as one RDB file, and pass it to `on_part` in parts. Return the totals.

    `states` maps the directory of each shard to the slots to take from it, or to None for the slots that it
    serves. `loader` is the kind of server that will load the file. The file has the function libraries, and
    with `has_keys` also the keys. With `pattern`, only keys that match it as a whole are written. Makes a
    temporary directory inside each state.

    Raises ExportRefused, possibly after some parts, StorageFailure, and the OSErrors of `on_part`.
    """
    # The header depends on all shards. They are opened one at a time, to bound memory and open files.
    counts: list[layout.KeyCount] = []
    libraries = set()
    for path in states:
        with _opened(path) as keyspace:
            counts += keyspace.counts_by_db().values() if has_keys else ()
            libraries.add(tuple(library.code for library in all_libraries(keyspace.rows)))
    hashes_count = sum(count.expiring_hashes for count in counts)
    if hashes_count and loader == "both":
        raise ExportRefused(
            f"fields expire in {hashes_count} of the hashes, which Redis and Valkey store in different ways;"
            " add --for redis, valkey, redis-before-8.8 (7.4 or later) or valkey-before-9.1 (9.0)"
        )
    version = REDIS_7_2 if not hashes_count else VALKEY_9 if "valkey" in loader else REDIS_7_4
    progress = ExportProgress(
        total_count=sum(count.keys for count in counts), has_library_conflict=len(libraries) > 1
    )
    checksum = bytes(8)

    def emit(part: bytes) -> None:
        nonlocal checksum
        checksum = checksum_of(part, checksum)
        on_part(part, progress)

    for pos, (path, slots) in enumerate(states.items()):
        with _opened(path) as keyspace:
            writer = _ShardWriter(keyspace, loader, version, progress, emit)
            if pos == 0:
                writer.put((b"VALKEY%03d" if version == VALKEY_9 else b"REDIS%04d") % version)
                dump_libraries(keyspace, writer)
            if has_keys:
                writer.write_databases(slots, pattern, has_sizes=pos == 0)
            writer.flush()
    emit(Opcode.END.to_bytes())
    on_part(checksum, progress)
    return progress


@contextmanager
def _opened(path: Path) -> Iterator[Keyspace]:
    """Yield the keyspace of a closed state, for reading. Raises StorageFailure."""
    with opened_to_read(path, state_options(_CACHE_BYTES), what="the state", scratch=path) as rows:
        yield Keyspace(
            WriteBatch(_ClosedRows(rows)),
            RecordCache(_CACHE_BYTES),
            index=0,
            lookups=Lookups(),
            random=Random(),
            timer_ns=time.monotonic_ns,
        )


class _ClosedRows:
    """A `RowReader` for a read-only RocksDB database, such as a checkpoint."""

    def __init__(self, database: Rdict) -> None:
        self._database = database

    def get(self, row_key: bytes) -> bytes | None:
        row: bytes | None = self._database.get(row_key)
        return row

    def scan(self, first: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        return rows_between(self._database, first, end)

    def view(self) -> Callable[[bytes], bytes | None]:
        return self.get


class _ShardWriter(PayloadWriter):
    """Encodes one shard's data, and passes it to a callback in parts instead of keeping it in memory."""

    def __init__(
        self,
        keyspace: Keyspace,
        loader: Loader,
        version: int,
        progress: ExportProgress,
        emit: Callable[[bytes], None],
    ) -> None:
        super().__init__(keyspace, is_for_valkey=version == VALKEY_9)
        self._loader = loader
        self._progress = progress
        self._emit = emit
        #: The key whose value is written next.
        self._key = b""

    def write_databases(
        self, slots: SlotRanges | None, pattern: re.Pattern[bytes] | None, *, has_sizes: bool
    ) -> None:
        """Write the keys. The sizes let a server preallocate a database, so only the first shard has them."""
        if slots is None:
            ownership = self._keyspace.ownership
            slots = ALL_SLOTS if ownership is None else ownership.ranges
        for db, count in sorted(self._keyspace.counts_by_db().items()):
            self.put(Opcode.SELECT.to_bytes())
            self.lengths(db)
            if has_sizes:
                self.put(Opcode.DB_SIZES.to_bytes())
                self.lengths(count.keys, count.expiring)
            self._write_keys(db, slots, pattern)

    def _write_keys(self, db: int, slots: SlotRanges, pattern: re.Pattern[bytes] | None) -> None:
        keyspace = self._keyspace
        keyspace.db = db
        rows = keyspace.rows.scan(*layout.db_range(layout.KEYS, keyspace.database_map.of(db)))
        if slots != ALL_SLOTS:
            rows = Ownership(slots, keyspace.database_map.of(0)).visible(rows)
        for row_key, row in rows:
            self._key = layout.key_of(row_key)
            if pattern is not None and not pattern.fullmatch(self._key):
                self._progress.total_count -= 1
                if self._progress.total_count % _SKIPPED_PER_PART == 0:
                    self.flush()
                continue
            kind, expires_ms, _ = layout.unpack_value(row)
            if expires_ms:
                self.put(Opcode.EXPIRES_MS.to_bytes() + expires_ms.to_bytes(8, "little"))
            for _ in dump_value(keyspace, self, self._key, kind, row[layout.VALUE_OFFSET :]):
                pass
            self._progress.written_count += 1
            self._progress.json_count += kind == layout.JSON

    def begin_value(self, code: int) -> None:
        super().begin_value(code)
        self.string(self._key)

    def _pads_back_length(self) -> bool:
        if self._loader == "both":
            raise ExportRefused(
                f"the stream {quoted(self._key)} has a value of a length that older and newer servers store"
                " in different ways; add --for redis, valkey, redis-before-8.8 or valkey-before-9.1"
            )
        return "before" in self._loader

    def put(self, data: bytes | bytearray) -> None:
        if len(self.data) + len(data) < _PART_BYTES:
            self.data += data
            return
        for first in range(0, len(data), _PART_BYTES):
            self.data += data[first : first + _PART_BYTES]
            self.flush()

    def flush(self) -> None:
        self._emit(bytes(self.data))
        self.data.clear()
