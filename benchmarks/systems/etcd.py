"""etcd: three members with default settings, except for the maximum size of the database, which is 8 GB.

SET is a Put, MSET a transaction of Puts, and GET a linearizable Range. There is no counterpart of INCR. etcd
keeps old values of keys, which are compacted before each run.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks import grpc_frames, h2load
from benchmarks.durability import NotDurable
from benchmarks.systems.etcd_gateway import Gateway, GatewayError, Status
from benchmarks.systems.server_process import RelayProcess, ServerProcess, ServerProcesses
from benchmarks.systems.system import Environment, Member, key_name
from benchmarks.workload import MSET_KEYS, At, Disturbed, LoadFailed, Outcome, Unsupported, Workload
from tests.support.ports import free_ports
from tests.support.waiting import wait_until
from tests.support.wire import NoAnswer

_UNSAFE = ("unsafe-no-fsync", "ETCD_UNSAFE_NO_FSYNC")
_QUOTA_BYTES = 8 << 30
_NODE_COUNT = 3
#: Maximum operations of a transaction (the default limit), and parallel transactions while keys are loaded.
_LOADED_AT_ONCE = 128
_LOADERS = 16
#: Maximum seconds of an attempt to write. A member without a leader holds a write for 7 s, longer than the
#: election, and then refuses it. A new attempt succeeds earlier.
_TRY_SECONDS = 0.2
#: Maximum seconds until a running member replies.
_ANSWER_SECONDS = 3.0


class EtcdMember(ServerProcess):
    """A member."""

    port = 0

    def writer(self) -> Callable[[], bool]:
        gateway = Gateway(self.port, seconds_max=_TRY_SECONDS)

        def write() -> bool:
            try:
                gateway.put("alone", "1")
            except GatewayError:
                return False
            return True

        return write

    def serves(self, key: str, value: str) -> bool:
        gateway = Gateway(self.port, seconds_max=_ANSWER_SECONDS)
        try:
            return gateway.get(key) == value
        except GatewayError:
            return False
        finally:
            gateway.close()

    def status(self) -> Status | None:
        """Return the member's status, or None if it is down."""
        gateway = Gateway(self.port, seconds_max=_ANSWER_SECONDS)
        try:
            return gateway.status()
        except GatewayError:
            return None
        finally:
            gateway.close()


class Etcd(ServerProcesses):
    """Two members sync each write before it is acknowledged."""

    takes_over = True

    def __init__(self, directory: Path, environment: Environment) -> None:
        super().__init__()
        self.name = "etcd"
        self._compacted = 0
        ports = free_ports(3 * _NODE_COUNT)
        clients = ports[:_NODE_COUNT]
        bound = ports[_NODE_COUNT : 2 * _NODE_COUNT]
        announced = bound
        if environment.link_ms is not None:
            announced = ports[2 * _NODE_COUNT :]
            ways = dict(zip(announced, bound, strict=True))
            self._processes.append(RelayProcess(ways, delay_ms=environment.link_ms, directory=directory))
        everyone = ",".join(f"node{place}={_url(port)}" for place, port in enumerate(announced))
        self._members: list[EtcdMember] = []
        for place, port in enumerate(clients):
            own = directory / f"node{place}"
            own.mkdir(parents=True)
            options = {
                "name": own.name,
                "data-dir": own / "data",
                "listen-client-urls": _url(port),
                "advertise-client-urls": _url(port),
                "listen-peer-urls": _url(bound[place]),
                "initial-advertise-peer-urls": _url(announced[place]),
                "initial-cluster": everyone,
                "quota-backend-bytes": _QUOTA_BYTES,
                "logger": "zap",
                "log-level": "warn",
            }
            command = ["etcd", *(f"--{name}={value}" for name, value in options.items())]
            member = EtcdMember(command, log=own / "etcd.log", environment=environment.variables)
            member.port = port
            self._members.append(member)
        self._processes += self._members

    def prove_durable(self) -> str:
        for member in self._members:
            for source in ("cmdline", "environ"):
                text = Path(f"/proc/{member.pid}/{source}").read_bytes().decode(errors="replace")
                if any(word in text for word in _UNSAFE):
                    raise NotDurable(f"{self.name} at port {member.port} was started with {_UNSAFE[0]}")
        return "started without --unsafe-no-fsync"

    def members(self) -> dict[str, Member]:
        leader = self._leader()
        first, second = (member for member in self._members if member is not leader)
        return {"leader": leader, "follower 1": first, "follower 2": second}

    def check(self, workload: Workload) -> None:
        if workload.command not in ("set", "get", "mset"):
            raise Unsupported(f"has no {workload.command.upper()}")
        if workload.keys > 1:
            raise Unsupported("h2load repeats one request, so it uses only one key")
        if workload.at is At.LEADER_STANDALONE:
            raise Unsupported("has only one kind of port")

    def prepare(self, workload: Workload) -> None:
        gateway = Gateway(self._leader().port)
        revision = gateway.status().revision
        if revision > self._compacted + 1:
            gateway.compact(revision - 1)
            self._compacted = revision - 1
        if workload.command == "get":
            gateway.put(key_name(0), "x" * workload.value_bytes)
        gateway.close()

    def run(self, workload: Workload, *, requests: int) -> Outcome:
        """Run h2load, then check that all requests were done. h2load counts errors of gRPC as successes."""
        leader = self._leader()
        at = leader
        if workload.at is At.FOLLOWER_STANDALONE:
            at = next(member for member in self._members if member is not leader)
        path, body = _request(workload)
        before = _status_of(leader).revision
        outcome = h2load.run(
            f"{_url(at.port)}{path}",
            body,
            requests=requests,
            connections=workload.connections,
            pipeline=workload.pipeline,
        )
        if self._leader() is not leader:
            raise Disturbed("the leader of etcd changed during a run")
        done = _status_of(leader).revision - before
        wanted = 0 if workload.command == "get" else requests
        if done != wanted:
            raise LoadFailed(f"etcd did {done} of {wanted} writes of {workload}")
        stored = Gateway(at.port).get(key_name(0)) or ""
        if len(stored) != workload.value_bytes:
            raise LoadFailed(f"etcd has {len(stored)} bytes after {workload}")
        return outcome

    def client_ports(self) -> list[int]:
        """Return the ports for clients, in any order."""
        return [member.port for member in self._members]

    def load_keys(self, count: int, value: str) -> None:
        port = self._leader().port

        def load(first: int) -> None:
            gateway = Gateway(port)
            for begin in range(first, count, _LOADERS * _LOADED_AT_ONCE):
                end = min(begin + _LOADED_AT_ONCE, count)
                gateway.put_all([key_name(number) for number in range(begin, end)], value)
            gateway.close()

        with ThreadPoolExecutor(_LOADERS) as loaders:
            list(loaders.map(load, range(0, _LOADERS * _LOADED_AT_ONCE, _LOADED_AT_ONCE)))

    def wait_until_whole(self) -> None:
        def all_follow_one() -> bool:
            found = [member.status() for member in self._members]
            leaders = {status.leader_id if status else "" for status in found}
            return len(leaders) == 1 and not leaders & {"", "0"}

        wait_until(all_follow_one, "etcd's members follow one leader")
        wait_until(self._leader().writer(), "etcd acknowledges a write")

    def _leader(self) -> EtcdMember:
        def found() -> EtcdMember | None:
            for member in self._members:
                status = member.status()
                if status and status.leader_id == status.member_id:
                    return member
            return None

        leader = wait_until(found, "etcd has a leader")
        assert leader is not None, "a true value is not None"
        return leader


def _status_of(member: EtcdMember) -> Status:
    status = member.status()
    if status is None:
        raise NoAnswer(f"etcd at port {member.port} does not report its status")
    return status


def _request(workload: Workload) -> tuple[str, bytes]:
    """Return the path and the body of the load's requests. It uses the first keys that can be loaded."""
    value = b"x" * workload.value_bytes
    if workload.command == "get":
        return grpc_frames.RANGE, grpc_frames.range_request(key_name(0).encode())
    if workload.command == "mset":
        pairs = [(key_name(number).encode(), value) for number in range(MSET_KEYS)]
        return grpc_frames.TXN, grpc_frames.txn_request(pairs)
    return grpc_frames.PUT, grpc_frames.put_request(key_name(0).encode(), value)


def _url(port: int) -> str:
    return f"http://127.0.0.1:{port}"
