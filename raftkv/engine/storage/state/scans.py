"""Point-in-time reads of an open state database: a `Scan` of a key range, or a `RowView` for lookups."""

from collections.abc import Callable, Iterator
from itertools import islice
from time import monotonic_ns
from typing import cast

from rocksdict import (
    Rdict,
    RdictIter,
    ReadOptions,
    Snapshot,
)

from raftkv.engine.storage.errors import StorageFailure
from raftkv.engine.storage.rocks import (
    PART_BYTES,
)
from raftkv.engine.storage.state.corruption import CorruptionRecorder
from raftkv.engine.storage.state.parts import whole_row

#: A scan step counts as slow above this time, and is blamed on tombstones if it skips this many rows.
_SLOW_STEP_NS = 100_000
_SKIPPED_ROWS_MIN = 128
_SKIPPED_TEXT = "Too many internal keys skipped"


def _read_options(first: bytes, end: bytes | None) -> ReadOptions:
    options = ReadOptions()
    if end is not None:
        options.set_iterate_upper_bound(max(first, end))
    return options


class Scan(Iterator[tuple[bytes, bytes]]):
    """Iterates over the rows as they were when the scan was created.

    Uses a plain RocksDB iterator, which is a point-in-time view. The alternatives are incorrect: iterators
    of rocksdict snapshots see later writes, and `items()` silently stops at a corrupt block.
    """

    __slots__ = (
        "__weakref__",
        "_end",
        "_is_cut_off",
        "_is_kept",
        "_iterator",
        "_on_slow_step",
        "_options",
        "_recorder",
    )

    def __init__(
        self,
        database: Rdict,
        recorder: CorruptionRecorder,
        first: bytes,
        end: bytes | None,
        on_slow_step: Callable[[bytes, bytes | None, int], None],
    ) -> None:
        """Start a scan of the keys in [first, end). Raises rocksdict exceptions.

        `recorder` marks the database as suspect if a later read fails. Whenever finding the next row is slow,
        the scan calls `on_slow_step(from_key, end, elapsed_ns)`.
        """
        self._recorder = recorder
        self._end = end
        self._on_slow_step = on_slow_step
        self._options = _read_options(first, end)
        self._iterator: RdictIter | None = database.iter(self._options)
        self._is_cut_off = False
        #: True if the iterator stays open at the end of the range, for a later `seek`.
        self._is_kept = False
        began_ns = monotonic_ns()
        self._iterator.seek(first)
        if (took_ns := monotonic_ns() - began_ns) > _SLOW_STEP_NS:
            on_slow_step(first, end, took_ns)

    def seek(self, first: bytes) -> None:
        """See `SeekableScan`. If the store was closed, the next step raises StorageFailure."""
        if self._iterator is None:
            assert self._is_cut_off, "the scan has ended"
            return
        self._is_kept = True
        began_ns = monotonic_ns()
        self._iterator.seek(first)
        if (took_ns := monotonic_ns() - began_ns) > _SLOW_STEP_NS:
            self._on_slow_step(first, self._end, took_ns)

    def __next__(self) -> tuple[bytes, bytes]:
        """Return the next (key, value). Raises StorageFailure on a read error or if the store was closed."""
        iterator = self._iterator
        if iterator is None:
            if self._is_cut_off:
                raise StorageFailure("reading the state", "the store was closed")
            raise StopIteration
        row_key = iterator.key()
        if row_key is None:
            del iterator  # in a traceback, it would keep the database open after `cut_off`
            with self._recorder.watching("reading the state"):
                cast(RdictIter, self._iterator).status()
            if not self._is_kept:
                self._iterator = None
            raise StopIteration
        value = iterator.value()
        if len(value) == PART_BYTES:
            del iterator  # as above
            value = self._whole_row(row_key, value)
            iterator = cast(RdictIter, self._iterator)
        began_ns = monotonic_ns()
        iterator.next()
        if (took_ns := monotonic_ns() - began_ns) > _SLOW_STEP_NS:
            self._on_slow_step(row_key + b"\0", self._end, took_ns)
        return row_key, value

    def take(self, count: int, end: bytes) -> list[tuple[bytes, bytes]]:
        """See `SeekableScan`. Raises StorageFailure."""
        rows = self._take_small(count, end)
        for found in islice(self, count - len(rows)):  # this handles large rows, errors and the end
            if found[0] >= end:
                break
            rows.append(found)
        return rows

    def _take_small(self, count: int, end: bytes) -> list[tuple[bytes, bytes]]:
        """Like `take`, but stop at a large row. This is `__next__` without a call per row."""
        rows: list[tuple[bytes, bytes]] = []
        if (iterator := self._iterator) is None:
            return rows
        began_ns = monotonic_ns()
        for _ in range(count):
            row_key = iterator.key()
            if row_key is None or row_key >= end or len(value := iterator.value()) == PART_BYTES:
                break
            rows.append((row_key, value))
            iterator.next()
            if (now_ns := monotonic_ns()) - began_ns > _SLOW_STEP_NS:
                self._on_slow_step(row_key + b"\0", self._end, now_ns - began_ns)
            began_ns = now_ns
        return rows

    def take_keys(self, count: int, end: bytes) -> list[bytes]:
        """See `SeekableScan`. Raises StorageFailure."""
        row_keys = self._take_keys(count, end)
        if len(row_keys) < count and (self._iterator is None or not self._iterator.valid()):
            next(self, None)  # this tells an error from the end
        return row_keys

    def _take_keys(self, count: int, end: bytes) -> list[bytes]:
        row_keys: list[bytes] = []
        if (iterator := self._iterator) is None:
            return row_keys
        current_key = iterator.key  # faster than looking up the methods for each row
        advance = iterator.next
        began_ns = monotonic_ns()
        for _ in range(count):
            if (row_key := current_key()) is None or row_key >= end:
                break
            row_keys.append(row_key)
            advance()
            if (now_ns := monotonic_ns()) - began_ns > _SLOW_STEP_NS:
                self._on_slow_step(row_key + b"\0", self._end, now_ns - began_ns)
            began_ns = now_ns
        return row_keys

    def _whole_row(self, row_key: bytes, first_part: bytes) -> bytes:
        """Read the current row's parts with this scan's iterator, since a lookup would see later writes."""
        try:
            row = whole_row(row_key, first_part, self._seek)
            self._seek(row_key)
        except Exception as error:
            self.cut_off()  # the iterator has lost its position
            raise self._recorder.on_error("reading the state", error) from error
        return row

    def _seek(self, key: bytes) -> bytes | None:
        assert self._iterator is not None, "the scan has no current row"
        self._iterator.seek(key)
        self._iterator.status()
        return self._iterator.value() if self._iterator.key() == key else None

    def cut_off(self) -> None:
        """Release the iterator before the store closes. An unfinished scan then raises StorageFailure."""
        self._is_cut_off = self._iterator is not None
        self._iterator = None


class RowView:
    """Looks up rows as they were when the view was created.

    An iterator would be slower: it uses no Bloom filters, and copies the next key for each missing row.
    """

    __slots__ = ("__weakref__", "_recorder", "_snapshot")

    def __init__(self, database: Rdict, recorder: CorruptionRecorder) -> None:
        self._recorder = recorder
        self._snapshot: Snapshot | None = database.snapshot()

    def get(self, row_key: bytes) -> bytes | None:
        """Return a row's value, or None if missing. Raises StorageFailure, also if the store was closed."""
        value = self._get_part(row_key)
        if value and len(value) == PART_BYTES:
            with self._recorder.watching("reading the state"):
                return whole_row(row_key, value, self._get_part)
        return value

    def _get_part(self, key: bytes) -> bytes | None:
        if self._snapshot is None:
            raise StorageFailure("reading the state", "the store was closed")
        try:
            part: bytes = self._snapshot[key]
        except Exception as error:
            if error.args == ("key not found",):  # rocksdict has no type for it
                return None
            raise self._recorder.on_error("reading the state", error) from error
        return part

    def cut_off(self) -> None:
        """Release the RocksDB snapshot before the store closes."""
        self._snapshot = None


def skips_tombstones(database: Rdict, first: bytes, end: bytes | None) -> bool:
    """True if a scan of [first, end) skips many tombstones before its first row. Raises rocksdict errors."""
    # RocksDB does not report how many rows it skipped, so repeat the step with a limit on them.
    options = _read_options(first, end)
    options.set_max_skippable_internal_keys(_SKIPPED_ROWS_MIN)
    try:
        iterator = database.iter(options)
        iterator.seek(first)
        iterator.status()
    except Exception as error:
        if _SKIPPED_TEXT not in str(error):  # rocksdict has no type for it
            raise
        return True
    return False
