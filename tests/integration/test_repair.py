"""Real nodes that begin anew under another id: after damage of their log, and after their removal."""

from __future__ import annotations

from tests.support.cli import raftkv
from tests.support.cluster import Cluster, NodeProcess


def wait_until_it_votes(cluster: Cluster, node: NodeProcess, node_id: int) -> None:
    def votes() -> bool:
        raft = node.raft()
        found = [raft.get(name) for name in ("raft_node_id", "raft_is_voting", "raft_num_nodes")]
        return found == [str(node_id), "yes", "3"]

    cluster.wait_for(votes, "the vote of the new id")
    cluster.wait_for(lambda: not list(node.data_dir.glob("replaced*")), "the deletion of the old files")
    cluster.wait_for_equal_digests()


def test_a_node_with_a_damaged_log_waits_for_a_majority_and_replaces_itself(cluster: Cluster) -> None:
    victim = cluster.wait_for_leader()
    absent = cluster.followers()[0]
    assert victim.ask("SET", "k", "v") == b"OK"
    absent.kill()
    victim.kill()
    log = victim.data_dir / "log"
    (log / "SYNCED").unlink()
    files = {file: file.read_bytes() for file in log.iterdir()}
    victim.start()
    cluster.wait_for(lambda: "start a majority of the voters" in victim.log_text(), "the reason to wait")
    cluster.wait_for(
        lambda: (
            "its data is damaged" in str(raftkv("status", "--port", str(victim.port), cwd=cluster.directory))
        ),
        "the reason in the status",
    )
    assert victim.terminate() == 0
    assert {file: file.read_bytes() for file in log.iterdir()} == files

    cluster.start()
    wait_until_it_votes(cluster, victim, 4)
    assert cluster.wait_for_leader().ask("GET", "k") == b"v"
    assert victim.terminate() == 0
    assert raftkv("check", str(victim.data_dir), cwd=cluster.directory).returncode == 0


def test_removed_nodes_stay_out_until_they_are_added_again(cluster: Cluster) -> None:
    """One is down at its removal. It learns of that from the only member that is left."""
    leader = cluster.wait_for_leader()
    unaware, aware = cluster.followers()
    assert leader.ask("SET", "k", "v") == b"OK"

    def change(*words: str) -> None:
        done = raftkv("member", *words, "--node", f"127.0.0.1:{leader.port}", cwd=cluster.directory)
        assert done.returncode == 0, done.stderr

    unaware.kill()
    addresses = [f"127.0.0.1:{node.port}@{node.peer_port}" for node in (leader, aware, unaware)]
    change("set", addresses[0])
    cluster.wait_for(lambda: (aware.data_dir / "REMOVED").exists(), "the news of the removal")
    aware.kill()
    cluster.start()
    for node in (aware, unaware):
        cluster.wait_for(lambda node=node: "add it as a member again" in node.log_text(), "the rejection")
    assert leader.raft()["raft_num_nodes"] == "1"

    change("add", addresses[1])
    change("set", *addresses)
    wait_until_it_votes(cluster, aware, 4)
    wait_until_it_votes(cluster, unaware, 5)
