"""Keeps the HTTP API's idempotency records from before sharding in the same shard as their data.

Such a record is in the slot of its own name. It is a *stray* if its command used another slot, because a slot
migration could separate the two, and a retry would then run again. `relocation` renames the strays that
contain their command's slot. Those from before cluster version 3 do not, so no slot may migrate until they
expire.
"""

from dataclasses import dataclass
from typing import Final

from raftkv.engine.text import counted, format_time
from raftkv.server.core.commands.data.once import (
    HTTP_KEY,
    IDEMPOTENCY_SECONDS,
    TAGGED_HTTP_KEY,
    relocated_key,
    slot_in,
)
from raftkv.server.core.keyspace import layout
from raftkv.server.core.keyspace.keyspace import Keyspace
from raftkv.server.core.keyspace.pages import has_once_mark
from raftkv.server.core.keyspace.slots import slot_of

#: The rows of the expiry index that one step of a `StrayRecordSearch` reads.
SEARCH_STEP_COUNT: Final = 1000


def _record_at(keyspace: Keyspace, key: bytes) -> bytes | None:
    found = keyspace.peek(key)
    return keyspace.get_string(key) if found and has_once_mark(found.kind, found.value) else None


def relocate_record(keyspace: Keyspace, key: bytes) -> int:
    """Rename `key`, which matches `HTTP_KEY`, if it is a stray with a slot. Return the size of the record."""
    record = _record_at(keyspace, key) or b""
    slot = slot_in(record)
    if slot is not None and slot != slot_of(key):
        new_key = relocated_key(key, slot)
        if keyspace.peek(new_key) is None:
            keyspace.set_string(new_key, record, keyspace.record_of(key).expires_ms)
            keyspace.delete(key)
    return len(record)


@dataclass(slots=True)
class StrayRecordSearch:
    """Looks for stray records in steps, by reading the expiry index of database 0 for the next 24 hours.

    It relies on no stored marker, because an older release may have sharded the cluster and migrated records.
    """

    is_done: bool = False
    found_count: int = 0
    _last_expires_ms: int = 0
    #: The row key at which the search resumes, without the table and database bytes.
    _cursor: bytes = b""

    def advance(self, stored: Keyspace) -> None:
        """Read the next part of the index. `stored` is the committed state, with database 0 selected."""
        if self.is_done:
            return
        prefix, _ = layout.db_range(layout.EXPIRES, stored.database_map.of(0))
        first = prefix + max(self._cursor, (stored.clock_ms + 1).to_bytes(8))
        end = prefix + (stored.clock_ms + 1 + IDEMPOTENCY_SECONDS * 1000).to_bytes(8)
        for count, (row_key, _) in enumerate(stored.rows.scan(first, end)):
            if count == SEARCH_STEP_COUNT:
                self._cursor = row_key.removeprefix(prefix)
                return
            expires_ms, _, key = layout.expiry_of(row_key)
            if HTTP_KEY.match(key) and not TAGGED_HTTP_KEY.match(key) and stored.serves(0, key):
                record = _record_at(stored, key)
                if record is not None and slot_in(record) != slot_of(key):
                    self.found_count += 1
                    self._last_expires_ms = expires_ms
        self.is_done = True

    @property
    def refusal(self) -> str:
        """Why no slot may migrate, once the search has found strays."""
        return (
            f"{counted(self.found_count, 'Idempotency-Key')} from before the upgrade and `raftkv shard init`"
            " cannot migrate with the data, so a retry would run twice; migrate after"
            f" {format_time(self._last_expires_ms + 1000)}, or, if no client will retry, delete the keys"
            " `idempotency:*` that have no hash tag"
        )
