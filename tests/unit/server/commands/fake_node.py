"""A NodeView that returns the values which a test sets, and records the calls."""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator, Iterable
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

from raftkv.engine.status import (
    HealthStatus,
    MemberStatus,
    NodeStatus,
    Operation,
    Outcome,
    SaveStatus,
    Succeeded,
)
from raftkv.raft.membership import initial_membership
from raftkv.raft.types import FOLLOWER, LEADER, RaftStatus
from raftkv.server.acl.users import Users
from raftkv.server.command_table import CommandTable, Sliced, Suspended
from raftkv.server.config.runtime import ServerSettings
from raftkv.server.config.settings import ServerConfig
from raftkv.server.keyspace.keyspace import Keyspace
from raftkv.server.keyspace.layout import STRING, KeyCount
from raftkv.server.keyspace.watch import KeyListeners
from raftkv.server.resp.replies import CommandError, Reply
from raftkv.server.server import build_table
from raftkv.server.session.session import ConfigNotWritten, ConnectionState, NodeView, Session
from raftkv.server.session.subscriptions import Subscriptions
from raftkv.server.session.tracking import TrackedKeys
from raftkv.server.stats import LatencyMonitor, Monitors, SlowLog
from raftkv.server.status import ClientBuffers, Counters, ProcessStatus

CLUSTER_ID = bytes(range(16))
NOW_US = 1_700_000_000_123_456
TABLE = build_table()


def member(node_id: int, *, match_index: int = 0) -> MemberStatus:
    """Return a member. Node 1 has port 7001, and so on."""
    return MemberStatus(
        node_id, "127.0.0.1", 7000 + node_id, 17000 + node_id, is_reachable=True, match_index=match_index
    )


def node_status(node_id: int = 1, *, leader_id: int = 1) -> NodeStatus:
    """Return the status of three nodes in term 4, with 90 of 100 entries committed and applied."""
    is_leader = node_id == leader_id
    return NodeStatus(
        cluster_id=CLUSTER_ID,
        node_id=node_id,
        members=[
            member(other, match_index=80 + other if is_leader and other != node_id else 0)
            for other in (1, 2, 3)
        ],
        raft=RaftStatus(
            node_id=node_id,
            role=LEADER if is_leader else FOLLOWER,
            current_term=4,
            leader_id=leader_id,
            commit_index=90,
            last_applied=90,
            first_index=1,
            last_index=100,
            persisted_index=95,
            peers=[],
        ),
        last_leader_id=leader_id or 1,
        started_ms=NOW_US // 1000 - 90_000_000,
        membership=initial_membership((1, 2, 3)),
    )


def process_status() -> ProcessStatus:
    """Return the status of a process that started a day and an hour ago."""
    return ProcessStatus(
        pid=4242,
        run_id="ab" * 20,
        uptime_s=90000,
        memory_bytes=3 << 20,
        memory_peak_bytes=4 << 20,
        memory_startup_bytes=1 << 20,
        memory_total_bytes=8 << 30,
        cpu_user_s=1.5,
        cpu_system_s=0.25,
        log_bytes=1000,
        state_bytes=2000,
        state_durable_index=50,
        os_name="Linux",
        config_file="/etc/node1.toml",
        cache_bytes=1 << 20,
    )


def counters() -> Counters:
    """Return counters that are not zero."""
    return Counters(
        connections_received=7,
        calls=Counter({b"get": 40, b"client|list": 2}),
        failed_calls=Counter({b"get": 3}),
        rejected_calls=Counter({b"set": 1}),
        keyspace_hits=30,
        keyspace_misses=10,
        errors={"ERR": 2, "MOVED": 1},
    )


def monitors() -> Monitors:
    """Return the monitors of a new node, with latency monitoring turned on."""
    return Monitors(SlowLog(count_max=128), LatencyMonitor(threshold_ms=10))


@dataclass
class FakeAdministration:
    """Records changes of the cluster. Every change is in progress until `outcome` is set."""

    #: The calls: a word and its arguments.
    asked: list[tuple[object, ...]] = field(default_factory=list)
    outcome: Outcome | None = None


@dataclass
class FakeSaves:
    """Counts the flushes."""

    now: SaveStatus
    begun_count: int = 0
    done_count: int = 0


@dataclass
class FakeNode:
    """Implements NodeView."""

    look: NodeStatus = field(default_factory=node_status)
    process_look: ProcessStatus = field(default_factory=process_status)
    counted: Counters = field(default_factory=counters)
    #: Used instead of `keys_by_slot`.
    real_keyspace: Keyspace | None = None
    saves: FakeSaves = field(default_factory=lambda: FakeSaves(SaveStatus(last_time_s=1_700_000_000)))
    health: HealthStatus = field(default_factory=HealthStatus)
    keys_by_slot: dict[int, list[bytes]] = field(default_factory=dict)
    first_index: int = 41
    tracked: TrackedKeys = field(
        default_factory=lambda: TrackedKeys(KeyListeners(48 << 20), lambda *_: None, bytes_max=64 << 20)
    )
    users: Users = field(default_factory=Users)
    has_caught_up: bool = True
    reports_loading: bool = False
    pubsub: Any = field(default_factory=lambda: SimpleNamespace(subscriptions=Subscriptions(128 << 20)))
    shards: Any = field(default_factory=lambda: SimpleNamespace(number=0, is_restored=False))
    monitors: Monitors = field(default_factory=monitors)
    settings: ServerSettings = field(default_factory=lambda: ServerSettings(ServerConfig()))
    commands: CommandTable = TABLE
    open_sessions: list[Session] = field(default_factory=list)
    replicas: int = 2
    leadership_requests: int = 0
    replicas_asked_at: list[int] = field(default_factory=list)
    is_stopping: bool = False
    resets: int = 0
    rewrites: int = 0
    is_damaged: bool = False
    #: Actions on other clients: the action, and the client's id.
    control: list[tuple[str, int]] = field(default_factory=list)
    #: Reason why CONFIG REWRITE fails.
    rewrite_refusal: str = ""
    admin: FakeAdministration = field(default_factory=lambda: FakeAdministration())

    @property
    def engine(self) -> Any:
        """The engine, as far as handlers use it. This object records the calls."""
        changes = ("add_member", "remove_member", "promote_member", "transfer_leadership", "reset_clock")
        return SimpleNamespace(
            **{name: getattr(self, name) for name in (*changes, "replicas_at", "flush", "compact")},
            group=SimpleNamespace(campaign=self.campaign, request_leadership=self.request_leadership),
            compactor=SimpleNamespace(first_index=self.first_index),
            health=SimpleNamespace(status=lambda: self.health),
            flushes=SimpleNamespace(status=lambda: self.saves.now),
        )

    @property
    def keyspace(self) -> Any:
        keys = sum(map(len, self.keys_by_slot.values()))
        return self.real_keyspace or SimpleNamespace(
            rows={},
            ownership=None,
            counts_by_db=lambda: {0: KeyCount(keys, expiring=1 if keys else 0, size_bytes=2 << 20)},
            scans=lambda: SimpleNamespace(
                keys_in_slots=lambda slots: iter(
                    [(key, STRING, 0) for slot in slots for key in self.keys_by_slot.get(slot, [])]
                )
            ),
        )

    def digest(self) -> Sliced:
        return _sliced([b"d1635", 90])

    def add_member(self, host: str, peer_port: int, *, replaces: int, is_learner: bool) -> Operation:
        return self._begin("add", host, peer_port, replaces, is_learner)

    def remove_member(self, node_id: int) -> Operation:
        return self._begin("remove", node_id)

    def promote_member(self, node_id: int) -> Operation:
        return self._begin("promote", node_id)

    def reset_clock(self) -> Operation:
        return self._begin("reset clock")

    def transfer_leadership(self, node_id: int) -> Operation:
        return self._begin("transfer", node_id)

    def campaign(self) -> None:
        self.admin.asked.append(("campaign",))

    def flush(self) -> Operation:
        self._begin("flush")
        self.saves.begun_count = number = self.saves.begun_count + 1
        return lambda: Succeeded(90) if self.saves.done_count >= number else self.admin.outcome

    def compact(self, keep_count: int) -> Operation:
        return self._begin("compact", keep_count)

    def _begin(self, *what: object) -> Operation:
        self.admin.asked.append(what)
        return lambda: self.admin.outcome

    def status(self) -> NodeStatus:
        return self.look

    def process(self) -> ProcessStatus:
        return self.process_look

    def counters(self) -> Counters:
        return self.counted

    def reset_statistics(self) -> None:
        self.resets += 1

    def rewrite_config(self) -> None:
        if self.rewrite_refusal:
            raise ConfigNotWritten(self.rewrite_refusal)
        self.rewrites += 1

    def stop(self) -> None:
        self.is_stopping = True

    def random_bytes(self, count: int) -> bytes:
        return bytes(count)

    def now_us(self) -> int:
        return NOW_US

    def sessions(self, client_ids: Iterable[int] | None = None) -> Iterable[Session]:
        by_id = {each.client_id: each for each in self.open_sessions}
        return [by_id[each] for each in (by_id if client_ids is None else client_ids) if each in by_id]

    @property
    def clients_count(self) -> int:
        return len(self.open_sessions)

    def client_ids_at(self, address: str) -> list[int]:
        return [each.client_id for each in self.open_sessions if each.connection.address == address]

    @property
    def client_buffers(self) -> ClientBuffers:
        buffers = ClientBuffers()
        for each in self.open_sessions:
            buffers.add(each.connection.input_bytes, each.connection.output_bytes)
        return buffers

    def kill_client(self, client_id: int) -> None:
        self.control.append(("kill", client_id))

    def pause_clients(self, timeout_ms: int, *, is_of_all: bool) -> None:
        self.control.append(("pause all" if is_of_all else "pause writes", timeout_ms))

    def note_failed_login(self, _address: str, _user: object) -> None:
        """See tests/unit/server/clients/test_audit.py."""

    def unpause_clients(self) -> None:
        self.control.append(("unpause", 0))

    def unblock_client(self, client_id: int, *, with_error: bool) -> bool:
        self.control.append(("fail" if with_error else "time out", client_id))
        return client_id == 7

    def replicas_at(self, index: int) -> int:
        self.replicas_asked_at.append(index)
        return self.replicas

    def request_leadership(self) -> None:
        self.leadership_requests += 1


def _sliced(reply: Reply) -> Sliced:
    """Return a reply that is computed in two slices."""

    def work() -> Generator[None, None, Reply]:
        yield
        return reply

    return Sliced(work())


def open_session(node: FakeNode | None = None) -> Session:
    """Return the session of a new client."""
    node = node or FakeNode()
    view: NodeView = node
    session = Session(
        client_id=len(node.open_sessions) + 1,
        node=view,
        connection=ConnectionState(
            address="127.0.0.1:50000",
            local_address="127.0.0.1:7001",
            created_ms=NOW_US // 1000 - 5000,
            active_ms=NOW_US // 1000 - 2000,
        ),
    )
    node.open_sessions.append(session)
    return session


def ask(session: Session, *args: str | bytes) -> Reply | Suspended:
    """Run a request as a connection does. Long replies are computed at once."""
    request = [arg.encode() if isinstance(arg, str) else arg for arg in args]
    try:
        spec = session.node.commands.resolve(request)
        session.last_command = spec.name
        reply = spec.handler(session, request)
    except CommandError as refused:
        return refused.reply
    return reply.run() if isinstance(reply, Sliced) else reply
