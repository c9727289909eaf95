"""Runs each case of the workload `full-disks` once, on disks of 512 MB."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.robustness.chaos.full_disks import CASES
from tests.robustness.command import soak

_CASES_IN_CI = ("del", "values", "flush", "start")


@pytest.mark.parametrize(
    "name",
    [name if name in _CASES_IN_CI else pytest.param(name, marks=pytest.mark.release) for name in CASES],
)
def test_nodes_on_full_disks_stay_up_and_recover(name: str, tmp_path: Path) -> None:
    soak(tmp_path, f"full-disks --only {name}")
