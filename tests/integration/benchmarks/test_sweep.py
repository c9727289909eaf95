"""A minimal run of the sweep over sizes."""

from __future__ import annotations

import re

import pytest

from benchmarks.sweep.__main__ import main


@pytest.mark.needs_tool("redis-server")
def test_steps_are_compared_where_redis_supports_their_commands(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--smallest", "--only", "^hash: .*(HMGET|UNLINK)|JSON.TYPE|one job"]) == 0
    output = capsys.readouterr().out
    assert re.findall(r"^(\w+) .* [\d,.]+ / [\d,.]+$", output, re.MULTILINE) == ["hash", "hash", "blocked"]
    assert re.search(r"^json .* [\d,.]+ / -$", output, re.MULTILINE)
    assert "3 cases" in output
