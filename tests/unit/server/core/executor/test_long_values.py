"""Short requests on long or forged values take little memory, and long reads wait in a bounded queue."""

from __future__ import annotations

import sys
import tracemalloc
from typing import Any

import pytest
from hiredis import ReplyError

from raftkv.server.core.command_table import Sliced
from raftkv.server.core.commands.data import steps
from raftkv.server.core.executor import long_reads
from raftkv.server.core.executor.runner import TOO_LARGE
from raftkv.server.core.resp.replies import (
    OK,
    REPLY_TOO_LONG,
    Error,
    encode,
    encode_in_steps,
)
from tests.support.driven.cluster import single_node
from tests.support.executor import Replica
from tests.unit.server.core.commands.script import NOW_MS, run
from tests.unit.server.core.executor.large_streams import filled
from tests.unit.server.core.executor.limits import peak_bytes
from tests.unit.server.rdb.payloads import bomb, sealed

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
    reply, (_, used_bytes) = run(replica, line), tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert not isinstance(reply, Error)
    assert used_bytes // len(LONG) <= copies_count


@pytest.mark.parametrize("line", ["XCLAIM s g c 0 1 1 1", "XREADGROUP GROUP g c STREAMS s s s 0 0 0"])
def test_a_write_does_not_return_a_wide_entry_many_times(line: str) -> None:
    replica = Replica(command_bytes_max=5 << 20)
    replica.apply(
        [b"XADD", b"s", b"1", *[b"a"] * 20_000], b"XGROUP CREATE s g 0".split(), READ.encode().split()
    )
    assert run(replica, line) is TOO_LARGE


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
    assert peak_bytes(lambda: run(replica, line)) < 500_000
    assert run(replica, "STRLEN b") == 1_000_001


@pytest.mark.parametrize("line", ["PFADD k a", "PFCOUNT k", "PFCOUNT k k", "PFMERGE k"])
def test_a_hyperloglog_of_needlessly_many_runs_is_refused(line: str) -> None:
    """Each search in it took 20 ms, so a short pipeline delayed all writes for minutes."""
    replica = Replica()
    replica.write(b"SET", b"k", b"HYLL\1" + b"\xff" * 11 + b"\x40\0" * 16384)
    assert run(replica, line) == Error("INVALIDOBJ Corrupted HLL object detected")


@pytest.mark.parametrize("runs", [b"\x80" * 16384, b"\x40\x40\x80" * 248 + b"\x0f"], ids=["short", "mixed"])
def test_a_hyperloglog_with_as_many_runs_as_redis_can_make_is_accepted(runs: bytes) -> None:
    replica = Replica()
    replica.write(b"SET", b"k", b"HYLL\1" + b"\xff" * 11 + runs)
    assert run(replica, "PFADD k " + " ".join(map(str, range(20)))) == 1
    assert run(replica, "PFMERGE k") is OK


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


def test_a_blocked_read_that_is_refused_frees_its_long_entry_at_once() -> None:
    node = single_node()
    node.server.callbacks.long_reads._held_bytes_max = 0
    readers = [node.connect_like_http() for _ in range(20)]
    for reader in readers:
        reader.ask("XREAD BLOCK 0 STREAMS s $")
    tracemalloc.start()
    node.connect_standalone().ask([b"XADD", b"s", b"1", b"f", LONG])
    _, used_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert str(readers[-1].replies()[0]).startswith("TRYAGAIN")
    assert used_bytes < len(readers) * len(LONG)


def test_xdel_reads_each_page_once() -> None:
    replica = Replica()
    replica.apply([b"XADD", b"s", b"10", b"f", LONG], [b"XADD", b"s", b"20", b"f", LONG])
    store: Any = replica.store
    replica, store.gets_count = Replica(store, cache_bytes_max=0), 0
    assert replica.apply([b"XDEL", b"s", *[b"9", b"20-1"] * 15]) == [0]
    assert store.gets_count < 15


def test_a_stream_with_the_highest_count_of_deliveries_can_be_restored() -> None:
    client = single_node().connect_standalone()
    client.ask("XADD s 1 f v", "XGROUP CREATE s g 0", READ, f"XCLAIM s g c 0 1 RETRYCOUNT {2**63 - 1}")
    *_, payload = client.ask("XCLAIM s g c 0 1", "DUMP s")
    assert client.ask([b"RESTORE", b"copy", b"0", payload]) == [b"OK"]


def test_a_list_that_is_too_long_is_refused_before_it_is_copied() -> None:
    work = Sliced(encode_in_steps([LONG] * 200, 2, 128 << 20))
    assert peak_bytes(work.run) < len(LONG)
    assert work.result == encode(REPLY_TOO_LONG, 2)


def test_mget_of_long_cached_values_is_a_long_read() -> None:
    replica = Replica()
    replica.write(b"SET", b"k", LONG)
    args = [b"MGET", *[b"k"] * 5]
    reply = replica.executor.read(replica.commands.resolve(args), args, db=0, clock_ms=0)
    assert isinstance(reply, Sliced)
    assert reply.run() == [LONG] * 5


@pytest.mark.parametrize("line", ["SCAN 0", "RANDOMKEY", "LCS chunks short LEN"])
def test_queued_long_reads_do_not_each_hold_a_long_string(monkeypatch: pytest.MonkeyPatch, line: str) -> None:
    node = single_node()
    node.server.callbacks.long_reads._held_bytes_max = 0
    node.ask(
        *[[b"SET", name * 3 * len(LONG), b""] for name in (b"a", b"b")],
        "SETRANGE chunks 3000000 x",
        "SET short x",
    )
    clients = [node.connect_standalone() for _ in range(20)]
    monkeypatch.setattr(node.group.callbacks, "continue_long_reads", lambda: None)

    def queue_all() -> None:
        for client in clients:
            client.send(line)
        node.cluster.turn()

    assert peak_bytes(queue_all) < 20 * len(LONG)
    assert len(node.group.callbacks.long_reads) == len(clients)


def test_long_reads_between_the_writes_of_one_client_are_not_refused() -> None:
    client = single_node().connect_standalone()
    client.ask([b"SET", b"k", bytes(130)])
    assert client.ask(*["SET x 1", "LCS k k LEN"] * 1100) == [b"OK", 130] * 1100


def test_a_long_reply_is_copied_in_steps_and_only_once() -> None:
    """In a virtual machine, the first use of 100 MB of memory can take longer than an election timeout."""
    work, steps_counts = Sliced(encode_in_steps([LONG] * 20, 2, 128 << 20)), []
    assert peak_bytes(lambda: steps_counts.append(len([*work.steps()]))) < 25 * len(LONG)
    assert steps_counts[0] >= 5
    assert work.result == encode([LONG] * 20, 2)


def test_a_queued_long_read_is_refused_after_much_was_written(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its iterator keeps RocksDB's write buffers in memory. EXPIRE writes the whole value again."""
    node = single_node()
    node.server.callbacks.long_reads._written_bytes_max = 3 * len(LONG) // 2
    node.ask([b"SET", b"k", LONG])
    early, late = node.connect(), node.connect()
    with monkeypatch.context() as busy:
        busy.setattr(node.group.callbacks, "continue_long_reads", lambda: None)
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
    reply = replica.executor.read(replica.commands.resolve(args), args, db=0, clock_ms=0)
    assert isinstance(reply, Sliced)
    assert reply.held_bytes >= 4 * len(LONG)


@pytest.mark.parametrize("command", [[b"MGET"], [b"EXISTS"], [b"HMGET", b"h"], [b"GEOPOS", b"g"]])
def test_a_queued_long_read_counts_its_arguments(command: list[bytes]) -> None:
    replica = Replica()
    args = [*command, *[b"ab"] * 50_000]
    reply = replica.executor.read(replica.commands.resolve(args), args, db=0, clock_ms=0)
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
