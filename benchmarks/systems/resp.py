"""Functions for systems with the Redis protocol, which raftkv and Redis share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from benchmarks import redis_benchmark
from benchmarks.systems.system import key_name
from benchmarks.workload import At, Workload
from tests.integration.wire import NoAnswer, Wire, ask

#: Number of SETs in one pipeline while keys are loaded.
_LOADED_AT_ONCE = 1000
#: Maximum seconds for a pipeline, on a busy machine.
_LOAD_SECONDS = 120.0
#: Maximum seconds until a running server replies.
_ANSWER_SECONDS = 3.0


def writer(port: int) -> Callable[[], bool]:
    """Connect to the port. Return a function that tries a write. Raises NoAnswer."""
    wire = Wire(port)

    def write() -> bool:
        try:
            return bool(wire.call("SET", "alone", "1") == b"OK")
        except NoAnswer:
            return False

    return write


def serves(port: int, key: str, value: str) -> bool:
    """True if GET returns this reply."""
    try:
        return bool(ask(port, "GET", key, seconds_max=_ANSWER_SECONDS) == value.encode())
    except NoAnswer:
        return False


def load_keys(port: int, count: int, value: str) -> None:
    """SET this number of keys, in pipelines on one connection. Raises AssertionError if one is refused."""
    with Wire(port, seconds_max=_LOAD_SECONDS) as wire:
        for first in range(0, count, _LOADED_AT_ONCE):
            commands = [
                ("SET", key_name(number), value)
                for number in range(first, min(first + _LOADED_AT_ONCE, count))
            ]
            wire.send(*commands)
            for _ in commands:
                reply = wire.receive()
                assert reply == b"OK", f"a key was not loaded: {reply!r}"


def prepare(port: int, workload: Workload) -> None:
    """Store the keys that GETs will read.

    If the load has several keys, store that number of random ones. Raises Disturbed.
    """
    if workload.command == "get":
        stored = replace(workload, command="set", pipeline=16 if workload.keys > 1 else 1, at=At.LEADER)
        redis_benchmark.run(port, stored, requests=workload.keys)
