"""Reads the CPU time and memory usage of processes from the kernel."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Sequence
from pathlib import Path

_IDLE_SECONDS = 0.1


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of all threads of a process. Raises OSError if it has exited."""
    # The id that clock_getcpuclockid(3) returns. The times in /proc only have a resolution of 10 ms.
    return time.clock_gettime(~pid << 3 | 2)


def tree_cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process and of its running descendants."""
    with contextlib.suppress(OSError):
        children = Path(f"/proc/{pid}/task/{pid}/children")
        pids = children.read_text().split() if children.exists() else []
        return cpu_seconds(pid) + sum(tree_cpu_seconds(int(child)) for child in pids)
    return 0.0


def wait_until_idle(pids: Sequence[int], *, cores: float = 0.3, seconds_max: float = 30) -> None:
    """Wait until the total CPU usage of the processes drops below `cores`, or `seconds_max` pass."""
    for _ in range(round(seconds_max / _IDLE_SECONDS)):
        before = sum(map(tree_cpu_seconds, pids))
        time.sleep(_IDLE_SECONDS)
        if abs(sum(map(tree_cpu_seconds, pids)) - before) < cores * _IDLE_SECONDS:
            return


def resident_bytes(pid: int) -> int:
    """Return the resident memory (proc(5), VmRSS of status)."""
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmRSS:")[2].split()[0]) << 10
