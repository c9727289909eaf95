"""Describes what the figures depend on: processor, disk, versions."""

from __future__ import annotations

import os
import platform
import re
import subprocess
from pathlib import Path

from tests.support.cluster import CHECKOUT


def describe_setup(directory: Path) -> str:
    """Return a sentence about this checkout and this machine. `directory` is for the data."""
    commit = _output("git", "-C", str(CHECKOUT), "rev-parse", "--short=8", "HEAD").strip() or "unknown"
    cores = f"{len(os.sched_getaffinity(0))} cores ({_processor_name()})"
    return (
        f"Measured at commit {commit} with Python {platform.python_version()}. "
        f"Servers and clients share {cores} and one disk ({_filesystem_of(directory.resolve())})."
    )


def version_of(program: str) -> str:
    """Return the version of a program, or "" if it is not installed."""
    found = re.search(r"\d+\.\d+\.\d+", _output(program, "--version"))
    return found[0] if found else ""


def _processor_name() -> str:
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
