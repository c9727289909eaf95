"""The FT.* commands in a sharded database 0. Database 1 of shard 1 has the same keys without shards."""

import json
import struct
from random import Random
from typing import Any, Final

import pytest

from raftkv.server.core.command_table import FIRST_STEP
from raftkv.server.core.keyspace.slots import SLOT_COUNT, slot_of
from raftkv.server.search import drops, indexer, matching, outdated, reader, rows
from raftkv.server.sharding import queries, query_links
from raftkv.server.sharding.messages import Query, ReportRequest, Request
from raftkv.server.sharding.state import chunks
from raftkv.server.sharding.state.indexes import DropKeys
from raftkv.server.sharding.state.obstacles import init_obstacles
from tests.support.driven.shards import Gate, Shards, add_old_shard
from tests.support.effort import seeds
from tests.support.workloads.search_model import (
    SCHEMAS,
    Fields,
    RandomQuery,
    hash_fields,
    json_fields,
    random_write,
    request,
)
from tests.unit.server.search.indexed import Indexed
from tests.unit.server.sharding.searched import (
    HALF,
    SCHEMA,
    answer,
    hash_write,
    indexed,
    move,
    unsharded,
    write,
)

_COUNT: Final = "FT.SEARCH i * LIMIT 0 0"
_POINT: Final = ["PARAMS", 2, "p", struct.pack("2f", 0.3, 0.1)]


def found_keys(shards: Shards, number: int, index: str = "i") -> list[bytes]:
    ((total, *keys),) = shards.ask(number, f"FT.SEARCH {index} * NOCONTENT LIMIT 0 1000")
    assert total == len(keys)
    return sorted(keys)


def keys_of(count: int) -> list[bytes]:
    return sorted(b"d:%d" % number for number in range(count))


def fields_of(reply: list[Any]) -> dict[bytes, Any]:
    return dict(zip(reply[::2], reply[1::2], strict=True))


# -- results --------------------------------------------------------------------------------------

_KNN: Final = "*=>[KNN 7 @v $p AS far]"
_HYBRID: Final = ["FT.HYBRID", "i", "SEARCH", "cat", "VSIM", "@v", "$p"]
_REDUCERS: Final = (
    "REDUCE COUNT 0 AS a REDUCE SUM 1 @n AS b REDUCE AVG 1 @n AS c REDUCE MIN 1 @n AS d REDUCE MAX 1 @n AS e"
    " REDUCE STDDEV 1 @n AS f REDUCE QUANTILE 2 @n 0.7 AS g REDUCE COUNT_DISTINCT 1 @odd AS h"
    " REDUCE FIRST_VALUE 4 @__key BY @n DESC AS j REDUCE TOLIST 1 @t AS k REDUCE RANDOM_SAMPLE 2 @t 3 AS l"
)
_QUERIES: Final[list[str | list[Any]]] = [
    _COUNT,
    "FT.SEARCH i @t:{t1|t2} SORTBY n DESC LIMIT 3 5",
    "FT.SEARCH i * SORTBY n RETURN 1 t LIMIT 20 10",
    "FT.SEARCH i cat|dog WITHSCORES LIMIT 2 9 HIGHLIGHT",
    "FT.SEARCH i cat WITHSCORES SCORER TFIDF.DOCNORM NOCONTENT LIMIT 0 3",
    "FT.SEARCH i * INKEYS 3 d:1 d:2 d:3 SORTBY n",
    "FT.SEARCH i @nothing:(",
    "FT.SEARCH missing *",
    ["FT.SEARCH", "i", _KNN, "SORTBY", "far", "DIALECT", 2, *_POINT],
    ["FT.SEARCH", "i", _KNN, "SORTBY", "n", "DESC", "LIMIT", 1, 3, "DIALECT", 2, *_POINT],
    ["FT.SEARCH", "i", _KNN, "LIMIT", 0, 0, "DIALECT", 2, *_POINT],
    ["FT.AGGREGATE", "i", _KNN, "LOAD", 1, "n", "FILTER", "@n>3", "DIALECT", 2, *_POINT],
    f"FT.AGGREGATE i * LOAD 1 @__key APPLY @n%3 AS odd GROUPBY 1 @t {_REDUCERS} SORTBY 1 @t",
    "FT.AGGREGATE i * GROUPBY 1 @t REDUCE SUM 1 @n AS s GROUPBY 0 REDUCE MAX 1 @s AS m",
    "FT.AGGREGATE i * SORTBY 2 @n DESC LIMIT 2 4 APPLY @n*2 AS twice",
    "FT.AGGREGATE i * FILTER @n>4 SORTBY 1 @n MAX 6 GROUPBY 0 REDUCE SUM 1 @n AS s",
    "FT.AGGREGATE i * LIMIT 0 0",
    "FT.AGGREGATE i cat ADDSCORES SORTBY 2 @__score DESC",
    "FT.AGGREGATE i * LOAD 1 @t APPLY abs(@t) AS bad",
    [*_HYBRID, "KNN", 2, "K", 5, "COMBINE", "RRF", 2, "WINDOW", 6, *_POINT],
    [
        *_HYBRID,
        "RANGE",
        2,
        "RADIUS",
        90,
        "COMBINE",
        "LINEAR",
        4,
        "ALPHA",
        1,
        "BETA",
        2,
        "LOAD",
        1,
        "@n",
        *_POINT,
    ],
]


@pytest.mark.parametrize("pauses", [False, True])
def test_results_equal_those_without_shards(pauses: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """With `pauses`, every phase takes many steps, and each part needs a grant of memory."""
    shards = indexed()
    unsharded(shards, f"FT.CREATE i {SCHEMA}", *map(hash_write, range(24)))
    if pauses:
        monkeypatch.setattr(reader, "_STEP_US", 1)
        monkeypatch.setattr(queries, "_UNASKED_DIVISOR", 1 << 40)
    for position, query in enumerate(_QUERIES):
        words = query.split() if isinstance(query, str) else query
        (expected,) = unsharded(shards, request(*words))
        (reply,) = shards.ask(1 + position % 2, request(*words))
        if words[0] == "FT.HYBRID":  # it ends with its duration
            assert len(reply[3]) > 5
            del expected[-1], reply[-1]
        assert reply == expected, words
    assert sorted(shards.ask(2, "FT.TAGVALS i t")[0]) == [b"t0", b"t1", b"t2", b"t3"]
    assert fields_of(shards.ask(2, "FT.INFO i")[0])[b"num_docs"] == 24


@pytest.mark.slow
def test_json_arrays_and_lists_reach_the_merge_whole() -> None:
    shards = indexed(0)
    create = f"FT.CREATE j {SCHEMAS['j']}"
    writes = [
        request("JSON.SET", f"j:{n}", "$", json.dumps({"t": [f"a{n % 2}", "b"], "o": {"n": n}}))
        for n in range(8)
    ]
    assert shards.ask(1, create) == [b"OK"]
    write(shards, *writes)
    unsharded(shards, create, *writes)
    for text in (
        "FT.AGGREGATE j * LOAD 1 @t SORTBY 1 @n DIALECT 3",
        "FT.AGGREGATE j * LOAD 1 @t GROUPBY 1 @t REDUCE COUNT 0 SORTBY 1 @t DIALECT 3",
        "FT.AGGREGATE j * LOAD 1 @t APPLY split(@t,'a') AS s SORTBY 1 @n GROUPBY 1 @s REDUCE COUNT 0",
    ):
        (expected,) = unsharded(shards, text)
        assert isinstance(expected, list)
        assert shards.ask(2, text) == [expected]


@pytest.mark.slow
def test_http_clients_such_as_the_console_see_the_documents_of_all_shards() -> None:
    shards = indexed(6)
    for number in shards.numbers:
        client = shards.leader(number).connect_like_http()
        client.connection.session.is_http = True
        client.connection.client.adopt_user()
        names, info = answer(shards, client, "FT._LIST", "FT.INFO i")
        assert names == [b"i"]
        assert fields_of(info)[b"num_docs"] == 6
    assert answer(shards, client, "FT.DROPINDEX i DD", "FT._LIST") == [b"OK", []]


@pytest.mark.slow
def test_resp3_clients_get_the_same_reply_as_without_shards() -> None:
    shards = indexed(6)
    requests = "HELLO 3", "FT.SEARCH i cat WITHSCORES RETURN 1 n", "FT.AGGREGATE i * SORTBY 1 @n"
    expected = unsharded(shards, f"FT.CREATE i {SCHEMA}", *map(hash_write, range(6)), *requests)[-2:]
    assert shards.ask(2, *requests)[1:] == expected


def test_pages_of_equal_matches_have_each_key_once() -> None:
    shards = indexed(12)
    pages = shards.ask(1, *[f"FT.SEARCH i * NOCONTENT LIMIT {first} 5" for first in (0, 5, 10)])
    assert sorted(key for _, *keys in pages for key in keys) == keys_of(12)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(2))
def test_queries_agree_with_the_model_while_slots_move(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The chunks pass one by one, so that queries meet partial copies, and large keys without their pages."""
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 1500)
    monkeypatch.setattr(indexer, "EAGER_BYTES_MAX", 300)
    monkeypatch.setattr(indexer, "_STEP_KEYS_MAX", 3)
    monkeypatch.setattr(outdated, "_FEW_COUNT", seed % 2 * 64)
    random = Random(seed)
    shards = Shards(2, nodes_count=1)
    assert shards.ask(2, *[f"FT.CREATE {name} {schema}" for name, schema in SCHEMAS.items()]) == [b"OK"] * 2

    def change_and_compare(count: int) -> None:
        writes = [random_write(random, 20) for _ in range(count)]
        write(shards, *[each for each in writes if b"PEXPIRE" not in each[0]])
        name = random.choice("hj")
        model: dict[bytes, Fields] = {}
        for number in shards.numbers:
            (keys,) = shards.ask(number, f"KEYS {name}:*")
            reads = [[b"HGETALL" if name == "h" else b"JSON.GET", key] for key in keys]
            for key, stored in zip(keys, shards.ask(number, *reads) if keys else [], strict=True):
                if isinstance(stored, list | bytes):
                    fields = (
                        hash_fields(fields_of(stored)) if isinstance(stored, list) else json_fields(stored)
                    )
                    model |= {} if fields is None else {key: fields}
        for number in (*shards.numbers, *shards.numbers):
            query = RandomQuery(random, name)
            query.check(shards.ask(number, query.request)[0], model)

    change_and_compare(80)
    for source, target, first in ((1, 2, HALF // 2), (2, 1, HALF)):
        gate = Gate(shards, source)
        shards.ask(source, f"RAFT SHARD MOVE {target} {first} {SLOT_COUNT - 1}")
        for step in range(6):
            gate.let_pass(1, holds_last=True)
            if shards.table(source).outgoing.is_released:  # type: ignore[union-attr]  # the last chunk is held
                break
            if step == 2:
                alter = f"FT.ALTER {random.choice('hj')} SCHEMA ADD f{source} TAG"
                assert shards.ask(target, alter) == [b"OK"]
            change_and_compare(5)
        gate.let_pass()
        assert shards.end_move(source) == ""
        change_and_compare(5)
    shards.assert_clean()


# -- slot migrations --------------------------------------------------------------------------------


@pytest.mark.parametrize(("source", "target"), [(1, 2), (2, 1)], ids=["overlap", "gap"])
def test_a_query_starts_again_if_a_slot_moves_between_its_parts(source: int, target: int) -> None:
    shards = indexed(12)
    is_held = [True]
    shards.leader(1).shard_links.holds = lambda asked: isinstance(asked, Query) and is_held[0]
    client = shards.leader(1).connect()
    client.send("FT.SEARCH i * NOCONTENT LIMIT 0 100")
    shards.run(20)
    move(shards, source, target, *((0, HALF // 2) if source == 1 else (HALF, HALF + HALF // 2)))
    assert client.replies() == []
    is_held[0] = False
    ((total, *keys),) = answer(shards, client)
    assert (total, sorted(keys)) == (12, keys_of(12))


def test_a_large_key_is_indexed_only_once_it_is_complete(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 1000)
    shards = indexed(0, is_split=False)
    write(shards, [*hash_write(1), *[b"%d" % (each // 2) * 20 for each in range(2, 2000)]])
    gate = Gate(shards, 1)
    shards.start_move("d:1", 1, 2)
    gate.let_pass(2)
    target = shards.leader(2)
    summary = rows.decode_summary(target.rows.rows[rows.summary_row(0)])
    assert (summary.stale_count, summary.waiting_count) == (1, 1)
    assert not target.server.executor.needs_cleanup(0)
    assert found_keys(shards, 2) == [b"d:1"]
    gate.let_pass()
    shards.assert_clean()
    assert rows.decode_summary(target.rows.rows[rows.summary_row(0)]).stale_count == 0
    assert found_keys(shards, 1) == [b"d:1"]


@pytest.mark.slow
def test_a_canceled_migration_leaves_no_documents(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 300)
    shards = indexed(12, is_split=False)
    gate = Gate(shards, 1)
    shards.ask(1, f"RAFT SHARD MOVE 2 0 {SLOT_COUNT - 1}")
    gate.let_pass(3)
    assert shards.table(2).incoming is not None
    assert shards.ask(2, _COUNT) == [[12]]
    assert shards.ask(1, "RAFT SHARD CANCEL") == [b"OK"]
    shards.assert_clean()
    stored = shards.leader(2).rows.rows
    assert rows.decode_summary(stored[rows.summary_row(0)]).stored_slots == ()
    assert not [
        row_key for row_key in stored if b"d:" in row_key and row_key.startswith(rows.base_of(0, 0)[:3])
    ]


@pytest.mark.slow
def test_hidden_documents_do_not_make_a_count_read_documents(monkeypatch: pytest.MonkeyPatch) -> None:
    shards = indexed(40)
    gate = Gate(shards, 1)
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 1000)
    shards.ask(1, f"RAFT SHARD MOVE 2 0 {HALF - 1}")
    gate.let_pass(3)
    assert shards.table(2).incoming is not None
    monkeypatch.setattr(matching, "decode_document", None)
    assert shards.ask(1, _COUNT) == [[40]]


@pytest.mark.slow
def test_the_source_waits_until_the_target_has_indexed_a_chunk(monkeypatch: pytest.MonkeyPatch) -> None:
    shards = indexed(60, is_split=False)
    monkeypatch.setattr(indexer, "EAGER_BYTES_MAX", 0)
    monkeypatch.setattr(indexer, "_STEP_KEYS_MAX", 1)
    shards.ask(1, f"RAFT SHARD MOVE 2 0 {SLOT_COUNT - 1}")
    shards.run_until(lambda: shards.owns(2, "d:1"))
    assert rows.decode_summary(shards.leader(2).rows.rows[rows.summary_row(0)]).stale_count <= 16


# -- failures ---------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_shard_that_is_down_is_named() -> None:
    shards = indexed(4, leader_wait_ms=300)
    assert shards.ask(1, "FT.CREATE own PREFIX 1 {b}: SCHEMA n NUMERIC", "HSET {b}:1 n 1") == [b"OK", 1]
    shards.leader(2).shard_links.is_cut = True
    *errors, own = shards.ask(1, _COUNT, "FT.INFO i", "FT.AGGREGATE i *", "FT.SEARCH own * NOCONTENT")
    for error in errors:
        assert error.startswith(
            "CLUSTERDOWN the query needs all shards of its index, but shard 2 is unavailable"
        )
    assert own == [1, b"{b}:1"]
    shards.heal()
    shards.run(1500)
    assert shards.ask(1, _COUNT) == [[4]]


@pytest.mark.slow
def test_many_clients_share_a_few_links(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(query_links, "LINKS_PER_NODE_MAX", 2)
    shards = indexed(4)
    node = shards.leader(1)
    clients = [node.connect() for _ in range(6)]
    for client in clients:
        client.send(_COUNT)
    clients.pop(3).socket.abort()
    assert [answer(shards, client) for client in clients] == [[[4]]] * 5
    assert len([name for name in node.shard_links.open_names if name.startswith("query")]) == 2


@pytest.mark.slow
def test_parts_count_toward_the_memory_budget() -> None:
    shards = indexed(4)
    write(shards, *[[*hash_write(number), b"large", bytes(50_000)] for number in range(4)])
    node = shards.leader(1)
    budget = node.server.clients.context.budget
    node.shard_links.holds = lambda asked: isinstance(asked, Query)
    client = node.connect()
    client.send("FT.SEARCH i *")
    shards.run(20)
    assert budget.used_bytes > 50_000
    client.socket.abort()
    shards.run(20)
    assert budget.used_bytes == 0


@pytest.mark.slow
def test_a_shard_that_gives_up_a_part_for_memory_is_asked_again(monkeypatch: pytest.MonkeyPatch) -> None:
    shards = indexed(12)
    monkeypatch.setattr(reader, "_STEP_US", 1)
    context = shards.leader(2).server.clients.context
    long_reads = context.callbacks.long_reads
    begin = long_reads.begin

    def begin_and_give_up(sliced: Any, sink: Any, seq: int) -> None:
        monkeypatch.setattr(long_reads, "begin", begin)
        begin(sliced, sink, seq)
        sink.release_memory(must_close=False)

    monkeypatch.setattr(long_reads, "begin", begin_and_give_up)
    assert found_keys(shards, 1) == keys_of(12)
    assert (long_reads.begin, len(long_reads), context.budget.used_bytes) == (begin, 0, 0)


def test_a_user_queries_only_the_indexes_of_its_keys() -> None:
    shards = indexed(4)
    assert (
        shards.ask(1, "ACL SETUSER u on >p +@all %R~d:* ~e:*", "FT.CREATE all SCHEMA n NUMERIC")
        == [b"OK"] * 2
    )
    asked: list[Request] = []
    for number in shards.numbers:
        shards.leader(number).shard_links.holds = lambda each: bool(asked.append(each))  # type: ignore[func-returns-value]  # it holds nothing
        refused = "FT.SEARCH all *", "FT.INFO all", "FT.DROPINDEX i DD", "FT.CREATE x SCHEMA n NUMERIC"
        _, *replies = shards.ask(number, "AUTH u p", *refused)
        assert [reply.split()[0] for reply in replies] == ["NOPERM"] * 4
    assert not [each for each in asked if isinstance(each, Query | DropKeys)]
    assert shards.ask(2, "AUTH u p", _COUNT, "FT._LIST") == [b"OK", [4], [b"i"]]


@pytest.mark.slow
def test_an_idle_shard_computes_its_part_under_its_lease() -> None:
    shards = indexed(6, nodes_count=3)
    other = shards.leader(2).group
    shards.run_until(lambda: other.ticker.is_idle)
    client = shards.leader(1).connect()
    client.send(_COUNT)
    shards.settle()
    assert client.replies() == [[6]]
    assert other.has_lease(other.clock.now_ns())


# -- transactions -----------------------------------------------------------------------------------


def test_a_transaction_queries_only_an_index_of_its_hash_tag() -> None:
    shards = indexed(2)
    assert slot_of(b"a") >= HALF
    assert shards.ask(1, "FT.CREATE a PREFIX 2 {a}: x{a} SCHEMA n NUMERIC") == [b"OK"]
    query = "FT.SEARCH a * NOCONTENT"
    added, found, refused = shards.ask(2, "MULTI", "HSET {a}:1 n 1", query, _COUNT, "EXEC")[-1]
    assert (added, found) == (1, [1, b"{a}:1"])
    assert "only if all its prefixes have the same hash tag" in str(refused)
    script = request("EVAL", "return redis.call('FT.SEARCH', 'a', '*', 'NOCONTENT')", 1, "{a}")
    assert shards.ask(2, script) == shards.ask(1, query) == [[1, b"{a}:1"]]
    assert f"slot {slot_of(b'a')} of another shard" in str(shards.ask(1, "MULTI", query, "EXEC")[-1])
    assert "outside of transactions" in str(shards.ask(2, "MULTI", "FT.DROPINDEX a", "EXEC")[-1])
    assert "outside of transactions" in str(shards.ask(1, "MULTI", "FT.DROPINDEX a DD", "EXEC")[-1])


# -- definitions ------------------------------------------------------------------------------------


@pytest.mark.slow
def test_each_change_of_a_definition_reaches_all_shards() -> None:
    shards = indexed(6)
    assert shards.ask(2, "FT.ALIASADD other i", "FT.ALTER i SCHEMA ADD u TAG") == [b"OK"] * 2
    assert shards.ask(2, f"FT.CREATE i {SCHEMA}") == ["Index already exists"]
    write(shards, *[request("HSET", key, "u", "new") for key in keys_of(6)])
    for number in shards.numbers:
        assert shards.ask(number, "FT.SEARCH other @u:{new} LIMIT 0 0") == [[6]]
    assert shards.ask(2, "FT.DROPINDEX other") == [b"OK"]
    for number in shards.numbers:
        assert shards.ask(number, "FT._LIST", "FT.ALIASDEL other") == [[], "Alias does not exist"]
    shards.assert_clean()


_CREATE: Final = "FT.CREATE new SCHEMA n NUMERIC"
#: The ways to create an index that cannot wait for other shards.
_NESTED_CREATES: Final[dict[str, list[str | list[bytes]]]] = {
    "transaction": ["MULTI", _CREATE, "EXEC"],
    "script": [request("EVAL", "return redis.call(unpack(ARGV))", 0, *_CREATE.split())],
    "import": ["RAFT IMPORT BEGIN id source", f"RAFT IMPORT RUN id 5 {_CREATE}"],
}


@pytest.mark.parametrize(
    "way",
    ["transaction", *[pytest.param(each, marks=pytest.mark.slow) for each in ("script", "import")]],
)
def test_a_nested_create_needs_cluster_version_3_in_all_shards(way: str) -> None:
    shards = Shards(nodes_count=1)
    add_old_shard(shards)
    refusal = str(shards.ask(1, *_NESTED_CREATES[way])[-1])
    assert "in shard 3, search indexes in a sharded database need cluster version 3" in refusal
    assert shards.ask(1, "FT._LIST") == [[]]


@pytest.mark.slow
@pytest.mark.parametrize("way", _NESTED_CREATES)
def test_a_nested_create_reaches_all_shards(way: str) -> None:
    shards = Shards(nodes_count=1)
    shards.run(100)
    assert shards.ask(1, *_NESTED_CREATES[way])[-1] in (b"OK", [b"OK"])
    shards.run_until(lambda: shards.ask(2, "FT._LIST") == [[b"new"]])


@pytest.mark.slow
def test_create_waits_until_shard_1_has_heard_from_the_other_shards() -> None:
    shards = Shards(2, nodes_count=1, is_initialized=False)
    links = shards.leader(1).shard_links
    links.holds = lambda asked: isinstance(asked, ReportRequest)
    shards.init()
    (refusal,) = shards.ask(1, *_NESTED_CREATES["transaction"])[-1]
    assert "CLUSTERDOWN shard 2 has not reported its cluster version" in str(refusal)
    client = shards.leader(2).connect()
    client.send(_CREATE)
    shards.run(300)
    assert client.replies() == []
    links.holds = lambda _asked: False
    assert answer(shards, client) == [b"OK"]


@pytest.mark.slow
def test_only_a_flush_of_shard_1_drops_the_indexes() -> None:
    shards = indexed(12)
    assert shards.ask(2, "FT.ALIASADD other i", "FLUSHALL") == [b"OK"] * 2
    assert found_keys(shards, 2, "other") == sorted(shards.ask(1, "KEYS *")[0])
    assert shards.ask(1, "FLUSHALL") == [b"OK"]
    assert "no such index" in shards.ask(2, _COUNT)[0]
    shards.assert_clean()


@pytest.mark.slow
def test_shard_init_keeps_the_indexes_of_a_swapped_database() -> None:
    shards = Shards(2, nodes_count=1, is_initialized=False)
    shards.run(1000)
    *_, swapped = unsharded(shards, f"FT.CREATE i {SCHEMA}", *map(hash_write, range(12)), "SWAPDB 0 1")
    assert swapped == b"OK"
    shards.init()
    move(shards, 1, 2, HALF, SLOT_COUNT)
    assert found_keys(shards, 1) == found_keys(shards, 2) == keys_of(12)
    shards.assert_clean()


def test_shard_init_waits_for_the_upgrade_and_for_a_running_drop(monkeypatch: pytest.MonkeyPatch) -> None:
    replica = Indexed(f"i {SCHEMA}", is_upgraded=False)
    (obstacle,) = init_obstacles(replica.executor.keyspace)
    assert obstacle.startswith("the search index i can be sharded only with cluster version 3; finish the")
    replica.upgrade()
    assert init_obstacles(replica.executor.keyspace) == []
    monkeypatch.setattr(drops, "DROPPED_KEYS_MAX", 1)
    replica.apply(*map(hash_write, range(4)), time_ms=1)
    replica.call("FT.DROPINDEX", "i", "DD", FIRST_STEP)
    (obstacle,) = init_obstacles(replica.executor.keyspace)
    assert obstacle.endswith("repeat `FT.DROPINDEX i DD`")


def test_a_drop_deletes_the_keys_that_move_behind_its_cursor(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shard 1 ends its pass first, and then receives keys that shard 2 has not deleted yet."""
    shards = indexed(12)
    write(shards, request("HSET", "other", "n", 1))
    is_held = [True]
    shards.leader(1).shard_links.holds = lambda asked: isinstance(asked, DropKeys) and is_held[0]
    client = shards.leader(1).connect()
    monkeypatch.setattr(drops, "DROPPED_KEYS_MAX", 100)
    client.send("FT.DROPINDEX i DD")
    shards.run(50)
    move(shards, 2, 1, HALF, HALF + HALF // 2)
    monkeypatch.setattr(drops, "DROPPED_KEYS_MAX", 2)
    is_held[0] = False
    assert answer(shards, client) == [b"OK"]
    assert [key for number in shards.numbers for key in shards.ask(number, "KEYS *")[0]] == [b"other"]
    assert shards.ask(2, "FT._LIST", "FT.DROPINDEX i DD") == [[], "Unknown Index name"]


@pytest.mark.slow
def test_a_drop_that_is_refused_halfway_says_that_it_has_deleted_keys(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(drops, "DROPPED_KEYS_MAX", 1)
    shards = indexed(12)
    assert shards.ask(1, "ACL SETUSER u on >p +@all ~*") == [b"OK"]
    is_held = [True]
    shards.leader(1).shard_links.holds = lambda asked: isinstance(asked, DropKeys) and is_held[0]
    client = shards.leader(1).connect()
    assert answer(shards, client, "AUTH u p") == [b"OK"]
    client.send("FT.DROPINDEX i DD")
    shards.run(50)
    assert shards.ask(1, "ACL SETUSER u resetkeys %R~*") == [b"OK"]
    is_held[0] = False
    assert answer(shards, client)[0].startswith("UNKNOWN the command has run only in part")
    assert 0 < len(found_keys(shards, 1)) < 12


# -- cursors ----------------------------------------------------------------------------------------

_OPEN: Final = "FT.AGGREGATE i * LOAD 1 @__key WITHCURSOR COUNT 4"


@pytest.mark.slow
def test_a_cursor_continues_at_any_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(matching, "PAGE_DOCUMENTS_MAX", 5)
    shards = indexed(24, nodes_count=3)
    clients = [node.connect() for cluster in shards.clusters for node in cluster.nodes.values()]
    found: list[bytes] = []
    text = _OPEN
    for step in range(20):
        (((_, *page), cursor),) = answer(shards, clients[step * 5 % 6], text)
        found += [key for _, key in page]
        text = f"FT.CURSOR READ i {cursor}"
        if not cursor:
            break
    assert sorted(found) == keys_of(24)


@pytest.mark.parametrize("returns", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_cursor_fails_after_a_migration(returns: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """A key that has moved has a new document number, so the cursor would return it twice, or never."""
    monkeypatch.setattr(matching, "PAGE_DOCUMENTS_MAX", 2)
    shards = indexed(12)
    ((_, cursor),) = shards.ask(1, _OPEN)
    shards.move("d:1", *((1, 2) if shards.owns(1, "d:1") else (2, 1)))
    if returns:
        shards.move("d:1", *((1, 2) if shards.owns(1, "d:1") else (2, 1)))
    assert "slots have moved since the cursor was opened" in shards.ask(2, f"FT.CURSOR READ i {cursor}")[0]
