"""A row store that keeps its rows in a dict.

It passes the same contract tests as `raftkv.engine.storage.state.store`:
`tests.unit.engine.storage.state.row_store_contract`.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice

from raftkv.engine.storage.errors import WriteStalled
from raftkv.engine.storage.row_store import AppliedState


class _Scan(Iterator[tuple[bytes, bytes]]):
    """A `SeekableScan` of a sorted list."""

    def __init__(self, rows: list[tuple[bytes, bytes]]) -> None:
        self._rows = rows
        self._left = iter(rows)

    def __next__(self) -> tuple[bytes, bytes]:
        return next(self._left)

    def seek(self, first: bytes) -> None:
        positions = range(bisect_left(self._rows, (first, b"")), len(self._rows))
        self._left = map(self._rows.__getitem__, positions)

    def take(self, count: int, end: bytes) -> list[tuple[bytes, bytes]]:
        return [found for found in islice(self, count) if found[0] < end]

    def take_keys(self, count: int, end: bytes) -> list[bytes]:
        return [row_key for row_key, _ in self.take(count, end)]


class MemoryRows:
    """Keeps rows in a dict. Sorts them only when they are scanned."""

    def __init__(self) -> None:
        self.rows: dict[bytes, bytes] = {}
        self.applied = AppliedState()
        self.written_bytes = 0
        #: Reject writes, like a store that is stalled.
        self.is_stalled = False
        #: Number of rows that were read one by one.
        self.gets_count = 0
        #: Number of ranges that were deleted.
        self.range_deletes_count = 0

    def get(self, row_key: bytes) -> bytes | None:
        self.gets_count += 1
        return self.rows.get(row_key)

    def is_in_memory(self, _row_key: bytes) -> bool:
        return True

    def load(self, _row_keys: Sequence[bytes]) -> None:
        """Do nothing: all rows are in memory."""

    def scan(self, first: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of [first, end) as they are at the time of the call."""
        rows = self.rows
        row_keys = [each for each in rows if first <= each and (end is None or each < end)]
        return _Scan([(row_key, rows[row_key]) for row_key in sorted(row_keys)])

    def view(self) -> Callable[[bytes], bytes | None]:
        return dict(self.rows).get

    def write(
        self,
        puts: Mapping[bytes, bytes | None],
        range_deletes: Sequence[tuple[bytes, bytes]],
        applied: AppliedState,
    ) -> None:
        """Delete the ranges, then write the rows."""
        if self.is_stalled:
            raise WriteStalled("told to")
        self.range_deletes_count += len(range_deletes)
        for first, end in range_deletes:
            self.rows = {row_key: value for row_key, value in self.rows.items() if not first <= row_key < end}
        for row_key, value in puts.items():
            if value is None:
                self.rows.pop(row_key, None)
            else:
                self.rows[row_key] = value
                self.written_bytes += len(row_key) + len(value)
        self.applied = applied

    def is_write_stopped(self) -> bool:
        """True if a write would be rejected."""
        return self.is_stalled
