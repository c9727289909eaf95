"""A minimal run of the benchmark of whole datasets."""

import re

import pytest

from benchmarks.large_data import main


@pytest.mark.release
def test_each_operation_is_timed(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--mb", "48"]) == 0
    titles = re.findall(
        r"^(.+): [\d.]+ s per GB; CPU time: \w+ [\d.]+ s", capsys.readouterr().out, re.MULTILINE
    )
    assert ", ".join(titles) == (
        "Load, Overwrite, RAFT DEFRAG, Resync, Export, First backup, Restore, Import, Slot migration"
    )
