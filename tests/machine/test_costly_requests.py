"""Short requests on long values: their memory and work are limited, and no limit leaves a key stuck."""

from __future__ import annotations

import struct
import sys
import tracemalloc
from collections.abc import Callable
from typing import Any

import pytest
from hiredis import ReplyError

from raftkv.commands.data import consumers, steps, streams
from raftkv.commands.data.rdb import BAD_FORMAT
from raftkv.commands.table import Sliced
from raftkv.group import long_reads
from raftkv.keyspace import keyspace
from raftkv.machine import transactions
from raftkv.machine.transactions import TOO_LARGE
from raftkv.resp.replies import (
    MADE_TOO_MUCH,
    OK,
    REPLY_TOO_LONG,
    Error,
    Reply,
    encode,
    encode_in_steps,
)
from tests.commands.script import NOW_MS, run
from tests.driven.cluster import single_node
from tests.machine.replica import Replica, check_rows
from tests.machine.test_dump import bomb, sealed
from tests.machine.test_streams import filled

LONG = bytes(1 << 20)
READ = "XREADGROUP GROUP g c STREAMS s >"
KEYS = " ".join(map(str, range(8)))


@pytest.mark.parametrize(
    ("line", "copies_count"),
    [
        ("XREAD STREAMS s $", 0),
        ("XREAD STREAMS" + " s" * 8 + " 1-0" * 8, 1),
        (f"XREADGROUP GROUP g c STREAMS {KEYS}" + " >" * 8, 1),
        ("XCLAIM s g c 0 1 1 1 JUSTID", 1),
        ("XAUTOCLAIM s g c 1000 -", 1),
    ],
    ids=lambda value: str(value)[:20],
)
def test_a_long_entry_that_is_not_returned_is_decoded_at_most_once_at_a_time(
    line: str, copies_count: int
) -> None:
    replica = filled(1, LONG)
    for each in (READ, "XSETID s 5", *[f"COPY s {key}" for key in KEYS.split()]):
        run(replica, each)
    tracemalloc.start()
    reply, (_, peak_bytes) = run(replica, line), tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert not isinstance(reply, Error)
    assert peak_bytes // len(LONG) <= copies_count


@pytest.mark.parametrize("line", ["XCLAIM s g c 0 1 1 1", "XREADGROUP GROUP g c STREAMS s s s 0 0 0"])
def test_a_write_does_not_return_a_wide_entry_many_times(line: str) -> None:
    replica = Replica()
    replica.apply(
        [b"XADD", b"s", b"1", *[b"a"] * 200_000], b"XGROUP CREATE s g 0".split(), READ.encode().split()
    )
    assert run(replica, line) is TOO_LARGE


def test_rough_trimming_and_autoclaim_stop_before_the_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    replica = filled(30, bytes(100_000))
    run(replica, READ)
    monkeypatch.setattr(steps, "READ_BYTES_MAX", 1_000_000)
    monkeypatch.setattr(streams, "_TRIMMED_BYTES_MAX", 500_000)
    monkeypatch.setattr(consumers, "_READ_RESERVE_BYTES", 500_000)
    assert run(replica, "XAUTOCLAIM s g c 1000 -") == [b"1-5", [], []]
    assert run(replica, "XTRIM s MAXLEN ~ 0 LIMIT 0") == 5
    assert run(replica, "XADD s MAXLEN ~ 1 2 f v") == b"2-0"
    assert run(replica, "XLEN s") == 21
    check_rows(replica)


def test_entries_that_were_delivered_by_a_faster_clock_can_be_listed_and_claimed() -> None:
    source, replica = filled(2), Replica()
    source.write(*READ.encode().split(), time_ms=2 * NOW_MS)
    payload: Any = source.read(b"DUMP", b"s")
    replica.write(b"RESTORE", b"s", b"0", payload)
    assert run(replica, "XPENDING s g - + 1") == [(b"1-0", b"c", 0, 1)]
    assert replica.read(b"XINFO", b"CONSUMERS", b"s", b"g") == [
        {b"name": b"c", b"pending": 2, b"idle": 0, b"inactive": 0}
    ]
    assert run(replica, "XCLAIM s g d 0 1 JUSTID") == [b"1-0"]
    assert run(replica, "XAUTOCLAIM s g d 0 1-1 JUSTID") == [b"0-0", [b"1-1"], []]


def test_restore_refuses_a_member_that_zadd_refuses() -> None:
    reply = Replica().write(b"RESTORE", b"z", b"0", sealed(b"\5\1" + bomb(4000) + bytes(8)))
    assert reply == Error("ERR a member of a sorted set has at most 1 MB, nothing was done")


def test_restore_counts_the_groups_of_a_stream_without_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keyspace, "MADE_BYTES_MAX", 10_000)
    replica = Replica()
    replica.apply(
        *[[b"XGROUP", b"CREATE", b"s", b"%d" % n + bytes(900), b"0", b"MKSTREAM"] for n in range(9)]
    )
    payload: Any = replica.read(b"DUMP", b"s")
    assert replica.apply(*[[b"RESTORE", key, b"0", payload] for key in (b"a", b"b")]) == [OK, MADE_TOO_MUCH]


def test_pfadd_does_not_write_the_gaps_of_a_forged_value() -> None:
    replica = Replica()
    replica.apply([b"SET", b"h", b"HYLL\1"], b"SETBIT h 8000000 1".split())
    assert run(replica, "PFADD h a") == Error("INVALIDOBJ Corrupted HLL object detected")


@pytest.mark.parametrize(
    "line", ["INCR b", "INCRBYFLOAT b 1", "SET b x IFEQ 1", "DELEX b IFEQ 1", "PFADD b", "PFMERGE a b"]
)
def test_a_write_that_expects_a_short_string_does_not_join_a_long_one(line: str) -> None:
    replica = Replica()
    replica.apply(b"SET b 1".split(), b"SETBIT b 8000000 1".split())
    run(replica, line)
    assert replica.machine.keyspace.examined_bytes < 200_000
    assert run(replica, "STRLEN b") == 1_000_001


@pytest.mark.parametrize("line", ["PFADD k a", "PFCOUNT k", "PFCOUNT k k", "PFMERGE k"])
def test_a_hyperloglog_of_needlessly_many_runs_is_refused(line: str) -> None:
    """Each search in it took 20 ms, so a short pipeline delayed all writes for minutes."""
    replica = Replica()
    replica.write(b"SET", b"k", b"HYLL\1" + b"\xff" * 11 + b"\x40\0" * 16384)
    assert run(replica, line) == Error("INVALIDOBJ Corrupted HLL object detected")
    assert replica.machine.keyspace.examined_bytes < 200_000


@pytest.mark.parametrize("runs", [b"\x80" * 16384, b"\x40\x40\x80" * 248 + b"\x0f"], ids=["short", "mixed"])
def test_a_hyperloglog_with_as_many_runs_as_redis_can_make_is_accepted(runs: bytes) -> None:
    replica = Replica()
    replica.write(b"SET", b"k", b"HYLL\1" + b"\xff" * 11 + runs)
    assert run(replica, "PFADD k " + " ".join(map(str, range(20)))) == 1
    assert run(replica, "PFMERGE k") is OK


@pytest.mark.parametrize(
    ("line", "value"),
    [
        ("PFADD k a", LONG),
        ("PFCOUNT k", LONG),
        ("PFCOUNT k k", LONG),
        ("PFMERGE k", LONG),
        ("BITFIELD k SET u8 0 1 SET u8 200000000 1", LONG),
        ("GETEX k", LONG),
        ("SET k x GET IFEQ y", LONG),
    ],
    ids=lambda value: value[:12] if isinstance(value, str) else len(value),
)
def test_a_costly_command_that_changes_nothing_counts_as_work(line: str, value: bytes) -> None:
    """Otherwise an entry or a transaction runs thousands of them without a pause."""
    replica = Replica()
    replica.write(b"SET", b"k", value)
    request = line.encode().split()
    if line.startswith("PFCOUNT"):
        replica.read(*request)
    else:
        replica.apply(request)
    assert replica.machine.keyspace.work >= len(LONG)


@pytest.mark.parametrize("line", ["PFCOUNT h missing", "BITCOUNT b", "BITPOS b 1", "XPENDING s g - + 9999"])
def test_a_pipeline_does_not_queue_a_long_read_behind_each_write(
    monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    """Each queued read holds a view of the rows."""
    monkeypatch.setattr(steps, "WORK_PER_STEP", 5000)
    monkeypatch.setattr(long_reads, "_WAITING_MAX", 10)
    client = single_node().connect_standalone()
    client.ask("PFADD h a", "SETBIT b 1000000 1", *["XADD s * f v"] * 150, "XGROUP CREATE s g 0")
    client.ask(READ.replace(" c ", f" {'c' * 1000} "), "XTRIM s MAXLEN 0")
    answers = client.ask(*["SET k v", line] * 25)
    assert len(answers) == 50
    assert not any(isinstance(answer, ReplyError) for answer in answers)


def test_long_reads_behind_writes_are_refused_if_too_many_are_queued(monkeypatch: pytest.MonkeyPatch) -> None:
    """The length of a value that is not stored yet can't be estimated."""
    monkeypatch.setattr(long_reads, "_WAITING_MAX", 2)
    client = single_node().connect_like_http()
    answers = client.ask([b"RESTORE", b"b", b"0", sealed(b"\0" + bomb(2500))], *["BITCOUNT b"] * 3)
    assert [type(answer) for answer in answers] == [bytes, int, int, ReplyError]
    assert str(answers[-1]) == "TRYAGAIN too many long reads are waiting"


def test_a_blocked_read_that_is_refused_frees_its_long_entry_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(long_reads, "_HELD_BYTES_MAX", 0)
    node = single_node()
    readers = [node.connect_like_http() for _ in range(20)]
    for reader in readers:
        reader.ask("XREAD BLOCK 0 STREAMS s $")
    tracemalloc.start()
    node.connect_standalone().ask([b"XADD", b"s", b"1", b"f", LONG])
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert str(readers[-1].replies()[0]).startswith("TRYAGAIN")
    assert peak_bytes < len(readers) * len(LONG)


def test_the_items_of_a_refused_payload_count_as_work() -> None:
    replica = Replica()
    repeated = struct.pack("<II", 2, 500) + bytes(1000)
    (reply,) = replica.apply([b"RESTORE", b"k", b"0", sealed(b"\x0b\x43\xf0" + repeated)])
    assert reply is BAD_FORMAT
    assert replica.machine.keyspace.work > 500 * 100


def test_a_timeout_does_not_read_many_long_entries_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    node = single_node()
    client, look, works = node.connect_standalone(), node.machine.look, []

    def measure(*args: Any, **options: Any) -> Reply:
        before, reply = node.machine.keyspace.work, look(*args, **options)
        works.append(node.machine.keyspace.work - before)
        return reply

    client.ask([b"XADD", b"s", b"1", b"f", LONG], "XSETID s 5")
    monkeypatch.setattr(node.machine, "look", measure)
    client.ask("XREAD BLOCK 50 STREAMS" + " s" * 20 + " 2" * 20)
    node.cluster.run(200)
    assert client.replies() == [None]
    assert max(works) < 10 * len(LONG)


def test_a_pipeline_of_pfmerge_takes_turns_with_other_writes() -> None:
    """In one entry, thousands of them would delay all other writes for seconds."""
    node = single_node()
    client = node.connect_standalone()
    client.ask([b"SET", b"dense", b"HYLL".ljust(12304, b"\0")])
    before = node.core.last_index
    assert client.ask(*["PFMERGE dense dense dense"] * 90) == [b"OK"] * 90
    assert node.core.last_index >= before + 3


@pytest.mark.parametrize(
    "line", ["PFMERGE target missing", "PFADD missing" + " e" * 250], ids=lambda line: line[:5]
)
def test_writes_to_hyperloglogs_take_turns_whatever_is_stored(line: str) -> None:
    """The slowest values are short, and a pending write may store one."""
    node = single_node()
    before = node.core.last_index
    node.connect_standalone().ask(*[line] * 90)
    assert node.core.last_index >= before + 5


def test_xdel_reads_each_page_once() -> None:
    replica = Replica()
    replica.apply([b"XADD", b"s", b"10", b"f", LONG], [b"XADD", b"s", b"20", b"f", LONG])
    before = replica.machine.keyspace.work
    assert replica.apply([b"XDEL", b"s", *[b"9", b"20-1"] * 15]) == [0]
    assert replica.machine.keyspace.work - before < 3 * len(LONG)


def test_a_stream_with_the_highest_count_of_deliveries_can_be_restored() -> None:
    client = single_node().connect_standalone()
    client.ask("XADD s 1 f v", "XGROUP CREATE s g 0", READ, f"XCLAIM s g c 0 1 RETRYCOUNT {2**63 - 1}")
    *_, payload = client.ask("XCLAIM s g c 0 1", "DUMP s")
    assert client.ask([b"RESTORE", b"copy", b"0", payload]) == [b"OK"]


def _peak_bytes(action: Callable[[], object]) -> int:
    tracemalloc.start()
    try:
        action()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_a_list_that_is_too_long_is_refused_before_it_is_copied() -> None:
    work = Sliced(encode_in_steps([LONG] * 200, 2))
    assert _peak_bytes(work.run) < len(LONG)
    assert work.result == encode(REPLY_TOO_LONG, 2)


def test_mget_of_long_cached_values_is_a_long_read() -> None:
    replica = Replica()
    replica.write(b"SET", b"k", LONG)
    args = [b"MGET", *[b"k"] * 5]
    reply = replica.machine.read(replica.commands.resolve(args), args, db=0, clock_ms=0)
    assert isinstance(reply, Sliced)
    assert reply.run() == [LONG] * 5


def test_encoding_counts_as_work_of_a_transaction(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transactions, "_READ_WORK_MAX", 4 * len(LONG))
    client = single_node().connect_standalone()
    client.ask([b"SET", b"k", bytes(100_000)])
    *_, answers = client.ask("MULTI", *["MGET k k"] * 30, "EXEC")
    assert answers[0] == [bytes(100_000)] * 2
    assert "take too long" in str(answers[-1])[:100]


@pytest.mark.parametrize("line", ["SCAN 0", "RANDOMKEY", "LCS pieces short LEN"])
def test_queued_long_reads_do_not_each_hold_a_long_string(monkeypatch: pytest.MonkeyPatch, line: str) -> None:
    monkeypatch.setattr(long_reads, "_HELD_BYTES_MAX", 0)
    node = single_node()
    node.ask(
        *[[b"SET", name * 3 * len(LONG), b""] for name in (b"a", b"b")],
        "SETRANGE pieces 3000000 x",
        "SET short x",
    )
    clients = [node.connect_standalone() for _ in range(20)]
    monkeypatch.setattr(node.group.front, "continue_long_reads", lambda: None)

    def queue_all() -> None:
        for client in clients:
            client.send(line)
        node.cluster.turn()

    assert _peak_bytes(queue_all) < 20 * len(LONG)
    assert len(node.group.front.long_reads) == len(clients)


def test_long_reads_between_the_writes_of_one_client_are_not_refused() -> None:
    client = single_node().connect_standalone()
    client.ask([b"SET", b"k", bytes(130)])
    assert client.ask(*["SET x 1", "LCS k k LEN"] * 1100) == [b"OK", 130] * 1100


def test_a_long_reply_is_copied_in_steps_and_only_once() -> None:
    """In a virtual machine, the first use of 100 MB of memory can take longer than an election timeout."""
    work, steps_counts = Sliced(encode_in_steps([LONG] * 20, 2)), []
    assert _peak_bytes(lambda: steps_counts.append(len([*work.steps()]))) < 25 * len(LONG)
    assert steps_counts[0] >= 5
    assert work.result == encode([LONG] * 20, 2)


def test_a_queued_long_read_is_refused_after_much_was_written(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its iterator keeps RocksDB's write buffers in memory. EXPIRE writes the whole value again."""
    monkeypatch.setattr(long_reads, "_WRITTEN_BYTES_MAX", 3 * len(LONG) // 2)
    node = single_node()
    node.ask([b"SET", b"k", LONG])
    early, late = node.connect(), node.connect()
    with monkeypatch.context() as busy:
        busy.setattr(node.group.front, "continue_long_reads", lambda: None)
        for client in early, late:
            client.send("KEYS *")
            node.connect().send("EXPIRE k 100")
            for _ in range(10):
                node.cluster.turn()
                node.cluster.sync()
    assert late.ask() == [[b"k"]]
    assert str(early.replies()[0]).startswith("TRYAGAIN")


def test_a_queued_bitcount_counts_the_cached_string_that_it_holds() -> None:
    replica = Replica()
    replica.write(b"SET", b"k", LONG * 4)
    args = [b"BITCOUNT", b"k"]
    reply = replica.machine.read(replica.commands.resolve(args), args, db=0, clock_ms=0)
    assert isinstance(reply, Sliced)
    assert reply.held_bytes >= 4 * len(LONG)


@pytest.mark.parametrize("command", [[b"MGET"], [b"EXISTS"], [b"HMGET", b"h"]])
def test_a_queued_long_read_counts_its_arguments(command: list[bytes]) -> None:
    replica = Replica()
    args = [*command, *[b"ab"] * 50_000]
    reply = replica.machine.read(replica.commands.resolve(args), args, db=0, clock_ms=0)
    assert isinstance(reply, Sliced)
    assert reply.held_bytes >= 50_000 * sys.getsizeof(b"ab")


def test_long_reads_of_too_many_clients_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(long_reads, "_WAITING_MAX", 2)
    node = single_node()
    clients = [node.connect() for _ in range(3)]
    for client in clients:
        client.send("KEYS *")
    first, second, third = (client.ask()[0] for client in clients)
    assert first == second == []
    assert str(third).startswith("TRYAGAIN")


def test_a_refusal_does_not_wait_for_the_turns_of_other_long_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Until it is answered, a blocking read keeps its arguments."""
    monkeypatch.setattr(long_reads, "_WAITING_MAX", 1)
    monkeypatch.setattr(long_reads.LongReads, "_choose", lambda _: None)
    node = single_node()
    first, second = node.connect(), node.connect()
    for client in first, second:
        client.send("KEYS *")
        node.cluster.turn()
    assert str(second.replies()[0]).startswith("TRYAGAIN")
