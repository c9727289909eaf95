"""What the benchmark asks of a replica's process, and how that process times its calls.

Each order is a line of JSON on standard input, and each answer a line on standard output. `null` asks whether
the replica leads, and an `Order` is answered with an `Outcome`.
"""

from __future__ import annotations

import os
import random
import sys
import time
from dataclasses import dataclass

import msgspec

from benchmarks.results import Outcome

CALLERS_COUNT = 64
VALUE = b"x" * 64
#: Calls that end in the first part of a run are not counted.
_WARM_UP_SHARE = 0.2


@dataclass(frozen=True, slots=True)
class Order:
    is_read: bool
    keys_count: int
    seconds: float


def next_order() -> Order | None:
    """Wait for an order. The end of the input ends the process."""
    if not (line := sys.stdin.readline()):
        os._exit(0)
    order: Order | None = msgspec.json.decode(line, type=Order | None)
    return order


def answer(value: Outcome | bool) -> None:
    print(msgspec.json.encode(value).decode(), flush=True)


class Stopwatch:
    """Times the calls of one order."""

    def __init__(self, order: Order) -> None:
        self._keys_count = order.keys_count
        now = time.perf_counter()
        self._first = now + order.seconds * _WARM_UP_SHARE
        self._end = now + order.seconds
        self._latencies: list[float] = []

    def random_key(self) -> str:
        return f"key:{random.randrange(self._keys_count)}"

    def note_call(self, began: float) -> bool:
        """Count a call that has just ended. Return True if the caller is to make another one."""
        now = time.perf_counter()
        if self._first <= now < self._end:
            self._latencies.append(now - began)
        return now < self._end

    def outcome(self) -> Outcome:
        return Outcome.of(self._latencies, seconds=self._end - self._first)
