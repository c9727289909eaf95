"""Builds the small libraries that slow down or freeze the disk of a process, for LD_PRELOAD."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path


class NotBuilt(Exception):
    """This machine can't compile the library."""


def built(directory: Path, source_name: str) -> Path:
    """Compile a C file of this folder into `directory`, and return the library's path. Raises NotBuilt."""
    compiler = shutil.which("cc") or shutil.which("gcc")
    if compiler is None:
        raise NotBuilt("delays of fsync need a C compiler: apt-get install gcc libc6-dev")
    source = Path(__file__).with_name(source_name)
    library = directory / f"{source.stem}.so"
    command = [compiler, "-shared", "-fPIC", "-O2", "-o", str(library), str(source), "-ldl"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise NotBuilt(f"delays of fsync: {source.name} can't be compiled: {done.stderr[-300:]}")
    return library
