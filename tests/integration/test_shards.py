"""Sharded clusters of real processes, with the command line and with real clients."""

from __future__ import annotations

import json
import subprocess
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event
from typing import Any

import pytest
from redis import RedisCluster
from redis.exceptions import RedisClusterException, RedisError

from tests.integration.steps import shard
from tests.support.cli import raftkv
from tests.support.cluster import Cluster
from tests.support.ports import free_port_run
from tests.support.shards import ShardedCluster
from tests.support.up import running
from tests.support.waiting import SECONDS_MAX, wait_until


@pytest.fixture
def two_shards(tmp_path: Path) -> Iterator[ShardedCluster]:
    """A cluster that has become shard 1, and an empty second shard."""
    with ShardedCluster(tmp_path, 2) as sharded:
        sharded.start_and_wait()
        yield sharded


def test_counters_are_exact_while_slots_move_and_leaders_are_killed(two_shards: ShardedCluster) -> None:
    first, second = two_shards.shards
    client = RedisCluster(host="127.0.0.1", port=first.nodes[0].port)
    with client.pipeline() as pipeline:
        for number in range(4000):
            pipeline.set(f"ballast{number}", "x" * 2000)
        pipeline.execute()
    names = [f"counter{number}" for number in range(64)]
    must_stop = Event()

    def increment(worker: int) -> Counter[str]:
        """Repeat each increment until it is acknowledged. ONCE makes that safe after a lost connection."""
        own = RedisCluster(startup_nodes=[*client.get_nodes()])
        counts: Counter[str] = Counter()
        while not must_stop.is_set():
            name = names[(counts.total() * 7 + worker) % len(names)]
            request = "ONCE", f"{{{name}}}{worker}-{counts.total()}", 600_000, "INCR", name

            def is_acknowledged(request: tuple[Any, ...] = request) -> bool:
                try:
                    return isinstance(own.execute_command(*request), int)
                except (RedisError, RedisClusterException):
                    return False

            wait_until(is_acknowledged, "an increment")
            counts[name] += 1
        return counts

    def is_moving(source: Cluster) -> bool:
        state = json.loads(source.wait_for_leader().ask("RAFT", "SHARDS"))
        return any(each["outgoing"] for each in state["shards"] if each["number"] == state["own_number"])

    with ThreadPoolExecutor(4) as pool:
        try:
            workers = [pool.submit(increment, worker) for worker in range(3)]
            for source, target, number in ((first, second, "2"), (second, first, "1")):
                target.wait_until_whole()
                two_shards.wait_for_reported_keys(two_shards.shards.index(source) + 1)
                move = pool.submit(shard, target, "move", "0-8191", "--to", number)
                for victims in (source, target):
                    wait_until(lambda source=source: is_moving(source), "a move")  # type: ignore[misc]
                    leader = victims.wait_for_leader()
                    leader.kill()
                    victims.wait_for_leader()
                    leader.start()
                done = move.result(SECONDS_MAX)
                assert done.returncode == 0, done.stderr
                assert f"shard {number} owns the slots 0-8191; 8192 of them were moved" in done.stdout
        finally:
            must_stop.set()
        expected = sum((worker.result() for worker in workers), Counter[str]())

    client = RedisCluster(host="127.0.0.1", port=first.wait_until_whole().port)
    assert {name: int(client.get(name) or 0) for name in names} == {name: expected[name] for name in names}
    assert expected.total() > len(names)
    keys_count = 4000 + len(expected) + expected.total()
    wait_until(lambda: [row["keys"] for row in two_shards.listed()] == [keys_count, 0], "the purge")
    for cluster in two_shards.shards:
        cluster.wait_until_whole()
        cluster.wait_for_equal_digests()
        cluster.nodes[0].terminate()
        done = raftkv("check", str(cluster.nodes[0].data_dir), cwd=cluster.directory)
        assert done.returncode == 0, done.stdout


def test_a_shard_with_another_secret_is_not_registered(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_text("a" * 64)
    secret.chmod(0o600)
    settings = {"cluster_secret_file": str(secret)}
    with ShardedCluster(tmp_path, 2, node_count=1, other_settings=settings) as sharded:
        first, second = sharded.shards
        first.start_and_wait()
        assert "nothing was changed" in shard(first, "init", "--dry-run").stdout
        assert "has no shards yet" in shard(first, "list").stderr
        assert shard(first, "init", "--yes").returncode == 0
        second.start()

        def complaint() -> list[str]:
            return [line for line in second.nodes[0].log_text().splitlines() if "can't be asked" in line]

        wait_until(lambda: "cluster_secret" in "".join(complaint()), "the reason in the log")
        done = shard(first, "move", "0", "--to", "2")
        assert (done.returncode, "there is no shard 2, only 1" in done.stderr) == (1, True)
        assert shard(first, "move", "5-1", "--to", "2").returncode == 2


@pytest.mark.needs_tool("redis-cli")
def test_up_spreads_the_slots_once(tmp_path: Path) -> None:
    port = free_port_run(3)
    arguments = "--shards", "3", "--nodes", "1"

    def run(*words: str) -> str:
        done = raftkv("shard", *words, "--node", f"127.0.0.1:{port}", cwd=tmp_path)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def slots() -> list[Any]:
        return [row["slots"] for row in json.loads(run("list", "--json"))]

    with running(tmp_path / "data", port, *arguments) as up:
        up.line_with("Stop with Ctrl-C")
        assert slots() == [[[0, 5460]], [[5461, 10921]], [[10922, 16383]]]
        for number in range(100):
            assert up.client().set(f"key{number}", number)
        assert run("move", "5400-5470", "--to", "3", "--dry-run").splitlines() == [
            "would move 61 slots from shard 1 to shard 3: 5400-5460",
            "would move 10 slots from shard 2 to shard 3: 5461-5470",
        ]
        assert "71 of them were moved" in run("move", "5400-5470", "--to", "3")
        assert "0 of them were moved" in run("move", "5400-5470", "--to", "3")
        command = ["redis-cli", "--cluster", "check", f"127.0.0.1:{port}"]
        wait_until(
            lambda: subprocess.run(command, capture_output=True, check=False).returncode == 0, "the check"
        )
        assert up.stop() == 0
    with running(tmp_path / "data", port, *arguments) as up:
        up.line_with("Stop with Ctrl-C")
        expected = [[[0, 5399]], [[5471, 10921]], [[5400, 5470], [10922, 16383]]]
        wait_until(lambda: slots() == expected, "the map")
        client = up.client()
        assert [client.get(f"key{number}") for number in range(100)] == [b"%d" % each for each in range(100)]
