"""Finds the keys for which a query cannot trust the index.

An index is *outdated* for a key that is stale, has expired, or has an expired field. Its rows about such a
key are ignored, and if the key may still match, it is read directly. With shards, the documents of hidden
slots (see `placement`) are ignored in the same way, but never read.

A query lists the outdated keys, or continues the listing of an earlier query; see `backlog`. But it lists
only about as many expired and hidden keys as it has candidates. If more remain, the listing is incomplete,
and the query examines the key of each match instead.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from itertools import batched, chain, takewhile
from typing import Final

from raftkv.server.core.keyspace import layout
from raftkv.server.core.keyspace.errors import ExpiryPending
from raftkv.server.core.keyspace.pages import first_expiry_of, paged_bytes_of
from raftkv.server.core.keyspace.slots import slot_of
from raftkv.server.core.types.hashes import Hash
from raftkv.server.search import rows
from raftkv.server.search.backlog import Changes, Listing, Numbers, SharedListing
from raftkv.server.search.candidates import Candidates
from raftkv.server.search.conditions import NOTHING, Condition
from raftkv.server.search.documents import decode_document, postings_of
from raftkv.server.search.placement import hidden_slots, key_rows, sharding_of
from raftkv.server.search.reader import Reader, Rows, Steps
from raftkv.server.search.rows import NUMBER_BYTES
from raftkv.server.search.schema import Index

#: A query may list this many keys, however few candidates it has. More than this are a backlog.
_FEW_COUNT: Final = 64
#: A query examines this many keys whose expiry is not committed yet, before it assumes that one matters.
_DUE_KEYS_MAX: Final = 64
#: Examining a key costs as much as this many operations on `Numbers`.
_NUMBERS_PER_KEY: Final = 16
#: This many of those operations take about one step.
_STEP_NUMBERS_COUNT: Final = 1024
#: If a batch begins with at least this many rows of ignored documents, they are remembered as a run.
_RUN_COUNT_MIN: Final = 32


class Outdated:
    """The outdated keys of an index, in the snapshot of one query."""

    def __init__(self, reader: Reader, index: Index, state: rows.State) -> None:
        """Raises ExpiryPending if a key's TTL has elapsed, but its expiry is not committed yet."""
        keyspace = reader.keyspace
        self._reader = reader
        self._index = index
        self._state = state
        self._base = rows.base_of(reader.physical_db, index.id)
        self._summary = rows.decode_summary(reader.get(rows.summary_row(reader.physical_db)) or b"")
        self._ownership = sharding_of(keyspace, reader.physical_db)
        self._check_due_expiries()
        self._listing = Listing(keyspace.index, reader.now_ms)
        #: The journal has neither the leader's uncommitted rows, nor the progress of a backfill.
        is_shared = keyspace.recent is not None and state.cursor is None
        self._shared = SharedListing(reader, index, self._base) if is_shared else None
        #: The number of keys that this query has listed, and the memory that it holds for them.
        self._listed_count = 0
        self._held_bytes = 0
        #: True if the outdated keys are too many to hold, so that the listing is empty.
        self._has_overflowed = False
        #: The part of `Listing.reduced` that may match this query.
        self._reduced = Numbers()
        #: False if `ignored` may lack documents, so that each match has to be checked with `has`.
        self.is_complete = False

    def _check_due_expiries(self) -> None:
        reader = self._reader
        clock_ms = reader.keyspace.clock_ms
        first_ms = max(reader.now_ms + 1, self._summary.expiry_floor_ms)
        if first_ms > clock_ms:
            return
        for table in (layout.EXPIRES, layout.FIELDS):
            due = reader.keyspace.rows.scan(*rows.expiry_range(table, reader.physical_db, first_ms, clock_ms))
            for count, (row_key, _) in enumerate(due):
                key = layout.expiry_of(row_key)[2]
                is_covered = key.startswith(self._index.prefixes) and not self.is_hidden(key)
                if count == _DUE_KEYS_MAX or (is_covered and not reader.keyspace.holds(key)):
                    raise ExpiryPending

    def release(self) -> None:
        self._listing = Listing(self._listing.log_index, self._listing.now_ms)
        self._reduced = Numbers()
        self._shared = None

    # -- single keys ------------------------------------------------------------------------

    def has(self, key: bytes) -> bool:
        """True if the index is outdated for `key`, which has a document."""
        if self.is_hidden(key) or (row := self._reader.key_row(key)) is None or self._is_stale(key):
            return True
        return self._is_past(layout.unpack_value(row)[1]) or self._has_expired_field(row)

    def is_hidden(self, key: bytes) -> bool:
        return self._ownership is not None and not self._ownership.has_slot(slot_of(key))

    def _is_stale(self, key: bytes) -> bool:
        if not self._summary.stale_count:
            return False
        return self._reader.get(rows.stale_row(layout.key_row(self._reader.physical_db, key))) is not None

    def _is_past(self, expires_ms: int) -> bool:
        return 0 < expires_ms <= self._reader.now_ms

    def _has_expired_field(self, row: bytes) -> bool:
        return self._is_past(first_expiry_of(row[0], row[layout.VALUE_OFFSET :]))

    def _is_reached(self, key: bytes) -> bool:
        """True if the index covers `key`, and no backfill has yet to reach it."""
        cursor = self._state.cursor
        return key.startswith(self._index.prefixes) and (
            not cursor or layout.key_row(self._reader.physical_db, key) < cursor
        )

    def _is_gone(self, key: bytes, row: bytes) -> bool:
        """True if the key with this `row` is certain to match no query."""
        kind, expires_ms, _ = layout.unpack_value(row)
        if kind != self._index.kind or self._is_past(expires_ms):
            return True
        value = row[layout.VALUE_OFFSET :]
        if not self._has_expired_field(row) or paged_bytes_of(kind, value):
            return False
        self._reader.work_us += 10
        return not Hash(self._reader.keyspace, key, value=value, now_ms=self._reader.now_ms)

    def _examine(self, key: bytes) -> None:
        """Make the listing right for `key`."""
        reader = self._reader
        listing = self._listing
        row = reader.key_row(key)
        number = reader.get(self._base + rows.KEY + key)
        reader.work_us += 8
        is_gone = row is None or self._is_gone(key, row)
        is_changed = not is_gone and self._is_stale(key)
        is_reduced = row is not None and not (is_gone or is_changed) and self._has_expired_field(row)
        listing.put_unnumbered(key, not number and (is_changed or is_reduced))
        if not number:
            return
        is_ignored = is_gone or is_changed or is_reduced
        listing.put(number, is_ignored=is_ignored, is_changed=is_changed, is_reduced=is_reduced)
        if listing.run_bounds and not is_ignored:
            document = decode_document(self._document_row(number))
            postings = postings_of(self._index, document, number, has_words=False)
            reader.work_us += len(postings)
            for row_key in (rows.DOCUMENT + number, *postings):
                listing.split_run(self._base + row_key)

    def _exclude(self, key: bytes) -> None:
        """List a `key` that has expired or is hidden."""
        self._reader.work_us += 6
        if number := self._reader.get(self._base + rows.KEY + key):
            self._listing.put(number, is_ignored=True)

    def _document_row(self, number: bytes) -> bytes:
        row = self._reader.get(self._base + rows.DOCUMENT + number)
        assert row is not None, "a listing refers to a missing document"
        self._reader.work_us += 7 + len(row) / 2000
        return row

    # -- listing ----------------------------------------------------------------------------

    def find(self, candidates_count: float) -> Steps[None]:
        """List the outdated keys, as far as that is cheaper than examining `candidates_count` matches."""
        # Even a query for all documents must not list a backlog of keys that its index does not have.
        count_max = _FEW_COUNT + min(candidates_count, self._state.documents_count)
        if not (yield from self._maybe_continue(count_max)):
            yield from self._list(self._stale_keys(), self._examine)
        yield from self._list(self._unlisted_keys(layout.FIELDS), self._examine)
        self.is_complete = yield from self._list(
            self._unlisted_keys(layout.EXPIRES), self._exclude, count_max
        )
        listing = self._listing
        if self._shared is not None and not self._has_overflowed:
            has_backlog = self._listed_count + len(listing.ignored) + len(listing.unnumbered) > _FEW_COUNT
            if has_backlog or self._has_rows_to_skip():
                self._shared.offer(listing)
            else:
                self._shared.discard()
        if self._ownership is not None and (hidden := hidden_slots(self._summary, self._ownership)):
            self._listing = listing.copy(listing.log_index, listing.now_ms)
            self._shared = None
            ranges = key_rows(self._reader.physical_db, hidden)
            keys = (layout.key_of(row_key) for each in ranges for row_key in self._row_keys(*each))
            self.is_complete &= yield from self._list(keys, self._exclude, count_max)
        self._reduced = self._listing.reduced

    def _has_rows_to_skip(self) -> bool:
        """True if a new listing would have to pass many keys, which may belong to no index."""
        reader = self._reader
        if self._summary.stale_count > _FEW_COUNT:
            return True
        if self._shared is None or self._shared.listing is None:
            return False
        ranges = map(self._expired_range, (layout.EXPIRES, layout.FIELDS))
        return any(len(next(reader.batches(*each, _FEW_COUNT + 1))) > _FEW_COUNT for each in ranges)

    def _maybe_continue(self, count_max: float) -> Steps[bool]:
        """Update the cached listing. Return False if none is cached, or if rebuilding it is cheaper."""
        if self._shared is None or (cached := self._shared.listing) is None:
            return False
        changes = self._shared.changes
        cost = sum([len(each.keys) + len(each.removed) / NUMBER_BYTES / _NUMBERS_PER_KEY for each in changes])
        if cost > count_max + self._summary.stale_count + len(cached.reduced):
            return False
        self._listing = cached.copy(self._listing.log_index, self._listing.now_ms)
        for number in _removed_in(changes):
            self._listing.put(number, is_ignored=False)
            self._reader.work_us += 1
            if self._reader.is_due:
                yield self._reader.pause()
        yield from self._list(chain.from_iterable([each.keys for each in changes]), self._examine)
        return True

    def _list(
        self, keys: Iterable[bytes], add: Callable[[bytes], None], count_max: float | None = None
    ) -> Steps[bool]:
        """Pass the covered `keys` to `add`. Return False if it stopped at `count_max`, or lacks memory."""
        reader = self._reader
        if not self._maybe_hold():
            return False
        for count, key in enumerate(keys):
            if count_max is not None and count >= count_max:
                return False
            self._listed_count += 1
            if self._listed_count == _FEW_COUNT + 1 and self._shared is not None:
                self._shared.start_journal()
            if self._is_reached(key):
                add(key)
                if not self._maybe_hold():
                    return False
            if reader.is_due:
                yield reader.pause()
        return True

    def _maybe_hold(self) -> bool:
        """Account for the listing's memory. Above the limit, discard the listing and return False."""
        listing = self._listing
        size_bytes = listing.size_bytes
        if size_bytes > self._reader.keyspace.reply_bytes_max // 4:
            self._has_overflowed = True
            self._listing = Listing(listing.log_index, listing.now_ms)
            size_bytes = 0
        self._reader.hold(size_bytes - self._held_bytes)
        self._held_bytes = size_bytes
        return not self._has_overflowed

    def _row_keys(self, first: bytes, end: bytes) -> Iterator[bytes]:
        if first < end:
            for batch in self._reader.batches(first, end):
                yield from [row_key for row_key, _ in batch]

    def _stale_keys(self) -> Iterator[bytes]:
        if self._summary.stale_count:
            for row_key in self._row_keys(*rows.range_of(rows.stale_keys(self._reader.physical_db))):
                yield layout.key_of(rows.key_row_of(row_key))

    def _expired_range(self, table: int) -> rows.Range:
        now_ms = self._reader.now_ms
        first_ms = min(self._summary.expiry_floor_ms, now_ms + 1)
        return rows.expiry_range(table, self._reader.physical_db, first_ms, now_ms)

    def _unlisted_keys(self, table: int) -> Iterator[bytes]:
        """Yield the next keys of an expiry table. A later query resumes with the last of them."""
        listed_until = self._listing.listed_until
        first, end = self._expired_range(table)
        for row_key in self._row_keys(max(first, listed_until[table]), end):
            listed_until[table] = row_key
            yield layout.expiry_of(row_key)[2]
        listed_until[table] = end

    # -- results of `find` ------------------------------------------------------------------

    @property
    def ignored(self) -> Numbers:
        """The documents whose rows must not be used."""
        return self._listing.ignored

    @property
    def direct_count(self) -> int:
        """The most keys that `direct_keys` yields, if the listing is complete."""
        return len(self._listing.changed) + len(self._reduced) + len(self._listing.unnumbered)

    def narrow(self, candidates: Candidates, condition: Condition) -> Steps[None]:
        """Remove the ignored documents from the `candidates` of `condition`."""
        ignored = self.ignored
        if not ignored:
            return
        numbers = candidates.numbers
        fewer: Iterable[bytes] = ignored if len(ignored) < len(numbers) else list(numbers)
        # Without a negation, a document does not become a candidate by losing fields.
        must_be_candidate = bool(self._reduced) and not (candidates.is_inverted or _has_negation(condition))
        reduced = Numbers()
        for batch in batched(fewer, _STEP_NUMBERS_COUNT, strict=False):
            found = [number for number in batch if number in numbers and number in ignored]
            numbers.difference_update(found)
            if must_be_candidate:
                for number in found:
                    reduced.put(number, number in self._reduced)
            self._reader.work_us += len(batch)
            if self._reader.is_due:
                yield self._reader.pause()
        if must_be_candidate:
            self._reduced = reduced
        candidates.leave_out(ignored)

    def direct_keys(self) -> Iterator[bytes | None]:
        """Yield each outdated key that may match, once. The caller may pause at each item, also at None."""
        if self._has_overflowed:
            for key in self._stale_keys():
                yield key if self._is_reached(key) else None
            for row_key in self._row_keys(*self._expired_range(layout.FIELDS)):
                key = layout.expiry_of(row_key)[2]
                yield key if self._is_reached(key) and not self._is_stale(key) else None
            return
        for number in chain(self._listing.changed, self._reduced):
            yield decode_document(self._document_row(number)).key
        yield from sorted(self._listing.unnumbered)

    def skipping(
        self,
        read: Callable[[bytes, bytes], Iterator[Rows]],
        first: bytes,
        end: bytes,
        is_inverted: bool = False,
    ) -> Iterator[Rows]:
        """Like `read(first, end)`, but it may leave out rows of ignored documents; see `Listing.run_bounds`.

        Each row key ends with a document number, whose bits may be inverted.
        """
        listing = self._listing
        table = rows.INVERTED if is_inverted else None
        bounds = listing.run_bounds
        while first < end:
            at = bisect_right(bounds, first)
            stop = min(bounds[at], end) if at < len(bounds) else end
            for batch in () if at % 2 else read(first, stop):
                numbers = (row_key[-NUMBER_BYTES:].translate(table) for row_key, _ in batch)
                count = len(list(takewhile(listing.ignored.__contains__, numbers)))
                self._reader.work_us += count / 2
                if count >= _RUN_COUNT_MIN:
                    listing.add_run(first, batch[count - 1][0] + b"\0")
                first = batch[-1][0] + b"\0" if batch else first
                yield batch[max(0, count - 1) :]  # one row remains, at which the caller may pause
            first = stop


def _removed_in(changes: list[Changes]) -> Iterator[bytes]:
    for each in changes:
        for at in range(0, len(each.removed), NUMBER_BYTES):
            yield each.removed[at : at + NUMBER_BYTES]


def _has_negation(condition: Condition) -> bool:
    is_negation = condition.excluded is not None and condition.excluded is not NOTHING
    return is_negation or any(map(_has_negation, condition.children))
