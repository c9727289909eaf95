"""Collects the keyspace notifications of one entry. `executor.notifications` names the events."""

from __future__ import annotations

from typing import Final

from raftkv.engine.storage.overlay import WriteBatch
from raftkv.server.keyspace.cache import Record
from raftkv.server.keyspace.layout import ABSENT, KEY_OFFSET

#: Memory of an event besides its key.
_EVENT_BYTES: Final = 128


#: Name, database, key, and the letters K and E of `notify-keyspace-events`, as far as they were set.
#: Entries carry it as a list.
Event = tuple[bytes, int, bytes, bytes]


def messages_of(event: Event) -> list[list[bytes]]:
    """Return the messages to publish for an event, each as channel and text."""
    name, db, key, channels = event
    messages = []
    if b"K" in channels:
        messages.append([b"__keyspace@%d__:%b" % (db, key), name])
    if b"E" in channels:
        messages.append([b"__keyevent@%d__:%b" % (db, name), key])
    return messages


class Events:
    """Exists while `notify-keyspace-events` is on."""

    def __init__(self, rows: WriteBatch, flags: bytes, added: list[Event]) -> None:
        """`flags` is the value of that setting. New events are appended to `added`."""
        self._rows = rows
        self._classes = flags.replace(b"A", b"g$lshzxetd")
        self._channels = bytes([letter for letter in b"KE" if letter in flags])
        self._added = added
        #: By row key: True if the key existed before this command. Overwritten strings may be left out.
        self.existed: dict[bytes, bool] = {}
        #: The streams from which this command has removed entries, or that it has given a new consumer.
        #: Also the key whose expiry INCREX has set or removed.
        self.noted: set[bytes] = set()
        #: The keys whose rows this command has changed only for its own statistics.
        self.unreported: set[bytes] = set()

    def on_change(self, db: int, record: Record, now_ms: int) -> None:
        """Note the old state of a key whose row has just changed. Raises TooLarge."""
        has_expired = 0 < record.expires_ms <= now_ms
        self.existed.setdefault(record.row_key, record.kind != ABSENT and not has_expired)
        if has_expired:
            self.add(b"x:expired", db, record.row_key[KEY_OFFSET:])

    def add(self, event: bytes, db: int, key: bytes) -> None:
        """Add an event, given as `class:name`, if its class is enabled. Raises TooLarge."""
        if event[0] in self._classes:
            self._rows.hold(_EVENT_BYTES + len(key))
            self._added.append((event[2:], db, key, self._channels))
