"""Hashes, sets, sorted sets and lists, as command handlers see them. Small and large ones look the same.

A handler opens a collection, reads and changes it, and calls `save` once if Redis would signal a change:

    members = Set(keyspace, key)        # empty if the key does not exist
    if members.add(b"a"):
        members.save()                  # sets the key's version, or deletes the key if it is empty

Most methods read only a few pages. Those that need more are generators, which yield in between.
"""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from hashlib import blake2b, shake_128
from itertools import chain, islice, repeat
from operator import itemgetter
from typing import Any, ClassVar, Final, Generic, TypeVar

from raftkv.keyspace import rows
from raftkv.keyspace.cache import Record
from raftkv.keyspace.errors import WrongType
from raftkv.keyspace.keyspace import KEEP_EXPIRY, ROW_WORK, Keyspace
from raftkv.keyspace.pages import (
    HASHTABLE,
    INTSET,
    LARGE,
    LISTPACK,
    QUICKLIST,
    SKIPLIST,
    Head,
    Node,
    children_of,
    head_of,
    new_id,
    pack,
    page_row,
    unpack_node,
)
from raftkv.keyspace.patches import pop_member, put_element, remove_scored, toggle_entry
from raftkv.keyspace.tree import (
    BY_BYTES,
    BY_HASH,
    BY_POSITION,
    SMALL_BYTES_MAX,
    SMALL_COUNT_MAX,
    Order,
    Tree,
    TreeRows,
    hash_of,
)
from raftkv.resp.integers import parse_integer

#: Redis's default limits of its compact encodings.
LISTPACK_ELEMENT_BYTES_MAX: Final = 64
_LISTPACK_MEMBERS_MAX: Final = 128
_LISTPACK_FIELDS_MAX: Final = 512
_LISTPACK_LIST_BYTES_MAX: Final = 8192
_INTSET_MEMBERS_MAX: Final = 512

#: Elements that are sorted at once, which takes 20 ms. It determines rows, so a change needs a new level.
_SORTED_AT_ONCE: Final = 16_384

#: Fewer elements than this are not worth a `Tree.patch`. Another value needs a new level.
_PATCHED_MIN: Final = 4

_V = TypeVar("_V")
#: For each element its hash, and the argument of `put_element`.
_Changes = list[tuple[int, tuple[bytes, Any, bool]]]


class Collection:
    """The value of one key, opened for one command."""

    __slots__ = ("_encoding", "_key", "_keyspace", "tree")

    KIND: ClassVar[int]
    _ORDER: ClassVar[Order] = BY_HASH
    #: The value of an empty collection.
    _EMPTY: ClassVar[bytes] = bytes((LISTPACK,)) + pack({})

    def __init__(self, keyspace: Keyspace, key: bytes, *, value: bytes | None = None) -> None:
        """Open a key. Raises WrongType, ReadsDueKey.

        A given `value` is used instead of the stored one. b"" stands for an empty collection.
        """
        self._keyspace, self._key = keyspace, key
        record = keyspace.find(key) if value is None else None
        if record is not None and record.kind != self.KIND:
            raise WrongType
        value = (value or self._EMPTY) if record is None else record.value
        keyspace.charge(ROW_WORK + len(value))
        self._encoding = value[0] & ~LARGE
        if value[0] & LARGE and (head := head_of(self.KIND, value)):
            self.tree = Tree(keyspace, self._ORDER, head.roots[0], TreeRows(keyspace, head))
        else:
            self.tree = Tree(keyspace, self._ORDER, value[1:], None)

    def __len__(self) -> int:
        return self.tree.count

    @classmethod
    def available(cls, keyspace: Keyspace, key: bytes) -> int:
        """Return how many elements a blocked client could pop from a key: 0 if it has another type."""
        try:
            return len(cls(keyspace, key))
        except WrongType:
            return 0

    def flush(self) -> None:
        """Bring the pages into the form that they have at the end of a command."""
        self.tree.flush()

    def save(self) -> None:
        """Write all changes. The collection must not be changed afterwards. Raises TooLarge."""
        tree, keyspace = self.tree, self._keyspace
        self.flush()
        if tree.rows is not None:
            tree.rows.save(self._key)
        if tree.root is None or tree.rows is None:
            value = b"%c%b" % (self._encoding, tree.row)
        else:
            tree.rows.head.roots = self._roots(tree.root)
            value = b"%c%b" % (self._encoding | LARGE, pack(tree.rows.head))
        # Set the key even if it is deleted next, so that bulk and single pops write the same `removals` row.
        keyspace.set_collection(self._key, self.KIND, value, KEEP_EXPIRY)
        if not tree.count:
            keyspace.delete(self._key)

    def _roots(self, root: Node) -> list[Node | bytes]:
        return [root]

    def size_bytes(self) -> int:
        """Return the size of all pages."""
        tree = self.tree
        tree.flush()
        return len(tree.row) if tree.root is None or tree.rows is None else tree.rows.head.size_bytes


class NamedElements(Collection, Generic[_V]):
    """A collection that finds its elements by name: the fields of a hash, or the members of a set."""

    __slots__ = ()

    def get(self, name: bytes) -> _V | None:
        tree = self.tree
        page: dict[bytes, _V] = tree.page if tree.root is None else tree.seek(hash_of(name))
        return page.get(name)

    def set(self, name: bytes, value: _V) -> bool:
        """Set an element's value. Return True if the element is new."""
        before = self.get(name)
        self.replace(name, before, value)
        return before is None

    def replace(self, name: bytes, before: _V | None, value: _V) -> None:
        """Set an element's value, right after `get` has returned `before` for it."""
        self.tree.page[name] = value
        self.tree.changed(before is None)

    def remove(self, name: bytes) -> _V | None:
        """Remove an element. Return its value, or None if it does not exist."""
        value = self.get(name)
        if value is not None:
            del self.tree.page[name]
            self.tree.changed(-1)
        return value

    def suits_patch(self, count: int) -> bool:
        """True if that many elements are best changed by `Tree.patch`, which reads a page for each.

        They must be a small part of the table, which must stay large and keep its encoding.
        """
        tree = self.tree
        return (
            _PATCHED_MIN <= count <= _SORTED_AT_ONCE
            and 4 * count <= tree.count - SMALL_COUNT_MAX
            and self._encoding in (HASHTABLE, SKIPLIST)
            and tree.rows is not None
            and tree.rows.head.longest_bytes <= SMALL_BYTES_MAX
        )

    def put_all(self, names: Sequence[bytes], values: Sequence[_V | None]) -> Iterator[None]:
        """Set elements, in steps. The value None removes one."""
        if self.suits_patch(len(names)):
            yield from self.patch(_by_hash(names, zip(names, values, repeat(self.KIND == rows.HASH))), [])
            return
        for position in by_page(names):
            name, value = names[position], values[position]
            if value is None:
                self.remove(name)
            elif (before := self.get(name)) != value or self.KIND == rows.HASH:
                self.replace(name, before, value)
            yield

    def patch(self, changes: _Changes, found: list[_V | None]) -> Iterator[None]:
        """Set or remove elements, if `suits_patch`. Fill `found` with their old values."""
        return self.tree.patch(put_element, changes, found)

    def settle(self) -> Iterable[None]:
        """Prepare `save` in steps, after many changes."""
        return ()

    def pages(self) -> Iterator[dict[bytes, _V]]:
        """Return all elements, page by page. A collection that was never large has Redis's order."""
        return self.tree.slices(0, len(self))

    def scan(self, cursor: int) -> tuple[dict[bytes, _V], int]:
        """Return the elements of one page from `cursor` on, and the next cursor, which is 0 at the end.

        A cursor is a hash. So it stays valid when pages are cut or joined, and on every node.
        """
        if self.tree.root is None or self._encoding in (LISTPACK, INTSET):  # Redis ignores the cursor too
            return dict(chain.from_iterable(page.items() for page in self.pages())), 0
        found = {name: value for name, value in self.tree.seek(cursor).items() if hash_of(name) >= cursor}
        return found, self.tree.next_separator() or 0

    def at(self, rank: int) -> tuple[bytes, _V]:
        """Return an element and its value, by its position in the pages."""
        page, position = self.tree.at(rank)
        name = next(islice(page, position, None))
        return name, page[name]

    def dice(self) -> Callable[[int], int]:
        """Return a function that draws a number below its argument. Writes draw the same on all replicas."""
        keyspace = self._keyspace
        # The version alone would be the same for all commands of an entry.
        seed = new_id(keyspace.rows, keyspace.version) if keyspace.is_applying else b"%d" % keyspace.draw()
        state = b"%b %d %b" % (seed, len(self), self._key)

        def draw(end: int) -> int:
            nonlocal state
            state = blake2b(state).digest()
            return int.from_bytes(state[:12]) % end

        return draw


def by_page(names: Sequence[bytes]) -> Iterable[int]:
    """Return the positions of `names` in an order that visits each page of a table only a few times.

    Equal names keep their order. Few names are not sorted, because small tables keep the order of insertion.
    """
    positions = range(len(names))
    if len(names) <= SMALL_COUNT_MAX:
        return positions
    parts = (positions[first : first + _SORTED_AT_ONCE] for first in positions[::_SORTED_AT_ONCE])
    return chain.from_iterable(sorted(part, key=lambda position: hash_of(names[position])) for part in parts)


def _by_hash(names: Sequence[bytes], arguments: Iterable[_V]) -> list[tuple[int, _V]]:
    """Return the hash of each name with its argument, sorted. Equal names keep their order."""
    return sorted(zip([hash_of(name) for name in names], arguments, strict=True), key=itemgetter(0))


class Hash(NamedElements[bytes]):
    """Fields with values."""

    __slots__ = ()
    KIND = rows.HASH

    def replace(self, name: bytes, before: bytes | None, value: bytes) -> None:
        NamedElements.replace(self, name, before, value)
        is_long = len(name) > LISTPACK_ELEMENT_BYTES_MAX or len(value) > LISTPACK_ELEMENT_BYTES_MAX
        if is_long or self.tree.count > _LISTPACK_FIELDS_MAX:
            self._encoding = HASHTABLE


class Set(NamedElements[bool]):
    """Members. The value of each is True, which is also its score of 1 in ZUNION."""

    __slots__ = ()
    KIND = rows.SET
    _EMPTY = bytes((INTSET,)) + pack({})

    def add(self, name: bytes) -> bool:
        """Add a member. Return True if it is new."""
        if is_new := self.get(name) is None:
            self.replace(name, None, True)
        return is_new

    def pop_at(self, rank: int) -> bytes:
        """Remove and return the member that `at` returns."""
        name, _ = self.at(rank)
        del self.tree.page[name]
        self.tree.changed(-1)
        return name

    def draw_each(self, count: int) -> list[int]:
        """Return the ranks that `count` separate SPOPs would draw, each with its own call of `dice`."""
        first = int.from_bytes(new_id(self._keyspace.rows, self._keyspace.version, count))
        ends = enumerate(range(len(self), len(self) - count, -1), first)
        return [
            int.from_bytes(blake2b(b"%b %d %b" % (seed.to_bytes(12), end, self._key)).digest()[:12]) % end
            for seed, end in ends
        ]

    def draw_distinct(self, count: int) -> Generator[None, None, list[int]]:
        """Return distinct random ranks, highest first, in steps. `count` must be far below the length."""
        draw, end, ranks = self.dice(), len(self), set[int]()
        while missing_count := min(count - len(ranks), 1024):
            noise = shake_128(b"%d" % draw(1 << 96)).digest(8 * missing_count)
            ranks.update([number % end for number in struct.unpack(f">{missing_count}Q", noise)])
            self._keyspace.work += len(noise)
            yield
        return sorted(ranks, reverse=True)

    def pop_each_at(self, ranks: list[int], popped: list[bytes]) -> Iterator[None]:
        """Do `pop_at` and `flush` for each rank, if `suits_patch`. Append the members to `popped`."""
        return self.tree.patch(pop_member, zip(ranks, repeat(None)), popped, by_rank=True)

    def pop_all_at(self, ranks: list[int]) -> Iterator[list[bytes]]:
        """Remove and yield the members of these ascending ranks, as counted before, page by page."""
        tree, done_count = self.tree, 0
        while done_count < len(ranks):
            page, position = tree.at(ranks[done_count] - done_count)
            first_rank, names = ranks[done_count] - position, list(page)
            end = bisect_left(ranks, first_rank + len(names), done_count)
            popped = [names[rank - first_rank] for rank in ranks[done_count:end]]
            for name in popped:
                del page[name]
            tree.changed(-len(popped))
            done_count = end
            yield popped

    def replace(self, name: bytes, before: bool | None, value: bool) -> None:
        tree = self.tree
        if self._encoding == INTSET and parse_integer(name) is None:
            self._encoding = LISTPACK
            if tree.count and tree.root is None:
                tree.page = dict.fromkeys(sorted(tree.page, key=int), True)
        NamedElements.replace(self, name, before, value)
        count_max = _INTSET_MEMBERS_MAX if self._encoding == INTSET else _LISTPACK_MEMBERS_MAX
        if len(name) > LISTPACK_ELEMENT_BYTES_MAX or tree.count > count_max:
            self._encoding = HASHTABLE

    def pages(self) -> Iterator[dict[bytes, bool]]:
        if self._encoding == INTSET:
            return iter([dict.fromkeys(sorted(chain.from_iterable(super().pages()), key=int), True)])
        return super().pages()


_DOUBLE: Final = struct.Struct(">d")
_INVERTED: Final = bytes(reversed(range(256)))
#: An entry of a sorted set is its score in this many bytes, followed by the member.
SCORE_BYTES: Final = 8


def entry_of(score: float, member: bytes = b"") -> bytes:
    """Return bytes that sort like (score, member): set the sign bit, or invert all bits if it is set."""
    return (_DOUBLE.pack(-abs(score)) if score >= 0 else _DOUBLE.pack(score).translate(_INVERTED)) + member


def score_of(entry: bytes) -> float:
    if entry[0] & 0x80:
        return -float(_DOUBLE.unpack_from(entry)[0])
    return float(_DOUBLE.unpack(entry[:SCORE_BYTES].translate(_INVERTED))[0])


class SortedSet(NamedElements[float]):
    """Members with scores. A large one has a second tree with its entries in order; see `entry_of`.

    Changes reach the second tree in `settle`, sorted. Call `flush` before reading by rank again.
    """

    __slots__ = ("_entries", "_toggled")
    KIND = rows.SORTED_SET

    def __init__(self, keyspace: Keyspace, key: bytes, *, value: bytes | None = None) -> None:
        Collection.__init__(self, keyspace, key, value=value)
        stored = self.tree.rows
        self._entries = None if stored is None else Tree(keyspace, BY_BYTES, stored.head.roots[1], stored)
        #: Entries to remove from the second tree if they are in it, and to add otherwise.
        self._toggled: list[bytes] = []

    def replace(self, name: bytes, before: float | None, value: float) -> None:
        NamedElements.replace(self, name, before, value + 0.0)  # turns -0 into 0
        if len(name) > LISTPACK_ELEMENT_BYTES_MAX or self.tree.count > _LISTPACK_MEMBERS_MAX:
            self._encoding = SKIPLIST
        if self._entries is not None:
            self._toggled.append(entry_of(value, name))
            if before is not None:
                self._toggled.append(entry_of(before, name))

    def remove(self, name: bytes) -> float | None:
        score = super().remove(name)
        if score is not None and self._entries is not None:
            self._toggled.append(entry_of(score, name))
        return score

    def patch(self, changes: _Changes, found: list[float | None]) -> Iterator[None]:
        yield from super().patch(changes, found)
        for (_, (name, score, _)), before in zip(changes, found, strict=True):
            if score != before and score is not None:
                self._toggled.append(entry_of(score, name))
            if score != before and before is not None:
                self._toggled.append(entry_of(before, name))

    @property
    def has_toggled(self) -> bool:
        """True if there are changes that have not reached the second tree."""
        return bool(self._toggled)

    def remove_ranks(self, first: int, names: Sequence[bytes]) -> Iterator[None]:
        """Remove `names`, which are the members from the rank `first` on, in steps."""
        tree, entries = self.tree, self._entries
        if self.suits_patch(len(names)):
            yield from tree.patch(remove_scored, _by_hash(names, names), [])
            names = ()
        for start in range(0, len(names), _SORTED_AT_ONCE):  # the order of `by_page`, without hashing twice
            part = [(hash_of(name), name) for name in names[start : start + _SORTED_AT_ONCE]]
            for order, name in sorted(part, key=itemgetter(0)) if len(names) > SMALL_COUNT_MAX else part:
                del tree.seek(order)[name]
                tree.changed(-1)
                yield
        tree.flush()
        while entries is not None and tree.root is not None and entries.count > tree.count:
            entries.remove_some(first, first + entries.count - tree.count)
            yield
        yield from self.settle()

    def settle(self) -> Iterator[None]:
        tree, entries = self.tree, self._entries
        tree.flush()
        toggled, self._toggled = self._toggled, []
        if tree.root is None:
            self._entries = None
            while entries is not None and entries.root is not None:  # it has become small
                entries.remove_some(0, entries.count)
                entries.flush()
                yield
            return
        if entries is None:  # it has become large
            entries = self._entries = Tree(self._keyspace, BY_BYTES, pack([]), tree.rows)
            for members in super().pages():
                toggled += map(entry_of, members.values(), members)
                yield
        toggled.sort()
        if self.suits_patch(len(toggled)):
            yield from entries.patch(toggle_entry, zip(toggled, toggled, strict=True), [])
            return
        for entry in toggled:
            page = entries.seek(entry)
            position = bisect_left(page, entry)
            if position < len(page) and page[position] == entry:
                del page[position]
                entries.changed(-1)
            else:
                page.insert(position, entry)
                entries.changed(1)
            # This determines where pages are cut, so it belongs to the level. Many long entries in one page
            # would all be encoded in one step.
            if len(toggled) <= 2 or len(entry) > SMALL_BYTES_MAX:
                entries.flush()
            yield
        entries.flush()

    def flush(self) -> None:
        self.tree.flush()
        if self._toggled or (self._entries is None and self.tree.root is not None):
            for _ in self.settle():
                pass

    def _roots(self, root: Node) -> list[Node | bytes]:
        assert self._entries is not None, "a large sorted set was not settled"
        return [root, self._entries.root or self._entries.row]

    def pages(self) -> Iterator[dict[bytes, float]]:
        if self._encoding == LISTPACK:
            entries = chain.from_iterable(self.entries(0, len(self)))
            return iter([{entry[SCORE_BYTES:]: score_of(entry) for entry in entries}])
        return super().pages()

    def entries(self, first: int, end: int, *, backwards: bool = False) -> Iterable[list[bytes]]:
        """Return the entries of the ranks [first, end), page by page."""
        if self._entries is not None:
            return self._entries.slices(first, end, backwards=backwards)
        found = [entry_of(*pair) for pair in self._sorted_pairs()[first : max(first, end)]]
        return [found[::-1] if backwards else found]

    def rank_of(self, score: float, member: bytes = b"") -> int:
        """Return the number of elements that come before this score and member."""
        if self._entries is None:
            return bisect_left(self._sorted_pairs(), (score, member))
        entry = entry_of(score, member)
        return bisect_left(self._entries.seek(entry), entry) + self._entries.first_rank()

    def _sorted_pairs(self) -> list[tuple[float, bytes]]:
        return sorted(zip(self.tree.page.values(), self.tree.page, strict=True))


class List(Collection):
    """Items by position. Handlers work on the pages of `tree`."""

    __slots__ = ()
    KIND = rows.LIST
    _ORDER = BY_POSITION
    _EMPTY = bytes((LISTPACK,)) + pack([])

    def push_all(self, elements: list[bytes]) -> Iterator[None]:
        """Append elements, in steps."""
        position = 0
        while position < len(elements):
            position = self.push(elements, position, is_left=False)
            yield

    def push(self, items: Sequence[bytes], first: int = 0, *, is_left: bool) -> int:
        """Push `items[first:]` until the outermost page is full. Return the position of the next item.

        It stops at the first item that may exceed the page. So the rows are the same as if each item had been
        pushed by a command of its own, which bulk handlers rely on.
        """
        tree, end = self.tree, first + 1
        page, _ = tree.at(0 if is_left else tree.count)
        if end < len(items):
            room_bytes, room_count = tree.room()
            room_bytes -= len(items[first]) + 5  # the header of the page may grow by 2
            end_max = min(len(items), end + room_count)
            while end < end_max and room_bytes >= 0:
                room_bytes -= len(items[end]) + 3
                end += 1
        if is_left:
            page[:0] = reversed(items[first:end])
        else:
            page += items[first:end]
        tree.changed(end - first)
        return end

    def pop(self, count: int, *, is_left: bool) -> list[bytes]:
        """Pop up to `count` items, from the outermost page only."""
        tree = self.tree
        if is_left:
            return tree.remove_some(0, count)
        return tree.remove_some(tree.count - count, tree.count, backwards=True)

    def save(self) -> None:
        size_bytes = self.size_bytes()
        if size_bytes > _LISTPACK_LIST_BYTES_MAX:
            self._encoding = QUICKLIST
        elif 2 * size_bytes <= _LISTPACK_LIST_BYTES_MAX:
            self._encoding = LISTPACK
        Collection.save(self)


def copy_pages(keyspace: Keyspace, source: Record, new_key: bytes, *, to_db: int) -> Iterator[None]:
    """Copy a large collection with its expiry, in steps. Raises TooLarge."""
    kind, expires_ms, value = source.kind, source.expires_ms, source.value
    head = head_of(kind, value)
    assert head is not None, "the value has no pages"
    copied = TreeRows(keyspace, Head())
    children = head.children()
    while children:
        height, number = children.pop()
        row = keyspace.get_page(page_row(head.prefix, number))
        copied.put_page(number, row)
        if height:
            children += children_of(unpack_node(row))
        yield
    with keyspace.selecting(to_db):
        keyspace.make_way(new_key, head.size_bytes)
        copied.save(new_key)
        head.prefix = copied.head.prefix
        keyspace.set_collection(new_key, kind, value[:1] + pack(head), expires_ms)
