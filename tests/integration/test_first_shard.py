"""A running cluster with data becomes the first shard, with real processes and real clients."""

from __future__ import annotations

import json
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from threading import Event
from typing import Any

import pytest
from redis import Redis, RedisCluster, ResponseError, Sentinel

from raftkv.server.core.keyspace.slots import slot_of
from tests.integration.http.client import fetch
from tests.support.cli import raftkv
from tests.support.shards import ShardedCluster
from tests.support.waiting import SECONDS_MAX, wait_until

_MANY = [f"element{number}" for number in range(20_000)]
#: By key: the request that makes it under the name `old`.
RENAMED: dict[str, list[str]] = {
    "string": ["SET", "old", "1", "EX", "100000"],
    "long": ["SETRANGE", "old", "0", "x" * 1_000_000],
    "hash": ["HSETEX", "old", "EX", "100000", "FIELDS", str(len(_MANY) // 2), *_MANY],
    "list": ["RPUSH", "old", *_MANY],
    "set": ["SADD", "old", *_MANY],
    "zset": ["ZADD", "old", *(word for each in _MANY for word in ("1", each))],
    "stream": ["XADD", "old", "1-1", "field", "x" * 10_000],
    "json": ["JSON.SET", "old", "$", '{"a":[1]}'],
    "queue": ["RPUSH", "old", *_MANY],
}


def test_a_cluster_with_data_becomes_shard_1_while_clients_write(tmp_path: Path) -> None:
    with ShardedCluster(tmp_path, 2) as sharded:
        first, second = sharded.shards
        leader = first.start_and_wait()
        init = partial(
            raftkv, "shard", "init", "--node", f"127.0.0.1:{first.followers()[0].port}", cwd=tmp_path
        )
        single = Redis(port=first.followers()[1].standalone_port)
        for key, request in RENAMED.items():
            single.execute_command(*request)
            single.rename("old", key)
        single.mset({f"key{number}": number for number in range(20_000)})
        dumps = {key: single.dump(key) for key in RENAMED if key != "queue"}
        sentinel = Sentinel([("127.0.0.1", node.sentinel_port) for node in first.nodes])
        clients: dict[str, Any] = {
            "cluster": RedisCluster("127.0.0.1", leader.port),
            "sentinel": sentinel.master_for("mymaster", db=1),
        }
        clients["sentinel"].rpush("old", *_MANY)
        clients["sentinel"].rename("old", "queue")

        explained = " ".join(init("--dry-run").stdout.split())
        assert "Database 0 (20,009 keys)" in explained
        assert "databases 1 to 15 (1 key)" in explained
        assert "selected by 1 connection of standalone or Sentinel clients (1 from 127.0.0.1)" in explained
        assert "`SWAPDB 0 2`" in explained
        refused = init()
        assert (refused.returncode, "use --yes" in refused.stderr) == (1, True)
        assert single.get("key1") == b"1"

        counts: Counter[str] = Counter()
        is_over = Event()

        def push(name: str) -> None:
            while not is_over.is_set():
                assert clients[name].rpush("queue", counts[name]) == len(_MANY) + counts[name] + 1
                counts[name] += 1

        with ThreadPoolExecutor() as pool:
            writers = [pool.submit(push, name) for name in clients]
            try:
                wait_until(lambda: len(counts) == 2, "both clients to write")
                done = init("--yes")
                assert done.returncode == 0, done.stderr
                assert json.loads(init("--json").stdout)["is_done"]
                second.start()
                wait_until(lambda: [row["state"] for row in sharded.listed()] == ["ok", "ok"], "shard 2")
                # The keys leave the slot of their first name behind, and then that follows them.
                sharded.run("move", ",".join(str(slot_of(key.encode())) for key in RENAMED), "--to", "2")
                sharded.run("move", str(slot_of(b"old")), "--to", "2")
                moved = counts.copy()
                wait_until(lambda: len(counts - moved) == 2 or any(each.done() for each in writers), "writes")
            finally:
                is_over.set()
            for writer in writers:
                writer.result(SECONDS_MAX)

        for name, client in clients.items():
            assert client.lrange("queue", 0, -1) == [
                str(each).encode() for each in (*_MANY, *range(counts[name]))
            ]
        assert {key: clients["cluster"].dump(key) for key in dumps} == dumps
        values = clients["cluster"].mget_nonatomic([f"key{number}" for number in range(20_000)])
        assert list(map(int, values)) == list(range(20_000))
        assert second.wait_for_leader().ask("EXISTS", "queue") == 1
        with pytest.raises(ResponseError, match=f"cluster port {first.followers()[1].port}$"):
            single.get("key1")
        for client in (single, *clients.values(), *sentinel.sentinels):
            client.close()
        for shard in sharded.shards:
            shard.wait_for_equal_digests()
        for node in first.nodes[0], second.nodes[0]:
            node.terminate()
            checked = raftkv("check", str(node.data_dir), cwd=tmp_path)
            assert checked.returncode == 0, checked.stdout + checked.stderr


# -- the HTTP API -----------------------------------------------------------------------------------


def test_http_follows_keys_and_databases_to_their_shards(tmp_path: Path) -> None:
    with ShardedCluster(tmp_path, 2, node_count=1, with_http=True) as sharded:
        one, two = (partial(fetch, node.http_port) for node in sharded.nodes)
        urls = [f"http://127.0.0.1:{node.http_port}" for node in sharded.nodes]
        sharded.shards[0].start_and_wait()
        wait_until(lambda: one("GET", "/readyz").status == 200, "the HTTP port")
        early, late = ({"Idempotency-Key": name} for name in ("early", "{late}"))
        assert one("POST", "/v1/commands", ["INCR", "t"], early).json == {"result": 1}
        sharded.run("init", "--yes")
        assert one("POST", "/v1/commands", ["INCR", "t"], early).status == 422
        assert one("POST", "/v1/commands", ["INCR", "t"], late).json == {"shard": 1, "result": 2}
        sharded.shards[1].start()
        wait_until(lambda: [row["state"] for row in sharded.listed()] == ["ok", "ok"], "shard 2")
        sharded.run("move", str(slot_of(b"t")), "--to", "2")
        wait_until(lambda: one("GET", "/v1/keys/t").status == 307, "shard 1 to learn of the end")

        requests: list[tuple[str, str, Any]] = [
            ("GET", "/v1/keys/%7Bt%7D%FF%2F", None),
            ("PUT", "/v1/keys/t?ttl=5", b"x" * 100_000),
            ("DELETE", "/v1/keys/t", None),
            ("POST", "/v1/commands", ["EVAL", "return 1", 1, "t"]),
        ]
        for method, path, body in requests:
            response = one(method, path, body)
            assert (response.status, response.headers["Location"]) == (307, urls[1] + path)
        assert two("POST", "/v1/commands", ["INCR", "t"], late).json == {"shard": 2, "result": 2}
        assert two("POST", "/v1/commands", ["FLUSHALL"], late).status == 400
        assert "CROSSSLOT" in two("POST", "/v1/commands", ["MGET", "t", "a"]).json["error"]
        assert two("POST", "/v1/commands", ["EVAL", "return {err='MOVED 1 a:1'}", 1, "t"]).status == 422
        listing = {"shard": 2, "cursor": "0", "other_shards": {"1": urls[0]}, "keys": ["t"]}
        assert two("GET", "/v1/keys?match=t").json == listing

        assert two("GET", "/v1/keys?db=3").headers["Location"] == urls[0] + "/v1/keys?db=3"
        assert one("PUT", "/v1/keys/t?db=3", b"three").status == 204
        assert one("GET", "/v1/keys?db=3").json == {"shard": 1, "cursor": "0", "keys": ["t"]}
