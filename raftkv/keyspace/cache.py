"""A bounded in-memory cache of keys and their values, with separate records for each database.

Evicted records are read from the rows again. Old records are evicted first, except for those used since
eviction last considered them (second chance). So a hit costs one assignment. Exact LRU order costs a move.

Each database has many small OrderedDicts. OrderedDicts, because finding the first key of a plain dict means
walking over the remains of removed ones. Many, because a dict that outgrows its table moves all its records
to a larger one: 130 ms with 700,000 records.

Invariants: `size_bytes` is the sum of `cost_bytes` over all cached records. The hash of a key determines its
record's shard.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final

from msgspec import Struct

from raftkv.keyspace.rows import ABSENT, ELEMENTS, KEY_OFFSET, KEYS, RowStore, pack_value

#: Approximate memory of a cached record besides its key, which is held twice, and its value.
_OVERHEAD_BYTES: Final = 300

#: The bits of a key's hash that select its shard.
SHARD_MASK: Final = 63

#: Second chances that one eviction gives at most. Without a limit it would visit every record if all were in
#: use, and block the node.
CHANCES_MAX: Final = 16

#: A client's key, or the row key of a page as a str, which no client's key equals.
CacheKey = bytes | str


class Record(Struct, gc=False):
    """The content of a key's row, its absence, or a page. Only the keyspace changes records."""

    row_key: bytes
    #: The type byte of the row. `rows.ABSENT` if there is no row; the value is empty then, the rest unused.
    kind: int
    #: Log time in milliseconds of the Unix epoch; 0: never.
    expires_ms: int
    #: Log index of the last change plus the version offset, see `rows`.
    version: int
    value: bytes
    #: When this node last used the key, by `Keyspace.clock_ms`.
    used_ms: int = 0
    #: `used_ms` when the record was loaded or last got a second chance. It gets another one if they differ.
    spared_ms: int = 0


# Struct's own methods keep the interpreter from specializing assignments to fields: 30 ns instead of 6.
for _name in ("__setattr__", "__delattr__"):
    setattr(Record, _name, getattr(object, _name))


class _Shelf:
    """One database's records."""

    __slots__ = ("count", "hand", "shards")

    def __init__(self) -> None:
        self.shards: list[OrderedDict[CacheKey, Record]] = [OrderedDict() for _ in range(SHARD_MASK + 1)]
        #: Number of records in all shards.
        self.count = 0
        #: The shard that eviction visited last.
        self.hand = 0


class RecordCache:
    """The cached records of all databases. Most methods are about the selected database."""

    __slots__ = ("_bytes_max", "_cleared", "_cleared_bytes", "_shelf", "_shelves", "shards", "size_bytes")

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self.size_bytes = 0
        #: Shards that `clear` removed and `free_some` has not freed yet, each with its estimated size.
        self._cleared: deque[tuple[OrderedDict[CacheKey, Record], int]] = deque()
        self._cleared_bytes = 0
        self._shelves: dict[int, _Shelf] = {}
        self._shelf: _Shelf
        #: The selected database's shards, open to fast look-ups: a cached record is in
        #: `shards[hash(key) & SHARD_MASK]`. Callers only read them, and set `used_ms` on a hit.
        self.shards: list[OrderedDict[CacheKey, Record]]
        self.select(0)

    def __len__(self) -> int:
        """Return the number of cached records of the selected database."""
        return self._shelf.count

    def select(self, db: int) -> None:
        """Select the database, by its place, that later calls are about."""
        shelf = self._shelves.get(db)
        if shelf is None:
            shelf = self._shelves[db] = _Shelf()
        self._shelf = shelf
        self.shards = shelf.shards

    def get(self, key: CacheKey) -> Record | None:
        return self.shards[hash(key) & SHARD_MASK].get(key)

    def get_in(self, db: int, key: CacheKey) -> Record | None:
        shelf = self._shelves.get(db)
        return None if shelf is None else shelf.shards[hash(key) & SHARD_MASK].get(key)

    @contextmanager
    def untouched(self, keys: Iterable[bytes]) -> Iterator[None]:
        """Context manager inside which these keys do not count as used (redis CLIENT_NO_TOUCH)."""
        used = [(key, record.used_ms) for key in keys if (record := self.get(key)) is not None]
        try:
            yield
        finally:
            for key, used_ms in used:
                if (record := self.get(key)) is not None:
                    record.used_ms = used_ms

    def add(self, key: CacheKey, record: Record) -> None:
        """Add a record that is not cached yet. This may evict others."""
        self.shards[hash(key) & SHARD_MASK][key] = record
        self._shelf.count += 1
        self.size_bytes += 2 * len(key) + len(record.value) + _OVERHEAD_BYTES  # `cost_bytes` without a call
        if self.size_bytes > self._bytes_max:
            self._trim(key)

    def resize(self, key: CacheKey, grown_bytes: int) -> None:
        """Account for a value that has grown by `grown_bytes`. Does nothing if the key is not cached."""
        if key in self.shards[hash(key) & SHARD_MASK]:
            self.size_bytes += grown_bytes
            if self.size_bytes > self._bytes_max:
                self._trim(key)

    def update_pages(self, db: int, pages: list[tuple[bytes, bytes | None]]) -> None:
        """Replace or drop those of the pages that are cached. `db` is the selected database."""
        shards, grown_bytes, newest = self.shards, 0, None
        for row_key, row in pages:
            name = row_key.decode("latin-1")
            if row is None:
                self.drop(db, name)
            elif (record := shards[hash(name) & SHARD_MASK].get(name)) is not None:
                grown_bytes += len(row) - len(record.value)
                record.value, newest = row, name
        if newest is not None:
            self.resize(newest, grown_bytes)

    def drop(self, db: int, key: CacheKey) -> None:
        """Remove a key's record, if it is cached."""
        shelf = self._shelves.get(db)
        if shelf is not None:
            record = shelf.shards[hash(key) & SHARD_MASK].pop(key, None)
            if record is not None:
                shelf.count -= 1
                self.size_bytes -= cost_bytes(key, record)

    def clear(self) -> None:
        """Remove all records. `free_some` frees their memory: freeing 700,000 at once took half a second."""
        shelves = [shelf for shelf in self._shelves.values() if shelf.count]
        shards = [shard for shelf in shelves for shard in shelf.shards if shard]
        for shard in shards:
            self._cleared.append((shard, share_bytes := self.size_bytes // len(shards)))
            self._cleared_bytes += share_bytes
        self.size_bytes = 0
        for shelf in shelves:
            shelf.shards[:] = [OrderedDict() for _ in shelf.shards]
            shelf.count = 0
        while self._cleared_bytes > 2 * self._bytes_max:  # flushes come faster than entries free them
            self.free_some()

    def free_some(self) -> None:
        """Free the memory of the oldest cleared shard."""
        if self._cleared:
            self._cleared_bytes -= self._cleared.popleft()[1]

    def _trim(self, newest: CacheKey) -> None:
        """Evict records until the rest fits. The record of `newest` stays, however large it is."""
        chances_left = CHANCES_MAX
        while self.size_bytes > self._bytes_max:
            # Evict from the database with the most records, so that it can't starve the others.
            shelf = max(self._shelves.values(), key=self._others_count)
            if not self._others_count(shelf):
                return
            shelf.hand = hand = (shelf.hand + 1) & SHARD_MASK
            records = shelf.shards[hand]
            if not records:
                continue
            key, record = records.popitem(last=False)
            if shelf is self._shelf and key == newest:
                records[key] = record
            elif record.used_ms != record.spared_ms and chances_left:
                chances_left -= 1
                record.spared_ms = record.used_ms
                records[key] = record
            else:
                shelf.count -= 1
                self.size_bytes -= cost_bytes(key, record)

    def _others_count(self, shelf: _Shelf) -> int:
        """Return the number of a database's records that may be evicted: all except `newest`."""
        return shelf.count - (shelf is self._shelf)


def cost_bytes(key: CacheKey, record: Record) -> int:
    """Return approximately how much memory a cached record takes."""
    return 2 * len(key) + len(record.value) + _OVERHEAD_BYTES


class CachedRows:
    """Reads a store through the cache of its keyspace, which has no pending changes. It can't write."""

    def __init__(self, store: RowStore, cache: RecordCache) -> None:
        self._store, self._cache = store, cache
        self.applied, self.scan, self.view = store.applied, store.scan, store.view

    def get(self, row_key: bytes) -> bytes | None:
        if row_key[0] == KEYS and (record := self._cache.get_in(row_key[1], row_key[KEY_OFFSET:])):
            kind = record.kind
            return (
                None if kind == ABSENT else pack_value(kind, record.expires_ms, record.version, record.value)
            )
        if row_key[0] == ELEMENTS and (record := self._cache.get_in(row_key[1], row_key.decode("latin-1"))):
            return record.value
        return self._store.get(row_key)
