"""Short runs of `consistency` and `transactions` with `--shards`, and a test that they detect a bug.

Each run lasts until each of its kinds of faults was used once. Together they have all steps and all faults.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.robustness.command import run_module


@pytest.mark.parametrize(
    ("name", "kinds"),
    [
        ("consistency", ("source at release", "target at last piece", "kill source at copy")),
        (
            "transactions",
            ("target at release", "source at last piece", "kill target at start", "kill source at finish"),
        ),
    ],
    ids=["consistency", "transactions"],
)
def test_no_fault_at_a_step_of_a_move_breaks_a_guarantee(
    name: str, kinds: tuple[str, ...], tmp_path: Path
) -> None:
    only = [word for kind in kinds for word in ("--only", kind)]
    code, output = run_module(f"tests.robustness.{name}", tmp_path, "--shards", "3", "--seconds", "0", *only)
    assert code == 0, output
    assert all(kind in output for kind in kinds)
    assert "each slot has one owner, and no replica has rows of other slots" in output


@pytest.mark.parametrize(
    ("name", "findings"),
    [
        ("consistency", ("violation-1.svg", "the balances add up to")),
        ("transactions", ("round-", "lost append: ")),
    ],
    ids=["consistency", "transactions"],
)
def test_changes_that_a_move_omits_are_found(name: str, findings: tuple[str, ...], tmp_path: Path) -> None:
    options = "--shards", "2", "--seconds", "300", "--only", "transfer"
    broken = "--module", "tests.robustness.consistency.broken_shard"
    code, output = run_module(f"tests.robustness.{name}", tmp_path, *options, *broken)
    assert code == 1, output
    assert any(finding in output for finding in findings)
