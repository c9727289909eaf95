"""Short soak tests of `consistency` and `transactions` while slots move between shards."""

from pathlib import Path

import pytest

from tests.robustness.command import soak

pytestmark = pytest.mark.release

_CONSISTENCY_FAULTS = ("source at release", "target at last chunk", "kill source at copy")
_TRANSACTIONS_FAULTS = (
    "target at release",
    "source at last chunk",
    "kill target at start",
    "kill source at finish",
    "wipe",
)


@pytest.mark.parametrize(
    ("workload", "kinds"),
    [("consistency", _CONSISTENCY_FAULTS), ("transactions", _TRANSACTIONS_FAULTS)],
    ids=["consistency", "transactions"],
)
def test_no_fault_at_a_migration_step_breaks_a_guarantee(
    workload: str, kinds: tuple[str, ...], tmp_path: Path
) -> None:
    """Each fault happens once. The two runs together cover all steps and all faults."""
    output = soak(tmp_path, f"{workload} --shards 3 --seconds 0", only=kinds)
    assert all(kind in output for kind in kinds)
    assert "each slot has one owner, and no replica has rows of other slots" in output
    assert ("the finished export equals the database" in output) == (workload == "consistency")


@pytest.mark.parametrize("workload", ["consistency", "transactions"])
def test_writes_during_a_migration_reach_the_target(workload: str, tmp_path: Path) -> None:
    """Leader transfers hardly interrupt the clients, so many writes hit rows that were already copied."""
    soak(tmp_path, f"{workload} --shards 2 --seconds 45 --only transfer")


def test_a_feed_keeps_its_order_while_its_shard_is_unreachable(tmp_path: Path) -> None:
    """Otherwise, events are delivered so soon that a migration could hardly reorder them."""
    output = soak(tmp_path, "consistency --shards 3 --seconds 0", only=["unreachable shard"])
    assert "changes once and in order" in output
    assert "was restored" in output
