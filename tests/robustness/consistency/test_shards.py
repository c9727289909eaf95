"""Short soak tests of `consistency` and `transactions` while slots move between shards."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.robustness.command import soak
from tests.support.effort import by_effort

_CONSISTENCY_FAULTS = ("source at release", "target at last piece", "kill source at copy")
_TRANSACTIONS_FAULTS = by_effort(
    ci=("cut off target at release", "pause source at last piece", "kill source at copy"),
    release=("target at release", "source at last piece", "kill target at start", "kill source at finish"),
)


@pytest.mark.parametrize(
    ("workload", "kinds"),
    [
        pytest.param("consistency", _CONSISTENCY_FAULTS, marks=pytest.mark.release),
        ("transactions", _TRANSACTIONS_FAULTS),
    ],
    ids=["consistency", "transactions"],
)
def test_no_fault_at_a_step_of_a_move_breaks_a_guarantee(
    workload: str, kinds: tuple[str, ...], tmp_path: Path
) -> None:
    """Each fault happens once. For a release, the two runs together cover all steps and all faults."""
    output = soak(tmp_path, f"{workload} --shards {by_effort(ci=2, release=3)} --seconds 0", only=kinds)
    assert all(kind in output for kind in kinds)
    assert "each slot has one owner, and no replica has rows of other slots" in output


@pytest.mark.release
@pytest.mark.parametrize("workload", ["consistency", "transactions"])
def test_writes_during_a_move_reach_the_target(workload: str, tmp_path: Path) -> None:
    """Leader transfers hardly interrupt the clients, so many writes hit rows that were already copied."""
    soak(tmp_path, f"{workload} --shards 2 --seconds 45 --only transfer")
