"""Work that reads few pages counts towards the limits of a transaction. Otherwise it could take minutes."""

from __future__ import annotations

from copy import deepcopy
from functools import cache

import pytest

from raftkv.commands.data.rdb import REDIS_6, PayloadWriter
from raftkv.commands.table import Sliced
from raftkv.commands.users.registry import DELETE_USERS, SET_USER, STAMP_UNIT
from raftkv.keyspace.keyspace import ROW_WORK, Keyspace
from raftkv.keyspace.tree import hash_of
from raftkv.machine import transactions
from raftkv.machine.batch import Batch, Run
from raftkv.machine.machine import Machine
from raftkv.machine.transactions import Call, Transaction
from raftkv.raft.types import EntryId
from tests.keyspace.memory_rows import MemoryRows
from tests.machine.replica import Replica

SET, DELETE = SET_USER.decode(), DELETE_USERS.decode()


def words(line: str) -> list[bytes]:
    return line.encode().split(b" ")


def numbered(template: str, count: int = 50) -> list[str]:
    return [template.format(number) for number in range(1, count + 1)]


def transaction(lines: list[list[bytes]]) -> list[bytes]:
    return Transaction([Call(0, args) for args in lines], 1, True).command()


@cache
def template() -> Replica:
    replica = Replica()
    lines = [
        *numbered("XADD s {} f v"),
        *numbered("XGROUP CREATE groups {} 0 MKSTREAM", 20),
        "XGROUP CREATE s g 0",
        "XREADGROUP GROUP g c STREAMS s >",
        *numbered("XGROUP CREATECONSUMER s g {}"),
        *numbered("GEOADD g 0 0 {}", 25),
        *numbered("SADD set {}"),
        "SET long " + "x" * 30_000,
        f"{SET} long  ~" + "x" * 2000,
    ]
    replica.apply(*map(words, lines))
    replica.write(b"SET", b"corrupt", b"HYLL\1".ljust(16, b"\0") + b"\x40\0" * 500)
    return replica


@pytest.fixture
def replica(monkeypatch: pytest.MonkeyPatch) -> Replica:
    monkeypatch.setattr(transactions, "READ_BYTES_MAX", 200_000)
    monkeypatch.setattr(transactions, "_READ_WORK_MAX", 200_000)
    made = Replica(deepcopy(template().store), commands=template().commands)
    made.machine.transactions.life = 1
    return made


@pytest.mark.parametrize(
    "line",
    [
        "XINFO GROUPS groups",
        "XINFO CONSUMERS s g",
        "XINFO STREAM groups FULL",
        "XPENDING s g",
        "XPENDING s g - + 50",
        "XRANGE s - +",
        "DUMP groups",
        "GEOPOS g" + " 1" * 25,
    ],
    ids=lambda line: line[:24],
)
def test_reads_of_small_items_reach_the_limit(replica: Replica, line: str) -> None:
    replies = replica.write(*transaction([words(line)] * 10))
    assert isinstance(replies, list)
    assert ["take too long" in str(reply) for reply in (replies[0], replies[-1])] == [False, True]


@pytest.mark.parametrize(
    "line",
    [
        "XREADGROUP GROUP g 1 STREAMS" + " s" * 20 + " 0" * 20,
        "XCLAIM s g c 0" + " 0" * 50,
        "GEORADIUS g 0 0 1 km STORE d",
        "PFMERGE corrupt",
        "SINTERSTORE d missing" + " set" * 30,
        "INCRBYFLOAT number 1e-4930",
        "HINCRBYFLOAT hash field 0." + "1" * 300,
        "BITFIELD long SET u8 0 1 SET u8 4000000000 1",
        f"{SET} long ",
        f"{SET} short " + " on" * 10,
        f"{SET} u  (" + "allkeys\t" * 10 + ")",
        DELETE + " missing" * 30,
    ],
    ids=lambda line: repr(line[:16]),
)
def test_writes_that_read_few_pages_reach_the_limit(replica: Replica, line: str) -> None:
    assert isinstance(replica.write(*transaction([words(line)])), list)
    assert "read too much" in str(replica.write(*transaction([words(line)] * 10)))


def test_filling_a_restored_set_counts(replica: Replica) -> None:
    payload = replica.read(b"DUMP", b"set")
    assert isinstance(payload, bytes)
    restore = [b"RESTORE", b"set", b"0", payload, b"REPLACE"]
    assert "read too much" in str(replica.write(*transaction([restore] * 10)))


def test_revoked_stamps_count_alike_however_often_a_replica_pauses(replica: Replica) -> None:
    machine, other = replica.machine, Replica(deepcopy(replica.store), commands=replica.commands)
    command = transaction([words(line) for line in numbered(f"{SET} u  ~{{}}", 20)])
    db, entry_id = STAMP_UNIT * machine.users.by_name[b"long"].stamp, replica.next_id()
    while machine.applied_index < entry_id.index:
        machine.apply(entry_id, Batch(1, [Run(db, [command])]), is_time_up=lambda: True)
    other.apply(command)
    assert machine.keyspace.examined_bytes == other.machine.keyspace.examined_bytes > 0


def test_undoing_a_command_counts_with_the_earlier_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each SUNIONSTORE removes the expired key, fails and is undone."""
    monkeypatch.setattr(transactions, "READ_BYTES_MAX", 10_000)
    replica = Replica(commands=template().commands)
    replica.machine.transactions.life = 1
    replica.write(*words("SET expired 1 PX 1"))
    lines = [*numbered("SET {} 1"), *["SUNIONSTORE d expired 1"] * 20]
    reply = replica.write(*transaction(list(map(words, lines))), time_ms=10)
    assert "read too much" in str(reply)


@pytest.mark.parametrize(
    "line",
    [
        "FLUSHDB",
        "FLUSHALL",
        "SETNX long 1",
        "MOVE short 1",
        "COPY short short DB 1",
        "SUNIONSTORE d expired short",
    ],
)
def test_writes_that_change_nothing_count_too(line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """They pass deleted rows, load long values or are undone. 16,000 of them took up to 44 minutes."""
    monkeypatch.setattr(transactions, "READ_BYTES_MAX", 10_000)
    replica = Replica(commands=template().commands)
    replica.machine.transactions.life = 1
    for setup in "SET expired 1 PX 1", "SET short 1", "SET long " + "x" * 10_000:
        replica.write(*words(setup))
    replica.write(*words("COPY long short DB 1"))
    reply = replica.write(*transaction([words(line)] * 20), time_ms=10)
    assert "read too much" in str(reply)


@pytest.mark.parametrize("line", ["SMOVE set other missing", "HSETNX hash f 1", "HINCRBY hash f 1"])
def test_writes_without_steps_count_their_pages(line: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """16,384 SMOVEs read a page of 16 MB each, which took two minutes."""
    monkeypatch.setattr(transactions, "READ_BYTES_MAX", 50_000)
    replica = Replica(commands=template().commands)
    replica.machine.transactions.life = 1
    for setup in "SADD set ", "HSET hash f ":
        replica.write(*words(setup + "x" * 10_000))
    assert isinstance(replica.write(*transaction([words(line)] * 4)), list)
    assert "read too much" in str(replica.write(*transaction([words(line)] * 6)))


def test_tiny_pages_count_more_than_their_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    """3000 LREMs over 3000 pages with one empty element each took 78 seconds."""
    monkeypatch.setattr(transactions, "READ_BYTES_MAX", 100_000)
    replica = Replica(commands=template().commands)
    replica.machine.transactions.life = 1
    replica.write(b"RPUSH", b"list", *[bytes(1000)] * 51)
    replica.apply(*map(words, numbered("LSET list {} ")))
    reply = replica.write(*transaction([words("LREM list 0 x")] * 10))
    assert "read too much" in str(reply)


def test_a_refused_store_counts_towards_the_limit(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each ZRANGESTORE built 100,000 members before it was refused."""
    replica.write(*words("ZADD sorted " + " ".join(numbered("0 {}", 100))))
    monkeypatch.setattr(Keyspace, "may_make", lambda *_: False)
    assert "read too much" in str(replica.write(*transaction([words("ZRANGESTORE d sorted 0 -1")] * 10)))


def test_a_page_counts_each_time_it_is_encoded(replica: Replica) -> None:
    """RESTORE encoded a member of 16 MB again after each of 127 others, and then stored nothing."""
    long = b"x" * 20_000
    others = [name for number in range(80) if hash_of(name := b"%1100d" % number) > hash_of(long)]
    out = PayloadWriter(replica.machine.keyspace)
    out.lengths(2, 1 + len(others))  # a set
    for member in long, *sorted(others, key=hash_of, reverse=True):
        out.string(member)
    payload = Sliced(out.finish(REDIS_6)).run()
    assert isinstance(payload, bytes)
    assert "read too much" in str(replica.write(*transaction([[b"RESTORE", b"k", b"1", payload, b"ABSTTL"]])))


@pytest.mark.parametrize("line", ["INCRBYFLOAT number 1e4932", "SREM set" + " x" * 250], ids=["sum", "srem"])
def test_an_entry_pauses_between_slow_writes_that_change_nothing(replica: Replica, line: str) -> None:
    """5000 sums that overflowed ran without a pause, and caused an election."""
    replica.write(*words("SET number 1e4932"))
    batch = Batch(1, [Run(0, [words(line)] * 100)])
    assert len(replica.machine.apply(replica.next_id(), batch, is_time_up=lambda: True)) < 20


@pytest.mark.parametrize("command", ["DEL", "SUNIONSTORE d", "ZUNIONSTORE d 200"])
def test_a_write_pauses_between_slow_look_ups(command: str) -> None:
    """Next to long values, each look-up took 0.6 ms. A thousand keys that expired caused an election."""
    store = MemoryRows()
    machine = Machine(
        store, template().commands, cache_bytes_max=1 << 20, timer_ns=lambda: store.gets_count * 1_000_000
    )
    batch = Batch(1, [Run(0, [words(command) + list(map(str.encode, numbered("{}", 200)))])])
    gets_before = store.gets_count
    machine.apply(EntryId(1, 1), batch, is_time_up=lambda: True)
    assert store.gets_count - gets_before < 50


def test_a_repeated_key_is_loaded_ahead_once() -> None:
    """An MSETNX that cycled through 24 long strings, more than fit into the cache, took 93 seconds."""
    keyspace = Keyspace(MemoryRows(), cache_bytes_max=1)
    keyspace.read_ahead([b"a", b"b"] * 500)
    assert keyspace.work == 2 * (ROW_WORK + 1)
