"""Tests the limits of the Lua engine, its sandbox and its interface."""

from __future__ import annotations

import re
from contextlib import nullcontext
from pathlib import Path

import pytest

from raftkv.resp.replies import OK, RESP3, Reply, encode
from raftkv.scripts.engine import CACHED_SCRIPTS_MAX, InvalidScript, LuaEngine, ScriptAborted

ATTACKS = [line.split(" | ") for line in Path(__file__).with_name("attacks.txt").read_text().splitlines()[1:]]


@pytest.fixture(scope="module")
def engine() -> LuaEngine:
    return LuaEngine()


def call(request: list[bytes]) -> Reply:
    match request:
        case [b"zeros", length]:
            return bytes(int(length))
        case [b"many", count]:  # Lua's hash function skips the bytes in which these differ
            return [b"%06d" % number + b"x" * 218 for number in range(int(count))]
        case [b"raise"]:
            raise KeyError("from the command")
        case [b"echo", *args]:
            return args
    return OK


def run(engine: LuaEngine, text: str, limit_ms: int = 20_000) -> Reply:
    script = engine.compile(text.replace("BIG", "('x'):rep(8e6)").encode())
    try:
        return engine.run(script, [], [], call, limit_ms)
    except ScriptAborted as aborted:
        return aborted.reply


@pytest.mark.parametrize(("outcome", "text"), ATTACKS)
def test_attack_ends_and_the_next_script_works(engine: LuaEngine, outcome: str, text: str) -> None:
    reply = run(engine, text, {"time limit": 20, "limit": 50}.get(outcome, 20_000))
    assert re.search(outcome, repr(reply))
    assert encode(reply, RESP3)
    probe = (
        "return {redis.call('ping'), #KEYS, ('a'):rep(2), cjson.encode(1.2345), false, rawget(_G, 'leak')}"
    )
    assert run(engine, probe) == [OK, 0, b"aa", b"1.2345", None]


@pytest.mark.parametrize(
    ("limit", "text"),
    [
        ("memory limit", "local t = {} for i = 1, 99 do t[i] = {pcall(redis.call, 'zeros', 16e6 + i)} end"),
        ("memory limit", "local s = 'x' pcall(function() while true do s = s..s..s..s..s..s..s end end)"),
        ("size limit for results", "local s = BIG return {s, s, s}"),
        ("size limit for results", "local t, u = {}, {} for i = 1, 600 do t[i], u[i] = u, '' end return t"),
    ],
)
def test_limit_holds_with_plenty_of_time(engine: LuaEngine, limit: str, text: str) -> None:
    assert f"ERR the script exceeded the {limit}, nothing was done" in repr(run(engine, text))


@pytest.mark.parametrize(
    "catch", ["f()", "pcall(f)", "xpcall(f, type)", "coroutine.resume(coroutine.create(f))"]
)
def test_exception_of_a_command_cannot_be_caught(engine: LuaEngine, catch: str) -> None:
    with pytest.raises(KeyError, match="from the command"):
        run(engine, f"local function f() redis.pcall('raise') end {catch} return 1")
    assert run(engine, "return redis.call('ping')") is OK


def test_long_command_is_stopped_by_check_time(engine: LuaEngine) -> None:
    def endless(_: list[bytes]) -> Reply:
        while True:
            engine.check_time()

    with pytest.raises(ScriptAborted, match="time limit of 2 ms"):
        engine.run(engine.compile(b"pcall(redis.call, 'keys')"), [], [], endless, 2)
    engine.check_time()


@pytest.mark.parametrize(
    ("calls_ms", "is_aborted"),
    [([0, 5000, 0, 49], False), ([5000, 50, 0], True), ([1] * 99, False), ([1] * 101, True)],
)
def test_one_pause_that_counts_as_processor_time_aborts_no_short_script(
    monkeypatch: pytest.MonkeyPatch, calls_ms: list[int], is_aborted: bool
) -> None:
    engine, passed_ms, left_ms = LuaEngine(), [1000], iter(calls_ms)
    for clock in ("monotonic_ns", "thread_time_ns"):
        monkeypatch.setattr(f"raftkv.scripts.engine.{clock}", lambda: sum(passed_ms) * 1_000_000)
    script = engine.compile(b"for _ = 1, %d do redis.call('ping') end" % len(calls_ms))
    with pytest.raises(ScriptAborted, match="time limit") if is_aborted else nullcontext():
        engine.run(script, [], [], lambda _: passed_ms.append(next(left_ms)), 100)


@pytest.mark.parametrize("count", [0, 1, 2, 64, 65, 128, 129, 199, 200, 7000])
def test_keys_and_arguments_make_the_round_trip(engine: LuaEngine, count: int) -> None:
    keys, argv = ([b"%b%d" % (prefix, number) for number in range(count)] for prefix in (b"k", b"\0\xff"))
    script = engine.compile(b"return {KEYS, redis.call('echo', unpack(ARGV))}")
    assert engine.run(script, keys, argv, call, 20_000) == [keys, argv]


def test_script_survives_its_eviction_and_its_runtime(engine: LuaEngine) -> None:
    text = b"#!lua flags=no-writes,allow-oom\nreturn 7"
    script = engine.compile(text)
    assert script.flags == {"no-writes", "allow-oom"}
    assert engine.compile(text) is script
    for number in range(CACHED_SCRIPTS_MAX):
        engine.compile(b"return %d" % number)
    assert engine.compile(text) is not script
    assert LuaEngine().run(script, [], [], call, 20_000) == 7


@pytest.mark.parametrize("count", [200_000, 300_000])
def test_slow_or_long_text_is_not_compiled(engine: LuaEngine, count: int) -> None:
    with pytest.raises(InvalidScript, match="too long"):
        engine.compile(b"return " + b"a or " * count + b"a")


@pytest.mark.parametrize(
    "text",
    [
        "return math.max(MANY, one)",
        "return math.min(MANY, one)",
        "return string.char(MANY, one)",
        "return CHAIN .. setmetatable({}, {__concat = select})",
        "local one = setmetatable({}, {__concat = table.maxn}) return CHAIN",
    ],
)
def test_clock_is_checked_inside_a_slow_instruction(text: str) -> None:
    """With 16 MB in use, the hook runs at every second instruction. So it can count them."""

    class CountingEngine(LuaEngine):
        count = 0

        def _may_run(self) -> bool:
            self.count += 1
            return True

    engine, counts = CountingEngine(), []
    text = text.replace("MANY", ", ".join(["one"] * 150)).replace("CHAIN", " .. ".join(["one"] * 150))
    script = engine.compile(
        b"local one = '1' redis.call('a') local function f() %b end f() redis.call('b')" % text.encode()
    )
    assert engine.run(script, [], [bytes(16_000_000)], lambda _: counts.append(engine.count), 20_000) is None
    assert counts[1] - counts[0] > 300
