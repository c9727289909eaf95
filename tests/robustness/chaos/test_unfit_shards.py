"""Runs all cases of the workload `unfit-shards`."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.robustness.command import soak


@pytest.mark.release
def test_a_move_to_a_shard_with_a_full_disk_a_wrong_clock_or_another_secret_is_refused(
    tmp_path: Path,
) -> None:
    soak(tmp_path, "unfit-shards")
