"""Slows down the syncs of a process by a small preloaded library.

This affects programs that sync through the C library, such as RocksDB and Redis, but not Go programs such as
etcd, which call the kernel directly. It needs a C compiler.
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from benchmarks.workload import Unsupported

_SOURCE = Path(__file__).with_name("sync_delay.c")


def environment(directory: Path, *, delay_ms: float) -> dict[str, str]:
    """Build the library in `directory`. Return the environment for a process. Raises Unsupported."""
    return {"LD_PRELOAD": str(built(directory)), "SYNC_DELAY_MS": str(delay_ms)}


def built(directory: Path, source: Path = _SOURCE) -> Path:
    """Build the library in `directory`, and return its path. SYNC_DELAY_FILE can name a file with the delay.

    `source` can be the C file of another library that delays a disk. Raises Unsupported.
    """
    compiler = shutil.which("cc") or shutil.which("gcc")
    if compiler is None:
        raise Unsupported("delays of fsync need a C compiler: apt-get install gcc libc6-dev")
    library = directory / f"{source.stem}.so"
    command = [compiler, "-shared", "-fPIC", "-O2", "-o", str(library), str(source), "-ldl"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise Unsupported(f"delays of fsync: {source.name} can't be compiled: {done.stderr[-300:]}")
    return library
