"""Reads the kernel's counters of processes: processor time and memory."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Sequence
from pathlib import Path

#: Processes are calm if together they use less than this share of a core for this long.
_CALM_CORES = 0.3
_CALM_SECONDS = 0.1
_CALM_CHECKS_MAX = 300


def cpu_seconds(pid: int) -> float:
    """Return the processor time of all threads. Raises OSError if the process has ended."""
    # The id that clock_getcpuclockid(3) returns. The times in /proc have steps of 10 ms.
    return time.clock_gettime(~pid << 3 | 2)


def family_cpu_seconds(pid: int) -> float:
    """Return the processor time of a process and of its running descendants."""
    with contextlib.suppress(OSError):
        children = Path(f"/proc/{pid}/task/{pid}/children")
        pids = children.read_text().split() if children.exists() else []
        return cpu_seconds(pid) + sum(family_cpu_seconds(int(child)) for child in pids)
    return 0.0


def wait_until_calm(pids: Sequence[int]) -> None:
    """Wait up to 30 seconds until background work, such as a compaction, has ended."""
    for _ in range(_CALM_CHECKS_MAX):
        before = sum(map(family_cpu_seconds, pids))
        time.sleep(_CALM_SECONDS)
        if abs(sum(map(family_cpu_seconds, pids)) - before) < _CALM_CORES * _CALM_SECONDS:
            return


def resident_bytes(pid: int) -> int:
    """Return the resident memory (proc(5), VmRSS of status)."""
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmRSS:")[2].split()[0]) << 10
