"""Short runs of `python -m tests.robustness.archive`, and tests that it detects broken tools."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.robustness.command import run_module

_RUN = "tests.robustness.archive"


@pytest.mark.needs_tool("weed")
@pytest.mark.parametrize(
    ("shards_count", "moments_count"), [(1, 50), pytest.param(3, 5, marks=pytest.mark.release)]
)
def test_every_moment_restores_after_faults(shards_count: int, moments_count: int, tmp_path: Path) -> None:
    """Each fault happens once."""
    options = (f"--shards={shards_count}", f"--moments={moments_count}")
    code, output = run_module(_RUN, tmp_path, "--only=faults", "--seconds=0", *options)
    assert code == 0, output


@pytest.mark.parametrize("scenario", ["reverted", "gap", "damage", "pruning"])
def test_restore_gives_the_exact_rows_or_fails(scenario: str, tmp_path: Path) -> None:
    code, output = run_module(_RUN, tmp_path, f"--only={scenario}", "--seconds=3", "--moments=8")
    assert code == 0, output


@pytest.mark.parametrize(
    ("rule", "scenario"),
    [("any_history", "reverted"), ("any_last_entry", "reverted"), ("no_gaps", "gap"), ("no_splices", "gap")],
)
def test_broken_rule_is_caught(rule: str, scenario: str, tmp_path: Path) -> None:
    code, output = run_module(_RUN, tmp_path, f"--only={scenario}", f"--broken={rule}")
    assert code == 1, output
    assert "AssertionError: wrong state at " in output
