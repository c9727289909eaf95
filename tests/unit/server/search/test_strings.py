"""Sorting and grouping by tags and texts, with what an index has from cluster version 3 on."""

import json
from itertools import product
from random import Random
from typing import Any

import pytest

from raftkv.server.search import pieces, rows
from raftkv.server.search.catalog import all_indexes
from tests.support.keyspace.executor import check_rows
from tests.support.keyspace.memory_rows import MemoryRows
from tests.support.workloads.search_model import request
from tests.unit.server.search.indexed import Indexed, finished

LONG = "m" * rows.TERM_BYTES_MAX
#: Their order differs from that of their postings, or they test the encoding of the order rows.
ODD_VALUES = ["", " z", ",y", "The zoo", "a", "a\0", "a\0b", "a\1", "A,b", "É", "é", LONG[1:], LONG]


def old_and_new(schema: str) -> Indexed:
    """Return a replica with the index `old`, which was created at the cluster version of 0.2.0, and `new`."""
    replica = Indexed(f"old {schema}", is_upgraded=False)
    replica.upgrade()
    replica.call("FT.CREATE", "new", *schema.split())
    replica.clean_up()
    return replica


def ask(replica: Indexed, index: str, words: str) -> tuple[Any, int]:
    """Return the reply to a query, and the number of rows that it has looked up."""
    assert isinstance(replica.store, MemoryRows)
    replica.store.gets_count = 0
    command, *rest = words.split()
    return finished(replica.begin(request(command, index, *rest))), replica.store.gets_count


def order_rows_count(replica: Indexed) -> int:
    prefixes = [rows.base_of(db, index.id) + b"o" for db, index in all_indexes(replica.store)]
    return sum(len(list(replica.store.scan(*rows.range_of(prefix)))) for prefix in prefixes)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["HASH", "JSON"])
@pytest.mark.parametrize("field", ["TAG SORTABLE", "TEXT SORTABLE", "TEXT SORTABLE UNF NOINDEX"])
def test_order_rows_sort_strings_like_the_documents(kind: str, field: str) -> None:
    random = Random(0)
    s, t = ("$.s AS s", "$.t AS t") if kind == "JSON" else ("s", "t")
    replica = old_and_new(f"ON {kind} SCHEMA {s} {field} {t} TAG")
    choices = [*ODD_VALUES, *[start + end for start in (LONG, "n" + LONG) for end in "aBcd"]]
    writes = []
    for key in [*range(80), *range(10)]:
        values = random.choices(choices, k=random.choice((0, *[1] * 8, 2)))
        if kind == "JSON":
            content = {"s": values[0] if len(values) == 1 else values, "t": str(key % 3)}
            writes.append(request("JSON.SET", key, "$", json.dumps(content)))
        else:
            writes.append(request("HSET", key, "t", key % 3, *(("s", values[0]) if values else ())))
    replica.apply(*writes)
    check_rows(replica)
    for words in [
        "FT.SEARCH * NOCONTENT SORTBY s {}",
        "FT.SEARCH @t:{{1|2}} NOCONTENT SORTBY s {}",
        "FT.AGGREGATE * LOAD 1 @__key SORTBY 2 @s {}",
        "FT.AGGREGATE * LOAD 2 @__key @s SORTBY 2 @s {}",
        "FT.AGGREGATE * LOAD 1 @__key SORTBY 4 @s {} @t DESC",
    ]:
        for direction, offset in product(("ASC", "DESC"), range(0, 80, 7)):
            page = f"{words.format(direction)} LIMIT {offset} 3"
            assert ask(replica, "new", page)[0] == ask(replica, "old", page)[0], page


def test_long_strings_that_begin_alike_are_sorted_by_their_ends() -> None:
    replica = Indexed("i SCHEMA s TAG SORTABLE")
    values = {"e": "z", "c": LONG + "c", "d": LONG + "d", "b": LONG + "b", "a": LONG}
    replica.apply(*[request("HSET", key, "s", value) for key, value in values.items()])
    for direction, expected in ("ASC", b"abcde"), ("DESC", b"edcba"):
        words = f"FT.SEARCH * NOCONTENT SORTBY s {direction} LIMIT"
        assert b"".join(ask(replica, "i", f"{words} {offset} 1")[0][1] for offset in range(5)) == expected


@pytest.mark.parametrize("field", ["TAG", "TEXT"])
def test_sorted_page_reads_only_its_documents(field: str, monkeypatch: pytest.MonkeyPatch) -> None:
    replica = Indexed(f"i SCHEMA s {field} SORTABLE")
    replica.apply(*[request("HSET", number, "s", f"Name{number * 7 % 100:02}") for number in range(100)])
    monkeypatch.delattr("raftkv.server.search.matching.Search._scanned")
    for words, expected in [
        ("FT.SEARCH * NOCONTENT SORTBY s LIMIT 70 2", [100, b"10", b"53"]),
        ("FT.SEARCH * NOCONTENT SORTBY s DESC LIMIT 0 1", [100, b"57"]),
        ("FT.AGGREGATE * SORTBY 2 @s DESC MAX 1", [100, {b"s": b"name99"}]),
    ]:
        reply, gets_count = ask(replica, "i", words)
        assert reply == expected
        assert gets_count < 12


def test_strings_get_order_rows_only_from_cluster_version_3_on() -> None:
    """A 0.2.0 leader would not maintain them. FT.ALTER builds the index again, and adds them."""
    replica = Indexed("i SCHEMA s TAG SORTABLE", is_upgraded=False)
    replica.call("HSET", "k", "s", "value")
    replica.upgrade()
    replica.clean_up()
    assert order_rows_count(replica) == 0
    replica.call("FT.ALTER", "i", "SCHEMA", "ADD", "other", "TAG")
    replica.clean_up()
    assert order_rows_count(replica) == 2
    check_rows(replica)


def test_order_rows_follow_a_text_that_is_indexed_in_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pieces, "TERMS_COUNT", 10)
    replica = Indexed("i SCHEMA s TEXT SORTABLE")
    old, new = (" ".join(f"{start}{number}" for number in range(25)) for start in "ab")
    for write, count in (("HSET", "k", "s", old), 2), (("HSET", "k", "s", new + " x"), 2), (("DEL", "k"), 0):
        replica.call(*write)
        assert replica.stale_count == 1
        check_rows(replica)
        replica.clean_up()
        check_rows(replica)
        assert order_rows_count(replica) == count


@pytest.mark.parametrize("path", ["$.t", "$.t[*]"])
def test_json_tags_come_from_the_index_only_if_they_are_strings(path: str) -> None:
    replica = old_and_new(f"ON JSON SCHEMA {path} AS t TAG")
    values = ["a", "A b", "", "true", True, None, [], ["a"], ["b", "a"], [None, "a"], [True]]
    contents = [{}, *[{"t": value} for value in values]]
    replica.apply(*[request("JSON.SET", key, "$", json.dumps(each)) for key, each in enumerate(contents)])
    for steps, dialect in product(("GROUPBY 1 @t REDUCE COUNT 0", "LOAD 4 @t @t AS other"), (2, 3)):
        words = f"FT.AGGREGATE * {steps} DIALECT {dialect}"
        assert ask(replica, "new", words)[0] == ask(replica, "old", words)[0], words
    check_rows(replica)


def test_grouping_by_a_json_tag_reads_no_keys() -> None:
    replica = Indexed("i ON JSON SCHEMA $.t AS t TAG")
    replica.apply(*[request("JSON.SET", key, "$", '{"t":"Red"}') for key in range(30)])
    reply, gets_count = ask(replica, "i", "FT.AGGREGATE * GROUPBY 1 @t REDUCE COUNT 0 AS n")
    assert reply[1:] == [{b"t": b"Red", b"n": b"30"}]
    assert gets_count < 10
