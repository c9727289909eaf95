"""Levels: the level in force is part of the replicated state, and never falls."""

from __future__ import annotations

import pytest

from raftkv.engine.storage.row_store import LEVEL_ROW
from raftkv.engine.version import UnknownLevel, encode_level
from tests.support.executor import Replica
from tests.support.memory_rows import MemoryRows

pytestmark = pytest.mark.usefixtures("next_release")

#: The entry that a future release writes.
UNKNOWN = (999).to_bytes(2, "big") + b"9.9.9"


def raise_level(replica: Replica, level: int) -> None:
    """Apply and store the entry that raises the level."""
    replica.executor.apply_level(replica.next_id(), encode_level(level))
    replica.executor.store()


def test_a_level_outlives_restarts_flushes_and_lower_entries() -> None:
    """The level never falls, and is not part of the data."""
    replica = Replica()
    assert replica.executor.level == 1
    raise_level(replica, 2)
    raise_level(replica, 1)
    replica.write(b"flushall")
    for each in (replica, Replica(replica.store)):
        assert each.executor.level == 2


def test_a_snapshot_brings_its_level() -> None:
    """The level is stored in the rows, so a snapshot contains it."""
    store = MemoryRows()
    replica = Replica(store)
    store.rows[LEVEL_ROW] = encode_level(2)
    replica.executor.begin_anew()
    assert replica.executor.level == 2


def test_the_digest_covers_a_level_above_the_first() -> None:
    low, high = Replica(), Replica()
    low.executor.apply_empty(low.next_id())
    low.commit()
    raise_level(high, 2)
    assert high.digest() != low.digest()


def test_an_unknown_level_stops_a_node_that_starts_or_applies() -> None:
    """The node must stop, because it can't read the formats. The error names the release that it needs."""
    expected = r"at level 999, .* raftkv 9\.9\.9 .* up to 2$"
    replica = Replica()
    with pytest.raises(UnknownLevel, match=expected):
        replica.executor.apply_level(replica.next_id(), UNKNOWN)
    store = MemoryRows()
    store.rows[LEVEL_ROW] = UNKNOWN
    with pytest.raises(UnknownLevel, match=expected):
        Replica(store)
