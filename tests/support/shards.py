"""A sharded cluster of real processes: one `Cluster` for each shard."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from raftkv.server.keyspace.slots import SLOT_COUNT
from tests.support.cluster import CHECKOUT, Cluster, NodeProcess
from tests.support.waiting import SECONDS_MAX, wait_until


class ShardedCluster:
    """Shards 1..N in subdirectories of one directory. They run from `start` to `close`."""

    def __init__(
        self,
        directory: Path,
        shards_count: int,
        *,
        node_count: int = 3,
        settings: Mapping[str, int | str] | None = None,
        first_node_count: int | None = None,
        further_settings: Mapping[str, int | str] | None = None,
        with_http: bool = False,
    ) -> None:
        """`node_count` is per shard. `settings` are for all nodes, `further_settings` not for shard 1."""
        first = Cluster(
            directory / "shard-1",
            node_count=first_node_count or node_count,
            settings=settings,
            with_http=with_http,
        )
        addresses = ",".join(f"{node.host.announced}:{node.port}@{node.peer_port}" for node in first.nodes)
        self.shards = [first]
        for number in range(2, shards_count + 1):
            own: dict[str, int | str] = {"shard": number, "first_shard": addresses}
            own |= {"standalone_port": 0, "sentinel_port": 0, **(settings or {}), **(further_settings or {})}
            shard_dir = directory / f"shard-{number}"
            self.shards.append(Cluster(shard_dir, node_count=node_count, settings=own, with_http=with_http))

    def __enter__(self) -> ShardedCluster:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def nodes(self) -> list[NodeProcess]:
        return [node for shard in self.shards for node in shard.nodes]

    def start(self) -> None:
        """Start all nodes, and wait until all shards are listed. Shard 1 then owns all slots."""
        for shard in self.shards:
            shard.start()
        self.shards[0].wait_until_whole()
        self.run("init", "--yes")
        states = ["ok"] * len(self.shards)
        wait_until(lambda: [row["state"] for row in self.listed()] == states, "all shards to register")

    def start_and_spread(self) -> None:
        """Start all nodes, and give each shard an equal range of slots."""
        self.start()
        count = len(self.shards)
        for place in range(1, count):
            slots = f"{SLOT_COUNT * place // count}-{SLOT_COUNT * (place + 1) // count - 1}"
            self.run("move", slots, "--to", str(place + 1))

    def run(self, *arguments: str) -> str:
        """Run `raftkv shard`, which must succeed, and return its output."""
        node = next(node for shard in self.shards for node in shard.awake())
        command = [sys.executable, "-m", "raftkv", "shard", *arguments]
        command += ["--node", f"{node.host.address}:{node.port}"]
        done = subprocess.run(
            command, capture_output=True, text=True, timeout=SECONDS_MAX, cwd=CHECKOUT, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def listed(self) -> list[dict[str, Any]]:
        """Return the rows of `raftkv shard list`."""
        rows: list[dict[str, Any]] = json.loads(self.run("list", "--json"))
        return rows

    def close(self) -> None:
        """Kill all processes."""
        for shard in self.shards:
            shard.close()
