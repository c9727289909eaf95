"""Remembers the keys that the latest committed entries have changed, while a reader asks for them.

The list is kept in one node's memory, and costs nothing without a reader. `feeds.recent_keys` uses it, and
`search.backlog` keeps such a list for each index with many outdated keys.
"""

from collections import deque
from collections.abc import Callable
from itertools import takewhile
from typing import Final

from raftkv.engine.storage.overlay import Puts
from raftkv.server.core.keyspace import layout
from raftkv.server.core.keyspace.ownership import Ownership

#: The oldest changes are forgotten at this size. Each key and each entry counts `_OBJECT_BYTES` more.
BYTES_MAX: Final = 4 << 20
_OBJECT_BYTES: Final = 100
#: The recording stops once no reader has asked for this long.
IDLE_MS: Final = 30_000

#: Returns the items to remember of some stored rows, or None to stop the recording.
Select = Callable[[Puts, Ownership | None], list[bytes] | None]


def _served_keys(puts: Puts, ownership: Ownership | None) -> list[bytes]:
    return [
        row_key
        for row_key in puts
        if row_key[0] == layout.KEYS and not (ownership is not None and ownership.hides(row_key))
    ]


class RecentKeys:
    def __init__(self, select: Select = _served_keys) -> None:
        self._select = select
        self.is_recording = False
        self._asked_ms = 0
        #: All changes after this log index are known.
        self._first_index = 0
        #: For each write to the store: the index of its last entry, and the selected items.
        self._changes: deque[tuple[int, list[bytes]]] = deque()
        self._size_bytes = 0

    def after(self, index: int, stored_index: int, now_ms: int) -> list[tuple[int, list[bytes]]] | None:
        """Return the changes after the log entry `index`, oldest first, or None if some are unknown."""
        self._asked_ms = now_ms
        if not self.is_recording:
            self.is_recording = True
            self._first_index = stored_index
        if not self._first_index <= index <= stored_index:
            return None
        return list(takewhile(lambda each: each[0] > index, reversed(self._changes)))[::-1]

    def add(
        self,
        index: int,
        now_ms: int,
        puts: Puts,
        ownership: Ownership | None,
        *,
        has_flush: bool,
        shares_count: int = 1,
    ) -> None:
        """Record the rows `puts`, which have been stored for the entries up to `index`.

        `shares_count` is the number of lists that share `BYTES_MAX` equally.
        """
        items = self._select(puts, ownership)
        self.is_recording = items is not None and now_ms - self._asked_ms < IDLE_MS
        has_swap = any(row_key[0] == layout.DB_MAP for row_key in puts)
        # The keys of a slot that arrives may have changed in another shard.
        if has_flush or has_swap or layout.OWNED_SLOTS_ROW in puts or not self.is_recording:
            self._changes.clear()
            self._size_bytes = 0
            self._first_index = index
            return
        if items:
            self._changes.append((index, items))
            self._size_bytes += _size_of(items)
        while self._size_bytes > BYTES_MAX // shares_count:
            self._first_index, forgotten = self._changes.popleft()
            self._size_bytes -= _size_of(forgotten)


def _size_of(items: list[bytes]) -> int:
    return sum(map(len, items)) + _OBJECT_BYTES * (len(items) + 1)
