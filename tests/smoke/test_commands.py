"""Takes every command, every way of running a request, and every feature through its main path.

CI runs only this suite on the compiled build, which raises TypeError if a value contradicts its annotation.
The unit tests check the behavior in detail, but run from source, where a wrong annotation has no effect.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftkv.server.core.command_table import WRITE
from tests.support.differential.real_redis import TABLE
from tests.support.differential.recorded_cases import CASES
from tests.support.differential.recording import (
    ARROW,
    is_success,
    outcome_of,
    recorded,
    reply_text,
    requests_in,
    title_of,
)
from tests.support.driven.cluster import Client, Node, single_node, three_nodes
from tests.support.driven.metrics import scraped
from tests.support.driven.shards import Shards, texts
from tests.support.network.http_client import fetch
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until

SCHEMA = "SCHEMA t TAG n NUMERIC SORTABLE x TEXT v VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2"
#: Two floats, whose bytes are letters.
VECTOR = "aaaAbbbA"
QUERIES = f"""
    FT.SEARCH i "@t:{{a}} @n:[1 2] cat" SORTBY n HIGHLIGHT DIALECT 2;
    FT.SEARCH i "*=>[KNN 1 @v $v]" PARAMS 2 v {VECTOR} DIALECT 2;
    FT.AGGREGATE i * GROUPBY 1 @t REDUCE SUM 1 @n AS sum;
    FT.HYBRID i SEARCH cat VSIM @v $v PARAMS 2 v {VECTOR}; FT.TAGVALS i t; FT.INFO i"""
#: Valid requests for the commands that have no recorded reply, and that need particular arguments.
SESSIONS = {
    "json": """JSON.SET j $ '{"a":[1,2],"n":2,"s":"x","b":true}'; JSON.GET j $.a; JSON.MGET j $.n;
        JSON.ARRAPPEND j $.a 3; JSON.ARRINSERT j $.a 0 0; JSON.ARRINDEX j $.a 2; JSON.ARRLEN j $.a;
        JSON.ARRPOP j $.a; JSON.ARRTRIM j $.a 0 1; JSON.NUMINCRBY j $.n 1; JSON.NUMMULTBY j $.n 1.5;
        JSON.NUMPOWBY j $.n 2; JSON.STRAPPEND j $.s '"y"'; JSON.STRLEN j $.s; JSON.TOGGLE j $.b;
        JSON.OBJKEYS j; JSON.OBJLEN j; JSON.TYPE j; JSON.RESP j; JSON.DEBUG MEMORY j; JSON.DEBUG FIELDS j;
        JSON.DEBUG DEPTH j; JSON.MERGE j $ '{"m":1}'; JSON.MSET j $.m 2; JSON.CLEAR j $.a; JSON.DEL j $.m;
        JSON.FORGET j""",
    "bloom": """BF.RESERVE b 0.01 2; BF.ADD b x; BF.MADD b y z; BF.INSERT c CAPACITY 100000 ITEMS x y;
        BF.EXISTS b x; BF.MEXISTS c x z; BF.CARD b; BF.INFO b; BF.SCANDUMP b 0; COPY c d""",
    "search": f"""HSET d:1 t a n 1 x cats v {VECTOR}; FT.CREATE i PREFIX 1 d: {SCHEMA};
        HSET d:2 t a n 2 x cat v {VECTOR}; {QUERIES}; FT.AGGREGATE i * LOAD * WITHCURSOR COUNT 1;
        FT.ALTER i SCHEMA ADD g GEO; FT.ALIASADD a i; FT.ALIASUPDATE a i; FT.ALIASDEL a; DEL d:1;
        FT.CREATE j ON JSON SCHEMA $.t AS t TAG; JSON.SET j $ '{{"t":"a"}}'; FT.SEARCH j @t:{{a}};
        FT._LIST; FT.DROPINDEX i DD""",
    "feeds": """RAFT FEED CREATE f PREFIX a ALLDBS; SET a 1 PX 9000; SET a 1 PX 9000; HSET ab f v; DEL a;
        RAFT FEED SYNC f; RAFT FEED LIST; RAFT FEEDINFO f; XREAD STREAMS f 0; FLUSHALL; RAFT FEED DROP f""",
    "scripts": """EVAL "return redis.call('hset', KEYS[1], 'f', ARGV[1])" 1 h 1.5;
        EVAL_RO "return {redis.call('hgetall', KEYS[1]), true, cjson.encode({1})}" 1 h;
        SCRIPT LOAD "return 1"; EVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 0;
        EVALSHA_RO e0e1f9fabfc9d4800c877a703b823ac0578ff8db 0;
        FUNCTION LOAD "#!lua name=l\\nredis.register_function{function_name='f', flags={'no-writes'},
            callback=function() return 1 end}"; FCALL f 0; FCALL_RO f 0; FUNCTION LIST; FUNCTION DELETE l""",
    "transactions": """MULTI; INCR n; RPUSH l a; EXEC; WATCH n; MULTI; GET n; PING; INCR n; EXEC;
        MULTI; GET n; EXEC; MULTI; DISCARD; ONCE id 100 INCR n; ONCE id 100 INCR n; WAIT 1 0""",
    "keys": "SET k v; DUMP k; MEMORY USAGE k; OBJECT IDLETIME k; COMMAND GETKEYS GET k; SELECT 1; ECHO x",
    "statistics": """HOTKEYS START METRICS 2 CPU NET; CONFIG SET slowlog-log-slower-than 0; SET k v; GET k;
        EVAL "return redis.call('get', KEYS[1])" 1 k; HOTKEYS STOP; HOTKEYS GET; HOTKEYS RESET; SLOWLOG GET;
        CONFIG GET max*; INFO everything; RAFT INFO JSON""",
    "users": """ACL SETUSER u on >word ~k* +@all; ACL GETUSER u; ACL DRYRUN u GET k; AUTH u word; SET k v;
        GET k; CLIENT SETNAME n; CLIENT TRACKING ON; MGET k k2; RESET; ACL DELUSER u""",
}
#: The errors of a request that has met a bug.
BUG = re.compile("internal error|TypeError")


@pytest.fixture(autouse=True)
def no_logged_exceptions(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """A node survives most bugs. For example, a span that fails runs again, and its replies are correct."""
    yield
    assert [caplog.handler.format(each) for each in caplog.get_records("call") if each.exc_info] == []


def awaited(client: Client) -> list[Any]:
    """Advance the time until the client has received replies, and return them."""
    received = client.ask()
    client.cluster.run_until(lambda: received.extend(client.replies()) or received)
    return received


@pytest.fixture(params=[1, 2], ids=["leader", "follower"])
def node(request: pytest.FixtureRequest) -> Node:
    """A follower forwards writes, and asks the leader to confirm reads."""
    return three_nodes()[request.param]


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_each_recorded_command_succeeds_once_as_in_redis(name: str) -> None:
    node = single_node()
    clients = {protocol: node.connect_standalone() for protocol in (2, 3)}
    clients[3].ask("HELLO 3")
    reset = requests_in(f"FLUSHALL; {CASES[name].data}")
    successes = {
        TABLE.resolve(line.args): line
        for line in recorded()[title_of(name)]
        if is_success(line.args, line.outcome)
    }
    is_changed = True
    for spec, (protocol, args, request, outcome) in successes.items():
        if is_changed:
            clients[2].ask(*reset)
        is_changed = spec.route is WRITE
        clients[protocol].send(args)
        node.cluster.settle()
        reply = reply_text(args, clients[protocol].take())
        assert outcome_of(reply, {}, {}) == outcome.partition(ARROW)[0], request


@pytest.mark.slow
def test_no_command_fails_on_its_shortest_request() -> None:
    """This includes any new command. Most of those without a recorded reply need no arguments."""
    node = single_node()
    for spec in (each for command in TABLE for each in command.subcommands.values() or [command]):
        words = spec.name.split(b"|")
        client = node.connect()
        received = texts(client.ask(words + [b"1"] * (spec.args_min - len(words))))
        assert not BUG.search(str(received)), spec.name
        client.socket.abort()
        if (
            "admin" in spec.flags and "only_reads" not in spec.traits
        ):  # it may have paused or stopped the node
            node = single_node()


@pytest.mark.slow
@pytest.mark.parametrize("name", SESSIONS)
def test_the_requests_of_a_feature_succeed(node: Node, name: str) -> None:
    client = node.connect_standalone()
    protocol = 2 if node.group.is_leader else 3
    for args in requests_in(f"HELLO {protocol}; {SESSIONS[name]}"):
        client.send(args)
        (reply,) = awaited(client)
        assert not isinstance(reply, Exception), args
    assert scraped(node)


def test_one_batch_has_an_error_an_array_and_a_subscriber_count(node: Node) -> None:
    subscriber = node.connect_standalone()
    subscriber.ask("SUBSCRIBE news")
    client = node.connect_standalone()
    client.send("RPUSH a x", "INCR a", "LPOP a 1", "PUBLISH news hello")
    node.cluster.run(20)
    length, error, popped, receivers_count = client.replies()
    assert (length, popped, receivers_count) == (1, [b"x"], 1)
    assert "WRONGTYPE" in str(error)
    assert subscriber.replies() == [[b"message", b"news", b"hello"]]


def test_a_span_runs_again_after_an_aborted_script(node: Node) -> None:
    aborted = [b"EVAL", b"redis.call('rpush', 'l', 'lost') local t = {} t[1] = t return t", b"1", b"l"]
    first, error, second, items = node.connect_standalone().ask(
        "RPUSH l a", aborted, "RPUSH l b", "LRANGE l 0 -1"
    )
    assert (first, second, items) == (1, 2, [b"a", b"b"])
    assert not BUG.search(str(error))


@pytest.mark.parametrize(
    ("blocking", "write"),
    [
        ("BLPOP k 1", "RPUSH k element"),
        ("BZPOPMIN k 1", "ZADD k 1 element"),
        ("XREAD BLOCK 1000 STREAMS s $", "XADD s * f element"),
        ("XREADGROUP GROUP g c BLOCK 1000 STREAMS s >", "XADD s * f element"),
    ],
)
def test_a_blocked_client_is_woken_or_times_out(node: Node, blocking: str, write: str) -> None:
    node.cluster[1].ask("XGROUP CREATE s g $ MKSTREAM")
    client = node.connect_standalone()
    assert client.ask(blocking) == []
    node.cluster[1].ask(write)
    assert "element" in str(awaited(client))
    client.send(blocking)
    assert awaited(client) == [None]


def test_a_watcher_lists_and_is_woken_or_times_out(node: Node) -> None:
    leader = node.cluster[1]
    leader.ask("RAFT FEED CREATE feed PREFIX {a}/", "SET {a}/1 one", "SET {a}/2 two")
    client = node.connect_standalone()
    ((position, is_reset, is_complete, changes),) = client.ask([b"RAFT", b"WATCH", b"feed", b"{a}/", b""])
    assert (is_reset, is_complete, len(changes)) == (1, 1, 2)
    for write, change in [
        ("HSET {a}/3 f v", [b"{a}/3", b"hash", [b"f", b"v"]]),
        ("DEL {a}/1", [b"{a}/1", None, None]),
    ]:
        assert client.ask(f"RAFT WATCH feed {{a}}/ {position.decode()}") == []
        leader.ask(write)
        ((position, *rest),) = awaited(client)
        assert rest == [0, 1, [change]]
    for wait_ms in (0, 50):
        client.send(f"RAFT WATCH feed {{a}}/ {position.decode()} WAIT {wait_ms}")
        assert awaited(client) == [[position, 0, 1, []]]


@pytest.mark.slow
def test_a_long_poll_over_http_returns_a_change(tmp_path: Path) -> None:
    with Cluster(tmp_path, node_count=1, with_http=True) as cluster:
        node = cluster.start_and_wait()
        wait_until(lambda: node.ask("RAFT", "FEED", "CREATE", "feed") == b"OK", "feeds are allowed")
        path = "/v1/watch?feed=feed&prefix=a"
        path += f"&position={fetch(node.http_port, 'GET', path).json['position']}"
        assert fetch(node.http_port, "GET", f"{path}&wait=1").json["changes"] == []
        assert fetch(node.http_port, "PUT", "/v1/keys/a", b"one").status == 204
        assert fetch(node.http_port, "GET", path).json["changes"] == [["a", "string", "one"]]


def test_a_feed_and_an_index_follow_a_slot_to_another_shard() -> None:
    shards = Shards(2, nodes_count=1)
    assert shards.ask(1, "RAFT FEED CREATE {f}feed PREFIX {", f"FT.CREATE i {SCHEMA}") == [b"OK", b"OK"]
    fields = f"t a n 1 x cat v {VECTOR}"
    assert shards.ask(1, f"HSET {{t}}1 {fields}", f"HSET {{f}}2 {fields}") == [4, 4]
    shards.move("t", 1, 2)
    assert shards.ask(1, "HLEN {t}1")[0].startswith("MOVED")
    assert shards.ask(2, f"HSET {{t}}3 {fields}") == [4]

    _, events = shards.ask(1, "RAFT FEED SYNC {f}feed", "XRANGE {f}feed - +")
    assert [fields[3] for _, fields in events] == [b"{t}1", b"{f}2", b"{t}3"]
    ((_, _, _, changes),) = shards.ask(1, [b"RAFT", b"WATCH", b"{f}feed", b"{f}", b""])
    assert [key for key, _, _ in changes] == [b"{f}2"]
    replies = shards.ask(2, *requests_in(QUERIES))
    assert replies[0][0] == 3
    assert [each for each in replies if isinstance(each, str)] == []
    shards.assert_clean()


def test_a_timeout_that_rounds_up_to_2_to_the_63_ms_is_refused() -> None:
    """The compiled build rounds an integer before it compares it with a float."""
    (reply,) = three_nodes()[1].connect_standalone().ask("BLPOP k 9223372036854775")
    assert str(reply) == "ERR timeout is out of range"
