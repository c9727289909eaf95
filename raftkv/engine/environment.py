"""Defines what a node takes from the outside world: clocks, randomness, network, threads and databases.

The defaults are the real ones. A simulation replaces them, and so runs the unchanged node on virtual time.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random

from raftkv.engine.config.settings import EngineConfig
from raftkv.engine.group.clock import Clock
from raftkv.engine.health.clock_drift import Reference
from raftkv.engine.storage.log.protocols import AnyLogStore
from raftkv.engine.storage.log.store import LogStore
from raftkv.engine.storage.state.store import KvStore
from raftkv.engine.storage.threads import SyncWriter, Worker
from raftkv.engine.system import DURABILITY_WARNING, REFERENCES
from raftkv.engine.transport.acceptor import BoundPort, bind_port
from raftkv.engine.transport.network import Network, TcpNetwork
from raftkv.engine.transport.resolver import Resolver

_OnFailure = Callable[[BaseException], object]


class GuardedLoop:
    """The event loop and the threads of a node; see `raftkv.engine.storage.threads.Loop`.

    An exception in a callback or on a thread is a bug or a failed disk. No callback runs after it, because
    the node could no longer guarantee its answers.
    """

    def __init__(self, on_failure: _OnFailure) -> None:
        """`on_failure` may be called on any thread."""
        self._loop = asyncio.get_running_loop()
        self._on_failure = on_failure
        self._threads: list[SyncWriter | Worker] = []
        self.is_running = True

    def run(self, callback: Callable[..., None], *args: object) -> None:
        """Call `callback(*args)` now, unless the loop has stopped. An exception goes to `fail`."""
        if self.is_running:
            try:
                callback(*args)
            except BaseException as error:  # noqa: BLE001 - any exception must stop the node
                self.fail(error)

    def fail(self, error: BaseException) -> None:
        """Run no more callbacks, and pass the error to `on_failure`. Any thread may call this."""
        self.is_running = False
        self._on_failure(error)

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Run a callback in the next turn of the event loop."""
        self._loop.call_soon(self.run, callback)

    def call_later(self, seconds: float, callback: Callable[[], None]) -> asyncio.TimerHandle:
        """Run a callback after this many seconds."""
        return self._loop.call_later(seconds, self.run, callback)

    def call_soon_threadsafe(self, callback: Callable[[], None]) -> None:
        """Like `call_soon`, for other threads."""
        self._loop.call_soon_threadsafe(self.run, callback)

    def start_writer(
        self, name: str, sync: Callable[[], None], on_synced: Callable[[int], None]
    ) -> SyncWriter:
        """Start a thread that calls `sync` on request. `on_synced` gets the ticket, on the event loop."""

        def report(ticket: int) -> None:
            self._loop.call_soon_threadsafe(self.run, on_synced, ticket)

        writer = SyncWriter(sync, on_synced=report, on_failure=self.fail, name=name)
        self._threads.append(writer)
        return writer

    def start_worker(self, name: str) -> Worker:
        """Start a thread for blocking work. An exception on it goes to `fail`."""
        worker = Worker(on_failure=self.fail, call_soon_threadsafe=self.call_soon_threadsafe, name=name)
        self._threads.append(worker)
        return worker

    def close(self) -> None:
        """Run no more callbacks. Let the threads finish their work, the newest first."""
        self.is_running = False
        for thread in reversed(self._threads):
            thread.close()


@dataclass(frozen=True, kw_only=True)
class Environment:
    """The outside world of one run of a node."""

    clock: Clock = field(default_factory=Clock)
    #: Other clocks, against which the node checks `clock` for drift.
    references: Sequence[Reference] = REFERENCES
    #: Empty if a sync protects against a loss of power.
    durability_warning: str = DURABILITY_WARNING
    #: Nonces and election timeouts must differ between nodes and restarts.
    random: Random = field(default_factory=lambda: Random(os.urandom(32)))
    #: Connects the node to its peers.
    network: Network = field(default_factory=TcpNetwork)
    #: Reserves a port for clients. Gets the host, the port, and the names of their settings.
    bind_port: Callable[[str, int, str], Awaitable[BoundPort]] = field(
        default_factory=lambda: partial(bind_port, Resolver())
    )
    make_loop: Callable[[_OnFailure], GuardedLoop] = GuardedLoop
    #: Gets the log's directory, and True if the log is to be created.
    open_log: Callable[[Path, bool], AnyLogStore] = lambda path, is_new: LogStore(path, create=is_new)
    #: The same for the state. It also gets the settings.
    open_state: Callable[[Path, bool, EngineConfig], KvStore] = lambda path, is_new, config: KvStore(
        path,
        create=is_new,
        block_cache_bytes=config.block_cache_bytes,
        write_buffer_bytes=config.write_buffer_bytes,
    )
