"""Commands that block or kill a node. Tests name this module in `command_modules`."""

from __future__ import annotations

import ctypes
import os
import signal
import threading
import time

from raftkv.server.scripting.python import Key, Redis, command

#: Its functions do not release the interpreter's lock, just as those of RocksDB.
_LIBC = ctypes.PyDLL(None)


@command(readonly=True)
def stall(_redis: Redis, kind: str, seconds: int) -> int:
    """Compute, hang in a system call, or let another thread hang with the interpreter's lock."""
    if kind == "hang":
        _LIBC.sleep(seconds)
    elif kind == "hang-on-thread":
        threading.Thread(target=_LIBC.sleep, args=(seconds,)).start()
    else:
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            sum(range(100_000))
    return seconds


@command()
def die(redis: Redis, key: Key) -> None:
    """Write, and then kill the process."""
    redis.call("SET", key, "1")
    os.kill(os.getpid(), signal.SIGKILL)
