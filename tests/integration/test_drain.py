"""`raftkv drain` with real nodes. `tests/simulation/test_drain.py` has the races."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from subprocess import CompletedProcess

from tests.support.cli import raftkv
from tests.support.cluster import Cluster, NodeProcess


def test_a_drain_waits_for_the_previous_node_unless_all_drain(tmp_path: Path) -> None:
    def drain(node: NodeProcess, *options: str) -> CompletedProcess[str]:
        return raftkv("drain", "--node", f"127.0.0.1:{node.port}", *options, cwd=tmp_path)

    with Cluster(tmp_path) as cluster:
        first = cluster.start_and_wait()
        second, third = cluster.followers()
        assert (
            drain(first).stdout == f"127.0.0.1:{first.port} may stop: the leader has granted that for 60 s\n"
        )
        status = "status", "--node", f"127.0.0.1:{first.port}"
        cluster.wait_for(lambda: "follower, drained" in raftkv(*status, cwd=tmp_path).stdout, "the status")
        first.kill()
        assert drain(first).returncode == 1

        refused = drain(second, "--timeout", "0.5")
        assert refused.returncode == 1
        assert f"raftkv: 127.0.0.1:{second.port} may not stop after 0.5 s: " in refused.stderr
        first.start()
        assert drain(second).returncode == 0
        cluster.wait_until_whole()
        second.kill()

        with ThreadPoolExecutor() as threads:
            assert [done.returncode for done in threads.map(drain, (first, third))] == [0, 0]
