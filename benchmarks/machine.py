"""Describes what the figures depend on: processor, disk, versions."""

from __future__ import annotations

import os
import platform
import re
import subprocess
import sys
import sysconfig
from pathlib import Path

from tests.support.cluster import CHECKOUT


def describe_setup(directory: Path | None) -> str:
    """Return a sentence about this checkout and this machine.

    `directory` is for the data. None if the disks are simulated.
    """
    disk = f" and one disk ({_filesystem_of(directory.resolve())})" if directory else ""
    commit = _output("git", "-C", str(CHECKOUT), "rev-parse", "--short=8", "HEAD").strip() or "unknown"
    cores = f"{len(os.sched_getaffinity(0))} cores ({_cpu_name()})"
    kind = "an optimized" if is_python_optimized() else "an unoptimized"
    return (
        f"Measured at commit {commit} with {kind} Python {platform.python_version()}. "
        f"Servers and clients share {cores}{disk}."
    )


def is_python_optimized() -> bool:
    """True if this Python seems to be built with profile-guided optimization. pyenv's is not, by default.

    Debian optimizes its Python without the usual option, so the Python of a distribution always counts.
    """
    return sys.base_prefix == "/usr" or "--enable-optimizations" in sysconfig.get_config_var("CONFIG_ARGS")


def version_of(program: str) -> str:
    """Return the version of a program, or "" if it is not installed."""
    found = re.search(r"\d+\.\d+\.\d+", _output(program, "--version"))
    return found[0] if found else ""


def _cpu_name() -> str:
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


def _filesystem_of(directory: Path) -> str:
    """Return the type of the file system. On a tmpfs a sync takes no time, so the figures mean little."""
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    under = [(len(place), kind) for _, place, kind, *_ in mounts if directory.is_relative_to(place)]
    kind = max(under)[1]
    return f"{kind}, NOT A DISK: syncs take no time" if kind in ("tmpfs", "ramfs") else kind


def _output(*command: str) -> str:
    try:
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout
    except FileNotFoundError:
        return ""
