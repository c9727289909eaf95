"""Limits processes to a share of a core, with Linux's control groups of version 1 or 2."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks.workload import Unsupported

_ROOT = Path("/sys/fs/cgroup")
#: A process that has used its share waits for the next period. That must be far below the election timeout.
_PERIOD_US = 20_000


@contextlib.contextmanager
def limited(pids: Sequence[int], percent: int) -> Iterator[None]:
    """Give each process at most `percent` of a core. Raises Unsupported if this user may not do that."""
    is_unified = (_ROOT / "cgroup.controllers").exists()
    hierarchy = _ROOT if is_unified else _ROOT / "cpu"
    quota_us = _PERIOD_US * percent // 100
    if is_unified:
        files = {"cpu.max": f"{quota_us} {_PERIOD_US}"}
    else:
        files = {"cpu.cfs_period_us": str(_PERIOD_US), "cpu.cfs_quota_us": str(quota_us)}
    with contextlib.ExitStack() as stack:
        try:
            for pid in pids:
                home = _group_of(pid, hierarchy, "" if is_unified else "cpu")
                group = hierarchy / f"raftkv-bench-{os.getpid()}-{pid}"
                group.mkdir()
                stack.callback(group.rmdir)
                for name, text in files.items():
                    (group / name).write_text(text)
                (group / "cgroup.procs").write_text(str(pid))
                stack.callback(_move_back, pid, home)
        except OSError as error:
            raise Unsupported(
                f"The nodes could not be limited to a share of a core ({error.strerror}):"
                " that needs root, and the controller `cpu` of Linux's control groups."
            ) from error
        yield


def _group_of(pid: int, hierarchy: Path, controller: str) -> Path:
    """Return the directory of a process's group (cgroups(7), /proc/pid/cgroup)."""
    for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if controller in controllers.split(","):
            return hierarchy / path.lstrip("/")
    return hierarchy


def _move_back(pid: int, group: Path) -> None:
    with contextlib.suppress(ProcessLookupError):
        (group / "cgroup.procs").write_text(str(pid))
