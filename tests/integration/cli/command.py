"""Runs the raftkv command as a shell would, without the RAFTKV_* variables of the test process."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.support.waiting import SECONDS_MAX


def environment(**settings: str) -> dict[str, str]:
    """Return the environment of this process, with only these RAFTKV_* variables and without colours."""
    clean = {name: value for name, value in os.environ.items() if not name.startswith("RAFTKV_")}
    return {**clean, "TERM": "dumb", **settings}


def raftkv(*arguments: str, cwd: Path, **settings: str) -> subprocess.CompletedProcess[str]:
    """Run the command, and return its result."""
    return python("-m", "raftkv", *arguments, cwd=cwd, **settings)


def python(*arguments: str, cwd: Path, **settings: str) -> subprocess.CompletedProcess[str]:
    """Run Python with the tested version of raftkv, and return its result."""
    return subprocess.run(
        [sys.executable, *arguments],
        cwd=cwd,
        env={**environment(**settings), "PYTHONPATH": str(Path(__file__).parents[3])},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=SECONDS_MAX,
        check=False,
    )
