"""Collects keyspace notifications until their rows are stored. `machine.notifications` names the events."""

from __future__ import annotations

from typing import Final

from raftkv.keyspace.cache import Record
from raftkv.keyspace.pending_rows import PendingRows
from raftkv.keyspace.rows import ABSENT, KEY_OFFSET

#: Memory for the messages of one commit. Further ones are dropped.
_SIZE_BYTES_MAX: Final = 32 << 20
#: Memory of a message besides its channel and text.
_MESSAGE_BYTES: Final = 256


class Events:
    """The events since the last commit. They never affect rows or replies."""

    def __init__(self, rows: PendingRows, flags: bytes) -> None:
        self._savepoint = rows.savepoint
        #: The letters of `notify-keyspace-events`, with A spelled out.
        self.flags = flags
        #: For each message: the savepoint after the change that caused it, its channel and its text.
        self._messages: list[tuple[int, bytes, bytes]] = []
        self._size_bytes = self._dropped_count = 0
        #: While a command's handler has paused: the savepoint before that command. Otherwise None.
        self.begun_at: int | None = None
        #: True if the handler has finished, and `Keyspace.unfinished` adds the rest of its events.
        self.is_reporting = False
        #: By row key: True if the key existed before this command. Overwritten strings may be left out.
        self.existed: dict[bytes, bool] = {}
        #: The streams that this command has trimmed by XADD, or given a new consumer. No row shows that.
        self.noted: set[bytes] = set()

    def on_change(self, db: int, record: Record, now_ms: int) -> None:
        """Note the old state of a key whose row has just changed."""
        has_expired = 0 < record.expires_ms <= now_ms
        self.existed.setdefault(record.row_key, record.kind != ABSENT and not has_expired)
        if has_expired:
            self.add(b"x:expired", db, record.row_key[KEY_OFFSET:])

    def add(self, event: bytes, db: int, key: bytes) -> None:
        """Add an event, given as `class:name`, if its class is enabled."""
        if event[0] in self.flags:
            if ord("K") in self.flags:
                self._add_message(b"__keyspace@%d__:%b" % (db, key), event[2:])
            if ord("E") in self.flags:
                self._add_message(b"__keyevent@%d__:%b" % (db, event[2:]), key)

    def _add_message(self, channel: bytes, text: bytes) -> None:
        size_bytes = self._size_bytes + _MESSAGE_BYTES + len(channel) + len(text)
        if size_bytes > _SIZE_BYTES_MAX:
            self._dropped_count += 1
        else:
            self._size_bytes = size_bytes
            self._messages.append((self._savepoint(), channel, text))

    def rollback(self, savepoint: int) -> None:
        while self._messages and self._messages[-1][0] > savepoint:
            _, channel, text = self._messages.pop()
            self._size_bytes -= _MESSAGE_BYTES + len(channel) + len(text)

    def take(self) -> tuple[list[list[bytes]], int]:
        """Remove and return the messages, each as channel and text, and the number of dropped ones."""
        taken = [[channel, text] for _, channel, text in self._messages], self._dropped_count
        self._messages, self._size_bytes, self._dropped_count = [], 0, 0
        return taken
