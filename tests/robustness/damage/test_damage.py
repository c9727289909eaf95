"""A short run of `python -m tests.robustness.damage`, and tests that it detects two broken builds."""

from __future__ import annotations

from pathlib import Path

from tests.robustness.command import run_module

_RUN = "tests.robustness.damage"


def test_damage_stays_on_its_node(tmp_path: Path) -> None:
    """Each scenario is played twice."""
    code, output = run_module(_RUN, tmp_path, "--rounds", "6")
    assert code == 0, output


def test_build_that_does_not_verify_copies_is_caught(tmp_path: Path) -> None:
    """The run ends with the first damaged table that is copied before a read has met it."""
    options = ("--module", f"{_RUN}.unverified_node", "--only", "running", "--files", "state*/*.sst")
    code, output = run_module(_RUN, tmp_path, "--rounds", "30", "--damage", "flip", *options)
    assert code == 1, output
    symptoms = ("a second node is damaged", "an accepted backup does not restore")
    assert any(symptom in output for symptom in symptoms), output


def test_build_that_does_not_notice_a_shortened_log_is_caught(tmp_path: Path) -> None:
    """The victim and the absent node elect a leader that lacks acknowledged writes."""
    options = ("--module", f"{_RUN}.unmarked_node", "--only", "majority", "--files", "log/*.log")
    code, output = run_module(_RUN, tmp_path, "--rounds", "30", "--damage", "truncate", *options)
    assert code == 1, output
    assert "lost write: " in output
