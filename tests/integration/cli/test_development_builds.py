"""Directories from before the first release are rejected with advice, and stay unchanged."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.cli import raftkv
from tests.unit.engine.offline.closed_node import fingerprint, make_closed_node

NODE = "--node-id 1 --members 1=127.0.0.1:7001"
NEWEST_FORMAT = "raftkv 9, level 1, needs raftkv 0.1.0\n"


@pytest.mark.parametrize(
    ("command", "content"),
    [
        (f"serve {NODE} --data-dir data/node1", "raftkv 3\n"),
        (f"serve {NODE} --data-dir data/node1", "raftkv 4, level 5, needs raftkv 0.5.0\n"),
        (f"serve {NODE} --data-dir data/node1", NEWEST_FORMAT),
        ("up --dir data", NEWEST_FORMAT),
        ("check data/node1", NEWEST_FORMAT),
        ("log data/node1", NEWEST_FORMAT),
        ("recover --force-new-cluster --yes data/node1", NEWEST_FORMAT),
    ],
)
def test_a_data_directory_is_rejected(tmp_path: Path, command: str, content: str) -> None:
    """The format "raftkv 3" stood for a level 1 with other rules than today's."""
    (tmp_path / "data").mkdir()
    (make_closed_node(tmp_path / "data/node1") / "FORMAT").write_text(content)
    before = fingerprint(tmp_path)
    told = raftkv(*command.split(), cwd=tmp_path)
    assert told.returncode != 0
    assert "written by a development build" in told.stderr
    assert "Use an empty directory" in told.stderr
    assert "Traceback" not in told.stderr
    assert fingerprint(tmp_path) == before
