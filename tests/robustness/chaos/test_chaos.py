"""A short run of `python -m tests.robustness.chaos`, and tests of its parts."""

from __future__ import annotations

import random
import subprocess
import sys
from pathlib import Path

import pytest

from tests.robustness.chaos.isolation import run_inside
from tests.support.long_run import EXIT_SKIPPED

#: One fault of each sort. All of them would take a minute.
_KINDS = ("cut ring", "cut mute", "full disk", "clock jump", "damaged log", "transfer storm")
_SECONDS_MAX = 300
_CHECKOUT = Path(__file__).parents[3]

pytestmark = pytest.mark.usefixtures("namespaces")


def test_nothing_acknowledged_is_lost_in_chaos(tmp_path: Path) -> None:
    """All promises of the README, on five hosts. The run lasts until each kind of fault was used once."""
    seed = random.SystemRandom().randrange(1 << 31)
    kinds = [word for kind in _KINDS for word in ("--only", kind)]
    arguments = ["--seconds", "0", "--seed", str(seed), "--directory", str(tmp_path / "run"), *kinds]
    command = [sys.executable, "-m", "tests.robustness.chaos", *arguments]
    done = subprocess.run(
        command, cwd=_CHECKOUT, capture_output=True, text=True, timeout=_SECONDS_MAX, check=False
    )
    print(done.stdout, done.stderr)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "byte-identical at the end" in done.stdout


def test_hosts_are_what_they_say() -> None:
    """Tests links, disks and clocks separately. What is impossible on this machine is skipped."""
    inside = ["-q", "-rs", "-p", "no:cacheprovider", str(Path(__file__).with_name("inside.py"))]
    assert run_inside("pytest", inside) == 0


def test_exit_code_of_what_is_skipped_is_no_failure() -> None:
    """`make soak` continues after it."""
    assert EXIT_SKIPPED not in (0, 1, 2)
