"""The loads, in named sections, and the duration of their measurement."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from benchmarks.workload import COLLECTION_COMMANDS, MANY_KEYS, PINGS, STRING_COMMANDS, At, Workload

#: Sections of loads, in the order in which they are measured on the same start of the systems.
LOAD_SECTIONS = ("pipelines", "collections", "connections", "values", "follower", "costs")
#: All sections. The last three need more than a load on a system without faults.
SECTIONS = (*LOAD_SECTIONS, "delays", "keys", "failover")

_CONNECTIONS = (1, 10, 50, 200, 1000)
_VALUE_BYTES = (64, 1024, 16 << 10, 256 << 10, 1 << 20)
_DELAYS_MS = (0, 1, 10)


@dataclass(frozen=True, slots=True, kw_only=True)
class Pace:
    """The amount of measurements."""

    rounds: int
    #: Length of a run.
    seconds: float
    takeovers: int
    keys_loaded: int
    #: Leave out loads between others, such as a delay of 1 ms.
    is_quick: bool


FULL = Pace(rounds=3, seconds=2.0, takeovers=7, keys_loaded=1_000_000, is_quick=False)
QUICK = Pace(rounds=1, seconds=0.5, takeovers=3, keys_loaded=100_000, is_quick=True)


@dataclass(frozen=True, slots=True)
class Delay:
    """An injected delay. `kind` is "link" (each direction between two processes) or "fsync"."""

    kind: str
    milliseconds: int

    def __str__(self) -> str:
        return f"{self.kind} +{self.milliseconds} ms"


def loads(section: str, pace: Pace) -> list[Workload]:
    """Return the loads of a section. Raises KeyError if it has none."""
    found = {
        "pipelines": [
            Workload(command=command, pipeline=pipeline, keys=keys)
            for command in STRING_COMMANDS
            for pipeline in (1, 16, 64)
            for keys in (MANY_KEYS, 1)
        ],
        "collections": [
            Workload(command=command, pipeline=pipeline, keys=keys)
            for command in (*COLLECTION_COMMANDS, *PINGS)
            for pipeline in (1, 16)
            for keys in ((MANY_KEYS, 1) if command.startswith("small") else (MANY_KEYS,))
        ],
        "connections": _with_gets(Workload(command="set", connections=count) for count in _CONNECTIONS),
        "values": _with_gets(Workload(command="set", value_bytes=size) for size in _VALUE_BYTES),
        "follower": _with_gets(
            Workload(command="set", pipeline=pipeline, at=at) for pipeline in (1, 16) for at in At
        ),
        "costs": [Workload(command="set", pipeline=16, keys=keys) for keys in (1, 1_000_000)],
    }[section]
    return [load for load in found if not (pace.is_quick and _is_between(load))]


def _is_between(load: Workload) -> bool:
    """True if the result can be estimated from other loads, so it is left out of quick runs."""
    return (
        load.pipeline == 64
        or load.connections in (10, 200)
        or load.value_bytes in (1024, 256 << 10)
        or (load.at is not At.LEADER and load.pipeline != 1)
    )


def rounds_of(section: str, pace: Pace) -> int:
    """Return how often the loads of a section are measured."""
    return pace.rounds if section in ("pipelines", "given") else max(1, pace.rounds - 1)


def delays(pace: Pace) -> Sequence[Delay]:
    """Return the delays in order. A delay of 0 uses the same relay or library."""
    milliseconds = (0, max(_DELAYS_MS)) if pace.is_quick else _DELAYS_MS
    return [Delay(kind, each) for kind in ("link", "fsync") for each in milliseconds]


def delayed_loads(delay: Delay) -> list[Workload]:
    """Return the loads that are measured with a delay."""
    asked = (("set", 1), ("set", 16), ("get", 1))
    return [Workload(command=command, pipeline=pipeline, delay=str(delay)) for command, pipeline in asked]


def _with_gets(sets: Iterable[Workload]) -> list[Workload]:
    """Add a GET after every SET."""
    return [load for each in sets for load in (each, replace(each, command="get"))]
