"""Reads rows for one query, keeps count of its time and memory, and lets it pause for other clients.

Most queries end within the call of their handler, and read the keyspace directly. A longer one takes a
snapshot just before its first pause. It then has one RocksDB iterator, however many ranges it reads.
"""

from collections.abc import Callable, Generator, Iterable, Iterator
from heapq import merge
from itertools import batched, islice
from typing import Final, cast

from raftkv.engine.storage.row_store import SeekableScan
from raftkv.engine.version import THIRD_CLUSTER_VERSION
from raftkv.server.core.command_table import Sliced, SlicedWork
from raftkv.server.core.executor.interfaces import PlainRead
from raftkv.server.core.keyspace import layout
from raftkv.server.core.keyspace.cluster_version import has_cluster_version
from raftkv.server.core.keyspace.keyspace import Keyspace, finish
from raftkv.server.core.resp.replies import REPLY_TOO_LONG, RESP2, RESP3, ByProtocol, CommandError, Reply

#: The estimated time of one step. Estimates, unlike a clock, make simulations reproducible.
_STEP_US: Final = 1000
#: A query that takes no more steps than this is answered at once.
_IMMEDIATE_STEPS_MAX: Final = 4
#: Limits for the rows that one scan returns. The first scans are short, because most ranges are.
_FIRST_BATCH_COUNT: Final = 32
_BATCH_COUNT_MAX: Final = 512
_BATCH_BYTES_MAX: Final = 2 << 20
#: A backward scan reads this many rows at a time.
_BACKWARD_COUNT: Final = 16
#: Sorting this many items takes about one step.
_SORTED_COUNT: Final = 2048
#: The memory of a posting, besides the prefix of its key.
_POSTING_BYTES: Final = 150

Rows = list[tuple[bytes, bytes]]
#: Work that may pause. Each step yields the result of `Reader.pause`.
type Steps[Result] = Generator[int | None, None, Result]


class Reader:
    """The selected database, as it was when a query began."""

    def __init__(self, keyspace: Keyspace) -> None:
        self.keyspace = keyspace
        self.physical_db = keyspace.database_map.of(keyspace.db)
        #: Keys and fields that expire by this time are missing.
        self.now_ms = keyspace.expiry_cutoff_ms
        #: True if texts are now stored in their upgraded form; see `rows`.
        self.is_upgraded = has_cluster_version(keyspace.rows, THIRD_CLUSTER_VERSION)
        #: Returns a row's value, or None if it is missing.
        self.get: Callable[[bytes], bytes | None] = keyspace.rows.get
        #: The estimated time since the last pause. Callers add their own work.
        self.work_us = 0.0
        self._snapshot: SeekableScan | None = None
        #: The postings of the scored words, by range, because ranking reads them several times.
        self._kept: dict[tuple[bytes, bytes], list[Rows]] = {}
        self._held_bytes = 0
        self._reported_bytes = 0
        self._is_reading = True
        #: False in a transaction or script. A plain read has no changes in memory, so its scans are the
        #: store's own.
        self._is_plain = isinstance(keyspace.rules, PlainRead)

    @property
    def is_due(self) -> bool:
        """True if the query should pause."""
        return self.work_us > _STEP_US

    @property
    def is_half_full(self) -> bool:
        """True if the query holds more than half of the memory that it may."""
        return 2 * self._held_bytes > self.keyspace.reply_bytes_max

    def pause(self) -> int:
        """End a step. The caller must yield the result, which is the memory that the step has added."""
        self.work_us = 0
        grown_bytes = max(0, self._held_bytes - self._reported_bytes)
        self._reported_bytes += grown_bytes
        return grown_bytes

    def hold(self, size_bytes: int) -> None:
        """Count memory that the query keeps, or frees if negative. Raises CommandError at the reply limit."""
        self._held_bytes += size_bytes
        if self._held_bytes > self.keyspace.reply_bytes_max:
            raise CommandError(REPLY_TOO_LONG)

    def batches(self, first: bytes, end: bytes, count: int = _FIRST_BATCH_COUNT) -> Iterator[Rows]:
        """Yield the rows in [first, end) as at least one list, which may be empty. The first has `count`."""
        while True:
            if (stored := self._snapshot) is not None:
                stored.seek(first)
            batch: Rows = []
            size_bytes = 0
            is_last = True
            for found in self.keyspace.rows.scan(first, end) if stored is None else stored:
                if found[0] >= end:
                    break
                if len(batch) == count or size_bytes > _BATCH_BYTES_MAX:
                    first = found[0]
                    is_last = False
                    break
                batch.append(found)
                size_bytes += len(found[0]) + len(found[1])
            self.work_us += 15 + 1.5 * len(batch) + size_bytes / 1000
            yield batch
            if is_last:
                return
            count = min(4 * count, _BATCH_COUNT_MAX)

    def postings(self, first: bytes, end: bytes, count: int = _FIRST_BATCH_COUNT) -> Iterator[Rows]:
        """Like `batches`, but faster, for rows that are known to be small."""
        if (kept := self._kept.get((first, end))) is None:
            return self._read_postings(first, end, count)
        return self._replayed(kept)

    def posting_keys(self, first: bytes, end: bytes, count: int) -> Iterator[list[bytes]]:
        """Like `postings`, but faster again, for only the row keys."""
        if not self._is_plain or (first, end) in self._kept:
            for batch in self.postings(first, end, count):
                yield [row_key for row_key, _ in batch]
            return
        while first < end:
            if (stored := self._snapshot) is None:
                row_keys = cast(SeekableScan, self.keyspace.rows.scan(first, end)).take_keys(count, end)
            else:
                stored.seek(first)
                row_keys = stored.take_keys(count, end)
            self.work_us += 15 + len(row_keys) / 2
            yield row_keys
            if len(row_keys) < count:
                return
            first = row_keys[-1] + b"\0"
            count = min(4 * count, 2 * _BATCH_COUNT_MAX)

    def backward(self, prefix: bytes, suffix_bytes: int) -> Iterator[Rows]:
        """Yield lists with the small rows under `prefix`, last row first. Each key has `suffix_bytes` more.

        Scans only go forward. So this reads the first rows of a range, and if it has more, bisects the rest.
        """
        #: Ranges of suffixes that are still unread, and rows that are not due yet, in ascending order.
        pending: list[range | Rows] = [range(1 << 8 * suffix_bytes)]
        while pending:
            part = pending.pop()
            if not isinstance(part, range):
                yield part[::-1]
                continue
            first, last = (prefix + each.to_bytes(suffix_bytes) for each in (part.start, part.stop - 1))
            batch = next(self._read_postings(first, last + b"\0", _BACKWARD_COUNT))
            pending.append(batch)
            if len(batch) == _BACKWARD_COUNT:
                start = int.from_bytes(batch[-1][0][-suffix_bytes:]) + 1
                middle = (start + part.stop) // 2
                pending += filter(None, (range(start, middle), range(middle, part.stop)))

    def count_postings(self, first: bytes, end: bytes) -> Steps[int]:
        """Count the rows in [first, end). If there is room, keep them for later calls of `postings`."""
        kept: list[Rows] | None = []
        size_bytes = 0
        count = 0
        for batch in self.postings(first, end):
            count += len(batch)
            if kept is not None:
                batch_bytes = len(batch) * (len(first) + _POSTING_BYTES)
                if self._held_bytes + batch_bytes > self.keyspace.reply_bytes_max // 8:
                    self.hold(-size_bytes)
                    kept = None
                else:
                    self.hold(batch_bytes)
                    size_bytes += batch_bytes
                    kept.append(batch)
            if self.is_due:
                yield self.pause()
        if kept is not None:
            self._kept[first, end] = kept
        return count

    def _replayed(self, kept: list[Rows]) -> Iterator[Rows]:
        for batch in kept:
            self.work_us += len(batch) / 4
            yield batch

    def _read_postings(self, first: bytes, end: bytes, count: int) -> Iterator[Rows]:
        while True:
            if (stored := self._snapshot) is None:
                batch = list(islice(self.keyspace.rows.scan(first, end), count))
            else:
                stored.seek(first)
                batch = stored.take(count, end)
            self.work_us += 15 + len(batch)
            yield batch
            if len(batch) < count:
                return
            first = batch[-1][0] + b"\0"
            count = min(4 * count, _BATCH_COUNT_MAX)

    def each(self, first: bytes, end: bytes, visit: Callable[[bytes, bytes], object]) -> Steps[None]:
        """Call `visit` with the key and value of each row in [first, end), until it returns True."""
        for batch in self.batches(first, end):
            for row_key, row in batch:
                if visit(row_key, row) is True:
                    return
                if self.work_us > _STEP_US:
                    yield self.pause()

    def in_order[Item: (bytes, float, tuple[float, bytes])](
        self, items: Iterable[Item]
    ) -> Steps[Iterator[Item]]:
        """Sort `items` in pieces. Return an iterator that merges them, so the caller may pause too."""
        pieces = []
        for piece in batched(items, _SORTED_COUNT, strict=False):
            pieces.append(sorted(piece))
            self.work_us += len(piece) / 2
            if self.is_due:
                yield self.pause()
        return iter(pieces[0] if len(pieces) == 1 else merge(*pieces))

    def smallest[Item: (bytes, float, tuple[float, bytes])](
        self, count: int, items: Iterable[Item]
    ) -> Steps[list[Item]]:
        """Return the `count` smallest `items`, in order."""
        found: list[Item] = []
        ordered = yield from self.in_order(items)
        for piece in batched(islice(ordered, count), _SORTED_COUNT, strict=False):
            found += piece
            self.work_us += len(piece) / 2
            if self.is_due:
                yield self.pause()
        return found

    def key_row(self, key: bytes) -> bytes | None:
        """Return the row of `key` in the `keys` table, even if it has expired."""
        row = self.get(layout.key_row(self.physical_db, key))
        self.work_us += 5 + len(row or b"") / 200
        return row

    def with_pages[Result](self, read: Callable[[], Result]) -> Result:
        """Call `read`, which may use the keyspace to read the pages of large values."""
        keyspace = self.keyspace
        work = keyspace.work
        try:
            with keyspace.reading_pages(self._page):
                return read()
        finally:
            self.work_us += (keyspace.work - work) / 200

    def _page(self, page_key: bytes) -> bytes | None:
        return self.get(layout.page_row_key(self.physical_db, page_key))

    def end_reading(self) -> None:
        """Release the snapshot and the postings. Afterward, the reader only tracks time and memory."""
        self._is_reading = False
        self.get = self.keyspace.rows.get
        self._snapshot = None
        self._kept.clear()
        self._held_bytes = 0
        self._reported_bytes = 0
        self.work_us = 0

    def answer(self, work: SlicedWork) -> Reply | Sliced:
        """Start `work`, which must read only through this object. Return what its handler should return."""
        is_atomic = self._is_reading and not isinstance(self.keyspace.rules, PlainRead)
        if is_atomic:  # a transaction or script never pauses
            return finish(self.keyspace, work)
        try:
            grown_bytes = sum([next(work) or 0 for _ in range(_IMMEDIATE_STEPS_MAX)])
        except StopIteration as end:
            reply: Reply = end.value
            return reply
        if self._is_reading:
            self.get = self.keyspace.rows.view()
            stored = self.keyspace.rows.scan(layout.KEYS_FIRST, layout.DATA_END)
            self._snapshot = cast(SeekableScan, stored)
        return Sliced(_continued(work, grown_bytes))


def _continued(work: SlicedWork, grown_bytes: int) -> SlicedWork:
    yield grown_bytes
    try:
        return (yield from work)
    except CommandError as refused:
        return refused.reply


def reply_builder(keyspace: Keyspace) -> Callable[[Callable[[int], Reply]], Reply]:
    """Return a function that builds the reply to the running request, given a builder for a RESP version.

    A script chooses its own version, so only a plain read knows which one is needed.
    """
    rules = keyspace.rules
    if isinstance(rules, PlainRead):
        return lambda build: build(rules.protocol)
    return lambda build: ByProtocol(build(RESP2), build(RESP3))
