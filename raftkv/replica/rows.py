"""The rows of a replicated `State`, as one call sees them.

    plain field   20 | name | 00                     ->  value
    table         20 | name | "[]" | 00              ->  number of entries 8
    entry         20 | name | "[]" | 00 | 01 | key   ->  expires_ms 8 | value
    expiry        21 | expires_ms 8 | row key of the entry   ->  00

Values are MessagePack, so no row is empty. `expires_ms` is 0 if the entry does not expire.

Invariants: an entry that expires has exactly one expiry row. A table's number counts its rows, including
those that are due and not removed yet.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator, Mapping
from itertools import groupby
from typing import Final

from raftkv.engine.storage.row_store import RowReader, RowStoreFailure

FIELDS_FIRST: Final = b"\x20"
EXPIRIES_FIRST: Final = b"\x21"
TABLE_MARK: Final = "[]"
#: Length of an expiry row's key before the entry's row key.
EXPIRY_PREFIX_BYTES: Final = 9
#: How far a scan of the expiry rows looks into the future at first.
_AHEAD_MS_MIN: Final = 100

#: New rows by key. An empty one deletes the row.
Changes = dict[bytes, bytes]


def field_row(label: str) -> bytes:
    """Return the key of a field's first row. The label is its name, with TABLE_MARK for a table."""
    return b"%b%b\0" % (FIELDS_FIRST, label.encode())


def field_row_of(row_key: bytes) -> bytes:
    """Return the key of the first row of the field that a row belongs to."""
    return row_key[: row_key.index(0) + 1]


def expiry_row(expires_ms: int, row_key: bytes) -> bytes:
    """Return the key of the expiry row of a Table's entry, which expires at this log time."""
    return EXPIRIES_FIRST + expires_ms.to_bytes(8) + row_key


class StoredRows:
    """Finds the fields, and the entries that are due, in the stored or in the newest state."""

    def __init__(self, store: RowReader) -> None:
        self.store = store
        #: Invariant: no stored expiry row comes before this. Scans begin here, behind the tombstones.
        self._first_expiry = EXPIRIES_FIRST
        #: How far the next scan looks into the future, where renewed entries have left tombstones. It doubles
        #: while nothing is found.
        self._ahead_ms = _AHEAD_MS_MIN

    def note_stored(self, row_keys: Iterable[bytes]) -> None:
        """Take note of rows that were written, so that `expired` finds the expiry rows among them."""
        for row_key in row_keys:
            if EXPIRIES_FIRST < row_key < self._first_expiry:
                self._first_expiry = row_key
                self._ahead_ms = _AHEAD_MS_MIN

    def expired(self, time_ms: int) -> Iterator[bytes]:
        """Yield the keys of the expiry rows that are due at this time, oldest first."""
        end = expiry_row(time_ms + 1, b"")
        if self._first_expiry < end:
            horizon = expiry_row(time_ms + self._ahead_ms, b"")
            self._first_expiry, _ = next(self.store.scan(self._first_expiry, horizon), (horizon, b""))
            if self._first_expiry == horizon:
                self._ahead_ms *= 2
        if self._first_expiry < end:
            yield from (row_key for row_key, _ in self.store.scan(self._first_expiry, end))

    def field_rows(self) -> Iterator[bytes]:
        """Yield the `field_row` of each field that has rows."""
        first = FIELDS_FIRST
        while found := next(self.store.scan(first, EXPIRIES_FIRST), None):
            yield (row_key := field_row_of(found[0]))
            first = row_key + b"\xff"


class RowView:
    """The rows for the user's code. Without `stored` there are none, as in unit tests."""

    def __init__(self, stored: StoredRows | None) -> None:
        self._stored = stored
        #: Set if the disk has failed. The user's code may have caught that exception.
        self.failure: RowStoreFailure | None = None

    def get(self, row_key: bytes) -> bytes:
        """Return a row, which is empty if it does not exist."""
        row = None
        if self._stored is not None:
            try:
                row = self._stored.store.get(row_key)
            except RowStoreFailure as failure:
                self.failure = failure
                raise
        return row or b""

    def row_keys(self, first: bytes, end: bytes, more: Mapping[bytes, object]) -> Iterator[bytes]:
        """Yield in order the keys in [first, end) that are stored or in `more`, even if deleted."""
        unstored = sorted(key for key in more if first <= key < end)
        stored = () if self._stored is None else (key for key, _ in self._stored.store.scan(first, end))
        return self._guarded(key for key, _ in groupby(heapq.merge(unstored, stored)))

    def expired_count(self, table_row: bytes, time_ms: int) -> int:
        """Return the number of a table's rows that are due, and not removed yet."""
        expired = () if self._stored is None else self._guarded(self._stored.expired(time_ms))
        return sum(key.startswith(table_row, EXPIRY_PREFIX_BYTES) for key in expired)

    def _guarded(self, row_keys: Iterator[bytes]) -> Iterator[bytes]:
        try:
            yield from row_keys
        except RowStoreFailure as failure:
            self.failure = failure
            raise
