"""Runs `python -m tests.robustness` as a process."""

from __future__ import annotations

import random
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cluster import CHECKOUT
from tests.support.long_run import EXIT_SKIPPED

_SECONDS_MAX = 600


def run_module(module: str, directory: Path, *options: str) -> tuple[int, str]:
    """Run a long test with a random seed. Return its exit code and its output. Skip if it can't run here."""
    seed = random.SystemRandom().randrange(1 << 31)
    arguments = ["--seed", str(seed), "--directory", str(directory / "run"), *options]
    command = [sys.executable, "-m", module, *arguments]
    done = subprocess.run(
        command, cwd=CHECKOUT, capture_output=True, text=True, timeout=_SECONDS_MAX, check=False
    )
    if done.returncode == EXIT_SKIPPED:
        pytest.skip(done.stdout.strip())
    print(done.stdout, done.stderr)
    return done.returncode, done.stdout + done.stderr
