"""`raftkv shard rebalance`, `raftkv shard remove` and `raftkv up --shards`, with real processes."""

from __future__ import annotations

import json
import signal
from pathlib import Path

import pytest
from redis import Redis, RedisCluster

from tests.support.cli import raftkv, start_raftkv
from tests.support.ports import free_port_run
from tests.support.shards import ShardedCluster
from tests.support.up import running
from tests.support.waiting import wait_until

KEYS = [f"key{number}" for number in range(300)]


def test_a_cluster_grows_and_shrinks_although_a_command_is_interrupted(tmp_path: Path) -> None:
    with ShardedCluster(tmp_path, 4, node_count=1) as cluster:
        cluster.start_and_wait()
        port = cluster.nodes[0].port
        options = "--node", f"127.0.0.1:{port}"
        client = RedisCluster(host="127.0.0.1", port=port)
        client.mset_nonatomic({key: key for key in KEYS})
        cluster.wait_for_reported_keys(1)

        def counts() -> list[int]:
            return [sum(last + 1 - first for first, last in row["slots"]) for row in cluster.listed()]

        def complaint(*arguments: str) -> str:
            done = raftkv("shard", *arguments, *options, "--timeout", "3", cwd=tmp_path)
            assert done.returncode == 1, done.stdout
            return done.stderr

        cluster.shards[3].nodes[0].kill()
        assert "add --weight 4=0" in complaint("rebalance")
        assert "shard 1 can't be removed" in complaint("remove", "1")
        assert "there is no shard 5" in complaint("rebalance", "--weight", "5=1")
        assert "shard 4 is removed" in cluster.run("remove", "4")

        weights = "--weight", "1=6"
        assert cluster.run("rebalance", *weights, "--dry-run").splitlines() == [
            "would move 2048 slots from shard 1 to shard 2: 14336-16383",
            "would move 2048 slots from shard 1 to shard 3: 12288-14335",
        ]
        log = tmp_path / "rebalance.log"
        with start_raftkv("shard", "rebalance", *weights, *options, log=log) as interrupted:
            wait_until(lambda: "256 of 4096 slots" in log.read_text(), "the first slots have moved")
            interrupted.kill()
            assert interrupted.wait() == -signal.SIGKILL
        assert "each shard has its share" in cluster.run("rebalance", *weights)
        assert json.loads(cluster.run("rebalance", *weights, "--json")) == []
        assert counts() == [12288, 2048, 2048]

        assert cluster.run("remove", "3", "--dry-run").splitlines()[1:] == ["would remove shard 3"]
        cluster.run("remove", "3")
        assert counts() == [12288, 4096]
        assert cluster.run("remove", "3") == "shard 3 is removed; stop its nodes, and delete their data\n"
        assert "shard 3 was removed" in complaint("move", "0", "--to", "3")
        assert client.mget_nonatomic(KEYS) == [key.encode() for key in KEYS]


@pytest.mark.release
def test_up_adds_shards_to_a_cluster_with_data_and_leaves_removed_ones_out(tmp_path: Path) -> None:
    port = free_port_run(4)
    directory = tmp_path / "data"
    options = "--nodes", "1", "--standalone-port", str(port + 3), "--set", "requirepass=secret"

    def shard(*words: str) -> None:
        done = raftkv("shard", *words, "--node", f"127.0.0.1:{port}", "--password", "secret", cwd=tmp_path)
        assert done.returncode == 0, done.stderr

    def client() -> RedisCluster:
        return RedisCluster(host="127.0.0.1", port=port, password="secret")

    with running(directory, port, *options) as up:
        up.line_with("Stop with Ctrl-C")
        client().mset_nonatomic({key: key for key in KEYS})
    with running(directory, port, *options, "--shards", "2") as up:
        up.line_with("`raftkv shard init` makes them shard 1")
        assert Redis(port=port + 3, password="secret").get(KEYS[0]) == KEYS[0].encode()
        shard("init", "--yes")
    with running(directory, port, *options, "--shards", "3") as up:
        up.line_with("shard 1 has 16384, shard 2 has 0, shard 3 has 0; `raftkv shard rebalance` spreads them")
        shard("rebalance", "--weight", "1=30")
        shard("remove", "2", "--weight", "3=30")
        up.line_with("shard 2 was removed; its nodes stop")
    with running(directory, port, *options) as up:
        up.line_with(f"Use --nodes 1 --shards 3 --port {port}")
    with running(directory, port, *options, "--shards", "3") as up:
        up.line_with("Of the slots, shard 1 has 15360, shard 3 has 1024")
        assert not any("node 2 started" in line for line in up.seen)
        assert client().mget_nonatomic(KEYS) == [key.encode() for key in KEYS]
