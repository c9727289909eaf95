"""Two releases in one cluster: no reply is wrong, and the replicas stay identical.

The older release is the current one without a command and an option (`releases`).
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from tests.robustness.consistency.faces import CLUSTER, STANDALONE
from tests.robustness.consistency.faults import Faults, Steps
from tests.robustness.consistency.recorder import Recorder
from tests.robustness.consistency.run import Run
from tests.robustness.consistency.stage import Loopback, fork
from tests.robustness.consistency.workload import Client
from tests.support.cluster import Cluster, NodeProcess
from tests.support.effort import by_effort
from tests.support.releases import NEWER_RELEASE, NEWER_VERSION, OLDER_VERSION
from tests.support.wire import AsyncWire, error_prefix

OLDER: Final = "tests.support.older_release"
NEWER: Final = "tests.support.newer_release"


class Explorer(Client):
    """Sends the new command and option. Each is done once or not at all, as its reply says."""

    #: What its key holds; None: unknown, because a write without a reply may still take effect at any time.
    _value: int | None = 0
    _keys_count = 0
    #: How often the command was refused, and how often it was executed.
    refused_count = done_count = 0

    async def _step(self, wire: AsyncWire) -> bool:
        if self._value is None:
            self._keys_count += 1
            self._value = 0
        key = f"explored:{self.name}:{self._keys_count}"
        expected, self._value = self._value + 1, None
        wire.send([("INCR", key), ("DECRBY", key, 3), ("SET", key, expected, "KEEPTTL", "GET")])
        incremented, decremented, replaced = [await wire.receive(self._deadline()) for _ in range(3)]
        is_done, is_set = isinstance(decremented, int), isinstance(replaced, bytes)
        is_known = (is_done or error_prefix(decremented) == "ERR") and (
            is_set or error_prefix(replaced) == "ERR"
        )
        if isinstance(incremented, int) and is_known:
            self.done_count += is_done and is_set
            self.refused_count += not (is_done or is_set)
            value = expected - 3 * is_done
            self._value = expected if is_set else value
            found = [incremented, decremented if is_done else value, int(replaced) if is_set else value]
            self._expect(found, [expected, value, value])
        else:
            self._node = self._source.choice(self._nodes)
            return False
        return True

    def _expect(self, found: list[object], expected: list[object]) -> None:
        if found != expected:
            self._recorder.complaints.append(f"{self.name}: {found} instead of {expected}")


class Upgrade(Loopback):
    """Three nodes of the older release with clients, which a test upgrades."""

    def __init__(self, directory: Path, take: Callable[[Upgrade], None]) -> None:
        super().__init__(directory, module=OLDER)
        self._take = take
        self.explorers: list[Explorer] = []

    def faults(self, cluster: Cluster, recorder: Recorder, source: random.Random) -> Faults | Steps:
        """Return the steps of the test."""
        del source
        self.cluster = cluster
        self._steps = Steps(cluster, recorder, lambda _: self._take(self))
        return self._steps

    def clients(self, cluster: Cluster, recorder: Recorder, source: random.Random) -> list[Client]:
        """Return the usual clients and some explorers."""
        self.explorers = [
            Explorer(f"explorer {number}", face, cluster.nodes, fork(source), recorder)
            for number, face in enumerate((CLUSTER, STANDALONE, STANDALONE))
        ]
        return [*super().clients(cluster, recorder, source), *self.explorers]

    def restart(self, node: NodeProcess, module: str) -> None:
        """Restart a node with another release."""
        if node.is_running():
            assert node.terminate() == 0, f"node {node.node_id} did not end cleanly"
        node.module = module
        node.start()
        self.cluster.wait_until_whole()
        self._steps.wait_for_write()

    def let_lead(self, node: NodeProcess) -> None:
        """Transfer leadership to the node, and wait for a write."""

        def leads() -> bool | None:
            leader = self.cluster.leader()
            if leader is not None and leader is not node:
                leader.ask("RAFT", "TRANSFER", node.node_id)
            return leader is node or None

        self.cluster.wait_for(leads, f"node {node.node_id} leads")
        self._steps.wait_for_write()

    def cluster_versions(self) -> set[int]:
        """Wait until all running nodes report the current cluster version, and return them."""

        def found() -> set[int] | None:
            said = {node.raft().get("raft_cluster_version") for node in self.cluster.awake()}
            return (
                None
                if None in said
                else {int(cluster_version) for cluster_version in said if cluster_version}
            )

        return self.cluster.wait_for(found, "all nodes tell the current cluster version")

    def wait_for_cluster_version(self, cluster_version: int) -> None:
        """Wait until all nodes have applied this cluster version and the explorers have noticed it."""
        self.cluster.wait_for(
            lambda: self.cluster_versions() == {cluster_version} or None,
            f"cluster version {cluster_version} at all nodes",
        )
        counts = [explorer.done_count for explorer in self.explorers]
        self.cluster.wait_for(
            lambda: all(map(int.__lt__, counts, [each.done_count for each in self.explorers])) or None,
            "the new command is done for all clients",
        )


def _check(upgrade: Upgrade) -> None:
    """Run the steps with clients."""
    result = asyncio.run(Run(upgrade, seed=1, seconds=0).run())
    assert result.is_good, str(result)


@pytest.mark.parametrize("is_leader_first", by_effort(ci=[True], release=[False, True]))
def test_cluster_version_rises_with_the_last_node_that_is_upgraded(
    tmp_path: Path, is_leader_first: bool
) -> None:
    """Until then, a node can go back to the older release or join with the newer one."""

    def take(run: Upgrade) -> None:
        run.cluster.wait_for(lambda: all(each.refused_count for each in run.explorers) or None, "refusals")
        first, second = run.cluster.followers()
        (last,) = (node for node in run.cluster.nodes if node not in (first, second))
        if is_leader_first:
            first, last = last, first
        run.restart(first, NEWER)
        run.restart(second, NEWER)
        if is_leader_first:
            newcomer = run.cluster.join(second, module=NEWER)
            run.cluster.wait_for(
                lambda: newcomer.raft().get("raft_cluster_version") == str(OLDER_VERSION) or None,
                "the newcomer has the log",
            )
            run.cluster.wait_until_whole()
        else:
            run.restart(first, OLDER)
            run.restart(first, NEWER)
        run.let_lead(first)
        assert run.cluster_versions() == {OLDER_VERSION}
        run.restart(last, NEWER)
        run.wait_for_cluster_version(NEWER_VERSION)

    _check(Upgrade(tmp_path, take))


@pytest.mark.release
def test_cluster_version_waits_for_a_node_that_is_away_and_for_older_newcomers(tmp_path: Path) -> None:
    """A stopped node may return with the older release. Once the version has risen, it is refused."""

    def take(run: Upgrade) -> None:
        cluster = run.cluster
        away, *others = cluster.nodes
        away.terminate()
        for node in others:
            node.terminate()
            node.module = NEWER
            node.start()
            cluster.wait_for_leader()
        assert run.cluster_versions() == {OLDER_VERSION}
        run.restart(away, OLDER)
        newcomer = cluster.join(others[0])  # with the older release
        cluster.wait_for(
            lambda: newcomer.raft().get("raft_role") == "follower" or None, "the newcomer follows"
        )
        run.restart(away, NEWER)
        assert run.cluster_versions() == {OLDER_VERSION}
        run.restart(newcomer, NEWER)
        run.wait_for_cluster_version(NEWER_VERSION)
        late = cluster.start_newcomer(others[0])
        cluster.wait_for(lambda: f"needs raftkv {NEWER_RELEASE}" in late.log_text(), "the refusal")
        late.kill()
        cluster.nodes.remove(late)

    _check(Upgrade(tmp_path, take))
