"""The queries of a node list a backlog of expired or stale keys once, and stay exact while it changes."""

import struct
from collections.abc import Iterator
from typing import Any

import pytest

from raftkv.server.core.command_table import Sliced
from raftkv.server.core.keyspace import recent
from raftkv.server.search import indexer, outdated, reader
from raftkv.server.search.reader import Reader, Rows
from tests.support.keyspace.executor import transaction
from tests.support.keyspace.memory_rows import MemoryRows
from tests.support.workloads.search_model import request
from tests.unit.server.search.indexed import Indexed, finished

SCHEMA = "i PREFIX 1 k SCHEMA n NUMERIC SORTABLE t TAG v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2"
COUNT = 100
ALL = "FT.SEARCH i * NOCONTENT"
SORTED = f"{ALL} SORTBY n"


@pytest.fixture(autouse=True)
def small_backlogs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outdated, "_FEW_COUNT", 4)
    monkeypatch.setattr(indexer, "EAGER_BYTES_MAX", 200)


def with_backlog(removal: str) -> Indexed:
    """Return a replica with `COUNT` keys that the command `removal` was run on, and the key "kept"."""
    replica = Indexed(SCHEMA)
    writes = [request("HSET", f"k{n}", "n", n, "t", "old", "v", struct.pack("f", n)) for n in range(COUNT)]
    replica.apply(*writes, request("HSET", "kept", "n", COUNT, "t", "kept", "v", struct.pack("f", COUNT)))
    commands = [request(*removal.format(f"k{n}").split()) for n in range(COUNT)]
    replica.apply(
        *([transaction(*commands)] if "DEL" in removal else commands)
    )  # one request leaves stale keys
    replica.advance(100)
    return replica


def write(replica: Indexed, words: str) -> None:
    """Run a write in a log entry that does no background work."""
    replica.apply(request(*words.split()), time_ms=replica.executor.log_time_ms)


def counted(replica: Indexed, *words: object) -> tuple[Any, int]:
    """Return the reply to a query, and the number of rows that it has looked up or scanned."""
    assert isinstance(replica.store, MemoryRows)
    replica.store.gets_count = 0
    scanned: list[int] = []

    def counting(read: Any) -> Any:
        def scan(*args: Any, **options: Any) -> Iterator[Rows]:
            for batch in read(*args, **options):
                scanned.append(len(batch))
                yield batch

        return scan

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Reader, "batches", counting(Reader.batches))
        patch.setattr(Reader, "postings", counting(Reader.postings))
        return replica.call(*words), replica.store.gets_count + sum(scanned)


@pytest.mark.slow
@pytest.mark.parametrize("removal", ["PEXPIRE {} 5", "DEL {}", "HPEXPIRE {} 5 FIELDS 3 n t v"])
def test_only_the_first_query_pays(removal: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outdated, "_RUN_COUNT_MIN", 2)
    replica = with_backlog(removal)
    nearest = "*=>[KNN 1 @v $v]", "PARAMS", 2, "v", struct.pack("f", 0), "NOCONTENT", "DIALECT", 2
    for words in (
        ALL.split(),
        SORTED.split(),
        ("FT.SEARCH", "i", "@t:{kept}", "NOCONTENT"),
        ("FT.SEARCH", "i", "-@t:{other}", "NOCONTENT"),
        ("FT.SEARCH", "i", *nearest),
    ):
        assert replica.call(*words) == [1, b"kept"]
        write(replica, "HINCRBY kept views 1")
        reply, rows_count = counted(replica, *words)
        assert reply == [1, b"kept"]
        assert rows_count < (2 * COUNT if "PARAMS" in words else COUNT // 2)  # vectors are read once each


def test_hash_that_lost_a_field_is_read_only_if_it_may_match() -> None:
    replica = with_backlog("HPEXPIRE {} 5 FIELDS 1 t")
    assert replica.call("FT.SEARCH", "i", "@n:[0 200] -@t:{old}", "LIMIT", 0, 0) == [COUNT + 1]
    reply, rows_count = counted(replica, "FT.SEARCH", "i", "@n:[7 7]", "NOCONTENT")
    assert reply == [1, b"k7"]
    assert rows_count < COUNT // 4
    assert replica.keys("@t:{old}") == []


def test_listing_follows_the_changes() -> None:
    replica = with_backlog("PEXPIRE {} 5")
    assert replica.call(*SORTED.split()) == [1, b"kept"]
    for words, expected in [
        ("HSET k7 n 7", [b"k7", b"kept"]),  # it keeps its document number
        ("HSET knew n 20.5", [b"k7", b"knew", b"kept"]),
        ("DEL k3", [b"k7", b"knew", b"kept"]),
        ("DEL k7", [b"knew", b"kept"]),
    ]:
        write(replica, words)
        assert replica.call(*SORTED.split(), "LIMIT", 0, 1) == [len(expected), expected[0]]
        assert replica.call(*SORTED.split()) == [len(expected), *expected]
    replica.time_ms = replica.executor.log_time_ms
    replica.clean_up()
    assert replica.call(*SORTED.split()) == [2, b"knew", b"kept"]
    assert not replica.executor.keyspace.journals
    assert replica.executor.keyspace.cache.derived.size_bytes == 0


def test_keys_return_if_the_clock_is_reset() -> None:
    replica = with_backlog("PEXPIRE {} 5")
    assert replica.call(*ALL.split())[0] == 1
    replica.apply(time_ms=2)
    assert replica.call(*ALL.split())[0] == COUNT + 1


def test_listing_is_made_again_if_the_journal_lacks_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent, "BYTES_MAX", 0)
    replica = with_backlog("PEXPIRE {} 5")
    assert replica.call(*ALL.split()) == [1, b"kept"]
    write(replica, "HSET k7 n 7")
    assert replica.call(*SORTED.split()) == [2, b"k7", b"kept"]


def test_paused_query_lists_its_own_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "_STEP_US", 20)
    replica = with_backlog("PEXPIRE {} 5")
    paused = replica.begin(request(*SORTED.split()))
    assert isinstance(paused, Sliced)
    write(replica, "HSET k7 n 7")
    assert finished(paused) == [1, b"kept"]
    assert replica.call(*SORTED.split()) == [2, b"k7", b"kept"]


@pytest.mark.slow
@pytest.mark.parametrize("removal", ["PEXPIRE {} 5", "HDEL {} t", "HPEXPIRE {} 5 FIELDS 1 t"])
def test_listing_that_does_not_fit_fails_no_query(removal: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.server.search.backlog._ENTRY_BYTES", 1 << 40)
    replica = with_backlog(removal)
    assert replica.keys("@t:{old|kept}") == ["kept"]
    assert replica.call(*ALL.split())[0] == (1 if removal.startswith("PEXPIRE") else COUNT + 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "change",
    [
        f"FLUSHDB; FT.CREATE {SCHEMA}",
        f"FT.DROPINDEX i; FT.CREATE {SCHEMA}",
        f"SWAPDB 0 1; FT.CREATE {SCHEMA}",
        "FT.ALTER i SCHEMA ADD other TAG",
    ],
)
def test_listing_is_not_used_for_the_next_index(change: str) -> None:
    replica = with_backlog("PEXPIRE {} 5")
    assert replica.call(*SORTED.split()) == [1, b"kept"]
    assert replica.executor.keyspace.journals
    for words in f"{change}; HSET k7 n 7; HSET kept n 8".split(";"):
        write(replica, words)
    for _ in range(2):
        assert replica.call(*SORTED.split()) == [2, b"k7", b"kept"]
