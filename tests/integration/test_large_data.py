"""A cluster with default settings and 5 GB of data. It needs about 25 GB of disk space."""

from __future__ import annotations

import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path
from random import Random

import pytest

from raftkv.engine.storage.rocks import directory_bytes
from tests.support.cluster import Cluster, NodeProcess
from tests.support.wire import ask, error_prefix

MB = 1 << 20


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Three nodes whose data is deleted afterwards, also if the test fails."""
    with Cluster(tmp_path) as running:
        running.start_and_wait()
        yield running
    for node in running.nodes:
        shutil.rmtree(node.data_dir)


def store(cluster: Cluster, node: NodeProcess, numbers: Iterable[int], value: bytes) -> None:
    """Set a key for each number. Repeat writes that time out, because the three nodes share one disk."""
    for number in numbers:

        def is_stored(key: str = f"{{data}}{number:05}") -> bool:
            reply = ask(node.standalone_port, "SET", key, value, seconds_max=60)
            assert error_prefix(reply) != "MISCONF", reply
            return bool(reply == b"OK")

        cluster.wait_for(is_stored, "a write")


@pytest.mark.release
def test_a_follower_that_misses_500_mb_of_5_gb_catches_up_from_the_log(cluster: Cluster) -> None:
    """The other nodes restart during its absence, and writes continue while it catches up."""
    random = Random(1)
    absent = cluster.followers()[0]
    others = [node for node in cluster.nodes if node is not absent]
    store(cluster, cluster.wait_for_leader(), range(5000), random.randbytes(MB))
    cluster.wait_for(lambda: absent.ask("DBSIZE") == 5000, "the follower has all keys")
    assert absent.terminate() == 0
    assert directory_bytes(absent.data_dir / "state") > 5000 * MB

    value = random.randbytes(MB)
    store(cluster, cluster.wait_for_leader(), range(500), value)
    for node in others:
        assert node.terminate() == 0
        node.start()
        cluster.wait_for(node.raft, "the node has restarted")
        store(cluster, cluster.wait_for_leader(), range(500, 540), value)
        assert directory_bytes(node.data_dir / "log") > 500 * MB

    leader = cluster.wait_for_leader()
    absent.start()
    store(cluster, leader, range(5000, 5100), value)
    cluster.wait_for(lambda: absent.ask("DBSIZE") == 5100, "the follower has caught up")
    assert ask(absent.standalone_port, "GET", "{data}00499") == value
    assert "installed snapshot" not in absent.log_text()
    cluster.wait_for(
        lambda: all(directory_bytes(node.data_dir / "log") < 200 * MB for node in cluster.nodes),
        "the retained log is freed",
    )
