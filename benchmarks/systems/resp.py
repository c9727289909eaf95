"""Functions for systems with the Redis protocol, which raftkv and Redis share."""

from __future__ import annotations

from collections.abc import Callable

from benchmarks.redis_benchmark import DISTURBANCES
from benchmarks.systems.system import key_name
from benchmarks.workload import Disturbed, Workload
from tests.support.wire import NoAnswer, Wire, ask, error_prefix

#: Number of SETs in one pipeline while keys are loaded.
_LOADED_AT_ONCE = 1000
#: Loads with more keys measure how keys are created.
_PREPARED_KEYS_MAX = 100_000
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


def load_keys(port: int, count: int, value: str, name: Callable[[int], str] = key_name) -> None:
    """SET this number of keys, in pipelines on one connection. Raises Disturbed if the leader changes."""
    with Wire(port, seconds_max=_LOAD_SECONDS) as wire:
        for first in range(0, count, _LOADED_AT_ONCE):
            commands = [
                ("SET", name(number), value) for number in range(first, min(first + _LOADED_AT_ONCE, count))
            ]
            wire.send(*commands)
            for _ in commands:
                reply = wire.receive()
                if error_prefix(reply) in DISTURBANCES:
                    raise Disturbed(str(reply))
                assert reply == b"OK", f"a key was not loaded: {reply!r}"


def prepare(port: int, workload: Workload) -> None:
    """Store the keys of a load, so that its speed does not depend on how many earlier runs created."""
    if workload.command.startswith("lrange"):
        ask(port, "DEL", "ranged")
        ask(port, "RPUSH", "ranged", *["x" * workload.value_bytes] * 600)
    if workload.command not in ("get", "set", "incr") or workload.keys > _PREPARED_KEYS_MAX:
        return
    prefix, value = ("counter", "0") if workload.command == "incr" else ("key", "x" * workload.value_bytes)

    def name(number: int) -> str:
        return f"{prefix}:{number:012d}" if workload.keys > 1 else f"{prefix}:__rand_int__"

    # The key after the last one is never used by the load. It shows what was stored before.
    if ask(port, "GET", name(workload.keys)) != value.encode():
        load_keys(port, workload.keys + 1, value, name)
