"""Reads and writes byte ranges of strings. A large string is split into chunks on its first partial update.

Later updates write only the affected chunks and the key's row; see `pages.StringHead` for the format.
Commands that replace the whole value, such as SET, store it in one row again.
"""

from raftkv.server.core.keyspace.errors import WrongType
from raftkv.server.core.keyspace.keyspace import KEEP_EXPIRY, Keyspace
from raftkv.server.core.keyspace.layout import LARGE_STRING, STRING
from raftkv.server.core.keyspace.pages import (
    CHUNK_BYTES,
    INLINE_BYTES_MAX,
    StringHead,
    page_row,
    string_head_of,
)


class StringValue:
    """The string at a key, with the changes of the current command. A missing key counts as empty."""

    __slots__ = ("_head", "_key", "_keyspace", "_whole", "changed", "exists", "length")

    def __init__(self, keyspace: Keyspace, key: bytes) -> None:
        """Load the string at `key`.

        Raises WrongType for another type, and ExpiryPending if the key's TTL has elapsed but its expiry is
        not committed yet.
        """
        record = keyspace.find(key)
        if record is not None and record.kind not in (STRING, LARGE_STRING):
            raise WrongType
        self._keyspace = keyspace
        self._key = key
        self.exists = record is not None
        #: The content of an unchunked string. For a large string, it is loaded on first use.
        self._whole = record.value if record and record.kind == STRING else b""
        self._head = string_head_of(record.value) if record and record.kind == LARGE_STRING else None
        self.length = self._head.size_bytes if self._head else len(self._whole)
        #: The chunks that `save` will write, by number.
        self.changed: dict[int, bytes] = {}

    def read(self, first: int, end: int) -> bytes:
        """Return the byte range [first, end) of the string, truncated to its length."""
        end = min(end, self.length)
        if first >= end:
            return b""
        self._keyspace.work += end - first
        if self._head is None or self._head.is_whole:
            return self._read_whole()[first:end]
        number, skipped = divmod(first, CHUNK_BYTES)
        numbers = range(number, (end - 1) // CHUNK_BYTES + 1)
        return b"".join(map(self._chunk, numbers))[skipped : skipped + end - first]

    def write(self, offset: int, part: bytes) -> None:
        """Write `part` at `offset`, zero-padding any gap. Raises StringTooLong past the string size limit."""
        end = offset + len(part)
        self.length = max(self.length, end)
        self._keyspace.check_length(end)
        if self._head is None or self._head.is_whole:
            if self.length <= INLINE_BYTES_MAX:
                self._whole = b"".join((self._whole[:offset].ljust(offset, b"\0"), part, self._whole[end:]))
                return
            whole = self._read_whole()
            self._head = StringHead()
            self._write_chunks(0, whole)
        self._write_chunks(offset, part)

    def _write_chunks(self, offset: int, part: bytes) -> None:
        done = 0
        while done < len(part):
            number, skipped = divmod(offset + done, CHUNK_BYTES)
            some = part[done : done + CHUNK_BYTES - skipped]
            before = self._chunk(number)
            if not before.startswith(some, skipped):
                self.changed[number] = b"".join((before[:skipped], some, before[skipped + len(some) :]))
            done += len(some)
        self._keyspace.rows.check_space(len(self.changed) * CHUNK_BYTES)

    def save(self) -> None:
        """Store the changed string, keeping the key's expiry. Raises TooLarge at the write size limit."""
        keyspace = self._keyspace
        head = self._head
        if head is None:
            keyspace.set_string(self._key, self._whole, KEEP_EXPIRY, is_edit=True)
            return
        if not head.prefix:  # the string was just split into chunks
            keyspace.drop_pages_of(self._key)
            head.prefix = keyspace.new_prefix(self._key)
        head.size_bytes = self.length
        keyspace.lazy_free.make_space(head.add(self.changed) * CHUNK_BYTES)
        for number, row in self.changed.items():
            keyspace.put_page(page_row(head.prefix, number), row)
        keyspace.set_collection(self._key, LARGE_STRING, head.packed(), KEEP_EXPIRY)

    def _read_whole(self) -> bytes:
        if self._head is not None and not self._whole:
            self._whole = self._head.join(self._keyspace.get_page)
        return self._whole

    def _chunk(self, number: int) -> bytes:
        assert self._head is not None, "string is not chunked"
        return self.changed.get(number) or self._head.chunk(number, self._keyspace.get_page)
