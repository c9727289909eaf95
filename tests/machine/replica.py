"""Runs the state machine of a replica as a node does, and checks its rows."""

from __future__ import annotations

from raftkv.commands import build_table
from raftkv.commands.table import CommandTable, Sliced
from raftkv.keyspace.levels import FIRST_LEVEL, encode_level, newest_level
from raftkv.keyspace.libraries import library_fault
from raftkv.keyspace.rows import (
    COUNTS,
    ELEMENTS,
    EXPIRES,
    FUNCTIONS,
    KEYS,
    LEVEL_ROW,
    PLACES,
    REMAINS,
    REMOVALS,
    STRING,
    VALUE_OFFSET,
    RowStore,
    counts_row,
    expires_row,
    key_of,
    key_row,
    pack_counts,
    unpack_value,
)
from raftkv.machine.batch import Batch, Run, decode_batch, encode_batch
from raftkv.machine.machine import Machine
from raftkv.raft.types import EntryId
from raftkv.resp.replies import Reply
from raftkv.storage.offline.tree_inspection import TreeInspection
from tests.keyspace.memory_rows import MemoryRows

CACHE_BYTES = 64 << 20


def rows_at(level: int) -> MemoryRows:
    """Return the empty state of a cluster at this level."""
    store = MemoryRows()
    if level > FIRST_LEVEL:
        store.rows[LEVEL_ROW] = encode_level(level)
    return store


class Replica:
    """A state machine to which entries are applied one after the other."""

    def __init__(
        self,
        store: RowStore | None = None,
        *,
        cache_bytes_max: int = CACHE_BYTES,
        commands: CommandTable | None = None,
    ) -> None:
        self.store = rows_at(newest_level()) if store is None else store
        self.commands = build_table() if commands is None else commands
        self.machine = Machine(self.store, self.commands, cache_bytes_max=cache_bytes_max)

    def next_id(self) -> EntryId:
        """Return the id of the next entry."""
        return EntryId(1, self.machine.applied_index + 1)

    def apply(self, *commands: list[bytes], time_ms: int = 1, db: int = 0) -> list[Reply]:
        """Encode and apply an entry, without storing its result."""
        batch = decode_batch(encode_batch(Batch(time_ms, [Run(db, list(commands))])))
        return self.machine.apply(self.next_id(), batch)

    def write(self, *args: bytes, time_ms: int = 1, db: int = 0) -> Reply:
        """Apply and store an entry of one command."""
        (reply,) = self.apply(list(args), time_ms=time_ms, db=db)
        self.machine.commit()
        return reply

    def read(self, *args: bytes, clock_ms: int = 0, db: int = 0) -> Reply:
        """Run a READ command to its end."""
        reply = self.machine.read(self.commands.resolve(list(args)), list(args), db=db, clock_ms=clock_ms)
        return reply.run() if isinstance(reply, Sliced) else reply

    def digest(self) -> Reply:
        """Return the reply to RAFT DIGEST."""
        digest = self.machine.digest()
        return digest.run() if isinstance(digest, Sliced) else digest

    def all_rows(self) -> list[tuple[bytes, bytes]]:
        """Return all rows of data at the applied index."""
        return list(self.machine.keyspace.rows.scan(b"\x01", None))

    def live_rows(self) -> list[tuple[bytes, bytes]]:
        """Return `all_rows` without the records of removals."""
        return [row for row in self.all_rows() if row[0][0] != REMOVALS]


def check_rows(replica: Replica) -> None:
    """Assert that the rows are valid.

    Each key is in its slot, each expiry has an `expires` row, the counts are correct, and each database has
    its own place. Collections are intact, and each page belongs to one.
    """
    rows = dict(replica.all_rows())
    expected: dict[bytes, bytes] = {}
    counts: dict[int, list[int]] = {}
    for row_key, value in rows.items():
        if row_key[0] != KEYS:
            continue
        db = row_key[1]
        assert row_key == key_row(db, key_of(row_key)), "a key's row stands where nobody looks for it"
        expires_ms = unpack_value(value)[1]
        count = counts.setdefault(db, [0, 0])
        count[0] += 1
        if expires_ms:
            count[1] += 1
            expected[expires_row(expires_ms, row_key)] = b""
    actual = {row_key: value for row_key, value in rows.items() if row_key[0] == EXPIRES}
    assert actual == expected
    stored = {row_key: value for row_key, value in rows.items() if row_key[0] == COUNTS}
    assert stored == {counts_row(db): pack_counts(*count) for db, count in counts.items()}
    places = {row_key[1]: value[0] for row_key, value in rows.items() if row_key[0] == PLACES}
    assert sorted(places.values()) == sorted(places), "databases only change places with each other"
    assert all(database != place for database, place in places.items())
    trees = TreeInspection(rows.get)
    for row_key, value in rows.items():
        if row_key[0] == KEYS and value[0] > STRING:
            assert (fault := trees.look_at_value(value[0], value[VALUE_OFFSET:])) == "", fault
        elif row_key[0] == FUNCTIONS:
            assert library_fault(rows.get, row_key, value) == ""
        elif row_key[0] == REMAINS:
            assert trees.look_at_remains(row_key, value) == ""
    assert trees.reached_count == sum(row_key[0] == ELEMENTS for row_key in rows)
