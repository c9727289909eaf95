"""What `raftkv status`, `shard list`, `check` and the log say about shards of real processes."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from tests.integration.http.client import fetch
from tests.support.cli import raftkv
from tests.support.cluster import Cluster, NodeProcess
from tests.support.ports import free_ports
from tests.support.shards import ShardedCluster
from tests.support.waiting import wait_until


def status(node: NodeProcess, cwd: Path, *options: str) -> tuple[int, str]:
    done = raftkv("status", "--port", str(node.port), *options, cwd=cwd)
    assert done.stderr == ""
    return done.returncode, done.stdout


def test_status_shows_a_shard_without_a_leader_and_one_without_nodes(tmp_path: Path) -> None:
    with ShardedCluster(tmp_path, 2, node_count=2, with_http=True) as cluster:
        cluster.start_and_spread()
        cluster.wait_until_whole()
        first, second = cluster.shards
        leader = second.wait_for_leader()
        assert leader.ask("SET", "a", 1) == b"OK"
        code, text = status(first.nodes[0], tmp_path)
        lines = [" ".join(line.split()) for line in text.splitlines()]
        assert (code, lines[0]) == (0, "serves: 2 of 2 shards are up")
        assert f"2 ok 127.0.0.1:{leader.port} 2 of 2 0 1 0.0 MB 8192 8192-16383" in lines
        assert "shard 1 serves: 2 of 2 voters answer" in lines
        assert cluster.run("list") in text
        members = raftkv("member", "list", "--node", f"127.0.0.1:{leader.port}", cwd=tmp_path)
        assert members.stdout.startswith("in shard 2:\nnode ")

        def second_row(node: NodeProcess) -> Any:
            code, text = status(node, tmp_path, "--json")
            found = json.loads(text)
            assert (code, found["is_serving"]) in ((0, True), (3, False))
            assert found["is_serving"] == found["verdict"].startswith("serves")
            return found["shards"][1]

        leader.terminate()
        (survivor,) = second.awake()
        state = f"is down: 1 of 2 voters answers; node {leader.node_id} does not answer"
        wait_until(lambda: second_row(first.nodes[0])["state"] == state, "the end of its leadership")
        wait_until(lambda: second_row(survivor)["state"] == state, "the same state at the survivor")

        def is_like_api() -> bool:
            printed = json.loads(status(first.nodes[0], tmp_path, "--json")[1])
            served = fetch(first.nodes[0].http_port, "GET", "/v1/status").json
            return bool(printed | {"nodes": None} == served | {"nodes": None})

        wait_until(is_like_api, "the same status over HTTP")
        survivor.kill()
        assert isinstance(first.wait_for_leader().ask("RAFT", "SHARD", "MOVE", 2, 0, 9), int)
        wait_until(lambda: "nodes answers; " in status(first.nodes[0], tmp_path)[1], "shard 1 to notice")
        code, text = status(first.nodes[0], tmp_path)
        assert (code, text.splitlines()[0]) == (3, "does not serve in shard 2: 1 of 2 shards is up")
        assert "\nshard 2 is down: none of its nodes answers; " in text
        assert "\nshard 1 sends the slots 0-9 to shard 2: " in text

        checked = raftkv("check", str(leader.data_dir), cwd=tmp_path)
        assert "it belongs to shard 2, and serves the slots 8192-16383" in checked.stdout
        assert f" shard 2 node {leader.node_id} " in leader.log_text()
        wait_until(lambda: " shard 1 node " in "".join(each.log_text() for each in first.nodes), "a line")


def test_status_says_that_shard_1_waits_for_init(tmp_path: Path) -> None:
    settings = {"shard": 1, "standalone_port": 0, "sentinel_port": 0}
    with Cluster(tmp_path, node_count=1, settings=settings) as cluster:
        code, text = status(cluster.start_and_wait(), tmp_path)
        verdict = (
            "does not serve: shard 1 has no slot table yet; run `raftkv shard init` if the cluster is new,"
            " or `raftkv shard repair` if this replaces a lost shard 1"
        )
        assert (code, text.splitlines()[0]) == (3, verdict)


def test_status_says_that_a_new_shard_is_not_listed(tmp_path: Path) -> None:
    port, peer_port = free_ports(2)
    settings: dict[str, int | str] = {"shard": 2, "first_shard": f"127.0.0.1:{port}@{peer_port}"}
    with Cluster(
        tmp_path, node_count=1, settings={**settings, "standalone_port": 0, "sentinel_port": 0}
    ) as cluster:
        cluster.start()
        node = cluster.nodes[0]
        wait_until(lambda: "[shard_unregistered]" in node.log_text(), "the warning")
        code, text = status(node, tmp_path)
        verdict = "does not serve: shard 2 is not in the list of shards; read its leader's log"
        assert (code, text.splitlines()[0]) == (3, verdict)
