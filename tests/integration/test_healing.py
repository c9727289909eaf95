"""Real nodes with a flipped bit in their state."""

from __future__ import annotations

import os
from contextlib import closing, suppress
from pathlib import Path

import pytest

from tests.integration.http.client import fetch
from tests.support.cli import raftkv
from tests.support.cluster import Cluster, NodeProcess
from tests.support.shards import ShardedCluster
from tests.support.wire import NoAnswer, Wire
from tests.unit.engine.storage.states import flip_bit, largest_table

KEYS = [f"key:{number}" for number in range(300)]


def fill(cluster: Cluster) -> bytes:
    """Write all keys to the tables of all nodes. Return their digest."""
    with closing(Wire(cluster.wait_for_leader().standalone_port)) as wire:
        for key in KEYS:
            assert wire.call("SET", key, os.urandom(1000)) == b"OK"
    digest = cluster.wait_for_equal_digests()
    for node in cluster.nodes:
        node.ask("RAFT", "COMPACT")
    return digest


def damage(node: NodeProcess) -> None:
    flip_bit(largest_table(node.data_dir / "state"))


def read_all(node: NodeProcess) -> None:
    with suppress(NoAnswer):
        node.ask("RAFT", "DIGEST")


def wait_until_healed(cluster: Cluster, node: NodeProcess) -> None:
    cluster.wait_for(lambda: "has replaced the damaged state" in node.log_text(), "the healing")


@pytest.mark.parametrize("reader", ["command", "export"])
def test_a_leader_heals_without_a_supervisor(cluster: Cluster, tmp_path: Path, reader: str) -> None:
    """An export reads in a child process."""
    digest = fill(cluster)
    node = cluster.wait_for_leader()
    damage(node)
    if reader == "command":
        read_all(node)
    else:
        raftkv("export", "a.rdb", "--node", f"127.0.0.1:{node.port}", cwd=tmp_path)
        cluster.wait_for(lambda: "a copy of the state has failed" in node.log_text(), "the check")
    wait_until_healed(cluster, node)
    cluster.wait_until_whole()
    assert cluster.wait_for_equal_digests() == digest
    assert node.terminate() == 0
    assert raftkv("check", str(node.data_dir), cwd=tmp_path).returncode == 0


def test_the_backup_of_a_damaged_node_comes_from_another_one(cluster: Cluster, tmp_path: Path) -> None:
    fill(cluster)
    node = cluster.followers()[0]
    damage(node)
    told = raftkv("backup", "archive", "--node", f"127.0.0.1:{node.port}", cwd=tmp_path)
    assert told.returncode == 0, told.stderr
    assert raftkv("backup", "archive", "--verify", cwd=tmp_path).returncode == 0
    wait_until_healed(cluster, node)


def test_a_damaged_node_neither_rejects_stored_passwords_nor_obeys_strangers(cluster: Cluster) -> None:
    """It has a copy of its users, which may be outdated."""
    fill(cluster)
    leader = cluster.wait_for_leader()
    node, other = cluster.followers()
    assert leader.ask("ACL", "SETUSER", "default", "resetpass", ">secret") == b"OK"
    cluster.wait_for(lambda: b"default".hex() in (node.data_dir / "MEMBERS").read_text(), "the copy")
    for each in cluster.nodes:
        each.kill()
    (node.data_dir / "state" / "CURRENT").unlink()
    node.start()
    cluster.wait_for(lambda: node.log_text().count("accepting clients at") == 2, "the start")
    with closing(node.connect()) as wire:
        assert "NOAUTH" in str(wire.call("INFO"))
        assert "LOADING" in str(wire.call("AUTH", "newer"))
        assert wire.call("AUTH", "secret") == b"OK"
        assert "LOADING" in str(wire.call("SHUTDOWN"))
    leader.start()
    other.start()
    wait_until_healed(cluster, node)
    assert "NOAUTH" in str(node.ask("GET", KEYS[0]))
    assert node.ask("AUTH", "secret") == b"OK"


@pytest.mark.release
def test_damage_is_shown_also_to_a_user_that_the_damaged_node_does_not_know(tmp_path: Path) -> None:
    """The snapshot would take two minutes."""
    with Cluster(tmp_path, with_http=True, settings={"snapshot_rate_bytes_max": 256 << 10}) as cluster:
        leader = cluster.start_and_wait()
        for number in range(30):
            assert leader.ask("SET", number, os.urandom(1 << 20)) == b"OK"
        fill(cluster)
        node = cluster.followers()[0]
        damage(node)
        read_all(node)

        def shows_damage(*login: str) -> bool:
            text = raftkv("status", "--port", str(leader.port), *login, cwd=tmp_path).stdout
            return f"3 of 3 voters answer\nsurvives 1 more failure\nnode {node.node_id} is damaged" in text

        cluster.wait_for(shows_damage, "the node's report")
        leader.ask("ACL", "SETUSER", "viewer", "on", ">secret", "+raft|info")
        cluster.wait_for(lambda: shows_damage("--user", "viewer", "--password", "secret"), "the leader's")
        ready = fetch(node.http_port, "GET", "/readyz")
        assert (ready.status, ready.body) == (503, b"state damaged\n")
        assert node.raft()["raft_state"] == "damaged"
        # It can't tell who may read the requests of the other nodes' clients.
        assert fetch(node.http_port, "GET", "/v1/console").json.keys() & {"user", "slow", "events"} == {
            "user"
        }
        assert b"\nraftkv_state_damaged 1\n" in fetch(node.http_port, "GET", "/metrics").body
        page = fetch(cluster.wait_for_leader().http_port, "GET", "/metrics").body
        assert b'raftkv_member_damaged{member="%d"} 1' % node.node_id in page


@pytest.mark.parametrize(
    "setting",
    ["", pytest.param("shard = 1\n", marks=pytest.mark.release)],
    ids=["after-init", "with-setting"],
)
def test_a_damaged_node_of_a_shard_misleads_no_cluster_client(tmp_path: Path, setting: str) -> None:
    """The snapshot would take two minutes."""
    settings = {"snapshot_rate_bytes_max": 256 << 10}
    with ShardedCluster(tmp_path, 2, first_node_count=3, node_count=1, settings=settings) as sharded:
        sharded.start_and_wait()
        sharded.run("move", "0", "--to", "2")
        shard = sharded.shards[0]
        leader = shard.wait_for_leader()
        for key in KEYS[:30]:
            assert leader.ask("SET", key, os.urandom(1 << 20)) == b"OK"
        node = shard.followers()[0]
        node.kill()
        (node.data_dir / "state" / "CURRENT").unlink()
        config = node.directory / "node.toml"
        config.write_text(setting + config.read_text())
        node.start()
        shard.wait_for(node.raft, "the start")

        for request in ("CLUSTER SLOTS", "CLUSTER SHARDS", "CLUSTER NODES", "RAFT SHARDS"):
            assert "LOADING this node is damaged" in str(node.ask(*request.split()))
        shard.wait_for(lambda: "MOVED" in str(node.ask("GET", KEYS[0])), "a redirect to the leader")

        def is_listed() -> bool:
            maps = [other.ask("CLUSTER", "SLOTS") for other in sharded.nodes if other is not node]
            return f", {node.port}, " in str(maps)

        shard.wait_for(lambda: not is_listed(), "slot maps without the damaged node")
        assert node.raft()["raft_state"] == "damaged"


def test_a_sole_voter_stops_keeps_its_files_and_names_the_remedy(tmp_path: Path) -> None:
    with Cluster(tmp_path, node_count=1) as cluster:
        node = cluster.start_and_wait()
        fill(cluster)
        damage(node)
        table = largest_table(node.data_dir / "state")
        node.expect_end()
        read_all(node)
        assert node.wait_for_end() == 1
        node.start()
        assert node.wait_for_end() == 1
        assert node.log_text().count("restore a backup") == 2
        assert table.exists()
        assert "checksum mismatch" in raftkv("check", str(node.data_dir), cwd=tmp_path).stdout
