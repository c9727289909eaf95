"""Redis: a master that syncs every write before it replies, and two asynchronous replicas that sync as well.

This is a weaker promise than raftkv's: an acknowledged write may be only on the disk of the master.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from benchmarks import redis_benchmark
from benchmarks.durability import NotDurable
from benchmarks.systems import resp
from benchmarks.systems.server_process import RelayProcess, ServerProcess, ServerProcesses
from benchmarks.systems.system import Environment, Member
from benchmarks.workload import At, Outcome, Unsupported, Workload
from tests.support.ports import free_ports
from tests.support.waiting import wait_until
from tests.support.wire import NoAnswer, ask

_DURABLE = {"appendonly": "yes", "appendfsync": "always"}


class RedisMember(ServerProcess):
    """A redis-server."""

    port = 0

    def writer(self) -> Callable[[], bool]:
        return resp.writer(self.port)

    def serves(self, key: str, value: str) -> bool:
        return resp.serves(self.port, key, value)


class Redis(ServerProcesses):
    """There is no automatic failover, which needs Redis Sentinel or Redis Cluster."""

    takes_over = False

    def __init__(self, directory: Path, environment: Environment, *, appendfsync: str = "always") -> None:
        super().__init__()
        self.name = "Redis"
        self._servers: list[RedisMember] = []
        master, *replicas = free_ports(3)
        source = master
        if environment.link_ms is not None:
            (source,) = free_ports(1)
            ways = {source: master}
            self._processes.append(RelayProcess(ways, delay_ms=environment.link_ms, directory=directory))
        for port in (master, *replicas):
            own = directory / str(port)
            own.mkdir(parents=True)
            options = ["--port", port, "--dir", own, "--save", "", "--bind", "127.0.0.1"]
            options += ["--appendonly", "yes", "--appendfsync", appendfsync]
            # By default, the first synchronization waits 5 s for further replicas.
            options += ["--repl-diskless-sync-delay", "0"]
            if port != master:
                options += ["--replicaof", f"127.0.0.1 {source}"]
            command = ["redis-server", *map(str, options)]
            server = RedisMember(command, log=own / "redis.log", environment=environment.variables)
            server.port = port
            self._servers.append(server)
        self._processes += self._servers

    def prove_durable(self) -> str:
        for server in self._servers:
            for name, wanted in _DURABLE.items():
                _, found = ask(server.port, "CONFIG", "GET", name)
                if found.decode() != wanted:
                    raise NotDurable(f"{self.name} at port {server.port} has {name} {found.decode()}")
        return ", ".join(f"{name} {value}" for name, value in _DURABLE.items())

    def members(self) -> dict[str, Member]:
        return dict(zip(("master", "replica 1", "replica 2"), self._servers, strict=True))

    def check(self, workload: Workload) -> None:
        if workload.at is At.FOLLOWER_STANDALONE and workload.command != "get":
            raise Unsupported("a replica takes no writes")

    def prepare(self, workload: Workload) -> None:
        resp.prepare(self._servers[0].port, workload)

    def run(self, workload: Workload, *, requests: int) -> Outcome:
        at_follower = workload.at is At.FOLLOWER_STANDALONE
        return redis_benchmark.run(self._servers[int(at_follower)].port, workload, requests=requests)

    def load_keys(self, count: int, value: str) -> None:
        resp.load_keys(self._servers[0].port, count, value)

    def wait_until_whole(self) -> None:
        def both_follow() -> bool:
            try:
                reply = ask(self._servers[0].port, "INFO", "replication")
            except NoAnswer:
                return False
            return isinstance(reply, bytes) and reply.count(b"state=online") == 2

        wait_until(both_follow, "Redis serves with two replicas")
