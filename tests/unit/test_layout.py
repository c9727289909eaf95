"""Rules for the test suite itself."""

from __future__ import annotations

from pathlib import Path

from tests.support.effort import imported_names

TESTS = Path(__file__).parents[1]


def test_no_module_imports_a_test_module() -> None:
    """Move shared code to a helper module next to the tests, or to tests/support/."""
    paths = [path for path in TESTS.rglob("*.py") if "node_modules" not in path.parts]
    assert [(path, name) for path in paths for name in imported_names(path) if ".test_" in name] == []
