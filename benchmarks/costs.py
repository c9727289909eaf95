"""Measures the processor time of commands on collections: `python -m benchmarks.costs`.

There is no network and no log. Commands are run, encoded and stored in RocksDB, as on the leader.
"""

from __future__ import annotations

import gc
import random
import statistics
import time
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory

from raftkv.engine.group.batch import Answer, Payload, SubBatch, encode_payload
from raftkv.engine.storage.state.store import KvStore
from raftkv.raft.types import EntryId
from raftkv.server.commands import build_table
from raftkv.server.config.runtime import ServerSettings
from raftkv.server.config.settings import ServerConfig
from raftkv.server.executor.executor import Executor
from raftkv.server.resp.replies import Error

#: The arguments that add the element of a number.
_ELEMENTS: dict[bytes, Callable[[int], list[bytes]]] = {
    b"hset": lambda number: [b"element:%012d" % number, b"v" * 10],
    b"sadd": lambda number: [b"element:%012d" % number],
    b"zadd": lambda number: [b"%d" % random.randrange(1 << 30), b"element:%012d" % number],
    b"lpush": lambda number: [b"element:%012d" % number],
}
#: The command that removes elements by name, and the name's place in their arguments.
_BY_NAME = {b"hset": (b"hdel", slice(1)), b"sadd": (b"srem", slice(1)), b"zadd": (b"zrem", slice(1, 2))}
_REMOVALS = {
    b"sadd": b"spop c:0 10000",
    b"zadd": b"zremrangebyrank c:0 0 9999",
    b"lpush": b"ltrim c:0 10000 -1",
}


class TimedMachine:
    def __init__(self, path: Path) -> None:
        self.store = KvStore(path, create=True)
        settings = ServerSettings(ServerConfig(cache_bytes_max=512 << 20))
        self._executor = Executor(self.store, build_table(), settings, random=random.Random())

    def apply(self, commands: list[list[bytes]]) -> float:
        """Make and store one entry. Return the microseconds per command."""
        executor = self._executor
        answer = Answer(None)
        entry_id = EntryId(1, executor.applied.index + 1)
        replies = answer.replies
        began = time.thread_time()
        executor.begin_entry(entry_id.index, 1, may_add=True)
        while len(replies) < len(commands):
            executor.execute(SubBatch(0, commands[len(replies) :]), answer)
        payload = Payload(1, len(commands), executor.end_entry(entry_id)[0])
        encode_payload(payload)
        executor.apply(entry_id, payload)
        executor.store()
        took = time.thread_time() - began
        assert Error not in map(type, replies), replies
        return took * 1e6 / len(commands)

    def measure(self, make: Callable[[], list[bytes]], entries_count: int = 20) -> float:
        """Return the microseconds per command in entries of 50."""
        return statistics.mean(self.apply([make() for _ in range(50)]) for _ in range(entries_count))


def random_set() -> list[bytes]:
    return [b"set", b"key:%012d" % random.randrange(100_000), b"v" * 64]


def _measure_type(timed: TimedMachine, name: bytes, size: int, set_us: Callable[[], float]) -> None:
    keys = [b"c:%d" % number for number in range(1 if size > 100 else 10_000)]
    element = _ELEMENTS[name]
    for key in keys:
        for first in range(0, size, 50_000):
            numbers = range(first, min(size, first + 50_000))
            timed.apply([[name, key, *(word for number in numbers for word in element(number))]])
    timed.store.flush()
    makers = {name: lambda: [name, random.choice(keys), *element(random.randrange(1 << 30))]}
    if name == b"lpush":
        makers[b"lpop"] = lambda: [b"lpop", random.choice(keys)]
    for each, make in makers.items():
        timed.measure(make, size // 500 + 20)  # fills the cache
        ratio = statistics.median(timed.measure(make) / set_us() for _ in range(15))
        print(f"{each.decode():6} {size:>9,} elements: {ratio:4.1f} x SET", flush=True)
    if size > 100 and name in _REMOVALS:
        took_ms = statistics.median(timed.apply([_REMOVALS[name].split()]) for _ in range(5)) / 1000
        print(f"    {_REMOVALS[name].decode()}: {took_ms:.0f} ms")
    if size > 100 and name in _BY_NAME:
        added = [[element(random.randrange(1 << 30)) for _ in range(10_000)] for _ in range(5)]
        for each, part in ((name, slice(None)), _BY_NAME[name]):
            commands = [[each, keys[0], *(word for words in some for word in words[part])] for some in added]
            took_ms = statistics.median(timed.apply([args]) for args in commands) / 1000
            print(f"    {each.decode()} of 10,000: {took_ms:.0f} ms")


def measure_all(set_us: Callable[[], float]) -> None:
    """Print the costs as multiples of `set_us()`, which is measured in turns with them."""
    for size in (10, 100, 100_000, 1_000_000):
        for name in _ELEMENTS:
            with TemporaryDirectory() as directory:
                timed = TimedMachine(Path(directory))
                _measure_type(timed, name, size, set_us)
                timed.store.close()


def main() -> None:
    gc.disable()  # nodes hardly ever collect
    with TemporaryDirectory() as directory:
        strings = TimedMachine(Path(directory))
        strings.measure(random_set, 6000)
        measure_all(lambda: strings.measure(random_set))
        strings.store.close()


if __name__ == "__main__":
    main()
