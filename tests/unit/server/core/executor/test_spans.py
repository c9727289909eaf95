"""Requests that share open collections behave as if each ran alone, also if one of them fails."""

import tracemalloc
from random import Random
from typing import Any

import pytest

from raftkv.engine.group.batch import Answer, Origin, SubBatch
from raftkv.raft.types import EntryId
from raftkv.server.core.commands.data import lists
from raftkv.server.core.executor.runner import TOO_LARGE, TOO_SLOW, Runner
from raftkv.server.core.executor.transactions import Call, Transaction
from raftkv.server.core.keyspace.events import is_message
from raftkv.server.core.keyspace.keyspace import Keyspace
from raftkv.server.core.keyspace.ownership import ALL_SLOTS
from raftkv.server.core.keyspace.watch import guard_of
from raftkv.server.core.resp.replies import NULL_ARRAY, OK, OUT_OF_MEMORY, Error
from raftkv.server.core.types.collections import Collection
from raftkv.server.core.types.lists import List
from raftkv.server.scripting.lua.timer import ScriptTimer
from tests.support.driven.cluster import single_node
from tests.support.effort import seeds
from tests.support.keyspace.executor import Replica, check_cache, check_rows, transaction
from tests.support.workloads.random_commands import use_tiny_pages
from tests.support.workloads.random_scripts import RandomScripts, comparable, request_of
from tests.unit.server.core.executor.limits import MB, script, words

CYCLE = "local t = {} t[1] = t return t"
ABORTED = script(b"redis.call('rpush', 'l', 'lost') " + CYCLE.encode())
RANDOM_PUSH = script(b"local n = tostring(math.random(1e9)) redis.call('rpush', 'l', n) return n")
INTERNAL_ERROR = Error("ERR internal error, no changes were made")


def with_list(**settings: Any) -> Replica:
    """Return a leader with the list `l`, which is idle, so that the next command on it opens it."""
    replica = Replica(**settings)
    replica.upgrade()
    replica.apply(words("RPUSH l first"), words("LLEN l"))
    return replica


def items_of(replica: Replica) -> Any:
    """Return the items that were pushed after `with_list`."""
    return replica.read(*words("LRANGE l 1 -1"))


def count_writes(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Return a list that gets the key of each list, hash, set or sorted set that is written."""
    written: list[bytes] = []
    write = Collection._write
    monkeypatch.setattr(Collection, "_write", lambda self: (written.append(self._key), write(self)))
    return written


@pytest.mark.parametrize(
    "observer", ["", "RAFT FEED CREATE feed PREFIX other", "FT.CREATE i PREFIX 1 other SCHEMA a TAG"]
)
def test_an_entry_writes_a_collection_once(monkeypatch: pytest.MonkeyPatch, observer: str) -> None:
    replica = with_list()
    if observer:
        assert replica.write(*words(observer)) == OK
    replica.write(*RANDOM_PUSH)
    written = count_writes(monkeypatch)
    pushes = transaction(words("RPUSH l a"), words("INCR n"))
    replica.apply(RANDOM_PUSH, words("rPuSh l b"), words("SET k v"), pushes, words("BLPOP l 0"), RANDOM_PUSH)
    assert written == [b"l"]
    assert len(items_of(replica)) == 4


@pytest.mark.parametrize("origin", [None, Origin(2, 1, 1)])
def test_replies_come_from_the_run_that_takes_effect(origin: Origin | None) -> None:
    replica = with_list()
    executor = replica.executor
    answers = [Answer(origin), Answer(None), Answer(origin)]
    executor.begin_entry(replica.next_id().index, 1, may_add=True)
    for answer, last in zip(answers, (RANDOM_PUSH, RANDOM_PUSH, ABORTED), strict=True):
        executor.execute(SubBatch(0, [RANDOM_PUSH, last]), answer)
    executor.execute(SubBatch(0, [words("LRANGE l 1 -1")]), final := Answer(None))
    *pushed, aborted = [reply for answer in answers for reply in executor.replies_in(answer)]
    assert final.replies == [pushed]
    assert "depth limit" in aborted.text


def test_an_approximate_trim_matches_its_reply() -> None:
    replica = with_list()
    replica.apply(*[words("XADD s * a b")] * 200)
    large = [*words("XADD s * a"), b"x" * 100_000]
    reading = script(b"redis.call('xrange', 's', '-', '-')")
    _, _, removed_count, _ = replica.apply(large, reading, words("XTRIM s MAXLEN ~ 190"), ABORTED)
    assert isinstance(removed_count, int)
    assert 0 < removed_count == 201 - replica.read(*words("XLEN s"))  # type: ignore[operator]


def test_a_request_runs_at_most_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    replica = with_list()
    pushed = []
    push = List.push
    monkeypatch.setattr(List, "push", lambda *args: (pushed.extend(args[1]), push(*args))[1])
    replica.apply(words("RPUSH l a"), ABORTED, words("RPUSH l b"), ABORTED, ABORTED)
    assert pushed.count(b"lost") == 3
    assert max(pushed.count(b"a"), pushed.count(b"b")) <= 2
    assert items_of(replica) == [b"a", b"b"]


def test_statistics_count_one_run() -> None:
    replica = with_list()
    replica.apply(words("SET gone v PX 1"), words("HSET h a 1 b 2"), words("HPEXPIRE h 1 FIELDS 1 a"))
    calls = b"redis.call('get', 'no') redis.call('del', 'gone') redis.call('hset', 'h', 'a', 2)"
    replica.apply(script(calls), script(CYCLE.encode()), time_ms=10)
    executor = replica.executor
    assert executor.counts.calls == {b"get": 1, b"del": 1, b"hset": 1}
    assert (executor.lookups.count, executor.lookups.missed_count) == (2, 1)  # with the first LLEN
    assert (executor.expired_count, executor.expired_fields_count) == (1, 1)


def test_logs_show_a_repeated_and_an_aborted_script_once() -> None:
    node = single_node()
    admin, user = node.connect_standalone(), node.connect_standalone()
    admin.ask("ACL SETUSER u on nopass ~* +@all -del", "CONFIG SET slowlog-log-slower-than 0")
    user.ask("AUTH u x")
    denied = script(b"redis.pcall('del', 'k')")
    user.ask(denied, ABORTED)
    (denial,), logged = admin.ask("ACL LOG", "SLOWLOG GET 100")
    assert denial[:2] == [b"count", 1]
    assert [entry[3] for entry in reversed(logged) if entry[3][0] == b"EVAL"] == [denied, ABORTED]


def test_a_timeout_does_not_fail_the_requests_before_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """They run again after the entry's deadline, and one of them is the very script that has timed out."""
    replica = with_list()
    text = b"redis.call('rpush', 'l', ARGV[1]) if ARGV[1] == 'slow' then redis.call('lpop', 'l') end"
    replica.write(*script(text, b"a"))
    push_items = lists.push_items

    def pop_slowly(items: List, *_args: object, **_options: object) -> None:
        replica.now_ns += replica.settings.config.work_ms_max * 1_000_001
        items._keyspace.check_time()

    def push_in_time(is_left: bool, keyspace: Keyspace, *args: Any) -> Any:
        keyspace.check_time()  # as a larger push does
        return push_items(is_left, keyspace, *args)

    monkeypatch.setattr(List, "pop", pop_slowly)
    monkeypatch.setattr(lists, "push_items", push_in_time)
    assert replica.apply(script(text, b"b"), script(text, b"slow")) == [None, TOO_SLOW]
    assert items_of(replica) == [b"a", b"b"]


def test_each_call_of_a_script_checks_its_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    checks = []
    monkeypatch.setattr(ScriptTimer, "check", lambda _: checks.append(None))
    with_list().write(*script(b"for i = 1, 300 do redis.call('llen', 'l') end"))
    assert len(checks) >= 300


def test_the_size_limit_applies_to_each_request() -> None:
    """The last two are near the limit. The open changes of the first must neither count nor be lost."""
    replica = with_list(command_bytes_max=4 * MB)

    def pushing(*sizes: int) -> list[bytes]:
        return [b"RPUSH", b"l", *[b"x" * size for size in sizes]]

    for sizes, reply in (((2 * MB, 2 * MB - 50_000), 4), ((2 * MB, 2 * MB), TOO_LARGE)):
        replica.write(*words("LTRIM l 0 0"))
        assert replica.apply(pushing(400_000), pushing(*sizes)) == [2, reply]
        assert replica.read(*words("LLEN l")) == (2 if reply is TOO_LARGE else 4)


@pytest.mark.parametrize("change", ["ZREM z {0}", "ZADD z {0} new{0}", "ZINCRBY z 1 {0}"])
def test_a_change_beside_long_members_is_not_left_to_the_end_of_the_entry(change: str) -> None:
    """No limit applies there, and each short request may rewrite other large nodes of the score index."""
    replica = Replica()
    for score in range(8):
        members = [b"%d" % score, *[b"x" * 10_000 + b"%d.%d" % (score, last) for last in range(4)]]
        replica.write(b"ZADD", b"z", *[word for member in members for word in (b"%d" % score, member)])
    executor = replica.executor
    executor.begin_entry(replica.next_id().index, 1, may_add=True)
    for score in range(8):
        executor.execute(SubBatch(0, [words(change.format(score))]), Answer(None))
    counted_bytes = executor.uncommitted.rows.size_bytes
    assert executor.end_entry(replica.next_id())[1] < counted_bytes + 1000


def test_maxmemory_counts_the_earlier_requests_of_an_entry() -> None:
    replica = with_list(maxmemory=10_000)
    replies = replica.apply(words("LLEN l"), [*words("RPUSH l a"), b"x" * 20_000], words("RPUSH l b"))
    assert replies == [1, 3, OUT_OF_MEMORY]


def test_if_writing_a_span_fails_only_the_affected_requests_fail(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    replica = with_list()
    replica.write(*words("RPUSH bad a b"))
    write = Collection._write
    monkeypatch.setattr(Collection, "_write", lambda self: 1 / 0 if self._key == b"bad" else write(self))
    pushed, popped, incremented = replica.apply(RANDOM_PUSH, words("LPOP bad 1"), words("INCR n"))
    assert (items_of(replica), popped, incremented) == ([pushed], INTERNAL_ERROR, 1)
    assert replica.read(*words("LLEN bad")) == 2
    assert "writing open collections failed" in caplog.text
    check_cache(replica)
    check_rows(replica)


def test_a_failing_handler_does_not_affect_its_neighbors(monkeypatch: pytest.MonkeyPatch) -> None:
    replica = with_list()
    monkeypatch.setattr(List, "pop", lambda self, *_args, **_options: self.tree.page.clear() or 1 / 0)
    assert replica.apply(words("RPUSH l a"), words("LPOP l 1"), words("RPUSH l b")) == [2, INTERNAL_ERROR, 3]
    assert items_of(replica) == [b"a", b"b"]


def test_watch_sees_a_change_in_an_open_collection() -> None:
    replica = with_list()
    guard = guard_of(replica.executor.begin_read(0), b"l")
    watching = Transaction([Call(0, words("RPUSH l b"))], is_array=True, guards=(guard,)).command()
    assert replica.apply(words("RPUSH l a"), watching) == [2, NULL_ARRAY]


def test_open_collections_stay_in_their_database() -> None:
    replica = with_list()
    replica.write(*words("RPUSH l x y"), db=1)
    selecting = script(b"redis.call('select', 1) return redis.call('rpush', 'l', 'b')")
    assert replica.apply(words("RPUSH l a"), selecting, words("LLEN l")) == [2, 3, 2]
    executor = replica.executor
    answer = Answer(None)
    executor.begin_entry(replica.next_id().index, 1, may_add=True)
    for db in (0, 1, 0):
        executor.execute(SubBatch(db, [words("RPOP l")]), answer)
    assert answer.replies == [b"a", b"b", b"first"]


def test_a_feed_gets_an_event_for_each_request_on_its_keys() -> None:
    """The first event is still buffered when the aborted span begins."""
    replica = with_list()
    replica.apply(words("RAFT FEED CREATE feed PREFIX seen"), words("RPUSH seen a"))
    length = replica.read(*words("XLEN feed"))
    pushing = script(b"redis.call('rpush', 'seen', 'b')")
    requests = [
        words("LPUSH seen c"),
        words("RPUSH l a"),
        words("INCR n"),
        ABORTED,
        pushing,
        pushing,
        ABORTED,
    ]
    replica.apply(*requests, transaction(words("RPUSH l b"), words("RPUSH seen d")))
    assert replica.read(*words("XLEN feed")) == length + 4  # type: ignore[operator]
    assert replica.read(*words("GET n")) == b"1"


def test_a_feed_sees_a_flush_in_a_span() -> None:
    replica = with_list()
    replica.write(*words("RAFT FEED CREATE feed PREFIX seen"))
    replica.apply(RANDOM_PUSH, script(b"redis.call('flushdb')"))
    assert "reset" in repr(replica.read(*words("XRANGE feed - +")))


@pytest.mark.parametrize("call", ["'hset', 'doc', 'a', 'y'", "'del', 'doc'", "'flushdb'"])
def test_an_index_follows_a_script_in_a_span(call: str) -> None:
    replica = with_list()
    replica.apply(words("FT.CREATE i PREFIX 1 doc SCHEMA a TAG"), words("HSET doc a x"))
    replica.apply(RANDOM_PUSH, script(f"redis.call({call})".encode()), ABORTED)
    assert replica.read(*words("HGET doc a")) != b"x"
    check_rows(replica)


def test_a_shard_sends_the_messages_of_the_second_run_once() -> None:
    replica = with_list()
    executor = replica.executor
    executor.begin_entry(replica.next_id().index, 1, may_add=True)
    executor.uncommitted.set_owned(ALL_SLOTS)
    publishing = script(b"redis.call('publish', 'channel', 'text')")
    answers = [Answer(None), Answer(None)]
    executor.execute(SubBatch(0, [publishing]), answers[0])
    executor.execute(SubBatch(0, [publishing, ABORTED]), answers[1])
    changes, _ = executor.end_entry(replica.next_id())
    assert [answer.side_effects for answer in answers] == [[0], [1]]
    assert list(map(is_message, changes.events)) == [True, True]


# -- idle collections -----------------------------------------------------------------------


def test_a_collection_stays_decoded_for_the_next_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    replica = with_list()
    replica.apply(words("RPUSH l a b c"), words("LPOP l"))
    monkeypatch.setattr(List, "__init__", None)
    assert replica.write(*words("LPOP l")) == b"a"


@pytest.mark.parametrize("change", ["LSET l 0 x", "RENAME other l", "SWAPDB 0 1"])
def test_an_idle_collection_is_not_used_after_its_key_has_changed(change: str) -> None:
    replica = with_list()
    replica.write(*words("RPUSH l x y"), db=1)
    replica.apply(words("RPUSH other x y"), words("RPUSH l a b"), words("LPOP l"))
    replica.write(*words(change))
    assert replica.write(*words("LPOP l")) == b"x"


def test_fields_expire_while_a_hash_is_not_in_use() -> None:
    replica = Replica()
    replica.apply(words("HSET h a 1 b 2"), words("HPEXPIRE h 5 FIELDS 1 a"), words("HSET h c 3 d 4"))
    assert replica.write(*words("HLEN h"), time_ms=10) == 3


@pytest.mark.parametrize("call", [b"'sadd', key, i", b"'zadd', key, i + 0.5, i", b"'hset', key, i, i"])
def test_idle_collections_stay_within_their_share_of_the_cache(call: bytes) -> None:
    replica = Replica(cache_bytes_max=2 * MB)
    filling = b"local key = ARGV[1] for i = 1001, 1100 do redis.call(%b) end redis.pcall('zrank', key, 1001)"
    replica.write(*script(filling % call, b"warm-up"))
    keyspace = replica.executor.uncommitted
    tracemalloc.start()
    try:
        replica.apply(*[script(filling % call, b"%d" % key) for key in range(30)])
        before_bytes = tracemalloc.get_traced_memory()[0]
        keyspace.opened.idle.clear()
        freed_bytes = before_bytes - tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert 0 < freed_bytes <= 2 * MB - keyspace.cache.bytes_max


LONG_PAIRS = b"local t = {} for i = 1, 200, 2 do t[i], t[i + 1] = i, i .. string.rep('x', 3000) end "


@pytest.mark.parametrize(
    "calls",
    [
        LONG_PAIRS + b"call('hset', unpack(t))",
        LONG_PAIRS + b"call('zadd', unpack(t))",
        b"local t = {} for i = 1, 200 do t[i] = i end call('hset', 'a', 1, 'b', 2)"
        b" for i = 1, 4 do call('hset', unpack(t)) for j = 1, 200 do t[j] = t[j] + 200 end end"
        b" for i = 1, 800 do t[i] = i end call('hdel', unpack(t))",
    ],
    ids=["split page", "split index page", "emptied page"],
)
def test_an_idle_collection_keeps_no_memory_from_its_last_change(calls: bytes) -> None:
    replica = Replica()
    text = b"local function call(name, ...) redis.call(name, ARGV[1], ...) end " + calls
    replica.write(*script(text, b"warm-up"))
    opened = replica.executor.uncommitted.opened
    opened.limit_idle(opened.idle_bytes_max)
    tracemalloc.start()
    try:
        replica.write(*script(text, b"key"))
        before_bytes = tracemalloc.get_traced_memory()[0]
        opened.idle.clear()
        freed_bytes = before_bytes - tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert 0 < freed_bytes <= opened.idle_bytes


def test_a_former_leader_returns_the_memory_of_its_idle_collections() -> None:
    replica = with_list(cache_bytes_max=2 * MB)
    replica.apply(words("RPUSH l a b"), words("LPOP l"))
    opened = replica.executor.uncommitted.opened
    assert opened.idle
    replica.executor.apply_empty(EntryId(2, replica.next_id().index))
    assert not opened.idle
    assert replica.executor.keyspace.cache.bytes_max == 2 * MB


# -- random entries -------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds())
@pytest.mark.parametrize("size", [4, 150])
def test_random_entries_have_the_same_replies_without_spans(
    monkeypatch: pytest.MonkeyPatch, size: int, seed: int
) -> None:
    random = Random(seed * 1000 + size)
    scripts = RandomScripts(random, size)
    if seed % 2:
        use_tiny_pages(monkeypatch)
    leader = Replica()
    plain = Replica(commands=leader.commands, cache_bytes_max=1)  # it has no room for idle collections
    for time_ms in range(1, 16):
        plans = [scripts.draw(random.choice((1, 3, 12))) for _ in range(8)]
        requests = [request_of(plan, random.choice((*[""] * 8, "error('boom')", CYCLE))) for plan in plans]
        plans.append(scripts.reads())
        requests.append(request_of(plans[-1]))
        replies = leader.apply(*requests, time_ms=time_ms)
        with monkeypatch.context() as patch:
            patch.setattr(Runner, "_may_share", lambda *_: False)
            expected = plain.apply(*requests, time_ms=time_ms)
        assert list(map(comparable, plans, replies)) == list(map(comparable, plans, expected))
    assert vars(leader.executor.counts) == vars(plain.executor.counts)
    check_cache(leader)
    check_rows(leader)
