"""raftkv: three nodes with default settings, from this checkout or another one."""

from __future__ import annotations

import signal
from collections.abc import Callable
from pathlib import Path

from benchmarks import redis_benchmark
from benchmarks.durability import NotDurable
from benchmarks.systems import resp
from benchmarks.systems.server_process import RelayProcess
from benchmarks.systems.system import Environment, Member
from benchmarks.workload import At, Disturbed, LoadFailed, Outcome, Unsupported, Workload
from raftkv.server.config.tuning import TUNING
from tests.support.cluster import Cluster, NodeProcess
from tests.support.ports import free_ports
from tests.support.wire import NoAnswer, Wire, ask

#: The names of settings that could turn off syncs. raftkv shows these two for compatibility with Redis tools.
_SYNC_SETTINGS = {b"appendonly": b"yes", b"appendfsync": b"always"}
_NODE_COUNT = 3
_USER = "benchmark"


class RaftkvMember:
    """A node."""

    def __init__(self, node: NodeProcess) -> None:
        self._node = node

    @property
    def pid(self) -> int:
        return self._node.pid

    def kill(self) -> None:
        self._node.send_kill()

    def start(self) -> None:
        self._node.wait_for_end()
        self._node.start()

    def writer(self) -> Callable[[], bool]:
        return resp.writer(self._node.port)

    def serves(self, key: str, value: str) -> bool:
        return resp.serves(self._node.standalone_port, key, value)


class Raftkv:
    """Two nodes sync each write before it is acknowledged."""

    takes_over = True

    def __init__(
        self, name: str, directory: Path, checkout: Path, environment: Environment, rights: str = ""
    ) -> None:
        """`checkout` is the version of raftkv to run. `rights` are ACL rules for the user of the loads."""
        self.name = name
        self._rights = rights
        self._relay = None
        relays = free_ports(_NODE_COUNT) if environment.link_ms is not None else []
        self.cluster = Cluster(directory, checkout=checkout, peer_relays=relays)
        for node in self.cluster.nodes:
            node.environment.update(environment.variables)
            node.may_be_forked = False  # nodes are started as users start them
        if environment.link_ms is not None:
            targets = [node.peer_port for node in self.cluster.nodes]
            self._relay = RelayProcess(
                dict(zip(relays, targets, strict=True)), delay_ms=environment.link_ms, directory=directory
            )

    def start(self) -> None:
        if self._relay:
            self._relay.start()
        self.cluster.start_and_wait()

    def prove_durable(self) -> str:
        for node in self.cluster.nodes:
            with Wire(node.port) as wire:
                reply = wire.call("CONFIG", "GET", "*")
            settings = dict(zip(reply[::2], reply[1::2], strict=True))
            about = {
                name: text
                for name, text in settings.items()
                if name in _SYNC_SETTINGS or (b"sync" in name and name.decode() not in TUNING)
            }
            if about != _SYNC_SETTINGS:
                raise NotDurable(f"{self.name}, node {node.node_id}: unexpected settings: {about}")
        return "no setting turns syncs off"

    def members(self) -> dict[str, Member]:
        leader = self.cluster.wait_for_leader()
        first, second = (node for node in self.cluster.nodes if node is not leader)
        parts = {"leader": leader, "follower 1": first, "follower 2": second}
        return {part: RaftkvMember(node) for part, node in parts.items()}

    def check(self, workload: Workload) -> None:
        if workload.at is not At.LEADER and not self.cluster.nodes[0].standalone_port:
            raise Unsupported("has no port for clients without cluster support")

    def prepare(self, workload: Workload) -> None:
        port = self.cluster.wait_for_leader().port
        resp.prepare(port, workload)
        if (
            self._rights
            and (reply := ask(port, "ACL", "SETUSER", _USER, "on", "nopass", *self._rights.split())) != b"OK"
        ):
            raise LoadFailed(f"ACL SETUSER: {reply}")

    def run(self, workload: Workload, *, requests: int) -> Outcome:
        port = self._port(workload.at)
        outcome = redis_benchmark.run(port, workload, requests=requests, user=_USER if self._rights else "")
        if self._port(workload.at) != port:
            raise Disturbed(f"{self.name} changed its leader during a run")
        return outcome

    def load_keys(self, count: int, value: str) -> None:
        resp.load_keys(self.cluster.wait_for_leader().port, count, value)

    def wait_until_whole(self) -> None:
        self.cluster.wait_until_whole()

    def rest(self) -> None:
        for node in self.cluster.nodes:
            node.signal(signal.SIGSTOP)
        if self._relay:
            self._relay.signal(signal.SIGSTOP)

    def wake(self) -> None:
        if self._relay:
            self._relay.signal(signal.SIGCONT)
        for node in self.cluster.nodes:
            node.signal(signal.SIGCONT)
        # After a pause, the nodes may have an old view of the leader. A write now needs a majority.
        self.cluster.wait_for(self._is_write_acknowledged, "a write is acknowledged")
        self.cluster.wait_until_whole()

    def close(self) -> None:
        self.cluster.close()
        if self._relay:
            self._relay.close()

    def _port(self, at: At) -> int:
        leader = self.cluster.wait_for_leader()
        if at is At.LEADER:
            return leader.port
        if at is At.LEADER_STANDALONE:
            return leader.standalone_port
        return next(node.standalone_port for node in self.cluster.nodes if node is not leader)

    def _is_write_acknowledged(self) -> bool:
        try:
            return bool(ask(self.cluster.wait_for_leader().port, "SET", "awake", "1") == b"OK")
        except NoAnswer:
            return False
