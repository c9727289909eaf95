"""Runs raftkv or Redis on three hosts that can be killed or partitioned, each with a Sentinel."""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.compat.apps.application import SENTINEL_NAME
from tests.robustness.consistency.relay import ThreadedRelay
from tests.robustness.consistency.ways import Way, both_ways
from tests.support.cluster import Cluster, NodeProcess
from tests.support.ports import free_ports
from tests.support.waiting import wait_until
from tests.support.wire import LOOPBACK, NoAnswer, ask

HOSTS = (1, 2, 3)
#: The default is 30 s. This is about as long as raftkv waits before an election.
DOWN_AFTER_MS = 1000
#: After a split vote, Sentinels wait twice this long. The default is 3 minutes.
FAILOVER_TIMEOUT_MS = 5000
#: The id of a Redis Sentinel at the relay is that of its host plus this.
_SENTINEL = 10
_REDIS_IDS = (*HOSTS, *(host + _SENTINEL for host in HOSTS))


class _Network(ThreadedRelay):
    """The network between the hosts."""

    def isolate(self, host: int) -> None:
        """Drop the packets between this host and the others. Clients still reach it."""
        ways = [way for other in HOSTS if other != host for way in both_ways(host, other)]
        self._loop.call_soon_threadsafe(lambda: self.cut(ways, notifies_sender=False))

    def restore(self) -> None:
        """Deliver all packets again."""
        self._loop.call_soon_threadsafe(self.heal)


@dataclass(slots=True)
class Servers:
    """The client ports of each host, and the network between the hosts."""

    ports: dict[int, int]
    sentinel_ports: dict[int, int]
    network: _Network

    def master(self, asked: Iterable[int] = HOSTS) -> int:
        """Wait until the Sentinels on these hosts agree that one of them is the master, and return it."""

        def agreed() -> int | None:
            named = set()
            for host in asked:
                reply = ask(self.sentinel_ports[host], "SENTINEL", "get-master-addr-by-name", SENTINEL_NAME)
                named.add(int(reply[1]) if isinstance(reply, list) else None)
            return next((host for host in asked if named == {self.ports[host]}), None)

        return wait_until(agreed, "the Sentinels name one master")

    def kill(self, host: int) -> None:
        """Send SIGKILL to the server and the Sentinel of a host."""
        raise NotImplementedError


@dataclass(slots=True)
class RaftkvServers(Servers):
    cluster: Cluster

    def kill(self, host: int) -> None:
        self.cluster.node(host).kill()


def make_leader(cluster: Cluster, node: NodeProcess) -> None:
    """Transfer leadership to this node, which can take several attempts on a busy machine."""

    def is_leader() -> bool:
        if cluster.leader() is node:
            return True
        node.ask("CLUSTER", "FAILOVER")
        return False

    cluster.wait_for(is_leader, f"node {node.node_id} is the leader")


@contextlib.contextmanager
def running_raftkv(directory: Path) -> Iterator[RaftkvServers]:
    """Run three nodes with default settings."""
    with _Network() as network, Cluster(directory, peer_relays=network.run(network.open(HOSTS))) as cluster:
        network.targets.update({node.node_id: node.peer_port for node in cluster.nodes})
        cluster.start_and_wait()
        ports = {node.node_id: node.standalone_port for node in cluster.nodes}
        sentinel_ports = {node.node_id: node.sentinel_port for node in cluster.nodes}
        yield RaftkvServers(ports, sentinel_ports, network, cluster)


class _RedisNetwork(_Network):
    """Redis has one port for peers and clients, so all use the relay. Host N dials from 127.0.1.N."""

    def refuse(self, server_id: int) -> None:
        """Refuse connections to a server that was killed."""
        self._loop.call_soon_threadsafe(self._servers[_REDIS_IDS.index(server_id)].close)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, to: int) -> None:
        network, _, sender = writer.get_extra_info("peername")[0].rpartition(".")
        way = Way(int(sender) if network == "127.0.1" else 0, to % _SENTINEL)
        other_reader, other_writer = await asyncio.open_connection(LOOPBACK, self.targets[to])
        pumps = [self._pump(reader, other_writer, way), self._pump(other_reader, writer, way)]
        tasks = [asyncio.create_task(pump) for pump in pumps]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            other_writer.transport.abort()
            for task in tasks:
                task.cancel()


@dataclass(slots=True)
class RedisServers(Servers):
    network: _RedisNetwork
    #: By id at the relay.
    processes: dict[int, subprocess.Popen[bytes]]

    def kill(self, host: int) -> None:
        for server_id in (host, host + _SENTINEL):
            self.processes[server_id].kill()
            self.network.refuse(server_id)


@contextlib.contextmanager
def running_redis(directory: Path) -> Iterator[RedisServers]:
    """Run a master, two replicas and three Sentinels, with default settings except for two timeouts."""
    with _RedisNetwork() as network, contextlib.ExitStack() as stack:
        network.targets.update(zip(_REDIS_IDS, free_ports(len(_REDIS_IDS)), strict=True))
        announced = dict(zip(_REDIS_IDS, network.run(network.open(_REDIS_IDS)), strict=True))
        processes = {}

        def start(server_id: int, lines: list[str], *options: str) -> None:
            home = directory / f"redis-{server_id}"
            home.mkdir(parents=True)
            own = [f"port {network.targets[server_id]}", f"bind-source-addr 127.0.1.{server_id % _SENTINEL}"]
            (home / "redis.conf").write_text("\n".join([*own, f"bind {LOOPBACK}", "logfile log", *lines]))
            command = ["redis-server", "./redis.conf", *options]
            processes[server_id] = stack.enter_context(subprocess.Popen(command, cwd=home))
            stack.callback(processes[server_id].kill)

        def reports(server_id: int, text: bytes) -> int:
            try:
                return ask(network.targets[server_id], "INFO").count(text)
            except NoAnswer:
                return 0  # it is still starting

        master = f"{LOOPBACK} {announced[1]}"
        for host in HOSTS:
            lines = [f"replica-announce-ip {LOOPBACK}", f"replica-announce-port {announced[host]}"]
            start(host, lines if host == 1 else [*lines, f"replicaof {master}"])
        wait_until(lambda: reports(1, b"state=online") == 2, "two replicas")
        for host in HOSTS:
            lines = [
                f"sentinel monitor {SENTINEL_NAME} {master} 2",
                f"sentinel down-after-milliseconds {SENTINEL_NAME} {DOWN_AFTER_MS}",
                f"sentinel failover-timeout {SENTINEL_NAME} {FAILOVER_TIMEOUT_MS}",
                f"sentinel announce-ip {LOOPBACK}",
                f"sentinel announce-port {announced[host + _SENTINEL]}",
            ]
            start(host + _SENTINEL, lines, "--sentinel")
        wait_until(
            lambda: all(reports(host + _SENTINEL, b"slaves=2,sentinels=3") for host in HOSTS),
            "the Sentinels know all servers and each other",
        )
        ports = {host: announced[host] for host in HOSTS}
        sentinel_ports = {host: announced[host + _SENTINEL] for host in HOSTS}
        yield RedisServers(ports, sentinel_ports, network, processes)
