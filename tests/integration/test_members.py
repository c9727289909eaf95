"""Real nodes that join, leave, and return after the log was dropped.

Source: Raft §6 and §7.
"""

from __future__ import annotations

import random
import re
import shutil
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import redis
from redis.cluster import ClusterNode

from tests.support.cli import raftkv
from tests.support.cluster import Cluster, Host, NodeProcess
from tests.support.ports import free_ports
from tests.support.prerequisites import skip_unless_ci

#: With these, a few thousand writes are enough to drop the first entries from disk and memory.
SETTINGS = {
    "election_timeout_ms": 500,
    "log_cache_bytes_max": 64 << 10,
    "log_tail_bytes": 64 << 10,
    "flush_bytes_max": 64 << 10,
}
VALUE_BYTES = 1000
INTERFACES = Path("/proc/net/if_inet6").read_text() if Path("/proc/net/if_inet6").exists() else ""


def write(node: NodeProcess, first: int, end: int) -> None:
    """Set the keys of [first, end) at the leader, to values that can't be compressed."""
    source = random.Random(first)
    with redis.Redis(port=node.port) as client:
        for start in range(first, end, 100):
            pipeline = client.pipeline(transaction=False)
            for number in range(start, min(start + 100, end)):
                pipeline.set(f"key-{number}", source.randbytes(VALUE_BYTES))
            pipeline.execute()


def key_count(node: NodeProcess) -> int:
    return int(node.ask("DBSIZE"))


def wait_for_compaction(cluster: Cluster, leader: NodeProcess) -> None:
    """Wait until the first entries are dropped from the node's log."""

    def is_compacted() -> bool | None:
        raft = leader.raft()
        entries, newest = int(raft.get("raft_log_entries", 0)), int(raft.get("raft_current_index", 0))
        return True if 0 < entries < newest else None

    cluster.wait_for(is_compacted, "the leader's log is compacted")


def has_logged(cluster: Cluster, node: NodeProcess, text: str) -> None:
    """Wait until the node's log contains the text."""
    cluster.wait_for(lambda: text in node.log_text() or None, f"node {node.node_id} logs {text!r}")


def leave_one_behind(cluster: Cluster, count: int) -> tuple[NodeProcess, NodeProcess]:
    """Return the leader, and a killed follower that lacks `count` keys which are no longer in the log."""
    leader = cluster.start_and_wait()
    absent = cluster.followers()[0]
    absent.kill()
    write(leader, 0, count)
    wait_for_compaction(cluster, leader)
    return leader, absent


def test_who_was_away_for_longer_than_the_log_gets_a_snapshot(tmp_path: Path) -> None:
    """Raft §7: no log has the missing entries any more."""
    with Cluster(tmp_path, settings=SETTINGS) as cluster:
        leader, absent = leave_one_behind(cluster, 3000)
        absent.start()
        has_logged(cluster, absent, "installed snapshot")
        cluster.wait_for_equal_digests()
        assert key_count(absent) == 3000
        # It continues with this state.
        absent.kill()
        write(leader, 3000, 3200)
        absent.start()
        cluster.wait_until_whole()
        cluster.wait_for_equal_digests()
        assert key_count(absent) == 3200


def test_one_snapshot_is_enough_though_writes_go_on(tmp_path: Path) -> None:
    """Raft §7: the entries written during the transfer are kept, although they exceed the usual tail."""
    slowly = {"snapshot_rate_bytes_max": 4 << 20}
    has_caught_up = threading.Event()

    def write_on(leader: NodeProcess) -> None:
        while not has_caught_up.is_set():
            write(leader, 0, 500)

    with Cluster(tmp_path, settings={**SETTINGS, **slowly}) as cluster:
        leader, absent = leave_one_behind(cluster, 3000)
        with ThreadPoolExecutor() as pool:
            writing = pool.submit(write_on, leader)
            try:
                absent.start()
                has_logged(cluster, absent, "installed snapshot")
                index = int(leader.raft()["raft_commit_index"])
                cluster.wait_for(
                    lambda: int(absent.raft().get("raft_last_applied_index", 0)) > index or None,
                    "what was written meanwhile is there",
                )
            finally:
                has_caught_up.set()
            writing.result()
        cluster.wait_for_equal_digests()
        assert leader.log_text().count(": offering snapshot ") == 1


def test_a_snapshot_on_its_way_survives_kill_9_of_either_end(tmp_path: Path) -> None:
    """Received files are kept, and used for a snapshot of another leader if they are the same."""
    slowly = {"snapshot_rate_bytes_max": 1 << 20}
    with Cluster(tmp_path, settings={**SETTINGS, **slowly}) as cluster:
        leader, absent = leave_one_behind(cluster, 4000)
        for _ in range(2):
            absent.start()
            cluster.wait_for(
                lambda: list((absent.data_dir / "incoming").glob("*/files/*.sst")) or None,
                "a part of the snapshot is here",
            )
            absent.kill()
        absent.start()
        leader.kill()
        leader.start()
        cluster.wait_until_whole()
        has_logged(cluster, absent, "installed snapshot")
        cluster.wait_for_equal_digests()
        assert key_count(absent) == 4000


def test_a_node_that_waits_for_its_first_snapshot_gives_no_slot_map(tmp_path: Path) -> None:
    """It knows only itself. A cluster client would forget the other nodes, and wait for the snapshot."""
    with Cluster(tmp_path, settings={**SETTINGS, "snapshot_rate_bytes_max": 256 << 10}) as cluster:
        leader, wiped = leave_one_behind(cluster, 10_000)
        shutil.rmtree(wiped.data_dir)
        wiped.start()
        cluster.wait_for(lambda: wiped.raft() or None, "the node has joined")
        for name in ("SLOTS", "SHARDS", "NODES", "INFO"):
            assert "ask another node" in str(wiped.ask("CLUSTER", name))
        assert "waits for its data" in raftkv("status", "--port", str(wiped.port), cwd=tmp_path).stdout
        seeds = [ClusterNode("127.0.0.1", node.port) for node in (wiped, leader)]
        with redis.RedisCluster(startup_nodes=seeds) as client:
            assert client.set("key", "value")


def test_a_wiped_node_is_replaced_by_a_new_one(tmp_path: Path) -> None:
    """Thesis §4: first a learner, then a voter in place of the old one. Ids are never reused."""
    with Cluster(tmp_path, settings=SETTINGS) as cluster:
        leader = cluster.start_and_wait()
        lost = cluster.followers()[0]
        lost.kill()
        write(leader, 0, 3000)
        newcomer = cluster.join(leader, is_learner=True)
        has_logged(cluster, newcomer, "accepting clients")
        address = ("127.0.0.1", newcomer.port, "PEERPORT", newcomer.peer_port)
        assert leader.ask("RAFT", "REPLACE", lost.node_id, *address) == 4
        first, second = sorted({1, 2, 3} - {lost.node_id})
        has_logged(cluster, newcomer, f"the voters are nodes {first}, {second} and 4 (term")
        write(leader, 3000, 3100)
        cluster.nodes.remove(lost)
        cluster.wait_for_equal_digests()
        assert key_count(newcomer) == 3100
        # After a restart it is still the same member.
        newcomer.kill()
        newcomer.start()
        cluster.wait_for_equal_digests()
        # The replaced node learns of its removal when it returns.
        lost.start()
        has_logged(cluster, lost, "this node was removed from the cluster")
        assert leader.raft()["raft_role"] == "leader"


def test_a_cluster_grows_from_one_node(tmp_path: Path) -> None:
    """The first node can be removed later."""
    with Cluster(tmp_path, node_count=1, settings=SETTINGS) as cluster:
        first = cluster.start_and_wait()
        write(first, 0, 500)
        second = cluster.join(first)
        has_logged(cluster, second, "the voters are nodes 1 and 2 (term")
        third = cluster.join(second)
        has_logged(cluster, third, "the voters are nodes 1, 2 and 3 (term")
        cluster.wait_until_whole()
        first.kill()
        leader = cluster.wait_for(
            lambda: next(
                (node for node in (second, third) if node.raft().get("raft_role") == "leader"), None
            ),
            "one of the others leads",
        )
        write(leader, 500, 600)
        first.start()
        cluster.wait_until_whole()
        cluster.wait_for_equal_digests()
        assert key_count(first) == 600


def test_a_member_on_another_port_is_reached_by_all_that_join_later(tmp_path: Path) -> None:
    """With any leader. All nodes redirect clients to the new port."""
    with Cluster(tmp_path, node_count=1, settings=SETTINGS) as cluster:
        first = cluster.start_and_wait()
        second = cluster.join(first)
        has_logged(cluster, second, "the voters are nodes 1 and 2 (term")
        second.terminate()
        old_ports = (second.port, second.peer_port)
        second.port, second.peer_port = free_ports(2)
        file = second.directory / "node.toml"
        text = file.read_text()
        for old, new in zip(old_ports, (second.port, second.peer_port), strict=True):
            text = text.replace(f"port = {old}\n", f"port = {new}\n")
        file.write_text(text)
        cluster.update_lists()
        first.terminate()
        cluster.start()
        third = cluster.join(first)
        has_logged(cluster, third, "the voters are nodes 1, 2 and 3 (term")

        def second_leads() -> bool | None:
            leader = cluster.leader()
            return (leader is not None and leader.ask("RAFT", "TRANSFER", 2) == 2) or None

        cluster.wait_for(second_leads, "the node that moved leads")
        cluster.wait_until_whole()
        first.kill()
        cluster.nodes.remove(first)
        write(second, 0, 100)
        cluster.wait_for_equal_digests()

        def is_told() -> bool | None:
            ports = {each[1]: each[each.index(b"port") + 1] for each in third.ask("RAFT", "MEMBERS")}
            return ports == {1: first.port, 2: second.port, 3: third.port} or None

        cluster.wait_for(is_told, "the log has the new port")


def test_addresses_of_ipv6_are_logged_in_brackets(tmp_path: Path) -> None:
    """Otherwise the port looks like a part of the address."""
    if "00000000000000000000000000000001" not in INTERFACES:
        skip_unless_ci("this machine has no IPv6")
    with Cluster(tmp_path, node_count=2, settings=SETTINGS, hosts=[Host("::1")] * 2) as cluster:
        cluster.start_and_wait()
        second = cluster.nodes[1]
        second.terminate()
        taken = cluster.start_newcomer(
            cluster.nodes[0], bind="::1", announce_port=1, port=cluster.nodes[0].port
        )
        taken.expect_end()
        taken.wait_for_end()
        for node in cluster.nodes:
            assert "[::1]:" in node.log_text()
            assert re.findall(r".*(?<!\[)::1.*", node.log_text()) == []


def test_a_node_that_may_not_join_says_why(tmp_path: Path) -> None:
    """Another member has the same address for clients."""
    with Cluster(tmp_path, node_count=2, settings=SETTINGS) as cluster:
        cluster.start_and_wait()
        first, second = cluster.nodes
        stranger = cluster.start_newcomer(second, announce_port=first.port)
        has_logged(cluster, stranger, f"127.0.0.1:{first.port} is already the address of node 1")


def test_a_waiting_node_tells_its_reason_only_with_the_password(tmp_path: Path) -> None:
    """Other commands close the connection, so that clients try another node."""
    with Cluster(tmp_path, node_count=2, settings={"requirepass": "sesame"}) as cluster:
        node = cluster.node(1)
        node.start()

        def answer(request: bytes) -> bytes:
            try:
                with socket.create_connection(("127.0.0.1", node.port), timeout=60) as connection:
                    connection.sendall(request)
                    return connection.recv(4096)
            except ConnectionRefusedError:
                return b""

        cluster.wait_for(lambda: b"waiting for node 2" in answer(b"AUTH sesame\r\nRAFT INFO\r\n"), "a reason")
        for login in (b"", b"AUTH wrong\r\n"):
            assert answer(login + b"RAFT INFO\r\n").endswith(b": its log has the reason\r\n")
        assert answer(b"GET key\r\n") == b""
