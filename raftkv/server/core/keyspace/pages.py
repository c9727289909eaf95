"""The stored form of hashes, lists, sets and sorted sets, and the removal of deleted ones.

A collection keeps its elements in pages, encoded as MessagePack. A small one has a single page, in the row of
its key. A large one is a B+ tree (see `types.btree`), whose pages and nodes are `elements` rows:

    small   encoding 1                    | page
    large   encoding 1, with LARGE set    | Head

    type         page                             order of the pages
    ----------   ------------------------------   ------------------
    hash         map of field to value            hash of the field
    set          map of member to true            hash of the member
    list         array of items                   position
    sorted set   map of member to score           hash of the member
                 array of score 8 | member        bytes; only large sorted sets store this second tree
    stream       see `streams`
    long string  see `ChunksHead`

In a hash, a field that expires maps to the array [value, expires_ms]. A hash with such a field has EXPIRING
set in its first byte, which is followed by the earliest of these times in 8 bytes. If it is large, it has a
second tree, ordered by bytes. Its pages are arrays of expires_ms 8 | digest of the field 16.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

import msgspec

from raftkv.engine.storage.overlay import WriteBatch
from raftkv.server.core.keyspace import layout
from raftkv.server.core.keyspace.ownership import Ownership

#: Bits in the first byte of a collection's value. If that is below EXPIRING, a plain page follows it.
LARGE: Final = 0x80
EXPIRING: Final = 0x40
ENCODING_BITS: Final = 0x3F

#: How Redis would store a collection (redis OBJECT ENCODING). This does not affect the pages.
ENCODINGS: Final = (
    b"listpack",
    b"hashtable",
    b"intset",
    b"quicklist",
    b"skiplist",
    b"stream",
    b"raw",
    b"listpackex",
)
LISTPACK, HASHTABLE, INTSET, QUICKLIST, SKIPLIST, STREAM_ENCODING, RAW, LISTPACK_EX = range(8)

CHUNK_BYTES: Final = 4096
EMPTY_CHUNK: Final = bytes(CHUNK_BYTES)

#: `LazyFreeQueue` counts a long node as one row per `_NODE_BYTES`. It assumes pages of `_PAGE_BYTES`,
#: and that a collection of up to `_LOW_TREE_BYTES` is freed at once.
_NODE_BYTES: Final = 4096
_PAGE_BYTES: Final = 512
_LOW_TREE_BYTES: Final = 16 << 10


class Node(msgspec.Struct, array_like=True, gc=False):
    """An inner node of the B+ tree that stores a large collection. It has at least one child."""

    #: 1 if the children are pages.
    height: int
    #: For each child: the number in its row key, and how many elements it has.
    numbers: list[int]
    counts: list[int]
    #: Child i has the elements in [separators[i - 1], separators[i]). In a list, each separator is None.
    separators: list[Any]


class Head(msgspec.Struct, array_like=True, gc=False):
    """The metadata and tree roots of a large collection, stored as the value of its key.

    The elements are in pages, which are separate rows.
    """

    #: The slot and id with which the keys of its pages and nodes begin. Empty until the collection is saved.
    prefix: bytes = b""
    #: Number of the newest page or node. Numbers begin with 1. A deleted row's number is not reused.
    last_number: int = 0
    #: Total size of the pages.
    size_bytes: int = 0
    #: Size of the largest page that a single long element has ever filled, or 0.
    longest_bytes: int = 0
    #: For each tree its root, or its only page.
    roots: list[Node | bytes] = msgspec.field(default_factory=list)

    def children(self) -> list[tuple[int, int]]:
        """Return (height, number) for each node or page directly below the roots. Pages have height 0."""
        return children_of(*self.roots)


class ChunksHead(Head):
    """The metadata of a long string that is stored in chunks. `size_bytes` is the string's length.

    Page n holds exactly `CHUNK_BYTES` of the string, from n * `CHUNK_BYTES` on. Chunks that have never held
    anything but zeros have no row.
    """

    #: Bit n of this little-endian number is set if chunk n has a row.
    stored: bytes = b""

    def children(self) -> list[tuple[int, int]]:
        nonzero = ((offset, byte) for offset, byte in enumerate(self.stored) if byte)
        return [(0, 8 * offset + bit) for offset, byte in nonzero for bit in range(8) if byte >> bit & 1]

    def add(self, numbers: Iterable[int]) -> int:
        """Note that the string's chunks with the indexes `numbers` are stored. No index may occur twice.

        Return how many of these chunks were not stored before.
        """
        before = int.from_bytes(self.stored, "little")
        after = before | sum([1 << number for number in numbers])
        self.stored = after.to_bytes((after.bit_length() + 7) // 8, "little")
        return (after ^ before).bit_count()

    def chunk(self, number: int, get: Callable[[bytes], bytes | None]) -> bytes:
        if number >> 3 >= len(self.stored) or not self.stored[number >> 3] >> (number & 7) & 1:
            return EMPTY_CHUNK
        row = get(page_row(self.prefix, number))
        assert row is not None, f"chunk {number} of {self.prefix.hex()} is missing"
        return row

    def join(self, get: Callable[[bytes], bytes | None]) -> bytes:
        """Assemble the whole string from its chunks. `get` reads a chunk by its page key."""
        last, rest_bytes = divmod(self.size_bytes, CHUNK_BYTES)
        chunks = [self.chunk(number, get) for number in range(last)]
        return b"".join([*chunks, self.chunk(last, get)[:rest_bytes]])


class _HeadStart(msgspec.Struct, array_like=True, gc=False):
    """The first fields of a large collection's `Head`, for callers that need only the size.

    Skipping the tree roots takes a third of the time of decoding them.
    """

    prefix: bytes
    last_number: int
    size_bytes: int


pack: Final = msgspec.msgpack.Encoder().encode
unpack: Final = msgspec.msgpack.Decoder().decode
unpack_node: Final = msgspec.msgpack.Decoder(Node).decode
_unpack_head: Final = msgspec.msgpack.Decoder(Head).decode
_unpack_head_start: Final = msgspec.msgpack.Decoder(_HeadStart).decode
_unpack_chunks: Final = msgspec.msgpack.Decoder(ChunksHead).decode


def chunks_of(value: bytes) -> ChunksHead:
    """Decode the metadata of a chunked string from `value`, the stored value of its key."""
    return _unpack_chunks(value[1:])


def head_of(kind: int, value: bytes) -> Head | None:
    """Decode the metadata of a large collection or chunked string from the stored `value` of its key.

    `kind` is the key's type. Return None if the value has no separate pages.
    """
    if not has_pages(kind, value):
        return None
    return chunks_of(value) if kind == layout.LONG_STRING else _unpack_head(body_of(value))


def paged_bytes_of(kind: int, value: bytes) -> int:
    """Return the size of the data that a key keeps in separate pages. 0 if all of it is in `value`."""
    return _unpack_head_start(body_of(value)).size_bytes if has_pages(kind, value) else 0


def body_of(value: bytes) -> bytes:
    """Strip the flags and the earliest field expiry from a collection's stored `value`.

    The rest is the encoded elements of a small collection, or the encoded `Head` of a large one.
    """
    return value[9:] if value[0] & EXPIRING else value[1:]


def with_head(value: bytes, head: Head) -> bytes:
    """Return the stored `value` of a large collection, with its metadata replaced by `head`."""
    return value.removesuffix(body_of(value)) + pack(head)


def first_expiry_of(kind: int, value: bytes) -> int:
    """Return the earliest expiry of a field in a key's value. 0 unless it is a hash whose fields expire."""
    return int.from_bytes(value[1:9]) if kind == layout.HASH and value[0] & EXPIRING else 0


def has_pages(kind: int, value: bytes) -> bool:
    """True if a key of the type `kind` with this stored `value` keeps its data in separate rows.

    Large collections, streams and chunked strings do.
    """
    return kind == layout.LONG_STRING or (kind > layout.STRING and bool(value[0] & LARGE))


def page_row(prefix: bytes, number: int) -> bytes:
    """Return the key of the page or tree node `number`, in the collection whose keys begin with `prefix`.

    The full row key also has the database's prefix, `layout.elements_first`, in front.
    """
    return prefix + number.to_bytes(8)


def children_of(*nodes: Node | bytes) -> list[tuple[int, int]]:
    """Return (height, number) for each child of the tree `nodes`. Pages have height 0, and no children."""
    return [(node.height - 1, number) for node in nodes if type(node) is Node for number in node.numbers]


def new_id(pending: WriteBatch, version: int) -> bytes:
    """Allocate an id for a large collection, above all ids in use, and record it in `pending`.

    The id consists of `version`, the key version of the current log entry, and a serial number.
    """
    last = int.from_bytes(pending.get(layout.LAST_ID_ROW) or b"")
    made = max(last + 1, version << 32).to_bytes(12)
    pending.put(layout.LAST_ID_ROW, made)
    return made


def pages_of_lazy_free(row_key: bytes) -> bytes:
    """Return the row key prefix of a deleted collection's pages, given its row in the lazy free queue."""
    return bytes((layout.ELEMENTS,)) + row_key[1:]


class LazyFreeQueue:
    """The queue of deleted collections whose pages still exist.

    DEL only adds a row to the queue. Later entries `clear` a part of the pages each.
    Range deletes would be simpler, but each one slows all later reads.
    """

    def __init__(self, pending: WriteBatch, ownership: Ownership | None = None) -> None:
        self._rows = pending
        self._ownership = ownership
        #: Invariant: no row of a served slot comes before this. Scans begin here, behind the tombstones.
        self._first = layout.LAZY_FREE_FIRST

    def add(self, physical_db: int, head: Head) -> None:
        """Queue the pages of the deleted value `head` for removal in the background.

        If the value has only a few pages or chunks, delete them at once.
        """
        children = head.children()
        has_many_chunks = type(head) is ChunksHead and len(children) * CHUNK_BYTES > _LOW_TREE_BYTES
        if has_many_chunks or any(height for height, _ in children):
            row_key = bytes((layout.LAZY_FREE, physical_db)) + head.prefix
            self._rows.put(row_key, pack(children))
            self.rewind(row_key)
        else:
            for _, number in children:
                self._rows.put(page_row(layout.elements_first(physical_db) + head.prefix, number), None)

    def rewind(self, row_key: bytes) -> None:
        """Make the next scan of the queue start no later than `row_key`, where a row may have appeared."""
        self._first = min(self._first, row_key)

    def has_any(self) -> bool:
        """True if a deleted collection still awaits background removal.

        The position of the first one is remembered, so that later scans of the queue can start there.
        """
        if self._first < layout.LAZY_FREE_END:
            self._first, _ = next(self._scan(), (layout.LAZY_FREE_END, b""))
        return self._first < layout.LAZY_FREE_END

    def _scan(self) -> Iterator[tuple[bytes, bytes]]:
        rows = self._rows.scan(self._first, layout.LAZY_FREE_END)
        return rows if self._ownership is None else self._ownership.visible(rows)

    def make_room(self, size_bytes: int) -> None:
        """Delete about `size_bytes` of queued pages, before a new collection of that size is written.

        Otherwise repeated COPYs would queue pages faster than they are removed. Small sizes are ignored.
        """
        if size_bytes > _LOW_TREE_BYTES:
            self.clear(size_bytes // _PAGE_BYTES)

    def clear(self, count: int) -> None:
        """Delete about `count` pages and nodes of deleted collections."""
        if not self.has_any():
            return
        for row_key, row in self._scan():
            prefix = pages_of_lazy_free(row_key)
            children = unpack(row)
            while children and count > 0:
                height, number = children.pop()
                child_key = page_row(prefix, number)
                if height and (node := self._rows.get(child_key)):
                    children += children_of(unpack_node(node))
                    count -= len(node) // _NODE_BYTES
                self._rows.put(child_key, None)
                count -= 1
            self._rows.edit(row_key, pack(children) if children else None)
            if count <= 0:
                return
