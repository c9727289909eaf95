"""Keeps the Raft log in memory, for tests and simulations."""

from __future__ import annotations

from collections.abc import Generator

from raftkv.engine.storage.log.pluggable import LogChange, StoredLog, entry_bytes
from raftkv.raft.types import Entry


class MemoryLog:
    """A `LogStorage` that keeps its content after `close`, so that a replica can be restarted on it."""

    def __init__(self) -> None:
        self._stored = StoredLog()
        self._entries: dict[int, Entry] = {}

    def load(self) -> StoredLog:
        """Return what the last write left, also if that was before a `close`."""
        return self._stored

    def write(self, change: LogChange) -> int:
        """Make the change, and return the bytes that the entries would take when encoded."""
        size_bytes = self._stored.size_bytes
        end = self._stored.last_index + 1
        dropped = range(self._stored.boundary.index + 1, min(change.boundary.index + 1, end))
        for index in (*dropped, *range(change.replace_from, end)):
            size_bytes -= entry_bytes(self._entries.pop(index))
        for entry in change.entries:
            self._entries[entry.index] = entry
            size_bytes += entry_bytes(entry)
        self._stored = StoredLog(change.hard_state, change.boundary, change.last_index, size_bytes)
        return size_bytes

    def read(self, first: int, end: int) -> Generator[Entry, None, None]:
        """Yield the entries [first, end) in order. Raises KeyError at one that is missing."""
        for index in range(first, end):
            yield self._entries[index]

    def close(self) -> None:
        """Do nothing: the content stays."""
