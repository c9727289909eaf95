"""A short run of `python -m tests.robustness.power`, and a test that it detects a bug. Both need root."""

from __future__ import annotations

from pathlib import Path

from tests.robustness.command import run_module


def test_acknowledged_writes_survive_losses_of_power(tmp_path: Path) -> None:
    """docs/use/guarantees.md. The run lasts until each kind of loss has happened once."""
    code, output = run_module("tests.robustness.power", tmp_path, "--seconds", "0", "--only", "power")
    assert code == 0, output
    assert "power all" in output


def test_node_that_does_not_sync_its_log_is_caught(tmp_path: Path) -> None:
    """Either the checker misses an append, or a node notices first that its log has lost entries."""
    options = ("--module", "tests.robustness.power.unsynced_node", "--only", "power all", "--seconds", "120")
    code, output = run_module("tests.robustness.power", tmp_path, *options)
    assert code == 1, output
    logs = "".join(path.read_text() for path in tmp_path.glob("run/node-*/node.log"))
    assert "power all " in output
    assert "lost append: " in output or "[fatal]" in logs, output
