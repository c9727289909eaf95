"""The time, the threads and the disk of a simulated replica. Nothing here depends on the machine's speed."""

from __future__ import annotations

import asyncio
import selectors
import shutil
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, Final

from raftkv.engine.environment import Environment, GuardedLoop
from raftkv.engine.group.clock import Clock
from raftkv.engine.storage.log.pluggable import BufferedLog, MemoryLog
from raftkv.engine.storage.state.store import KvStore, state_options
from raftkv.engine.transport.network import Network

#: What one turn of the event loop takes. Without it, a task that never waits would stop the time.
_ITERATION_SECONDS: Final = 50e-6
#: A simulation begins at 2030-01-01 00:00 UTC.
_EPOCH_US: Final = 1_893_456_000_000_000
#: The range of the time that a sync or a flush takes.
_SYNC_SECONDS: Final = (0.001, 0.02)


class _SkippingSelector(selectors.SelectSelector):
    """Advances the time instead of waiting."""

    seconds = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self.seconds += max(timeout or 0, _ITERATION_SECONDS)
        return []


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop whose time jumps to the next timer. It serves no sockets."""

    def __init__(self) -> None:
        self._skipping = _SkippingSelector()
        super().__init__(self._skipping)

    def time(self) -> float:
        """Return the virtual seconds since the loop was created."""
        return self._skipping.seconds

    def run_in_executor(self, _executor: object, function: Callable[..., Any], *args: Any) -> Any:  # type: ignore[override]  # the stub has variadic generics
        """Run the function on the loop, because virtual time would not wait for a thread."""

        async def run() -> object:
            return function(*args)

        return self.create_task(run())


class VirtualClock(Clock):
    """Reads the time of the running `VirtualLoop`."""

    def __init__(self) -> None:
        self._time = asyncio.get_running_loop().time

    def now_ns(self) -> int:
        """Return the virtual time since the loop was created."""
        return round(self._time() * 1e9)

    def cpu_ns(self) -> int:
        """Return the virtual time, because a simulated member never waits for a CPU."""
        return self.now_ns()

    def spin(self, cpu_ns: int) -> None:
        """Do nothing, because work takes no virtual time."""

    def wall_ms(self) -> int:
        """Return the simulated time of day, in milliseconds of the Unix epoch."""
        return self.wall_us() // 1000

    def wall_us(self) -> int:
        """Like `wall_ms`, in microseconds."""
        return _EPOCH_US + self.now_ns() // 1000


class ThreadlessLoop(GuardedLoop):
    """Does the work of a member's threads on the event loop."""

    def __init__(
        self,
        random: Random,
        on_failure: Callable[[BaseException], object],
        sync_seconds: tuple[float, float] = _SYNC_SECONDS,
    ) -> None:
        super().__init__(on_failure)
        self.sync_seconds = sync_seconds
        self.random = random

    def start_writer(self, _name: str, sync: Callable[[], None], on_synced: Callable[[int], None]) -> Any:
        """Return a writer whose syncs take a random time in the range `sync_seconds`."""
        return _DelayedWriter(self, sync, on_synced)

    def start_worker(self, _name: str) -> Any:
        """Return this loop, whose `submit` runs each job at once."""
        return self

    def submit(self, job: Callable[[], object], on_done: Callable[[object], None] | None = None) -> None:
        """As `Worker.submit`, with a thread that runs the job at once."""

        def run() -> None:
            result = job()
            if on_done is not None:
                self.call_soon(partial(on_done, result))

        self.run(run)


class _DelayedWriter:
    """A `SyncWriter` whose syncs take effect at the end of a random time, unless the member crashes first."""

    def __init__(
        self, loop: ThreadlessLoop, sync: Callable[[], None], on_synced: Callable[[int], None]
    ) -> None:
        self._loop = loop
        self._sync = sync
        self._on_synced = on_synced
        #: The newest ticket that waits. 0 if there is none.
        self._ticket = 0

    def request(self, ticket: int) -> None:
        if not self._ticket:
            self._loop.call_later(self._loop.random.uniform(*self._loop.sync_seconds), self._finish)
        self._ticket = ticket

    def _finish(self) -> None:
        ticket = self._ticket
        self._ticket = 0
        self._sync()
        self._on_synced(ticket)


class _CrashingLog(BufferedLog):
    def close(self) -> None:
        """Lose what was not synced."""


class _CrashingStore(KvStore):
    def __init__(self, path: Path, is_new: bool) -> None:
        options = state_options(1 << 20)
        # RocksDB must not change files on its own threads: the files of a snapshot would differ between runs.
        options.set_disable_auto_compactions(True)
        options.set_avoid_unnecessary_blocking_io(False)
        options.set_memtable_prefix_bloom_ratio(0)  # it takes megabytes at each start and flush
        super().__init__(path, create=is_new, options=options)

    def close(self) -> None:
        """Lose what was not flushed. Closing flushes, so put back the files from before."""
        before = Path(shutil.copytree(self._path, self._path.with_name("crashed")))
        super().close()
        shutil.rmtree(self._path)
        before.rename(self._path)


def simulated_environment(
    random: Random, network: Network, open_log: Callable[[bool], MemoryLog]
) -> Environment:
    """Return the environment for one run of a member. Its end is a crash, whatever the reason.

    `open_log` gets True if the log is to be created.
    """
    return Environment(
        clock=VirtualClock(),
        references=(),
        durability_warning="",
        random=random,
        network=network,
        make_loop=partial(ThreadlessLoop, random),
        open_log=lambda _path, is_new: _CrashingLog(open_log(is_new)),
        open_state=lambda path, is_new, _config: _CrashingStore(path, is_new),
    )
