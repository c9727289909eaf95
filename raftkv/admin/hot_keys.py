"""Runs HOTKEYS on all nodes of all shards at once, and adds up their lists, for `raftkv hotkeys`."""

import asyncio
from collections import Counter
from dataclasses import dataclass, field
from typing import Any, Final

from raftkv.admin.cluster import ClusterClient
from raftkv.admin.connection import Address, AdminError, as_map
from raftkv.admin.shards.view import fetch_view
from raftkv.admin.status import fetch_group_status
from raftkv.engine.config.addresses import parse_address
from raftkv.server.monitoring.hot_keys import COUNT_MAX

#: Longer than the timeout of a status request, because the node with the hot key is often the slowest.
_REPLY_SECONDS_MAX: Final = 15.0


@dataclass(slots=True)
class Sample:
    """The costs of the hottest keys of each node, summed over the nodes."""

    cpu_us: Counter[bytes] = field(default_factory=Counter)
    net_bytes: Counter[bytes] = field(default_factory=Counter)
    #: The costs of all commands.
    total_cpu_us: int = 0
    total_net_bytes: int = 0
    nodes: list[Address] = field(default_factory=list)
    #: Why each of the other nodes is missing.
    failures: dict[Address, str] = field(default_factory=dict)

    def add(self, node: Address, fields: dict[bytes, Any]) -> None:
        """Add a node's reply to HOTKEYS GET."""
        self.cpu_us.update(as_map(fields[b"by-cpu-time-us"]))
        self.net_bytes.update(as_map(fields[b"by-net-bytes"]))
        self.total_cpu_us += fields[b"all-commands-all-slots-us"]
        self.total_net_bytes += fields[b"net-bytes-all-commands-all-slots"]
        self.nodes.append(node)


async def _all_nodes(cluster: ClusterClient) -> list[Address]:
    """Return the members of all shards. This needs no leader, because an overloaded shard may lack one."""
    own = await fetch_group_status(cluster)
    view = await fetch_view(cluster) if own.shard else None
    places = [parse_address(node.address, for_clients=True)[:2] for node in own.nodes]
    for shard in view.shards if view else ():
        places += shard.nodes if shard.number != own.shard else ()
    return [Address(host, port, cluster.tls) for host, port in places]


async def sample_hot_keys(cluster: ClusterClient, seconds: int) -> Sample:
    """Track all nodes for `seconds`. They stop by themselves, even if this process is killed.

    A node that fails, or that somebody else is tracking, is listed in `Sample.failures`.
    """
    nodes = await _all_nodes(cluster)
    sample = Sample()

    async def ask(node: Address, *words: str | int) -> Any:
        if node in sample.failures:
            return None
        try:
            return await cluster.on_node(node, "HOTKEYS", *words, seconds_max=_REPLY_SECONDS_MAX)
        except AdminError as failure:
            sample.failures[node] = str(failure)
            return None

    start = ("START", "METRICS", 2, "CPU", "NET", "COUNT", COUNT_MAX, "DURATION", seconds)
    await asyncio.gather(*(ask(node, *start) for node in nodes))
    if len(sample.failures) == len(nodes):
        return sample
    for elapsed in range(seconds):
        cluster.reporter.progress("sampling", elapsed, seconds, unit="seconds")
        await asyncio.sleep(1)
    cluster.reporter.progress("sampling", seconds, seconds, unit="seconds")
    await asyncio.gather(*(ask(node, "STOP") for node in nodes))
    for node, reply in zip(nodes, await asyncio.gather(*(ask(node, "GET") for node in nodes)), strict=True):
        fields = as_map(reply[0]) if reply else {}
        if b"by-cpu-time-us" in fields and b"by-net-bytes" in fields:
            sample.add(node, fields)
        else:
            sample.failures.setdefault(node, "it restarted, or another client reset HOTKEYS")
    return sample
