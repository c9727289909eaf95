"""Tests leak detection."""

import os
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.robustness.endurance.usage import DISK, FILES, MEMORY, SAMPLES_MIN, Usage, old_files_in, usage_of


def measured(directory: Path, unit: str, amount_at: Callable[[int], int], count: int = 540) -> Usage:
    usage = Usage(directory / "usage.csv")
    for step in range(count):
        usage.add("node 1", {unit: amount_at(step)})
    return usage


@pytest.mark.parametrize(
    ("unit", "amount_at", "leaks"),
    [
        pytest.param(MEMORY, lambda step: min(60 + step, 200), [], id="cache fills"),
        pytest.param(DISK, lambda step: 150 + step % 50, [], id="log is dropped"),
        pytest.param(FILES, lambda step: 70 if step > 420 else 40, [], id="leads at the end"),
        pytest.param(MEMORY, lambda step: 120 + step // 12, ["138 to 153"], id="1 MB a minute"),
        pytest.param(DISK, lambda step: 150 + step % 60 + step // 60 * 12, ["213 to 249"], id="files stay"),
    ],
)
def test_only_a_rising_floor_is_a_leak(
    tmp_path: Path, unit: str, amount_at: Callable[[int], int], leaks: list[str]
) -> None:
    assert measured(tmp_path, unit, amount_at).leaks() == [
        f"node 1 grows from {each} {unit}" for each in leaks
    ]


def test_a_short_run_says_that_it_proves_nothing(tmp_path: Path) -> None:
    usage = measured(tmp_path, MEMORY, lambda step: step, SAMPLES_MIN - 1)
    assert usage.leaks() == []
    assert "INCONCLUSIVE" in usage.report()[0]


def test_a_process_that_leaks_files_is_caught(tmp_path: Path) -> None:
    usage = Usage(tmp_path / "usage.csv")
    leaked = []
    for _ in range(SAMPLES_MIN):
        leaked.append(os.open(os.devnull, os.O_RDONLY))
        usage.add("test", usage_of(os.getpid()))
    for descriptor in leaked:
        os.close(descriptor)
    assert any(line.endswith(FILES) for line in usage.leaks())


@pytest.mark.parametrize(
    ("age_seconds", "leaks"),
    [
        pytest.param(200, [], id="more writes"),
        pytest.param(3600, ["archive grows from 11 to 19 old files"], id="pruning misses files"),
    ],
)
def test_an_archive_leaks_only_if_its_files_grow_old(
    tmp_path: Path, age_seconds: int, leaks: list[str]
) -> None:
    usage = Usage(tmp_path / "usage.csv")
    log = tmp_path / "archive" / "log"
    log.mkdir(parents=True)
    for step in range(SAMPLES_MIN):
        if step % 10 == 0:
            (log / str(step)).touch()
            os.utime(log / str(step), (0, time.time() - age_seconds))
        usage.add("archive", old_files_in(log.parent))
    assert usage.leaks() == leaks
