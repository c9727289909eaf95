"""Backups, restores and repairs of sharded clusters, with real processes and the real commands."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import pytest
from redis import RedisCluster

from tests.support.cli import raftkv
from tests.support.cluster import NodeProcess
from tests.support.shards import ShardedCluster
from tests.support.waiting import SECONDS_MAX, wait_until

KEYS = [f"key{number}" for number in range(600)]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ShardedCluster]:
    """Two shards of one node each, in which all `KEYS` have the value "old"."""
    with ShardedCluster(tmp_path / "original", 2, node_count=1) as shards:
        shards.start_and_spread()
        set_all(shards, "old")
        yield shards


def client_of(shards: ShardedCluster) -> RedisCluster:
    return RedisCluster(host="127.0.0.1", port=shards.nodes[0].port)


def set_all(shards: ShardedCluster, value: str) -> None:
    with client_of(shards) as client, client.pipeline() as pipeline:
        for key in KEYS:
            pipeline.set(key, value)
        pipeline.execute()


def values_of(shards: ShardedCluster) -> dict[str, bytes | None]:
    wait_until(lambda: {row["state"] for row in shards.listed()} == {"ok"}, "all shards to report")
    with client_of(shards) as client:
        return {key: client.get(key) for key in KEYS}


def address(node: NodeProcess) -> str:
    return f"127.0.0.1:{node.port}"


def run(node: NodeProcess, *words: str | Path, code: int = 0) -> str:
    """Run a command in a node's directory, and return all its output."""
    done = raftkv(*map(str, words), cwd=node.directory)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def test_a_backup_while_slots_move_becomes_a_copy_beside_the_original(
    cluster: ShardedCluster, tmp_path: Path
) -> None:
    first, second = cluster.nodes
    backup = tmp_path / "backup"
    must_stop = Event()

    def move() -> None:
        while not must_stop.is_set():
            cluster.run("move", "0-8191", "--to", "2")
            cluster.run("move", "0-8191", "--to", "1")

    with ThreadPoolExecutor(1) as pool:
        moves = pool.submit(move)
        try:
            wait_until(lambda: json.loads(first.ask("RAFT", "SHARDS"))["shards"][0]["ended"][1:], "moves")
            assert "can be restored at" in run(first, "backup", backup, "--node", address(second))
        finally:
            must_stop.set()
        moves.result(SECONDS_MAX)
    assert run(first, "backup", "--verify", backup).endswith("no damage found\n")
    damaged = Path(shutil.copytree(backup, tmp_path / "damaged"))
    victim = min(damaged.glob(f"{second.raft()['raft_cluster_id']}/files/*"))
    victim.write_text("damaged")
    assert f"DAMAGED: {victim}" in run(first, "backup", "--verify", damaged, code=1)
    cluster.run("move", "0-999", "--to", "2")
    with client_of(cluster) as client:
        client.delete(*KEYS[100:])
    merged = run(first, "import", backup, "--node", address(second), "--merge", "--keep-existing")
    assert "imported 500 keys" in merged
    assert values_of(cluster) == dict.fromkeys(KEYS, b"old")
    set_all(cluster, "new")

    with ShardedCluster(tmp_path / "copy", 2, node_count=1) as copy:
        one, two = copy.nodes
        assert "name one with" in run(one, "restore", backup, "--config", "node.toml", code=1)
        assert "node.toml has shard = 2" in run(
            two, "restore", backup, "--config", "node.toml", "--shard", "1", code=2
        )
        assert "restored shard 1" in run(one, "restore", backup, "--config", "node.toml", "--shard", "1")
        assert "raftkv shard repair" in run(two, "restore", backup, "--config", "node.toml")
        for shard in copy.shards:
            shard.start_and_wait()
        assert "raftkv shard repair" in str(one.ask("GET", KEYS[0]))
        assert "shard 1 was restored or recovered" in run(one, "status", "--node", address(one), code=3)
        repair = "shard", "repair", "--node", address(one)
        assert "shard 2 is missing" in run(one, *repair, "--whole-cluster", code=1)
        assert "name only nodes of the copy" in run(one, *repair, address(second), code=1)
        assert "add --whole-cluster" in run(one, *repair, address(two), code=1)
        assert "nothing was changed" in run(one, *repair, address(two), "--dry-run")
        assert "all shards serve their slots" in run(one, *repair, address(two), "--whole-cluster")
        assert "no shard needs a repair" in run(one, *repair)
        copy.run("move", "8000-8999", "--to", "1")
        assert values_of(copy) == dict.fromkeys(KEYS, b"old")
        assert [row["nodes"] for row in copy.listed()] == [[address(one)], [address(two)]]
    assert values_of(cluster) == dict.fromkeys(KEYS, b"new")
    assert [row["nodes"] for row in cluster.listed()] == [[address(first)], [address(second)]]


def test_one_shard_comes_back_from_an_old_backup_by_recovery_and_empty(
    cluster: ShardedCluster, tmp_path: Path
) -> None:
    first, second = cluster.nodes
    repair = "shard", "repair", "--node", address(first)
    with client_of(cluster) as client:
        slots = {key: client.keyslot(key) for key in KEYS}
    run(first, "backup", tmp_path / "backup", "--shard", "2", "--node", address(first))
    cluster.run("move", "16000-16383", "--to", "1")
    cluster.run("move", "0-299", "--to", "2")
    set_all(cluster, "new")

    second.kill()
    shutil.rmtree(second.data_dir)
    run(second, "restore", tmp_path / "backup", "--config", "node.toml")
    cluster.shards[1].start_and_wait()
    assert json.loads(run(first, *repair, "--dry-run", "--json")) == [
        {
            "shard": 2,
            "kept": "8192-15999",
            "given_away": "16000-16383",
            "lost": "0-299",
            "is_importing": False,
            "stopped_as": None,
        }
    ]
    assert "add --accept-loss" in run(first, *repair, code=1)
    assert "LOST ALL KEYS of 300 slots: 0-299" in run(first, *repair, "--accept-loss")
    expected = {
        key: None if slot < 300 else b"old" if 8192 <= slot < 16000 else b"new" for key, slot in slots.items()
    }
    assert values_of(cluster) == expected

    first.terminate()
    assert "raftkv shard repair" in run(first, "recover", first.data_dir, "--force-new-cluster", "--yes")
    cluster.shards[0].start_and_wait()
    run(first, *repair)
    assert values_of(cluster) == expected

    second.kill()
    shutil.rmtree(second.data_dir)
    cluster.shards[1].start_and_wait()
    run(first, *repair, "--accept-loss")
    assert values_of(cluster) == {key: value if value == b"new" else None for key, value in expected.items()}


def test_a_repair_names_a_refused_password_and_outlasts_the_copy_of_the_users(tmp_path: Path) -> None:
    with ShardedCluster(tmp_path, 2, node_count=1) as cluster:
        cluster.start_and_wait()
        cluster.run("move", "0-9", "--to", "2")
        first, second = cluster.nodes
        repair = "shard", "repair", "--accept-loss", "--node", address(first)
        assert first.ask("ACL", "SETUSER", "default", "-keys") == b"OK"
        second.kill()
        shutil.rmtree(second.data_dir)
        config = second.directory / "node.toml"
        settings = config.read_text()
        config.write_text('requirepass = "another password"\n' + settings)
        cluster.shards[1].start()
        wait_until(lambda: "requires a password" in run(first, *repair, code=1), "shard 2 to listen")
        assert "is missing" not in run(first, *repair, code=1)

        second.kill()
        config.write_text(settings)
        cluster.shards[1].start_and_wait()
        assert "LOST ALL KEYS of 10 slots: 0-9" in run(first, *repair)


def test_a_shard_on_an_old_volume_stops_and_is_repaired_only_with_consent(
    cluster: ShardedCluster, tmp_path: Path
) -> None:
    first, second = cluster.nodes
    repair = "shard", "repair", "--node", address(second)
    first.terminate()
    shutil.copytree(first.data_dir, tmp_path / "volume", ignore=shutil.ignore_patterns("RESERVE"))
    cluster.shards[0].start_and_wait()
    cluster.run("move", "0-299", "--to", "2")
    set_all(cluster, "new")
    with client_of(cluster) as client:
        expected = {key: b"old" if 300 <= client.keyslot(key) < 8192 else b"new" for key in KEYS}
    first.kill()
    shutil.rmtree(first.data_dir)
    shutil.move(tmp_path / "volume", first.data_dir)
    first.start()
    wait_until(lambda: "[shard_needs_repair]" in first.log_text(), "shard 1 to stop")
    wait_until(first.raft, "shard 1 to listen")
    for node in cluster.nodes:
        assert "is outdated: " in run(first, "status", "--node", address(node), code=3)
    assert "writes beside the owner of 300 slots: 0-299" in run(first, *repair, code=1)
    assert "this shard is outdated" in str(first.ask("DBSIZE"))
    assert "DELETES ITS KEYS" in run(first, *repair, "--accept-loss")
    cluster.run("move", "0-299", "--to", "1")
    assert values_of(cluster) == expected
