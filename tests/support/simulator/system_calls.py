"""Redirects the calls that leave a process to the simulation: time, randomness, threads, signals and files.

This is the only place that patches anything. Outside of a simulated thread, each call is the real one.
"""

import _thread
import asyncio
import builtins
import io
import logging
import os
import queue
import random
import shutil
import signal
import socket
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, Final, NamedTuple

import rocksdict
from greenlet import getcurrent

import raftkv.backup.archive.cluster  # noqa: F401 - the CLI imports it too late for `intercepted`
from raftkv.engine.transport.sockets import reset_on_close
from raftkv.server.search.numpy_loader import load_numpy
from tests.support.simulator.disk import Database, Operation
from tests.support.simulator.kernel import EventLoop, Killed, Thread, current

#: The range of the time until a worker thread begins its next job. A few jobs wait a hundred times as long.
_JOB_SECONDS: Final = (0.00001, 0.0002)
_LATE_JOBS_SHARE: Final = 0.02
_WRITES: Final = ("rename", "replace", "unlink", "mkdir", "rmdir", "link", "truncate", "ftruncate", "pwrite")
#: Identifies open files in /proc, which disk faults do not affect.
_PROCFS_DEVICE: Final = os.stat("/proc").st_dev if os.path.ismount("/proc") else None


class _Lock:
    """Replaces `threading.Lock`. Conditions, events and futures are built on it, and so work unchanged."""

    def __init__(self) -> None:
        self._real = _thread.allocate_lock()
        self._waiting: list[Thread] = []

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        thread = getcurrent()
        if not (blocking and type(thread) is Thread):
            return self._real.acquire(blocking, timeout)
        while not self._real.acquire(False):
            self._waiting.append(thread)
            thread.block(None if timeout < 0 else timeout)
            if thread in self._waiting:
                self._waiting.remove(thread)
                return False
        return True

    def release(self, *_exception: object) -> None:
        self._real.release()
        while self._waiting:
            self._waiting.pop(0).wake()

    __enter__ = acquire
    __exit__ = release


class _JobQueue:
    """Replaces the `SimpleQueue` from which one thread takes its jobs. Each job is delayed at random."""

    def __init__(self) -> None:
        self._items: deque[object] = deque()
        self._waiting: Thread | None = None

    def empty(self) -> bool:
        return not self._items

    def put(self, item: object) -> None:
        self._items.append(item)
        if self._waiting is not None:
            self._waiting.wake(self._delay(self._waiting))
            self._waiting = None

    def get(self) -> object:
        thread = current()
        if self._items:
            thread.block(self._delay(thread))
        else:
            self._waiting = thread
            thread.block()
        return self._items.popleft()

    @staticmethod
    def _delay(thread: Thread) -> float:
        source = thread.process.random
        return source.uniform(*_JOB_SECONDS) * (100 if source.random() < _LATE_JOBS_SHARE else 1)


class _ThreadPool(Executor):
    """Replaces `ThreadPoolExecutor`, whose idle threads wait in native code. Each job gets a thread."""

    def __init__(self, _threads_max: int) -> None:
        self._process = current().process

    def submit(self, function: Callable[..., Any], /, *args: Any) -> Future[Any]:
        future: Future[Any] = Future()

        def run() -> None:
            try:
                future.set_result(function(*args))
            except Exception as error:  # noqa: BLE001 - the future raises it
                future.set_exception(error)

        Thread(self._process, run)
        return future


def _start_thread(thread: Any) -> None:
    def run() -> None:
        thread.run()
        thread.ended.set()

    if not current().process.is_alive:
        raise Killed
    thread.ended = threading.Event()
    Thread(current().process, run)


def _perform(operation: Operation, target: Any) -> None:
    process = current().process
    if not process.is_alive:
        raise Killed
    if process.disk is None:
        return
    if isinstance(target, int):
        if os.fstat(target).st_dev == _PROCFS_DEVICE:
            return
    else:
        target = os.fspath(target)
        directory = os.path.dirname(target)
        if directory and not directory.startswith((f"{process.disk.path.parent}/", "/proc/self/fd/")):
            return  # code, secrets and the kernel's files are not on the data volume
    process.disk.perform(operation, target)


def _on_disk(operation: Operation, real: Callable[..., Any], target: Any, *args: Any, **options: Any) -> Any:
    _perform(operation, target)
    return real(target, *args, **options)


def _open_file(file: Any, mode: str = "r", *args: Any, real: Any = open, **options: Any) -> Any:
    _perform("read" if mode.startswith("r") else "write", file)
    opened = real(file, mode, *args, **options)
    current().process.resources.pop(opened.fileno(), None)  # the file object closes it
    return opened


def _open_descriptor(real: Any, *args: Any, close: Any = os.close, **options: Any) -> int:
    process = current().process
    if not process.is_alive:
        raise Killed
    descriptor = real(*args, **options)
    process.resources[descriptor] = partial(close, descriptor)
    return descriptor


def _close_descriptor(descriptor: int, real: Any = os.close) -> None:
    process = current().process
    if process.is_alive:
        process.resources.pop(descriptor, None)
        real(descriptor)


class _DiskUsage(NamedTuple):
    """The compiled build checks that the result of `shutil.disk_usage` is a tuple."""

    total: int
    used: int
    free: int


def _disk_usage(path: Any, real: Any = shutil.disk_usage) -> Any:
    disk = current().process.disk
    if disk is None:
        return real(path)
    free_bytes = disk.available_bytes()
    return _DiskUsage(disk.total_bytes, disk.total_bytes - free_bytes, free_bytes)


def _look_up(host: str, port: int, **_options: object) -> list[Any]:
    return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (current().process.host.network.look_up(host), port))]


def _set_signal_handler(number: int, handler: object) -> None:
    current().process.signal_handlers[number] = handler


def _either(real: Callable[..., Any], simulated: Callable[..., Any]) -> Any:
    def call(*args: Any, **options: Any) -> Any:
        return (simulated if type(getcurrent()) is Thread else real)(*args, **options)

    return call


_SIMULATED: Final[list[tuple[Any, str, Callable[..., Any]]]] = [
    (time, "monotonic", lambda: current().process.kernel.now),
    (time, "monotonic_ns", lambda: round(current().process.kernel.now * 1e9)),
    (time, "time", lambda: current().process.host.clock.wall_us() / 1e6),
    (time, "time_ns", lambda: current().process.host.clock.wall_us() * 1000),
    (time, "thread_time_ns", lambda: current().process.cpu_ns()),
    (time, "sleep", lambda seconds: current().block(seconds)),
    (os, "urandom", lambda count: current().process.random.randbytes(count)),
    (random, "_urandom", lambda count: current().process.random.randbytes(count)),
    (threading, "Lock", _Lock),
    (threading, "_allocate_lock", _Lock),
    (threading.Thread, "start", _start_thread),
    (threading.Thread, "join", lambda thread, timeout=None: thread.ended.wait(timeout)),
    (threading.Thread, "is_alive", lambda thread: not thread.ended.is_set()),
    (asyncio.events, "new_event_loop", EventLoop),
    (signal, "signal", _set_signal_handler),
    (signal, "getsignal", lambda number: current().process.signal_handlers.get(number)),
    (signal, "raise_signal", lambda number: signal.getsignal(number)(number, None)),
    (os, "_exit", lambda code: current().process.exit(code)),
    (os, "umask", lambda mask: mask),
    (logging, "basicConfig", lambda **_options: None),
    (socket, "getaddrinfo", _look_up),
    (builtins, "open", _open_file),
    (io, "open", _open_file),
    (os, "open", partial(_open_descriptor, os.open)),
    (os, "dup", partial(_open_descriptor, os.dup)),
    (os, "close", _close_descriptor),
    (os, "fsync", partial(_perform, "sync")),
    (os, "pread", partial(_on_disk, "read", os.pread)),
    *((os, name, partial(_on_disk, "write", getattr(os, name))) for name in _WRITES),
    (os, "posix_fallocate", lambda descriptor, _offset, size: os.ftruncate(descriptor, size)),
    (shutil, "disk_usage", _disk_usage),
]
#: (owner, name, replacement)
_PATCHES: Final = [
    (owner, name, _either(getattr(owner, name), simulated))
    for owner, name, simulated in _SIMULATED
    if hasattr(owner, name)
]
#: For names that raftkv's modules import with `from`: name -> (original, replacement)
_IMPORTED: Final = {
    **{name: (getattr(owner, name), replacement) for owner, name, replacement in _PATCHES},
    "Rdict": (rocksdict.Rdict, Database),
    "Checkpoint": (rocksdict.Checkpoint, lambda database: database),
    "reset_on_close": (reset_on_close, lambda end: end.get_extra_info("simulated_socket").discard_unsent()),
    "SimpleQueue": (queue.SimpleQueue, _JobQueue),
    "ThreadPoolExecutor": (ThreadPoolExecutor, _ThreadPool),
}


@contextmanager
def intercepted() -> Iterator[None]:
    """Redirect the system calls of simulated threads during the block."""
    load_numpy()  # the first call polls a real process, which would turn real time into virtual time
    patches = list(_PATCHES)
    for module in [module for name, module in sys.modules.items() if name.startswith("raftkv.")]:
        for name in vars(module).keys() & _IMPORTED.keys():
            original, replacement = _IMPORTED[name]
            if getattr(module, name) is original:
                patches.append((module, name, replacement))
    with ExitStack() as stack:
        for owner, name, replacement in patches:
            stack.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, replacement)
        yield
