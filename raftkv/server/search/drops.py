"""Deletes the keys of an index for FT.DROPINDEX DD, and remembers such drops.

A large drop takes many log entries. Its progress is stored, so the leader finishes it in the background even
if the client or its node is gone. Clients repeat a slow command after a timeout. So a drop that took several
steps is remembered for a while after its end, and the repeated command gets OK instead of "no such index".
"""

from collections.abc import Callable, Iterator
from typing import Final

from msgspec import Struct, msgpack

from raftkv.engine.group.batch import FULL_ENTRY_BYTES
from raftkv.engine.storage.row_store import RowReader
from raftkv.server.core.keyspace import layout
from raftkv.server.core.keyspace.keyspace import Keyspace
from raftkv.server.search import rows
from raftkv.server.search.documents import DocumentTooLarge, Unindexable, extract
from raftkv.server.search.schema import Index
from raftkv.server.search.stems import Stems

#: One step examines at most this many keys, for at most this long. Removing their postings takes longer.
DROPPED_KEYS_MAX: Final = 1000
_STEP_NS: Final = 4_000_000
#: How long a drop is remembered after its end.
REMEMBERED_MS: Final = 60_000


class IndexDrop(Struct, array_like=True):
    """An FT.DROPINDEX DD that needed more than one step."""

    #: The name, id and prefixes of the index. Its fields are left out.
    index: Index
    #: Where `delete_keys` continues.
    cursor: bytes = b""
    #: When the last key and the index were deleted. 0 until then.
    ended_ms: int = 0
    #: The aliases that the index had at that time.
    aliases: list[bytes] = []

    def is_forgotten(self, now_ms: int) -> bool:
        return 0 < self.ended_ms <= now_ms - REMEMBERED_MS


decode_drop: Final = msgpack.Decoder(IndexDrop).decode


def drops_in(stored: RowReader, physical_db: int) -> Iterator[IndexDrop]:
    for _, row in stored.scan(*rows.range_of(rows.drops(physical_db))):
        yield decode_drop(row)


def stored_drop(stored: RowReader, physical_db: int, index: Index) -> IndexDrop | None:
    row = stored.get(rows.drop_row(physical_db, index.id))
    return None if row is None else decode_drop(row)


def delete_keys(keyspace: Keyspace, index: Index, cursor: bytes | None) -> bytes | None:
    """Delete the keys that belong in `index`: all of them if `cursor` is None, or else the next few.

    The index must be in the selected database. Return the cursor for the next step, or None at the end.
    """
    batch = keyspace.rows
    physical_db = keyspace.database_map.of(keyspace.db)
    base = rows.base_of(physical_db, index.id)
    state = rows.decode_state(batch.get(base + rows.STATE) or b"")
    indexed = base + rows.KEY
    keys_end = layout.db_range(layout.KEYS, physical_db)[1]
    # Between steps, background work moves keys only to a later one of these ranges, so none is missed.
    ranges: list[tuple[rows.Range, Callable[[bytes], bytes]]] = [
        ((state.cursor or keys_end, keys_end), layout.key_of),
        (
            rows.range_of(rows.stale_keys(physical_db)),
            lambda row_key: layout.key_of(rows.key_row_of(row_key)),
        ),
        (rows.range_of(indexed), lambda row_key: row_key[len(indexed) :]),
    ]
    end_bytes = batch.size_bytes + FULL_ENTRY_BYTES
    end_work = keyspace.work + FULL_ENTRY_BYTES
    end_ns = keyspace.timer_ns() + _STEP_NS
    count = 0
    for (first, end), key_of in ranges:
        for row_key, _ in batch.scan(start, end) if (start := max(first, cursor or b"")) < end else ():
            is_full = count == DROPPED_KEYS_MAX or batch.size_bytes > end_bytes or keyspace.work > end_work
            if cursor is not None and (is_full or (count and keyspace.timer_ns() > end_ns)):
                return row_key
            count += 1
            keyspace.check_time()
            if _belongs(keyspace, index, key := key_of(row_key), batch.get(layout.key_row(physical_db, key))):
                keyspace.delete(key)
    return None


def _belongs(keyspace: Keyspace, index: Index, key: bytes, row: bytes | None) -> bool:
    if row is None or not key.startswith(index.prefixes) or keyspace.holds(key):
        return False
    if not keyspace.serves(keyspace.db, key):  # its shard deletes it
        return False
    try:
        with keyspace.unlimited():
            return extract(keyspace, index, key, row, keyspace.expiry_cutoff_ms, stems=Stems()) is not None
    except Unindexable:
        return False
    except DocumentTooLarge:
        return True
    except Exception as failure:  # noqa: BLE001 - `on_bug` re-raises fatal exceptions
        keyspace.observers.on_bug("index a key", failure)
        return False  # the indexer leaves out such a key too
