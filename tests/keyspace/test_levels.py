"""Levels: the effect of an entry depends on the current level, never on the release that applies it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftkv.commands import build_table
from raftkv.commands.table import CommandTable
from raftkv.keyspace.levels import UnknownLevel, encode_level
from raftkv.keyspace.rows import LEVEL_ROW
from raftkv.resp.replies import Error, Simple
from tests.keyspace.memory_rows import MemoryRows
from tests.machine.replica import Replica, rows_at

pytestmark = pytest.mark.usefixtures("next_release")

#: The entry that a future release writes.
UNKNOWN = (999).to_bytes(2, "big") + b"9.9.9"


def later_release() -> CommandTable:
    """Return a table in which APPEND requires level 2."""
    return CommandTable(replace(spec, level=2) if spec.name == b"append" else spec for spec in build_table())


def raise_level(replica: Replica, level: int) -> None:
    """Apply and store the entry that raises the level."""
    replica.machine.apply_level(replica.next_id(), encode_level(level))
    replica.machine.commit()


def test_a_command_is_unknown_below_its_level() -> None:
    """A replica with the newer release must do the same as one that does not know the command."""
    later = Replica(rows_at(1), commands=later_release())
    older = Replica(
        rows_at(1), commands=CommandTable(spec for spec in build_table() if spec.name != b"append")
    )
    commands = [[b"set", b"k", b"1"], [b"append", b"k", b"2"], [b"APPEND", b"new", b"3"], [b"get", b"k"]]
    for replica in (later, older):
        assert [type(reply) for reply in replica.apply(*commands)] == [Simple, Error, Error, Error]
    assert later.all_rows() == older.all_rows()
    assert later.digest() == older.digest()


def test_a_command_is_carried_out_from_its_level_on() -> None:
    """All replicas switch at the entry that raises the level."""
    replica = Replica(rows_at(1), commands=later_release())
    replica.write(b"append", b"k", b"1")
    raise_level(replica, 2)
    assert replica.write(b"APPEND", b"k", b"2") == 1
    assert replica.write(b"append", b"k", b"3") == 2


def test_a_level_outlives_restarts_flushes_and_lower_entries() -> None:
    """The level never falls, and is not part of the data."""
    replica = Replica(rows_at(1), commands=later_release())
    assert replica.machine.level == 1
    raise_level(replica, 2)
    raise_level(replica, 1)
    replica.write(b"flushall")
    for each in (replica, Replica(replica.store, commands=later_release())):
        assert each.machine.level == 2
        assert each.write(b"append", b"k", b"1")


def test_a_snapshot_brings_its_level() -> None:
    """The level is stored in the rows, so a snapshot contains it."""
    store = rows_at(1)
    replica = Replica(store, commands=later_release())
    store.rows = dict(rows_at(2).rows)
    replica.machine.begin_anew()
    assert replica.machine.level == 2
    assert replica.write(b"append", b"k", b"1") == 1


def test_the_digest_covers_a_level_above_the_first() -> None:
    low, high = Replica(rows_at(1)), Replica(rows_at(1))
    low.machine.apply_empty(low.next_id())
    raise_level(high, 2)
    assert high.digest() != low.digest()


def test_an_unknown_level_stops_a_node_that_starts_or_applies() -> None:
    """The node must stop, because its rows would differ. The error names the release that it needs."""
    expected = r"at level 999, .* raftkv 9\.9\.9 .* up to 2$"
    replica = Replica()
    with pytest.raises(UnknownLevel, match=expected):
        replica.machine.apply_level(replica.next_id(), UNKNOWN)
    store = MemoryRows()
    store.rows[LEVEL_ROW] = UNKNOWN
    with pytest.raises(UnknownLevel, match=expected):
        Replica(store)
