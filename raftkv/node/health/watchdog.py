"""Kills this process when its event loop hangs, for instance in a write to a disk that no longer answers.

A hanging leader sends no heartbeats, so the others elect a new one anyway. But its clients would wait as long
as the disk hangs. Killing the process closes their connections, so they can connect to another node.

The watcher is a separate process. A thread would not work: RocksDB holds the interpreter's lock while it
writes, and no other Python thread runs. A kernel timer would not work either: it also counts time in which
the process was stopped (SIGSTOP), and would kill it when it continues. The watcher is forked before any file
is opened, holds only its end of a pipe, and exits when the pipe is closed. It kills the process if the event
loop sends no sign of life for `loop_stall_ms`, unless the process was stopped.

A busy loop does not hang. Its work may come from the log, so the process would repeat it after a restart, and
on a loaded machine even little work takes long. While the loop's thread uses a processor or waits for one,
the limit is ten times as long.
"""

from __future__ import annotations

import logging
import os
import select
import signal
import time
from collections.abc import Callable
from enum import Enum
from pathlib import Path
from typing import Final

log = logging.getLogger(__name__)

#: Number of checks within the time limit for a hanging loop.
_LOOKS_COUNT: Final = 10
#: Factor by which the limit is longer while the loop is busy.
_BUSY_FACTOR: Final = 10
#: Bytes to read from the pipe at once. Each sign of life is one byte.
_READ_BYTES: Final = 4096


class Watchdog:
    """Starts the watcher and sends it signs of life, from the watched process."""

    def __init__(self, *, limit_ms: int) -> None:
        """Fork the watcher, before any thread is started. It watches from the first sign of life on."""
        read_end, self._pipe = os.pipe()
        parent_id = os.getpid()
        self._watcher_id = os.fork()
        if self._watcher_id == 0:
            try:
                _watch(read_end, parent_id, limit_ms)
            finally:
                os._exit(0)
        os.close(read_end)
        os.set_blocking(self._pipe, False)

    def give_sign(self) -> None:
        """Tell the watcher that the loop is running. Call it several times within the limit."""
        try:
            os.write(self._pipe, b".")
        except BlockingIOError:
            return  # the pipe is full of unread signs
        except BrokenPipeError:
            return  # the watcher was killed: continue without it

    def close(self) -> None:
        """Stop the watcher, if it is still running."""
        if self._pipe >= 0:
            os.close(self._pipe)
            self._pipe = -1
            os.waitpid(self._watcher_id, 0)


class Activity(Enum):
    """What the event loop's thread did since the last check, without a sign of life."""

    #: Stopped by a signal or a debugger, or no longer there.
    STOPPED = "stopped"
    #: Used a processor, or waits for one.
    BUSY = "busy"
    #: Waits for something else, such as a disk.
    HANGING = "hanging"


class Silence:
    """Measures how long the watched process has sent no sign of life.

    It counts checks instead of time, so a pause of the whole machine does not count.
    """

    def __init__(self, look: Callable[[], Activity]) -> None:
        self._look = look
        #: A check that finds the process hanging adds `_BUSY_FACTOR`, one that finds it busy adds 1.
        self._weight = 0

    def end(self) -> None:
        """Start again after a sign of life."""
        self._weight = 0

    def is_too_long(self) -> bool:
        """Check the process, which sent no sign since the last check. Return True if it must be killed."""
        activity = self._look()
        if activity is Activity.STOPPED:
            self._weight = 0
        else:
            self._weight += 1 if activity is Activity.BUSY else _BUSY_FACTOR
        return self._weight >= _LOOKS_COUNT * _BUSY_FACTOR


class MainThread:
    """Reads from the kernel what a process's first thread does, which runs the event loop (proc(5), stat)."""

    def __init__(self, process_id: int) -> None:
        self._path = Path(f"/proc/{process_id}/task/{process_id}/stat")
        self._used_ticks = 0

    def look(self) -> Activity:
        """Return what the thread has done since the last check."""
        try:
            fields = self._path.read_bytes().rpartition(b")")[2].split()
        except OSError:
            return Activity.STOPPED
        used_ticks = int(fields[11]) + int(fields[12])  # in user mode and in the kernel
        has_run, self._used_ticks = used_ticks > self._used_ticks, used_ticks
        if fields[0] in (b"T", b"t"):
            return Activity.STOPPED
        return Activity.BUSY if has_run or fields[0] == b"R" else Activity.HANGING


def _watch(pipe: int, parent_id: int, limit_ms: int) -> None:
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)  # the parent handles them and closes the pipe
    _close_all_but(pipe, 2)
    silence = Silence(MainThread(parent_id).look)
    look_seconds = None
    sign_seconds = time.monotonic()
    while True:
        if select.select((pipe,), (), (), look_seconds)[0]:
            if not os.read(pipe, _READ_BYTES):
                return
            look_seconds = limit_ms / 1000 / _LOOKS_COUNT
            silence.end()
            sign_seconds = time.monotonic()
        elif silence.is_too_long():
            hang_seconds = time.monotonic() - sign_seconds
            log.critical(
                "the event loop has been blocked for %.1f s: killing the process",
                hang_seconds,
                extra={"event": "fatal"},
            )
            if os.getppid() == parent_id:
                os.kill(parent_id, signal.SIGKILL)
            return


def _close_all_but(*kept: int) -> None:
    for name in os.listdir("/proc/self/fd"):
        if int(name) not in kept:
            try:
                os.close(int(name))
            except OSError:
                continue  # the descriptor of the listing itself
