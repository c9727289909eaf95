"""Short soak tests of point-in-time recovery."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.robustness.command import soak
from tests.support.effort import by_effort


@pytest.mark.parametrize("shards_count", [1, pytest.param(3, marks=pytest.mark.release)])
def test_every_moment_restores_after_faults(shards_count: int, tmp_path: Path) -> None:
    """Each fault happens once."""
    moments_count = by_effort(ci=8, release=50) if shards_count == 1 else 5
    soak(tmp_path, f"archive --only faults --seconds 0 --shards {shards_count} --moments {moments_count}")


@pytest.mark.release
@pytest.mark.parametrize("scenario", ["reverted", "gap", "damage", "pruning"])
def test_restore_gives_the_exact_rows_or_fails(scenario: str, tmp_path: Path) -> None:
    soak(tmp_path, f"archive --only {scenario} --seconds 3 --moments 24")
