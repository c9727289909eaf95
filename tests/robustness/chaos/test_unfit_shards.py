"""All cases of `python -m tests.robustness.chaos.unfit_shards`."""

from __future__ import annotations

from pathlib import Path

from tests.robustness.command import run_module


def test_a_move_to_a_shard_with_a_full_disk_a_wrong_clock_or_another_secret_is_refused(
    tmp_path: Path,
) -> None:
    code, output = run_module("tests.robustness.chaos.unfit_shards", tmp_path)
    assert code == 0, output
