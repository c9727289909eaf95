"""`raftkv member set` and `member promote` with real nodes."""

from __future__ import annotations

from pathlib import Path
from subprocess import CompletedProcess

from tests.support.cli import raftkv
from tests.support.cluster import Cluster, NodeProcess


def test_a_cluster_grows_shrinks_and_grows_again_on_the_same_directories(tmp_path: Path) -> None:
    """Of the two removed nodes, one leads, and the other is down and does not learn of its removal."""

    def member(action: str, nodes: list[NodeProcess], *options: str) -> CompletedProcess[str]:
        addresses = (f"127.0.0.1:{node.port}@{node.peer_port}" for node in nodes)
        return raftkv(
            "member", action, *addresses, "--node", f"127.0.0.1:{fourth.port}", *options, cwd=tmp_path
        )

    def voters_after_set(nodes: list[NodeProcess]) -> list[int]:
        done = member("set", nodes)
        assert done.returncode == 0, done.stderr
        return [int(line.split()[1]) for line in done.stdout.splitlines()]

    with Cluster(tmp_path) as cluster:
        leader = cluster.start_and_wait()
        assert leader.ask("SET", "key", "old") == b"OK"
        three = list(cluster.nodes)
        fourth = cluster.join(leader, is_learner=True)
        cluster.wait_until_whole()
        assert member("promote", [fourth]).stdout.endswith(f"node 4 at 127.0.0.1:{fourth.port} is a voter\n")
        fifth = cluster.start_newcomer(leader)
        five = [*three, fourth, fifth]
        assert voters_after_set(five) == [1, 2, 3, 4, 5]

        assert raftkv(
            "transfer-leader", "--to", "4", "--node", f"127.0.0.1:{leader.port}", cwd=tmp_path
        ).stdout
        fifth.kill()
        plan = member("set", three, "--dry-run").stdout
        assert plan == f"would remove 127.0.0.1:{fifth.port}\nwould remove 127.0.0.1:{fourth.port}\n"
        assert voters_after_set(three) == [1, 2, 3]
        fourth.kill()
        assert cluster.wait_for_leader().ask("SET", "key", "new") == b"OK"

        late = member("set", [*three[:2], fifth], "--timeout", "2")
        assert late.returncode == 1
        assert member("set", three, "--dry-run").stdout == "nothing would change\n", (
            "it adds before it removes"
        )

        cluster.start()
        assert voters_after_set(five) == [1, 2, 3, 6, 7]
        cluster.wait_for_equal_digests()
