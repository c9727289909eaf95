"""Verifies the rows of search indexes for `raftkv check`, by extracting each indexed key again.

Each document must have exactly the rows that its key yields. Other rows are only counted: if an index has
more bytes than its documents account for, it has a stray row.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress

from msgspec import DecodeError

from raftkv.engine.storage.overlay import WriteBatch
from raftkv.engine.storage.row_store import RowReader, RowStoreFailure
from raftkv.server.core.keyspace import layout
from raftkv.server.core.keyspace.cache import RecordCache
from raftkv.server.core.keyspace.databases import DATABASE_COUNT
from raftkv.server.core.keyspace.keyspace import Keyspace
from raftkv.server.core.keyspace.ownership import Ownership, decode_ranges
from raftkv.server.core.keyspace.pages import first_expiry_of
from raftkv.server.core.resp.replies import CommandError
from raftkv.server.search import rows
from raftkv.server.search.documents import (
    DocumentTooLarge,
    Unindexable,
    decode_document,
    extract,
    has_old_text,
    length_of,
    postings_of,
)
from raftkv.server.search.drops import decode_drop
from raftkv.server.search.schema import Index, decode_index

_BASE_BYTES = len(rows.base_of(0, 0))


class IndexCheck:
    """Checks the table of indexes. Pass every key to `check_key`, every row of the table to `check_row`."""

    def __init__(self, stored: RowReader) -> None:
        self._stored = stored
        self._ownership: Ownership | None = None
        if (owned := stored.get(layout.OWNED_SLOTS_ROW)) is not None:
            with suppress(DecodeError):  # the check of the slot table reports it
                self._ownership = Ownership(
                    decode_ranges(owned), (stored.get(layout.db_map_row(0)) or b"\0")[0]
                )
        self._keyspace: Keyspace | None = None
        #: The indexes whose definition and state can be decoded, by physical database and base.
        self._indexes: dict[int, dict[bytes, tuple[Index, rows.State]]] = {}
        self._summaries: dict[int, rows.Summary] = {}
        self._stale_counts: Counter[int] = Counter()
        self._waiting_counts: Counter[int] = Counter()
        #: By base: the counters that the index's key rows imply, and the size of the rows that it has.
        self._implied: dict[bytes, rows.State] = {}
        self._found_bytes: Counter[bytes] = Counter()
        for physical_db in range(DATABASE_COUNT):
            for row_key, row in stored.scan(*rows.range_of(rows.definitions(physical_db))):
                try:
                    index = decode_index(row)
                    base = rows.base_of(physical_db, index.id)
                    state = rows.decode_state(stored.get(base + rows.STATE) or b"")
                    summary = rows.decode_summary(stored.get(rows.summary_row(physical_db)) or b"")
                except DecodeError, OverflowError:
                    continue  # `check_row` reports it
                if row_key[3:] == index.name and index.id <= summary.last_id:
                    self._indexes.setdefault(physical_db, {})[base] = index, state
                    self._summaries[physical_db] = summary
                    self._implied[base] = rows.State()

    def size_of(self, physical_db: int) -> int:
        """Return the bytes that the indexes of a database add to its size."""
        return sum(state.size_bytes for _, state in self._indexes.get(physical_db, {}).values())

    def check_key(self, row_key: bytes, row: bytes) -> str:
        """Describe how the indexes fail to reflect a key whose value is intact, or return ""."""
        physical_db = row_key[1]
        covering = [each for each in self._indexes.get(physical_db, {}).items() if each[1][0].covers(row_key)]
        for base, (index, state) in covering:
            if row[0] != index.kind:
                continue
            times_ms = layout.unpack_value(row)[1], first_expiry_of(row[0], row[layout.VALUE_OFFSET :])
            if any(0 < each < self._summaries[physical_db].expiry_floor_ms for each in times_ms):
                return "expires before the expiry floor of its search indexes"
            if self._is_hidden(row_key):  # its pages may be missing
                stored_slots = self._summaries[physical_db].stored_slots
                slot = int.from_bytes(row_key[2:4])
                is_listed = stored_slots is None or any(first <= slot < end for first, end in stored_slots)
                return "" if is_listed else "is in a slot that its search indexes do not hide"
            is_due = state.cursor is None or row_key < state.cursor
            is_missing = is_due and self._stored.get(base + rows.KEY + layout.key_of(row_key)) is None
            try:
                if (
                    is_missing
                    and not self._is_stale(row_key)
                    and self._rows_of(index, row_key, b"") is not None
                ):
                    return f"missing from search index {index.id}"
            except MemoryError, RowStoreFailure:
                raise
            except Exception as failure:  # noqa: BLE001 - the indexer left out the key because of this bug
                return f"cannot be added to search index {index.id}: {type(failure).__name__}"
        return ""

    def check_row(self, row_key: bytes, row: bytes) -> str:
        """Describe what is wrong with a row of the table of indexes, or return ""."""
        physical_db = row_key[1] if len(row_key) > 2 else 0
        indexes = self._indexes.get(physical_db, {})
        names = [index.name for index, _ in indexes.values()] if row_key[2:3] < b"\x02" else []
        if row_key.startswith(rows.definitions(physical_db)):
            return "" if row_key[3:] in names else "invalid search index definition or state"
        if row_key.startswith(rows.aliases(physical_db)):
            return "" if row in names else "alias of a missing search index"
        if row_key.startswith(rows.drops(physical_db)):
            return self._check_drop(row_key, row)
        if indexes and row_key == rows.summary_row(physical_db):
            return ""
        if indexes and row_key.startswith(rows.stale_keys(physical_db)):
            self._stale_counts[physical_db] += 1
            self._waiting_counts[physical_db] += row == self._summaries[physical_db].waiting_mark
            return ""
        base = row_key[:_BASE_BYTES]
        if base not in indexes:
            return "belongs to no search index"
        if row_key != base + rows.STATE:
            self._found_bytes[base] += len(row_key) + len(row)
        kind = row_key[_BASE_BYTES : _BASE_BYTES + 1]
        try:
            if kind == rows.KEY:
                return self._check_document(base, row_key[_BASE_BYTES + 1 :], row)
            if kind == rows.LENGTHS:
                return self._check_lengths(base, row_key, row)
        except DecodeError, CommandError, TypeError, ValueError, IndexError, AssertionError:
            return "search index document or its key cannot be decoded"
        return self._check_block(base, row_key, row) if kind == rows.BLOCK else ""

    def _check_drop(self, row_key: bytes, row: bytes) -> str:
        physical_db = row_key[1]
        try:
            drop = decode_drop(row)
            is_valid = row_key == rows.drop_row(physical_db, drop.index.id)
        except DecodeError, OverflowError:
            is_valid = False
        if not is_valid:
            return "invalid record of a dropped search index"
        has_index = rows.base_of(physical_db, drop.index.id) in self._indexes.get(physical_db, {})
        return "" if drop.ended_ms or has_index else "drop of a missing search index"

    def _check_document(self, base: bytes, key: bytes, number: bytes) -> str:
        index, state = self._indexes[base[1]][base]
        implied = self._implied[base]
        get = self._stored.get
        row_key = layout.key_row(base[1], key)
        if not index.covers(row_key) or (state.cursor is not None and row_key >= state.cursor):
            return "the search index does not cover this key"
        if int.from_bytes(number) > state.last_number:
            return "document number was never assigned"
        found = {rows.KEY + key: number}
        may_be_old = state.upgrade_cursor is not None and key >= state.upgrade_cursor
        is_old = may_be_old
        if number == rows.TOO_LARGE:
            implied.too_large_count += 1
        else:
            found[rows.DOCUMENT + number] = row = get(base + rows.DOCUMENT + number) or b""
            document = decode_document(row)
            implied.documents_count += 1
            implied.words_count += document.words_count
            is_old = has_old_text(index, document)
            if is_old and not (may_be_old or self._is_stale(row_key)):
                return "the upgrade of the search index has skipped this document"
            postings = postings_of(index, document, number)
            if any(get(base + posting) != content for posting, content in postings.items()):
                return "document lacks a posting"
            implied.size_bytes += rows.size_of(base, postings)
            group, at = rows.place_of_length(number)
            if rows.lengths_in(get(base + rows.lengths_row(group)))[at] != length_of(index, document):
                return "search index has a wrong length for this document"
            for field in index.vector_fields:
                vector_row = rows.vector_row(field.number, number)
                if document.values[field.number] is not None and (data := get(base + vector_row)):
                    found[vector_row] = data
                    if get(base + rows.block_row(field.number, number)) is None:
                        return "vector has no block"
        implied.size_bytes += rows.size_of(base, found)
        may_differ = self._is_stale(row_key) or self._is_hidden(row_key)
        is_right = may_differ or found == self._rows_of(index, row_key, number, is_upgraded=not is_old)
        return "" if is_right else "search index document does not match its key"

    def _check_lengths(self, base: bytes, row_key: bytes, row: bytes) -> str:
        """`_check_document` compares the lengths of the documents that exist."""
        self._implied[base].size_bytes += len(row_key) + len(row)
        group = int.from_bytes(row_key[-rows.NUMBER_BYTES :])
        lengths = rows.lengths_in(row)
        is_valid_key = row_key == base + rows.lengths_row(group)
        is_assigned = group * rows.GROUP_COUNT <= self._indexes[base[1]][base][1].last_number
        if not (is_valid_key and is_assigned and len(lengths) == rows.GROUP_COUNT and any(lengths)):
            return "invalid list of document lengths"
        for number, length in enumerate(lengths, group * rows.GROUP_COUNT):
            if length and self._stored.get(base + rows.DOCUMENT + number.to_bytes(rows.NUMBER_BYTES)) is None:
                return "search index has the length of a missing document"
        return ""

    def _check_block(self, base: bytes, row_key: bytes, row: bytes) -> str:
        self._implied[base].size_bytes += len(row_key) + len(row)
        prefix = base + rows.VECTOR + row_key[_BASE_BYTES + 1 : -rows.NUMBER_BYTES]
        first = row_key[-rows.NUMBER_BYTES :]
        end = min(int.from_bytes(first) + rows.BLOCK_COUNT, (1 << 48) - 1).to_bytes(rows.NUMBER_BYTES)
        count = sum(1 for _ in self._stored.scan(prefix + first, prefix + end))
        if (len(row) - 4 - rows.STAMP_BYTES) % (2 + rows.STAMP_BYTES):
            return "block has an invalid list of changes"
        return "" if count and row[:4] == count.to_bytes(4) else f"block has {count} vectors, not its count"

    def _is_hidden(self, row_key: bytes) -> bool:
        return self._ownership is not None and self._ownership.hides(row_key)

    def _is_stale(self, row_key: bytes) -> bool:
        return self._stored.get(rows.stale_row(row_key)) is not None

    def _rows_of(
        self, index: Index, row_key: bytes, number: bytes, *, is_upgraded: bool = True
    ) -> dict[bytes, bytes] | None:
        """Return the key, document and vector rows that a key should have. None if it is not indexed."""
        if (row := self._stored.get(row_key)) is None:
            return None
        if self._keyspace is None:
            self._keyspace = Keyspace(WriteBatch(self._stored), RecordCache(0))
        key = layout.key_of(row_key)
        get = self._stored.get
        try:
            with self._keyspace.reading_pages(
                lambda page_key: get(layout.page_row_key(row_key[1], page_key))
            ):
                extracted = extract(self._keyspace, index, key, row, now_ms=0, is_upgraded=is_upgraded)
        except Unindexable:
            return None
        except DocumentTooLarge:
            return {rows.KEY + key: rows.TOO_LARGE}
        if extracted is None:
            return None
        document, vectors = extracted
        vector_rows = {rows.vector_row(field, number): data for field, data in vectors.items()}
        return {rows.KEY + key: number, rows.DOCUMENT + number: rows.encode(document), **vector_rows}

    def compare_counters(self) -> Iterator[str]:
        """After all rows were checked, describe each counter that does not match them."""
        for physical_db, indexes in self._indexes.items():
            found_count = self._stale_counts[physical_db]
            if found_count != (stale_count := self._summaries[physical_db].stale_count):
                yield (
                    f"physical database {physical_db} has {found_count} stale keys,"
                    f" but its counter is {stale_count}"
                )
            if self._waiting_counts[physical_db] != self._summaries[physical_db].waiting_count:
                yield f"physical database {physical_db} has a wrong count of waiting stale keys"
            for base, (index, state) in indexes.items():
                implied = self._implied[base]
                name = f"search index {index.id} of physical database {physical_db}"
                if (found_bytes := self._found_bytes[base]) != implied.size_bytes:
                    yield f"{name} has {found_bytes} bytes, but its documents have {implied.size_bytes}"
                for counter in ("documents_count", "words_count", "size_bytes", "too_large_count"):
                    if (found := getattr(implied, counter)) != (stored := getattr(state, counter)):
                        yield f"{name} has the {counter} {found}, but its counter is {stored}"
