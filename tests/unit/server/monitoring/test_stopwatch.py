"""Measuring the duration of commands."""

from __future__ import annotations

from raftkv.server.core.command_table import CommandTable, Sliced
from raftkv.server.core.config.settings import ServerConfig
from raftkv.server.core.resp.replies import Reply
from raftkv.server.core.session.session import Session
from raftkv.server.core.stats import LatencyMonitor, SlowLog, Statistics
from raftkv.server.monitoring.stopwatch import Stopwatch
from raftkv.server.server import build_table
from tests.support.clock import MILLISECOND, DrivenClock
from tests.support.driven.sessions import open_session
from tests.support.executor import Replica


class Bench:
    """A table with stopwatches, and a clock that advances at each reading."""

    def __init__(self, **settings: int) -> None:
        self.table = build_table()
        self.replica = Replica(commands=self.table)
        self.statistics = Statistics(SlowLog(count_max=128), LatencyMonitor(threshold_ms=0))
        self.clock = DrivenClock(step_ns=20 * MILLISECOND)
        self.stopwatch = Stopwatch(self.statistics, self.clock, ServerConfig(**settings))  # type: ignore[arg-type]
        self.stopwatch.attach(self.table)
        self.stopwatch.attach(self.replica.executor.commands)

    def local(self, session: Session, *args: bytes) -> Reply:
        """Run a LOCAL command."""
        spec = self.table.resolve(list(args))
        return spec.handler(session, list(args))  # type: ignore[return-value]  # none is asked that waits

    def slow_commands(self) -> list[list[bytes]]:
        """Return the commands in the slow log, oldest first."""
        return [entry.args for entry in reversed(self.statistics.slowlog.newest(-1))]


def test_commands_that_grow_with_their_data_are_always_measured() -> None:
    """Module docstring: MSET is O(N), SET is O(1), MGET is fast.

    Writes are measured in the machine's table.
    """
    bench = Bench()
    bench.replica.write(b"SET", b"a", b"1")
    bench.replica.write(b"mset", b"a", b"1")
    assert bench.slow_commands() == [[b"mset", b"a", b"1"]]
    assert bench.replica.read(b"MGET", b"a") == [b"1"]
    assert bench.replica.read(b"KEYS", b"*") == [b"a"]
    newest, older = bench.statistics.slowlog.newest(-1)
    assert (older.args, older.duration_us, older.address) == ([b"mset", b"a", b"1"], 20_000, "")
    assert newest.args == [b"KEYS", b"*"]


def test_what_is_faster_than_the_threshold_is_not_kept() -> None:
    """redis slowlog-log-slower-than: -1 keeps no commands."""
    bench = Bench(slowlog_slower_than_us=20_001)
    bench.replica.write(b"MSET", b"a", b"1")
    assert bench.slow_commands() == []
    bench.stopwatch.adopt(ServerConfig(slowlog_slower_than_us=20_000))
    bench.replica.write(b"MSET", b"a", b"1")
    assert len(bench.slow_commands()) == 1
    bench.stopwatch.adopt(ServerConfig(slowlog_slower_than_us=-1))
    bench.replica.write(b"MSET", b"a", b"1")
    assert len(bench.slow_commands()) == 1


def test_a_low_threshold_has_all_commands_measured() -> None:
    """redis slowlog-log-slower-than 0 keeps all commands, in any spelling, until it is raised."""
    bench = Bench()
    bench.replica.write(b"sEt", b"a", b"1")
    bench.stopwatch.adopt(ServerConfig(slowlog_slower_than_us=0))
    bench.replica.write(b"sEt", b"a", b"2")
    assert bench.replica.read(b"GET", b"a") == b"2"
    assert bench.slow_commands() == [[b"sEt", b"a", b"2"], [b"GET", b"a"]]
    bench.stopwatch.adopt(ServerConfig())
    bench.replica.write(b"sEt", b"a", b"3")
    assert len(bench.slow_commands()) == 2


def test_one_tick_in_a_hundred_is_a_sample_of_all_commands() -> None:
    """Module docstring. The time of a write's handler is left out."""
    bench = Bench()
    for _ in range(100):
        bench.replica.read(b"GET", b"a")
        bench.stopwatch.on_tick()
    assert bench.statistics.timings[b"get"].count == 0
    for _ in range(2):
        bench.replica.read(b"GET", b"a")
        bench.replica.read(b"LRANGE", b"list", b"0", b"1")
        bench.replica.write(b"SET", b"a", b"1")
        bench.stopwatch.on_tick()
    timings = bench.statistics.timings
    assert (timings[b"get"].count, timings[b"lrange"].count, timings[b"set"].count) == (1, 1, 0)
    assert timings[b"get"].total_ns == 20_000_000


def test_a_long_read_takes_as_long_as_its_pieces() -> None:
    """Handlers that work in slices: the time between the slices does not count."""
    bench = Bench(slowlog_slower_than_us=0)
    bench.clock.step_ns = 0
    for number in range(800):
        bench.replica.write(b"SET", b"%d" % number, b"1")
    bench.clock.step_ns = MILLISECOND
    spec = bench.table.resolve([b"KEYS", b"*"])
    sliced = bench.replica.executor.read(spec, [b"KEYS", b"*"], db=0, clock_ms=0)
    assert isinstance(sliced, Sliced)
    steps = 0
    for _ in sliced.steps():
        steps += 1
        bench.clock.advance(1000)
    assert steps == 3
    assert isinstance(sliced.result, list)
    assert len(sliced.result) == 800
    assert bench.statistics.timings[b"keys"].total_ns == 5_000_000
    (entry,) = bench.statistics.slowlog.newest(1)
    assert (entry.args, entry.duration_us) == ([b"KEYS", b"*"], 5000)


def test_clients_of_local_commands_are_named_and_secrets_kept() -> None:
    """redis SLOWLOG: address and name of the client. The arguments of AUTH are hidden."""
    bench = Bench(slowlog_slower_than_us=0)
    session = open_session()
    session.name = b"me"
    bench.local(session, b"AUTH", b"user", b"secret")
    bench.local(session, b"client", b"ID")
    newest, older = bench.statistics.slowlog.newest(-1)
    assert older.args == [b"AUTH", b"(redacted)", b"(redacted)"]
    assert (newest.args, newest.address, newest.client_name) == (
        [b"client", b"ID"],
        "127.0.0.1:50001",
        b"me",
    )


def test_refused_config_set_is_redacted() -> None:
    """The name of a secret setting may be mistyped."""
    bench = Bench(slowlog_slower_than_us=0)
    bench.local(open_session(), b"CONFIG", b"SET", b"requirepas", b"sesame")
    assert bench.slow_commands() == [[b"CONFIG", *[b"(redacted)"] * 3]]


def test_slow_commands_are_events_of_latency() -> None:
    """redis LATENCY: command, and fast-command for commands with that flag."""
    bench = Bench(slowlog_slower_than_us=0)
    bench.stopwatch.adopt(ServerConfig(slowlog_slower_than_us=-1, latency_threshold_ms=20))
    bench.replica.write(b"MSET", b"a", b"1")
    assert list(bench.statistics.latency.events) == ["command"]
    bench.stopwatch.adopt(ServerConfig(slowlog_slower_than_us=0, latency_threshold_ms=20))
    bench.replica.read(b"GET", b"a")
    event = bench.statistics.latency.events["fast-command"]
    assert [sample.latency_ms for sample in event.samples] == [20]


def test_the_machines_own_command_is_nobodys() -> None:
    """Internal commands, such as that for a transaction, aren't measured."""
    bench = Bench()
    assert all(not name.startswith(b"\x00") for name in bench.statistics.timings)
    table = CommandTable(bench.replica.executor.commands)
    assert len(table) == len(bench.table) + 5
