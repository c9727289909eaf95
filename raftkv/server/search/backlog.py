"""What a node remembers about the outdated documents of an index, so that its queries share one listing.

After a mass expiry or deletion, background work needs a while to remove the documents. A `Listing` has their
numbers as of one log index, one bit for each. The node caches the latest one, and keeps a journal of the rows
that are stored afterward. The next query copies the listing, and examines only the keys in that journal.
"""

from bisect import bisect_right
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from raftkv.engine.storage.overlay import Puts
from raftkv.server.core.keyspace import layout
from raftkv.server.core.keyspace.ownership import Ownership
from raftkv.server.core.keyspace.recent import RecentKeys
from raftkv.server.search import rows
from raftkv.server.search.reader import Reader
from raftkv.server.search.schema import Index

#: The memory of an entry of a dict or list, besides the text of its key.
_ENTRY_BYTES: Final = 160
#: A listing forgets its runs rather than have more bounds than this.
_BOUNDS_MAX: Final = 1000


class Numbers:
    """A compact set of document numbers."""

    __slots__ = ("_count", "_masks")

    def __init__(self) -> None:
        #: For all bytes of a number but the last: a bit for each value of the last byte.
        self._masks: dict[bytes, int] = {}
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __contains__(self, number: bytes) -> bool:
        return self._masks.get(number[:-1], 0) >> number[-1] & 1 == 1

    def __iter__(self) -> Iterator[bytes]:
        for head, mask in sorted(self._masks.items()):
            rest = mask
            while rest:
                yield head + ((rest & -rest).bit_length() - 1).to_bytes()
                rest &= rest - 1

    @property
    def size_bytes(self) -> int:
        return len(self._masks) * _ENTRY_BYTES

    def put(self, number: bytes, is_member: bool) -> None:
        """Add or remove `number`."""
        if is_member != (number in self):
            head = number[:-1]
            self._count += 1 if is_member else -1
            if mask := self._masks.pop(head, 0) ^ 1 << number[-1]:
                self._masks[head] = mask

    def copy(self) -> Numbers:
        copied = Numbers()
        copied._masks = self._masks.copy()
        copied._count = self._count
        return copied


@dataclass(slots=True)
class Listing:
    """Outdated documents of one index. It is exact for the rows at `log_index`, at the time `now_ms`."""

    log_index: int
    now_ms: int
    #: It includes all stale keys, and those of the rows of the two expiry tables before these row keys.
    listed_until: dict[int, bytes] = field(default_factory=lambda: {layout.EXPIRES: b"", layout.FIELDS: b""})
    #: All listed documents. Each of them exists in the index.
    ignored: Numbers = field(default_factory=Numbers)
    #: Those whose keys may still match: because the key is stale, or has lost only some of its fields.
    changed: Numbers = field(default_factory=Numbers)
    reduced: Numbers = field(default_factory=Numbers)
    #: The keys that may match, and have no document. Some may have been deleted since.
    unnumbered: set[bytes] = field(default_factory=set)
    unnumbered_bytes: int = 0
    #: The sorted bounds of *runs*, [first, end) each: ranges of document, order or number posting rows that
    #: all belong to ignored documents. The oldest documents often expire together, and sort together too.
    run_bounds: list[bytes] = field(default_factory=list)

    @property
    def size_bytes(self) -> int:
        numbers_bytes = self.ignored.size_bytes + self.changed.size_bytes + self.reduced.size_bytes
        return numbers_bytes + self.unnumbered_bytes

    def copy(self, log_index: int, now_ms: int) -> Listing:
        return replace(
            self,
            log_index=log_index,
            now_ms=now_ms,
            listed_until=self.listed_until.copy(),
            ignored=self.ignored.copy(),
            changed=self.changed.copy(),
            reduced=self.reduced.copy(),
            unnumbered=self.unnumbered.copy(),
            run_bounds=self.run_bounds.copy(),
        )

    def put(
        self, number: bytes, *, is_ignored: bool, is_changed: bool = False, is_reduced: bool = False
    ) -> None:
        self.ignored.put(number, is_ignored)
        if is_changed or is_reduced or self.changed or self.reduced:
            self.changed.put(number, is_changed)
            self.reduced.put(number, is_reduced)

    def put_unnumbered(self, key: bytes, is_member: bool) -> None:
        if is_member != (key in self.unnumbered):
            self.unnumbered ^= {key}
            self.unnumbered_bytes += (len(key) + _ENTRY_BYTES) * (1 if is_member else -1)

    def add_run(self, first: bytes, end: bytes) -> None:
        """Note a run that overlaps no other."""
        bounds = self.run_bounds
        at = bisect_right(bounds, first)
        if at and bounds[at - 1] == first:
            bounds[at - 1] = end
        elif len(bounds) < _BOUNDS_MAX:
            bounds[at:at] = first, end

    def split_run(self, row_key: bytes) -> None:
        """Note that the row `row_key` belongs to a document that is not ignored."""
        bounds = self.run_bounds
        if (at := bisect_right(bounds, row_key)) % 2:
            bounds[at:at] = row_key, row_key + b"\0"
            if len(bounds) > _BOUNDS_MAX:
                bounds.clear()


@dataclass(frozen=True, slots=True)
class Changes:
    """The changes in one write batch that affect a listing."""

    keys: list[bytes]
    #: The numbers of the removed documents, concatenated.
    removed: bytes


class SharedListing:
    """One query's access to the cached listing of an index."""

    def __init__(self, reader: Reader, index: Index, base: bytes) -> None:
        """Call this before the first pause, and only for a query of the stored rows."""
        keyspace = reader.keyspace
        self._keyspace = keyspace
        self._index = index
        self._base = base
        #: An earlier listing, if all `changes` between it and the query are known.
        self.listing: Listing | None = None
        self.changes: list[Changes] = []
        if (journal := keyspace.journals.get(base)) is None or (cached := self._cached()) is None:
            return
        stored = journal.after(cached.log_index, keyspace.index, keyspace.now_ms)
        if stored is None or cached.now_ms > reader.now_ms:
            keyspace.cache.derived.drop(base)
        else:
            self.listing = cached
            self.changes = [Changes(items[1:], items[0]) for _, items in stored]

    def _cached(self) -> Listing | None:
        cached: Listing | None = self._keyspace.cache.derived.get(self._base, b"", self._keyspace.clock_ms)
        return cached

    def start_journal(self) -> None:
        """Record the changes from now on. Only a listing of this or a later moment can be continued."""
        keyspace = self._keyspace
        if self._base not in keyspace.journals:
            keyspace.journals[self._base] = RecentKeys(partial(_changes_in, self._index, self._base))
        keyspace.journals[self._base].after(keyspace.index, keyspace.index, keyspace.now_ms)

    def offer(self, listing: Listing) -> None:
        """Cache `listing`, unless another query has come further. Only its runs may change afterward."""
        cached = self._cached()
        if cached is None or cached.listed_until[layout.EXPIRES] <= listing.listed_until[layout.EXPIRES]:
            size_bytes = listing.size_bytes + _BOUNDS_MAX * _ENTRY_BYTES // 2
            self._keyspace.cache.derived.offer(self._base, b"", listing, size_bytes, self._keyspace.clock_ms)

    def discard(self) -> None:
        """Stop the journal and free the listing, because the backlog is gone."""
        if self._keyspace.journals.pop(self._base, None) is not None:
            self._keyspace.cache.derived.drop(self._base)


def _changes_in(index: Index, base: bytes, puts: Puts, _ownership: Ownership | None) -> list[bytes] | None:
    """Return `Changes.removed` and `Changes.keys` for the stored `puts`. None if the index may be another.

    A deleted key needs no entry: either its document is removed, or it is marked as stale.
    """
    physical_db = base[1]
    prefixes = (
        key_prefix := layout.db_range(layout.KEYS, physical_db)[0],
        stale_prefix := rows.stale_keys(physical_db),
        number_prefix := base + rows.KEY,
        document_prefix := base + rows.DOCUMENT,
        rows.definitions(physical_db),
    )
    removed = []
    keys = []
    for row_key in [each for each in puts if each.startswith(prefixes)]:
        is_deleted = puts[row_key] is None
        if row_key.startswith(document_prefix):
            if is_deleted:
                removed.append(row_key.removeprefix(document_prefix))
        elif row_key.startswith(stale_prefix):
            keys.append(layout.key_of(rows.key_row_of(row_key)))
        elif row_key.startswith(key_prefix):
            if not is_deleted:
                keys.append(layout.key_of(row_key))
        elif row_key.startswith(number_prefix):
            if not is_deleted:
                keys.append(row_key.removeprefix(number_prefix))
        else:
            return None
    keys = [key for key in dict.fromkeys(keys) if key.startswith(index.prefixes)]
    return [b"".join(removed), *keys] if removed or keys else []
