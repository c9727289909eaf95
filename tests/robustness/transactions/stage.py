"""Runs the transaction clients with the cluster and the faults of the consistency test."""

from __future__ import annotations

import itertools
import random
from pathlib import Path
from typing import Any

from tests.robustness.consistency.faces import CLUSTER, READONLY, STANDALONE, Face
from tests.robustness.consistency.recorder import Recorder
from tests.robustness.consistency.sharded_stage import ShardedStage
from tests.robustness.consistency.stage import Loopback, Stage, fork
from tests.robustness.consistency.workload import Client
from tests.robustness.transactions.clients import Auditor, ListClient, Rounds
from tests.robustness.transactions.loaders import Loader, summary
from tests.support.cluster import Cluster


class ListWorkload(Stage):
    """A mixin that replaces the clients of a stage by clients that append to lists."""

    _faces: tuple[Face, ...] = (*[STANDALONE] * 7, *[CLUSTER] * 3, *[READONLY] * 2)
    _loader_faces: tuple[Face, ...] = (STANDALONE, STANDALONE, CLUSTER)

    def __init__(self, directory: Path, **options: Any) -> None:
        super().__init__(directory, **options)
        self._findings_path = directory / "found"
        self.rounds = Rounds(self.tags)

    def clients(self, cluster: Cluster, recorder: Recorder, source: random.Random) -> list[Client]:
        """Return the clients."""
        rounds = self.rounds
        self._auditor = Auditor(self.face, cluster.nodes, fork(source), recorder, rounds, self._findings_path)
        clients = [
            ListClient(f"{face.name}-{number}", face, cluster.nodes, fork(source), recorder, rounds)
            for number, face in enumerate(self._faces, 1)
        ]
        tags = itertools.cycle(self.tags)
        self._loaders = [
            Loader(f"{face.name}-loader-{number}", face, cluster.nodes, fork(source), recorder, next(tags))
            for number, face in enumerate(self._loader_faces, 1)
        ]
        return [*clients, *self._loaders, self._auditor]

    async def audit(self, cluster: Cluster, recorder: Recorder, source: random.Random) -> None:
        """Check the last rounds and loads, and read all lists again."""
        del cluster, source
        await self._auditor.finish()
        for loader in self._loaders:
            await loader.finish()
        recorder.stats.ledger_lines += summary(self._loaders)


class ListStage(ListWorkload, Loopback):
    """Transactions on local processes."""


class ShardedListStage(ListWorkload, ShardedStage):
    """Transactions on slots that move between shards."""

    _faces = (*[CLUSTER] * 9, *[READONLY] * 3)
    _loader_faces = (CLUSTER,) * 3
    tags = _moving_tags = (b"{a}", b"{b}", b"{c}")
