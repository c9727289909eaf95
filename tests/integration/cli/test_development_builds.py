"""Directories and backups from before the first release are refused with advice, and stay unchanged."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv.engine.storage.files import encode_fields
from tests.integration.cli.command import raftkv
from tests.integration.offline.closed_node import fingerprint, make_closed_node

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
def test_a_data_directory_is_refused(tmp_path: Path, command: str, content: str) -> None:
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


@pytest.mark.parametrize("number", [1, 2, 3])
def test_a_backup_is_refused_before_a_directory_is_made(tmp_path: Path, number: int) -> None:
    fields = {"format": number, "cluster_id": "ab" * 16, "node_id": 1, "made_ms": 0, "version": "0.1.0"}
    (tmp_path / "backup").mkdir()
    (tmp_path / "backup/BACKUP").write_bytes(encode_fields(fields))
    before = fingerprint(tmp_path)
    told = raftkv(*f"restore backup {NODE} --data-dir data".split(), cwd=tmp_path)
    assert told.returncode == 1
    assert "made by a development build" in told.stderr
    assert "restore it with that build" in told.stderr
    assert fingerprint(tmp_path) == before
    assert not (tmp_path / "data").exists()
