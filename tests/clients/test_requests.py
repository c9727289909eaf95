"""Properties of requests that are determined before they are executed (`raftkv.clients.requests`)."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.clients.requests import common_command, cost_of, size_of
from raftkv.commands import build_table
from raftkv.keyspace.levels import STRING_BYTES_MAX
from raftkv.machine.batch import Batch, Run, encode_batch
from tests.driven.cluster import single_node

TABLE = build_table()
for name in (b"SET", b"GET", b"get", b"MGET", b"PING", b"INCR", b"CLIENT"):
    TABLE.lookup(name)


@pytest.mark.parametrize(
    ("requests", "name"),
    [
        ([[b"SET", b"k", b"v"]], b"set"),
        ([[b"get", b"k"]], b"get"),
        ([[b"GET", b"k"]] * 3, b"get"),
        ([[b"SET", b"k", b"v"], [b"SET", b"l", b"v", b"NX"]], b"set"),
    ],
)
def test_requests_of_one_command_are_alike(requests: list[list[bytes]], name: bytes) -> None:
    """The same spelling and one key each. The number of arguments may differ."""
    spec = common_command(requests, TABLE.known)
    assert spec is not None
    assert spec.name == name


@pytest.mark.parametrize(
    "requests",
    [
        [[b"GET", b"k"], [b"get", b"k"]],
        [[b"GET", b"k"], [b"SET", b"k", b"v"]],
        [[b"GET"]],
        [[b"GET", b"k"], [b"GET", b"k", b"l"]],
        [[b"SET", b"k", b"v"], [b"SET", b"k"]],
        [[b"MGET", b"k"]],
        [[b"PING"]],
        [[b"CLIENT", b"ID"]],
        [[b"gEt", b"k"]],
        [[b"nonsense", b"k"]],
    ],
)
def test_other_requests_are_looked_at_one_by_one(requests: list[list[bytes]]) -> None:
    """Different commands or spellings, several keys or none, a wrong arity, or an unknown name."""
    assert common_command(requests, TABLE.known) is None


@given(
    st.lists(st.lists(st.sampled_from((0, 1, 255, 256, 65535, 65536)), min_size=1, max_size=40), max_size=40)
)
def test_requests_take_no_more_in_an_entry_than_was_counted(lengths: list[list[int]]) -> None:
    """Otherwise an allowed command could make a message that other nodes refuse."""
    requests = [[bytes(length) for length in args] for args in lengths]
    entry_bytes = len(encode_batch(Batch(1 << 50, [Run(15, requests)])))
    without_commands_bytes = len(encode_batch(Batch(1 << 50, [Run(15, [])])))
    assert entry_bytes <= size_of(requests) + without_commands_bytes + 2


@pytest.mark.parametrize("count", [15, 16, 65535, 65536])
def test_many_short_arguments_are_counted(count: int) -> None:
    """One DEL of a million keys was allowed, but made a message that every node refused."""
    request = [b""] * count
    assert len(encode_batch(Batch(0, [Run(0, [request])]))) <= size_of([request]) + 5


def test_the_longest_gap_that_setrange_fills_is_counted() -> None:
    """Otherwise `WriteBudget` does not limit how many clients make such strings at the same time."""
    offset = STRING_BYTES_MAX - 1
    spec, args = TABLE.resolve([b"SETRANGE", b"a", b"0", b"x"]), [b"SETRANGE", b"a", b"%d" % offset, b"x"]
    assert cost_of(single_node().group.machine, spec, args, db=0) == offset


@pytest.mark.parametrize(
    "text", ["".join(f"GETEX {n}\r\n" for n in range(9)), "BITOP OR x 0 1 2 3 4 5 6 7 8\r\n"], ids=len
)
def test_an_estimate_does_not_load_many_long_values_at_once(text: str) -> None:
    """Loading 64 values of 16 MB in one step caused an election."""
    node = single_node()
    for number in range(9):
        node.ask([b"SET", b"%d" % number, bytes(2 << 20)])
    node.cluster.run(100)
    for shard in node.machine.keyspace.cache.shards:
        shard.clear()
    work = node.machine.keyspace.work
    node.connect_standalone().connection.data_received(text.encode())
    assert 2 << 20 < node.machine.keyspace.work - work < 4 << 20


def test_sorting_and_the_first_change_of_a_long_bitmap_count_as_long_writes() -> None:
    """A hundred sorts held all writes for a minute, and SETBIT on dozens of bitmaps got -TRYAGAIN."""
    node = single_node()
    node.ask([b"SET", b"bits", bytes(100_000)], "RPUSH list" + " 1" * 3000, "RPUSH few" + " 1" * 100)

    def weight(*args: bytes) -> int:
        return cost_of(node.machine, TABLE.resolve(list(args)), list(args), db=0)

    assert weight(b"SORT", b"few") < 1000 < 100_000 < weight(b"SORT", b"list")
    assert weight(b"SETBIT", b"bits", b"7", b"1") == 100_000
    assert weight(b"BITFIELD", b"bits", b"GET", b"u8", b"0") == 0
    node.ask("SETBIT bits 7 1")
    assert weight(b"SETBIT", b"bits", b"7", b"1") == 0


@pytest.mark.parametrize("fields_count", [1, 20])
def test_bitfield_costs_the_bytes_that_it_adds(fields_count: int) -> None:
    node = single_node()
    node.ask([b"SET", b"short", bytes(100)])
    for key, added_bytes in (b"new", 1_000_000), (b"short", 999_900):
        args = [b"BITFIELD", key, *[b"SET", b"u8", b"#999999", b"1"] * fields_count]
        assert cost_of(node.machine, TABLE.resolve(args), args, db=0) == added_bytes


@pytest.mark.parametrize(("start", "count"), [(b"\0\xc3", 1), (b"\x0b\x80", 1), (b"\0\x80", 2)])
def test_payloads_that_expand_are_restored_one_at_a_time(start: bytes, count: int) -> None:
    """400 compressed payloads of 180 KB became 16 MB each, and held all other writes for 90 seconds."""
    node = single_node()
    request = b"*4\r\n$7\r\nRESTORE\r\n$1\r\nk\r\n$1\r\n0\r\n$40002\r\n%b%b\r\n" % (start, bytes(40_000))
    node.connect_standalone().connection.data_received(request * 2)
    assert node.group.proposals.requests_count == count


def test_a_search_of_many_points_counts_more_than_their_size() -> None:
    node, args = single_node(), b"GEORADIUS k 0 0 1 m STORE a".split()
    node.ask("GEOADD k" + "".join(f" 0 0 {number}" for number in range(1000)))
    spec = TABLE.resolve(args)
    weight = cost_of(node.machine, spec, args, db=0)
    assert weight > 4 * node.machine.reply_bytes(spec, args, db=0) > 0
