"""A short run of `python -m tests.robustness.transactions`, and tests that it detects bugs."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

import pytest

from tests.robustness.command import run_module
from tests.robustness.consistency.faces import CLUSTER
from tests.robustness.consistency.faults import Steps
from tests.robustness.consistency.figures import ANSWERED
from tests.robustness.consistency.recorder import Recorder
from tests.robustness.consistency.run import Run
from tests.robustness.transactions.clients import WAYS
from tests.robustness.transactions.stage import ListStage
from tests.support.cluster import Cluster


def test_transactions_under_faults_are_strictly_serializable(tmp_path: Path) -> None:
    """docs/use/differences.md. The run lasts until each of these faults was used once."""
    kinds = [
        word for kind in ("kill all", "pause", "cut off", "transfer", "wipe") for word in ("--only", kind)
    ]
    code, output = run_module("tests.robustness.transactions", tmp_path, "--seconds", "10", *kinds)
    assert code == 0, output
    assert "lists were read again at the end" in output


class _CalmStage(ListStage):
    """Has no faults, and ends when transactions of each way were committed."""

    _loader_faces = ()

    def faults(self, cluster: Cluster, recorder: Recorder, source: random.Random) -> Steps:
        del source

        def has_each_way() -> bool:
            return all(self.rounds.outcomes[way, ANSWERED] >= 10 for way in WAYS)

        return Steps(cluster, recorder, lambda _: cluster.wait_for(has_each_way, "commits of each way"))


def test_transactions_of_each_way_are_committed_and_checked(tmp_path: Path) -> None:
    """A run in which all transactions fail would find no anomaly either."""
    result = asyncio.run(Run(_CalmStage(tmp_path), seed=1, seconds=0).run())
    assert result.is_good, result
    assert result.figures.checked_count >= 10 * len(WAYS), result


class _LoadersStage(ListStage):
    """Has only loaders and no faults."""

    _faces = ()
    _loader_faces = (CLUSTER,) * 3

    def faults(self, cluster: Cluster, recorder: Recorder, source: random.Random) -> Steps:
        del source
        return Steps(cluster, recorder, lambda _: None)


@pytest.mark.parametrize(("name", "anomaly"), [("skipping_node", "gap"), ("reordering_node", "wrong order")])
def test_loaders_find_a_broken_write_queue(tmp_path: Path, name: str, anomaly: str) -> None:
    stage = _LoadersStage(tmp_path, module=f"tests.robustness.transactions.{name}")
    result = asyncio.run(Run(stage, seed=1, seconds=300).run())
    assert any(f"{anomaly}: [" in each for each in result.complaints), result


def test_stale_reads_of_a_deposed_leader_are_found(tmp_path: Path) -> None:
    """Thesis §6.4.1. A stale read makes a cycle. If it is the final read of a round, it lacks an append."""
    options = (
        "--module",
        "tests.robustness.consistency.broken_node",
        "--only",
        "cut off",
        "--seconds",
        "300",
    )
    code, output = run_module("tests.robustness.transactions", tmp_path, *options)
    assert code == 1, output
    assert "cycle: " in output or "lost append: " in output
    assert "again: python -m tests.robustness.transactions --seed " in output
