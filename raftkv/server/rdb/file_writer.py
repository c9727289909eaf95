"""Writes the data of a checkpoint or backup as an RDB file, in parts of bounded size.

    file       "REDIS0011" | (f5 | code of a library) ... | database ... | ff | CRC-64 of all that 8
    database   fe | number | fb | keys | keys with an expiry | key ...
    key        (fc | expires_ms 8) | type 1 | key | value

Types and values are those of DUMP. Version 11 is the newest that Redis and Valkey have in common. It has no
hashes whose fields expire. With those, the file begins with "REDIS0012" or "VALKEY080".

The keyspace is opened at the time 0. So keys and fields that have expired are written too, and the server
that loads the file drops them. A shard writes only the keys of the slots that it serves.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Final, Literal, NamedTuple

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
from raftkv.server.sharding.state.table import read_table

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


class Share(NamedTuple):
    """The part of a cluster that an exported file covers: a shard, and its slots of database 0."""

    #: The number of the shard. 0 in a cluster that is not sharded.
    shard: int
    slots: SlotRanges


#: A callback that gets the next bytes of the RDB file, and the progress. It may raise OSError.
OnPart = Callable[[bytes, ExportProgress], None]


def write_rdb(
    state_path: Path,
    loader: Loader,
    on_share: Callable[[Share], None],
    on_part: OnPart,
    *,
    has_keys: bool = True,
    slots: SlotRanges | None = None,
    pattern: re.Pattern[bytes] | None = None,
) -> None:
    """Encode the RocksDB state at `state_path` as an RDB file, and pass it to `on_part` in parts.

    `loader` is the kind of server that will load the file. The file has the function libraries, and with
    `has_keys` also the keys. `slots` overrides the slots that the shard serves, because a backup may also
    have to supply slots that were being handed over. With `pattern`, only keys that match it as a whole are
    written. Makes a temporary directory inside `state_path`.

    `on_share` gets the shard and its slots before the first part. Raises ExportRefused, possibly after
    some parts, StorageFailure, and the OSErrors of the callbacks.
    """
    with opened_to_read(
        state_path, state_options(_CACHE_BYTES), what="the state", scratch=state_path
    ) as rows:
        keyspace = Keyspace(
            WriteBatch(_ClosedRows(rows)),
            RecordCache(_CACHE_BYTES),
            index=0,
            lookups=Lookups(),
            random=Random(),
            timer_ns=time.monotonic_ns,
        )
        counts = keyspace.counts_by_db() if has_keys else {}
        hashes_count = sum(count.expiring_hashes for count in counts.values())
        if not hashes_count or loader != "both":
            version = REDIS_7_2 if not hashes_count else VALKEY_9 if "valkey" in loader else REDIS_7_4
            table = read_table(keyspace)
            if slots is None:
                slots = ALL_SLOTS if keyspace.ownership is None else keyspace.ownership.ranges
            on_share(Share(table.shard if table else 0, slots))
            _FileWriter(keyspace, slots, loader, version, on_part).write_all(counts, pattern)
            return
    raise ExportRefused(
        f"fields expire in {hashes_count} of the hashes, which Redis and Valkey store in different ways;"
        " add --for redis, valkey, redis-before-8.8 (7.4 or later) or valkey-before-9.1 (9.0)"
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


class _FileWriter(PayloadWriter):
    """Encodes a whole RDB file, and passes it to a callback in parts instead of keeping it in memory."""

    def __init__(
        self, keyspace: Keyspace, slots: SlotRanges, loader: Loader, version: int, on_part: OnPart
    ) -> None:
        super().__init__(keyspace, is_for_valkey=version == VALKEY_9)
        self._slots = slots
        self._loader = loader
        self._version = version
        self._on_part = on_part
        self._progress = ExportProgress()
        self._checksum = bytes(8)
        #: The key whose value is written next.
        self._key = b""

    def write_all(self, counts: dict[int, layout.KeyCount], pattern: re.Pattern[bytes] | None) -> None:
        self._progress.total_count = sum(count.keys for count in counts.values())
        self.put((b"VALKEY%03d" if self.is_for_valkey else b"REDIS%04d") % self._version)
        dump_libraries(self._keyspace, self)
        for db, count in sorted(counts.items()):
            self.put(Opcode.SELECT.to_bytes())
            self.lengths(db)
            self.put(Opcode.DB_SIZES.to_bytes())
            self.lengths(count.keys, count.expiring)
            self._write_keys(db, pattern)
        self.put(Opcode.END.to_bytes())
        self._flush()
        self._on_part(self._checksum, self._progress)

    def _write_keys(self, db: int, pattern: re.Pattern[bytes] | None) -> None:
        keyspace = self._keyspace
        keyspace.db = db
        rows = keyspace.rows.scan(*layout.db_range(layout.KEYS, keyspace.database_map.of(db)))
        if self._slots != ALL_SLOTS:
            rows = Ownership(self._slots, keyspace.database_map.of(0)).visible(rows)
        for row_key, row in rows:
            self._key = layout.key_of(row_key)
            if pattern is not None and not pattern.fullmatch(self._key):
                self._progress.total_count -= 1
                if self._progress.total_count % _SKIPPED_PER_PART == 0:
                    self._flush()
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
            self._flush()

    def _flush(self) -> None:
        part = bytes(self.data)
        self.data.clear()
        self._checksum = checksum_of(part, self._checksum)
        self._on_part(part, self._progress)
