"""Compares features added after Redis 7.2 with Redis 8.8 and Valkey 9.1."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import pairwise
from random import Random
from typing import Final

import pytest

from raftkv.server.check.btree import TreeCheck
from raftkv.server.core.keyspace.layout import KEYS, STRING
from tests.compat.differential.later_releases import (
    REDIS,
    VALKEY,
    comparable,
)
from tests.compat.differential.twins import Twins
from tests.support.contents import content
from tests.support.driven.cluster import single_node, three_nodes
from tests.support.driven.scripts import assert_same_rows
from tests.support.effort import seeds
from tests.support.programs import running_redis
from tests.support.waiting import wait_until
from tests.support.wire import Wire
from tests.unit.server.core.commands.data.random_commands import RandomCommands, use_tiny_pages
from tests.unit.server.core.commands.data.random_streams import RandomStreamCommands

pytestmark = pytest.mark.needs_tool(REDIS, VALKEY)

_POLICY: Final = "[KEEPREF|DELREF|ACKED|ACKED]"
#: The digests of "a" and "b".
_DIGESTS: Final = "e6c632b61e964e1f|575A0B1C44D8843F"
_EXTREMES: Final = "9223372036854775807|-9223372036854775808"
_EXPIRY: Final = "[EXAT 1|9000000000|9000000001|9000000002] [ENX]"
#: The ids are in the future, so that `*` gives both servers the same id, and no message expires.
_FUTURE: Final = "9000000000000-1|9000000000000-2|9000000000000-3"
#: By family: its reference, commands that prepare and show the data, and the commands under test. See
#: `random_commands.TEMPLATES`. Only the latter are also sent with invalid arguments.
_FAMILIES: Final = {
    "strings": (
        REDIS,
        "DEL key; EXPIRETIME key; MGET key key; SADD {c}other a",
        """MSETEX 1 key name [NX|XX] [KEEPTTL]; MSETEX 2 key name key name [NX|XX] [EXAT 9000000000];
        MSETEX 3 key a key b key c [PXAT 9100000000000] [XX]""",
    ),
    "overwrites": (
        REDIS,
        """DEL key; SADD key a; GEOADD key 1 1 a; INCR|GETDEL key; APPEND|SETNX|GETSET key 1; HSET key a b;
        SETBIT key 300000 1; SET key 1 [EX 9000] [NX|XX]; SETEX key 9000 1; MSET|MSETNX key 1 key 2;
        RENAME|RENAMENX key key; COPY key key [DB 1] [REPLACE]; SUNIONSTORE key key; ZUNIONSTORE key 1 key;
        ZRANGESTORE key key 0 -1; SORT key ALPHA STORE key; GEORADIUS key 1 1 1 km STORE key""",
        "BITOP OR key key; SADD key a",
    ),
    "comparisons": (
        REDIS,
        f"SET key a|b; GET key; SADD {{c}}other a; SETBIT key 900000 1; SET key a IFDEQ|IFDNE {_DIGESTS} GET",
        f"""SET key a|b IFEQ|IFNE a|b [GET]; DELEX key [IFEQ|IFNE a|b]; DIGEST key;
        SET key a|b IFDEQ|IFDNE {_DIGESTS} [KEEPTTL]; DELEX key IFDEQ|IFDNE {_DIGESTS}""",
    ),
    "counters": (
        REDIS,
        f"SET key rank|{_EXTREMES}; DEL key; GET key; EXPIRETIME key; SADD {{c}}other a",
        f"""INCREX key [BYINT rank|{_EXTREMES}] [LBOUND rank] [UBOUND rank] [SATURATE] {_EXPIRY};
        INCREX key BYINT rank|{_EXTREMES} [SATURATE] [PERSIST];
        INCREX key BYFLOAT score|0.1|1e4932 [LBOUND score] [UBOUND score] [SATURATE] {_EXPIRY}""",
    ),
    "bits": (
        REDIS,
        "SET key name; SETBIT key 3|900|300000 1; DEL key; GET key; SADD {c}other a",
        "BITOP DIFF|DIFF1|ANDOR|ONE|AND|XOR key key [key] [key] [key]",
    ),
    "hashes": (
        REDIS,
        "HSET key <name value>; HLEN key; SET {c}other a",
        """HGETDEL key FIELDS 1 name; HGETDEL key FIELDS 5 name name name name name;
        HSCAN key 0 [NOVALUES] [MATCH *1*] COUNT 100000 [NOVALUES]""",
    ),
    "sorted sets": (
        REDIS,
        "ZADD key <rank name>; SADD {c}other <name>; ZRANGE key 0 -1 WITHSCORES",
        """ZUNION|ZINTER 3 key key key [WEIGHTS rank rank inf|-inf|rank] AGGREGATE COUNT WITHSCORES;
        ZUNIONSTORE|ZINTERSTORE key 2 key key [WEIGHTS rank rank] AGGREGATE COUNT""",
    ),
    "streams": (
        REDIS,
        """XADD key new name value; XADD key new a b; XADD key new a b; XADD key new a b; XADD key new a b;
        XGROUP CREATE key group 0|$; XREADGROUP GROUP group c COUNT count STREAMS key >; XACK key group <id>;
        XREADGROUP GROUP group d STREAMS key >; XPENDING key group; XRANGE key - +; XGROUP DESTROY key g""",
        f"""XDELEX key {_POLICY} IDS 2 id id; XACKDEL key group {_POLICY} IDS 3 id id id;
        XACKDEL key group IDS 1 id {_POLICY}; XTRIM key MAXLEN count {_POLICY}; XTRIM key MINID id {_POLICY};
        XADD key {_POLICY} MAXLEN count new a b""",
    ),
    "claims": (
        REDIS,
        """XADD key new name value; XADD key new a b; XADD key new a b; XGROUP CREATE key group 0;
        XREADGROUP GROUP group consumer COUNT count STREAMS key >; XACK key group id; XPENDING key group;
        XPENDING key group [IDLE 5000000] - + 100 [consumer]; XGROUP DELCONSUMER key group consumer;
        XCLAIM key group consumer idle <id> [IDLE 9000000] [JUSTID]; XREAD [COUNT 2] STREAMS key key + +|0;
        XAUTOCLAIM key group consumer idle - COUNT 2; XTRIM key MAXLEN 9 [DELREF]; XDEL key id""",
        """XNACK key group SILENT|FAIL|FATAL IDS 3 id id id [RETRYCOUNT count] [FORCE];
        XREADGROUP GROUP group consumer [COUNT count] CLAIM idle [NOACK] STREAMS key >|>|>|0""",
    ),
    "producers": (
        REDIS,
        f"""XADD key {_FUTURE} a b; XTRIM key MAXLEN 5; XINFO STREAM key; COPY key key REPLACE;
        XADD key NOMKSTREAM IDMP a|b a|b|c|d * a b; XADD key NOMKSTREAM IDMPAUTO a|b * a|b a|b [a a|b]""",
        f"""XADD key NOMKSTREAM IDMP a|b a|b|c|d [MAXLEN 9] NOMKSTREAM * a b;
        XIDMPRECORD key a|b a|b|c|d {_FUTURE};
        XCFGSET key [IDMP-DURATION 100|900] [IDMP-MAXSIZE 2|3|3|3]""",
    ),
    "valkey": (
        VALKEY,
        "SET key a|b; GET key; ZADD {c}other <rank name>",
        "DELIFEQ key a|b; ZSCAN {c}other 0 [MATCH *1*] COUNT 100000 NOSCORES",
    ),
}


@pytest.fixture(scope="module")
def ports(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, int]]:
    with (
        running_redis(tmp_path_factory.mktemp("redis"), program=REDIS) as redis,
        running_redis(tmp_path_factory.mktemp("valkey"), program=VALKEY) as valkey,
    ):
        yield {REDIS: redis, VALKEY: valkey}


def _sets_an_expired_key_twice(args: list[bytes], reply: object) -> bool:
    """True for an MSETEX with a repeated key and a time in the past. Its events differ, as documented."""
    if args[0] != b"MSETEX" or reply != 1:
        return False
    end = 2 + 2 * int(args[1])
    keys = args[2:end:2]
    is_past = any(word in (b"EXAT", b"PXAT") and int(time) < 10**9 for word, time in pairwise(args[end:]))
    return is_past and len(set(keys)) < len(keys)


@pytest.mark.parametrize("seed", seeds())
@pytest.mark.parametrize("family", _FAMILIES)
def test_random_commands_have_the_replies_and_events_of_their_reference(
    ports: dict[str, int], monkeypatch: pytest.MonkeyPatch, family: str, seed: int
) -> None:
    use_tiny_pages(monkeypatch)
    program, usual, tested = _FAMILIES[family]
    random = Random(f"{family} {seed}")
    commands = RandomStreamCommands(random, 30) if "XADD" in usual else RandomCommands(random, "hash", 60)
    cluster = three_nodes()
    twins = Twins(cluster[1], ports[program])
    subscribers = Twins(cluster[1], ports[program])
    with twins.theirs, subscribers.theirs:
        twins.agree("FLUSHALL")
        twins.agree("CONFIG SET notify-keyspace-events Eg$hzt" + "oc" * (program == REDIS))
        subscribers.agree("PSUBSCRIBE *")
        for number in range(400):
            is_tested = random.randrange(3) == 0
            args = commands.draw(random.choice((tested if is_tested else usual).split(";")))
            script = [b"EVAL", b"return redis.pcall(unpack(ARGV))", b"0"] if number % 4 == 0 else []
            is_scan = args[0].endswith(b"SCAN")  # other cursors and counts give other elements
            if is_tested and not (script or is_scan) and random.randrange(4) == 0:
                args = commands.spoiled(args)
            ours, theirs = twins.ask([*script, *args])
            assert comparable(args, ours) == comparable(args, theirs), args
            twins.theirs.call("PUBLISH", "end", "end")
            expected = list(iter(subscribers.theirs.receive, [b"pmessage", b"*", b"end", b"end"]))
            events = subscribers.ours.ask()
            if _sets_an_expired_key_twice(args, ours):
                events, expected = (
                    [event for event in each if not event[2].endswith(b":overwritten")]
                    for each in (events, expected)
                )
            assert events == expected, args
        for key in commands.keys:
            assert content(lambda *args: twins.ours.ask(list(args))[0], key) == content(
                twins.theirs.call, key
            )
    cluster.run(500)  # until all nodes have cleared the pages of deleted keys
    assert_same_rows(cluster)
    rows = cluster[1].rows.rows
    collections = [(row_key, row) for row_key, row in rows.items() if row_key[0] == KEYS and row[0] > STRING]
    assert [fault for each in collections if (fault := TreeCheck(rows.get).check_value(*each))] == []


@pytest.mark.parametrize(
    ("program", "name"),
    [*((REDIS, name) for name in ("msetex", "hgetdel", "xdelex", "xackdel")), (VALKEY, "delifeq")],
)
def test_a_command_is_described_as_its_reference_describes_it(
    ports: dict[str, int], program: str, name: str
) -> None:
    twins = Twins(single_node(), ports[program])
    with twins.theirs:
        (ours,), (theirs,) = twins.ask(f"COMMAND INFO {name}")
        for row in (ours, theirs):
            row[2].sort()  # the flags
            row[6].sort()  # the ACL categories
        assert ours == theirs
        twins.agree("COMMAND GETKEYS MSETEX 2 a 1 b 2 EX 5")


_VALUES: Final = {
    "SET": ["v" * 100],
    "RPUSH": range(1000),
    "SADD": range(1000),
    "HSET": range(10),
    "ZADD": range(1000),
    "XADD": ["*", "a", "b"],
}


@pytest.mark.parametrize("program", [REDIS, VALKEY])
def test_values_survive_a_round_trip_from_a_later_release(ports: dict[str, int], program: str) -> None:
    client = single_node().connect_standalone()
    with Wire(ports[program]) as wire:
        wire.call("FLUSHALL")
        for name, args in _VALUES.items():
            key = name.encode()
            wire.call(name, key, *args)
            expected = content(wire.call, key)
            assert client.ask([b"RESTORE", key, b"0", wire.call("DUMP", key)]) == [b"OK"]
            assert content(lambda *args: client.ask(list(args))[0], key) == expected
            assert wire.call("RESTORE", key, 0, *client.ask([b"DUMP", key]), "REPLACE") == b"OK"
            assert content(wire.call, key) == expected


@pytest.mark.parametrize(
    ("program", "writes", "lacking"),
    [
        (REDIS, "ARSET k 0 a", "an array"),
        (REDIS, "VADD k VALUES 2 1 1 a", "a module value"),
    ],
)
def test_restore_names_the_unsupported_feature(
    ports: dict[str, int], program: str, writes: str, lacking: str
) -> None:
    with Wire(ports[program]) as wire:
        wire.call("FLUSHALL")
        for write in writes.split(";"):
            wire.call(*write.split())
        reply, exists = single_node().ask([b"RESTORE", b"k", b"0", wire.call("DUMP", "k")], "EXISTS k")
    assert f"raftkv cannot restore {lacking};" in str(reply)
    assert not exists


def test_scripts_have_the_additions_of_redis(ports: dict[str, int]) -> None:
    marking = b"cjson.decode_array_with_array_mt(true) "
    scripts = [
        b"return {type(os.clock()), (next(os)), next(os, 'clock')}",
        b"os.clock = nil",
        b"return redis.call('waitaof', 0, 1, 0)",
        b"return redis.pcall('waitaof', 2, 0, 0)",
        b"return cjson.encode(cjson.decode('[]'))",
        b"return cjson.encode(setmetatable({a = 1}, {__is_cjson_array = true}))",
        marking + b"return cjson.encode(cjson.decode('[' .. string.rep('[],{},', 20) .. '1]'))",
        marking + b"local list = cjson.decode('[1]') list.a = 2 return cjson.encode(list)",
        marking + b"getmetatable(cjson.decode('[]')).__index = {}",
    ]
    twins = Twins(single_node(), ports[REDIS])
    with twins.theirs:
        assert twins.differences([b"EVAL", script, b"0"] for script in scripts) == []


@pytest.mark.parametrize(
    ("program", "requests"),
    [
        (
            REDIS,
            """BITCOUNT missing 0 1 junk; BITPOS missing 1 junk; XADD x 1 a b; XADD x 2 a b; BITCOUNT x a b;
            XGROUP CREATE x g $ ENTRIESREAD 7; XINFO GROUPS x; XGROUP SETID x g $ ENTRIESREAD 8;
            XINFO GROUPS x; ACL SETUSER u on nopass +@all ~a; AUTH u any; SORT a BY {a}*; SORT a GET #""",
        ),
        (
            VALKEY,
            f"""SET s foobar; BITCOUNT s 1; BITCOUNT s -2; HSET h f v; HEXPIREAT h 253402300799 FIELDS 1 f;
            HEXPIRETIME h FIELDS 1 f; HPEXPIREAT h {2**63 - 1} FIELDS 1 f; HPEXPIRETIME h FIELDS 1 f;
            HEXPIREAT h {2**63 - 1} FIELDS 1 f; ACL SETUSER u alldbs (alldbs);
            CONFIG SET commandlog-slow-execution-max-len 7; CONFIG GET slowlog-max-len""",
        ),
    ],
    ids=[REDIS, VALKEY],
)
def test_old_commands_read_their_arguments_as_later_releases_do(
    ports: dict[str, int], program: str, requests: str
) -> None:
    twins = Twins(single_node(), ports[program])
    with twins.theirs:
        assert twins.differences(["FLUSHALL", *requests.split(";")]) == []


def test_info_counts_the_keys_whose_deletion_unblocks_a_client(ports: dict[str, int]) -> None:
    node = single_node()
    control, first, second, plain = (Twins(node, ports[REDIS]) for _ in range(4))

    def both_count(expected: bytes) -> bool:
        fields = rb"(?:blocked_clients|total_blocking_keys|total_blocking_keys_on_nokey):(\d+)"
        return all(re.findall(fields, info) == expected.split() for info in control.ask("INFO clients"))

    with control.theirs, first.theirs, second.theirs, plain.theirs:
        assert control.differences(["FLUSHALL", "XGROUP CREATE s g 0 MKSTREAM", "XGROUP CREATE s h 0"]) == []
        first.send("XREADGROUP GROUP g c BLOCK 0 STREAMS s >")
        second.send("XREADGROUP GROUP h c BLOCK 0 STREAMS s >")
        plain.send("XREAD BLOCK 0 STREAMS s t 0 0")
        wait_until(lambda: both_count(b"3 2 1"), "the keys are counted")
        control.agree("DEL s")
        wait_until(lambda: both_count(b"1 2 0"), "XREADGROUP is unblocked")


def test_info_counts_the_clients_that_subscribe_watch_and_block(ports: dict[str, int]) -> None:
    node = single_node()
    control, subscriber, watcher, blocked = (Twins(node, ports[REDIS]) for _ in range(4))
    fields = rb"(?:pubsub_clients|watching_clients|total_watched_keys|total_blocking_keys):(\d+)"

    def both_count(expected: bytes) -> bool:
        return all(re.findall(fields, info) == expected.split() for info in control.ask("INFO clients"))

    with control.theirs, subscriber.theirs, watcher.theirs, blocked.theirs:
        control.agree("FLUSHALL")
        subscriber.send("SUBSCRIBE a", "PSUBSCRIBE b", "SSUBSCRIBE c", "UNSUBSCRIBE")
        watcher.agree("WATCH a b a")
        blocked.send("BLPOP a b c 0")
        wait_until(lambda: both_count(b"1 1 2 3"), "the clients are counted")
        assert all(b" watch=2 " in line for line in watcher.ask("CLIENT INFO"))
        control.agree("RPUSH a 1")
        watcher.agree("UNWATCH")
        subscriber.send("RESET")
        wait_until(lambda: both_count(b"0 0 0 0"), "no client is counted")
