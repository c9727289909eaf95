"""The loads, and the result of one run."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum

#: Number of keys in an MSET, as in redis-benchmark.
MSET_KEYS = 10
#: Length of redis-benchmark's keys, `key:000000000000`. The other tools use keys of the same length.
KEY_BYTES = 16

#: The usual number of keys, or of elements in the one collection of a test of redis-benchmark.
MANY_KEYS = 100_000

STRING_COMMANDS = ("set", "get", "incr", "mset")
#: Loads that remove elements, each with the load that adds them before.
FILLED_BY = {"lpop": "lpush", "rpop": "rpush", "spop": "sadd", "zpopmin": "zadd"}
#: Loads that are passed to redis-benchmark word by word. The small ones use many collections.
CUSTOM = {
    **{f"lrange_{count}": f"LRANGE ranged 0 {count - 1}" for count in (100, 300, 500, 600)},
    "xadd": f"XADD mystream * myfield {'x' * 64}",  # redis-benchmark has its own test only from 7.2 on
    "small_hset": "HSET h:__rand_int__ f v",
    "small_lpush": "LPUSH l:__rand_int__ v",
    "small_sadd": "SADD s:__rand_int__ __rand_int__",
    "small_zadd": "ZADD z:__rand_int__ __rand_int__ m",
}
COLLECTION_COMMANDS = ("hset", *FILLED_BY.values(), *FILLED_BY, *CUSTOM)
PINGS = ("ping_inline", "ping_mbulk")
COMMANDS = (*STRING_COMMANDS, *COLLECTION_COMMANDS, *PINGS)


class At(StrEnum):
    """The nodes that clients connect to."""

    LEADER = "leader"
    LEADER_STANDALONE = "leader-standalone"
    FOLLOWER_STANDALONE = "follower-standalone"


class Disturbed(Exception):
    """The leader has changed during a run, which has to be repeated."""


class LoadFailed(Exception):
    """A system or the tool could not complete a load."""


class Unsupported(Exception):
    """A system has no counterpart of the load."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """A load. Its text has everything that differs from the defaults."""

    command: str
    #: Maximum number of pending requests of a connection.
    pipeline: int = 1
    connections: int = 50
    value_bytes: int = 64
    #: Number of different keys. With 1, it is always the same.
    keys: int = 1
    at: At = At.LEADER
    #: The injected delay, such as "10 ms per link".
    delay: str = ""

    def __str__(self) -> str:
        parts = [self.command.upper(), f"-P {self.pipeline}"]
        if self.connections != 50:
            parts.append(f"-c {self.connections}")
        if self.value_bytes != 64:
            parts.append(f"-d {self.value_bytes}")
        if self.keys != 1:
            parts.append(f"-r {self.keys}")
        if self.at is not At.LEADER:
            parts.append(f"at {self.at}")
        if self.delay:
            parts.append(f"({self.delay})")
        return " ".join(parts)

    @property
    def changes_count(self) -> int:
        """Number of keys or elements that a request changes."""
        if self.command.startswith(("get", "lrange", "ping")):
            return 0
        return MSET_KEYS if self.command == "mset" else 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """The output of the load tool for one run. Latencies are in milliseconds."""

    per_second: float
    p50_ms: float
    p95_ms: float
    p99_ms: float
    max_ms: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """A measured run."""

    section: str
    system: str
    workload: Workload
    round: int
    requests: int
    outcome: Outcome
    #: Processor seconds of the tool per second of the run. At 1, the tool was the limit.
    tool_busy: float
    #: Processor seconds per million requests, by part of the system.
    cpu_seconds: dict[str, float] = field(default_factory=dict)
    #: Bytes that each part of the system wrote per change. Empty for reads.
    written_per_change: dict[str, float] = field(default_factory=dict)
