"""A short run of `python -m tests.robustness.mix`."""

from __future__ import annotations

import os
import random
import subprocess
import sys

import pytest

from tests.robustness.chaos.isolation import reason_against
from tests.support.cluster import CHECKOUT

_SECONDS = 8


def test_three_small_nodes_take_whatever_is_allowed() -> None:
    """docs/reference/limits.md: memory and disk use are limited, and the replicas are equal."""
    reason = reason_against()
    if reason and os.environ.get("CI") and os.geteuid() == 0:
        pytest.fail(f"{reason}, which CI must have", pytrace=False)
    if reason:
        pytest.skip(reason)
    seed = random.SystemRandom().randrange(1 << 31)
    command = [sys.executable, "-m", "tests.robustness.mix", "--seconds", str(_SECONDS), "--seed", str(seed)]
    done = subprocess.run(command, cwd=CHECKOUT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"seed {seed}: {done.stdout}{done.stderr}"
