"""Each case of `python -m tests.robustness.chaos.full_disks`, once, on disks of 512 MB."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.robustness.chaos.full_disks import CASES
from tests.support.cluster import CHECKOUT

_SECONDS_MAX = 600

pytestmark = pytest.mark.usefixtures("namespaces")


def run_case(name: str, directory: Path, *options: str) -> subprocess.CompletedProcess[str]:
    arguments = ["--only", name, "--directory", str(directory / "run"), *options]
    command = [sys.executable, "-m", "tests.robustness.chaos.full_disks", *arguments]
    return subprocess.run(
        command, cwd=CHECKOUT, capture_output=True, text=True, timeout=_SECONDS_MAX, check=False
    )


@pytest.mark.parametrize("name", CASES)
def test_nodes_on_full_disks_stay_up_and_recover(name: str, tmp_path: Path) -> None:
    done = run_case(name, tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr


def test_a_node_that_forgets_that_it_has_dropped_its_data_is_caught(tmp_path: Path) -> None:
    """It has only the keys that were written after its absence began."""
    done = run_case("crash", tmp_path, "--module", "tests.robustness.chaos.forgetful_node")
    assert "has 640 keys instead of 2400" in done.stderr, done.stdout + done.stderr
