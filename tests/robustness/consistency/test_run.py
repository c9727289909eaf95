"""A short run of `python -m tests.robustness.consistency`, and a test that it detects a bug."""

from __future__ import annotations

import asyncio
import os
import random
from pathlib import Path

import pytest

from tests.robustness.consistency.figures import ANSWERED
from tests.robustness.consistency.run import Result, Run
from tests.robustness.consistency.stage import Loopback, Stage

#: Faults after which an old leader answers reads, although another node leads.
_SURPRISES = ("cut off", "pause cut off")
#: The bug is usually found within a few seconds.
_BROKEN_SECONDS_MAX = 120.0


def _result_of(stage: Stage, directory: Path, *, seconds: float = 0.0) -> Result:
    seed = random.SystemRandom().randrange(1 << 31)
    print(f"again: python -m tests.robustness.consistency --seconds {seconds:g} --seed {seed}")
    result = asyncio.run(Run(stage, seed=seed, seconds=seconds).run())
    print(result)
    print("\n".join(map(str, result.write(directory / "found"))))
    return result


def test_every_reply_under_faults_is_one_that_a_single_register_could_have_given(tmp_path: Path) -> None:
    """docs/use/guarantees.md: linearizable reads, commands in order, definite errors, durable writes.

    The run lasts until every kind of fault was used once. Long scripts last just beyond an election timeout.
    """
    result = _result_of(Loopback(tmp_path, compute_seconds=(0.4, 0.6)), tmp_path)
    assert result.is_good, result
    assert result.figures.ledger_lines, result
    assert result.figures.hits_count, result
    for face in ("cluster", "readonly", "standalone"):
        assert result.figures.outcomes[face, ANSWERED] > 20, result


def test_lease_that_never_ends_is_found(tmp_path: Path) -> None:
    """Thesis §6.4.1: the run stops at the first stale read, and draws it."""
    stage = Loopback(
        tmp_path, module="tests.robustness.consistency.broken_node", only=_SURPRISES, leader_part=1.0
    )
    result = _result_of(stage, tmp_path, seconds=_BROKEN_SECONDS_MAX)
    assert result.violations, result
    (picture, *_) = (tmp_path / "found").glob("finding-*/violation-*.svg")
    assert 'class="bad"' in picture.read_text()


@pytest.mark.skipif("SEEDS" not in os.environ, reason="takes ten seconds: set SEEDS")
def test_dropped_invalidations_are_found(tmp_path: Path) -> None:
    stage = Loopback(tmp_path, module="tests.robustness.consistency.caching", only=("cut off",))
    result = _result_of(stage, tmp_path, seconds=_BROKEN_SECONDS_MAX)
    assert any("cache-" in str(violation) for violation in result.violations), result
