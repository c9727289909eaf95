"""Builds the parts of a node, passes ticks and settings on to them, and shows them to commands like INFO."""

from __future__ import annotations

import logging
import os
import resource
import sys
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, fields, replace
from functools import partial
from random import Random

from raftkv import __version__
from raftkv.engine.config.settings import ConfigError
from raftkv.engine.engine import TICK_SECONDS
from raftkv.engine.group.clock import Clock
from raftkv.engine.health.busy import StarvationDetector
from raftkv.engine.health.corruption_check import ReplicaCheck
from raftkv.engine.health.quorum_loss import QuorumLossDetector
from raftkv.engine.membership import changes
from raftkv.engine.membership.upgrade import raise_cluster_version
from raftkv.engine.parts import EngineParts, Footing, assemble_engine
from raftkv.engine.snapshots.backups import Backups
from raftkv.engine.status import (
    NO_PORTS,
    Counters,
    HealthStatus,
    MemberStatus,
    NodeStatus,
    Operation,
    ProcessStatus,
    SaveStatus,
    Succeeded,
    suffrage_of,
)
from raftkv.engine.storage.files import replace_file
from raftkv.engine.storage.space import Disks
from raftkv.engine.version import own_cluster_version
from raftkv.raft.types import NOBODY
from raftkv.server.acl.permissions import User
from raftkv.server.acl.users import Users
from raftkv.server.clients.context import ServerContext
from raftkv.server.clients.errors import UNBLOCKED
from raftkv.server.clients.listener import Clients
from raftkv.server.clients.pubsub import PubSub
from raftkv.server.clients.sentinel import Sentinel
from raftkv.server.command_table import Awaited, CommandTable, Sliced
from raftkv.server.commands.modules import load_commands
from raftkv.server.config.secrets import ServerSecrets
from raftkv.server.executor.executor import Executor
from raftkv.server.executor.reads import ServerCallbacks
from raftkv.server.keyspace.keyspace import Keyspace
from raftkv.server.monitoring.observer import Observer
from raftkv.server.resp.replies import Reply
from raftkv.server.session.session import ConfigNotWritten, Session
from raftkv.server.stats import Monitors, Totals

log = logging.getLogger(__name__)


@dataclass(kw_only=True, eq=False)
class Server(EngineParts):
    """The parts of a node. Implements `NodeView`, which documents the methods for LOCAL commands."""

    commands: CommandTable
    executor: Executor
    callbacks: ServerCallbacks
    pubsub: PubSub
    #: By the port that each one serves.
    sentinels: dict[int, Sentinel]
    backups: Backups
    observer: Observer
    replica_check: ReplicaCheck
    request_stop: Callable[[], None]
    #: None for a node that reads no files, as in tests.
    secrets: ServerSecrets | None = None

    def __post_init__(self) -> None:
        config = self.settings.config
        clock = self.group.clock
        self.clock = clock
        # Made here, because the sessions of clients refer to this object.
        context = ServerContext(
            config=config,
            table=self.commands,
            group=self.group,
            executor=self.executor,
            callbacks=self.callbacks,
            clock=clock,
            node=self,
            address_book=self.address_book,
            pubsub=self.pubsub,
            client_ports=self.links.client_ports,
        )
        self.clients = Clients(context)
        self.tracked = context.tracked
        self.majority = QuorumLossDetector(self.group, config)
        self._starvation = StarvationDetector(self.group)
        self.settings.watchers += [self.observer.adopt, self.clients.adopt]
        self.users.on_change = self._on_users_changed
        self.saves.count_changes = lambda: self.executor.changes_count
        self._was_current = self._must_flush = False
        if config.reset_default_user:
            log.warning("reset_default_user is set: the default user has all rights on this node")
        #: True once the node was told to stop.
        self.is_stopping = False
        self._process = ProcessLook(clock)
        self._started_ms = clock.wall_ms()
        #: Counters at the last CONFIG RESETSTAT.
        self._forgotten = Counters()

    # -- what reaches the parts -------------------------------------------------------------

    def on_tick(self) -> None:
        """Run what is due. Called every `TICK_SECONDS`."""
        self._was_current = self.has_caught_up
        super().on_tick()
        self._starvation.on_tick()
        self.replica_check.on_tick()
        self.backups.on_tick()
        self.pubsub.on_tick()
        for sentinel in self.sentinels.values():
            sentinel.on_tick()
        self.clients.on_tick()

    def on_second(self) -> None:
        """Do what is done once a second, before the tick."""
        context = self.clients.context
        totals = Totals(sum(context.calls.values()), context.input_bytes, context.output_bytes)
        self.monitors.rates.sample(self.clock.now_ns(), totals)
        self.admission.on_tick()
        if not (self.admission.is_removed or self.group.core.has_lost_state):
            self.majority.on_second()
        if self._must_flush:  # after a crash, logins are checked with the flushed users at first
            self._must_flush = False
            self.saves.begin()
        raise_cluster_version(self.group, self.status())

    # -- users ------------------------------------------------------------------------------

    @property
    def users(self) -> Users:
        return self.executor.users

    @property
    def has_caught_up(self) -> bool:
        return self._was_current or self.group.is_current

    @property
    def reports_loading(self) -> bool:
        return self.clients.context.is_unavailable or not self.has_caught_up

    def note_failed_login(self, address: str, user: User | None) -> None:
        self.clients.context.audit.on_failed_login(address, user)

    def random_bytes(self, count: int) -> bytes:
        return os.urandom(count)

    def _on_users_changed(self, names: set[bytes]) -> None:
        self.clients.adopt_users(names)
        self._must_flush = True

    # -- the cluster ------------------------------------------------------------------------

    @property
    def summary(self) -> str:
        """What this node does or waits for, in a few words."""
        if self.group.core.has_lost_state:
            return "has lost its state: replace it"
        return "removed from the cluster" if self.admission.is_removed else self.majority.summary

    def status(self) -> NodeStatus:
        now_ns = self.clock.now_ns()
        raft = self.group.core.status(now_ns)
        followers = {peer.node_id: peer for peer in raft.peers}
        transfers = self.snapshots.progress()
        config = self.settings.config
        membership = self.group.core.membership
        replaced = {staged.node_id: staged.replaces for staged in membership.staged}
        members = []
        endpoints = self.links.peer_endpoints()
        for member in self.address_book.members:
            node_id = member.node_id
            status = MemberStatus(node_id, member.host, member.port, member.peer_port, is_reachable=True)
            status.suffrage = suffrage_of(membership, node_id)
            status.ports = self.links.client_ports.get(node_id, NO_PORTS)
            status.replaces = replaced.get(node_id, NOBODY)
            status.snapshot = transfers.get(node_id)
            status.has_other_data = node_id in self.replica_check.differing
            status.clock_error_ms = self.skew.errors_ms.get(node_id)
            if node_id == config.node_id:
                status.cluster_version = own_cluster_version(config.cluster_version_max)
                status.release = __version__
            else:
                link = self.links.status(node_id)
                status.is_reachable = link.is_connected
                status.connects_count = link.conn_oks
                status.failed_connects_count = link.conn_errors
            if (peer := endpoints.get(node_id)) is not None:
                status.cluster_version = peer.cluster_version
                status.release = peer.release
            if (follower := followers.get(node_id)) is not None:
                status.match_index = follower.match_index
                status.heard_ms_ago = follower.heard_ms_ago
                status.replication = follower.state
            elif node_id == raft.leader_id:
                status.heard_ms_ago = self.group.transitions.heard_ms_ago(node_id, now_ns)
            members.append(status)
        return NodeStatus(
            cluster_id=self.admission.cluster_id,
            node_id=config.node_id,
            members=members,
            raft=raft,
            last_leader_id=raft.leader_id or self.group.transitions.last_leader_id,
            started_ms=self._started_ms,
            membership=membership,
            cluster_version=self.executor.cluster_version,
            cluster_secret=self.links.secret_use,
            plain_links_count=self.links.plain_count,
            time_lead_ms=self.skew.lead_ms,
            is_membership_committed=self.group.core.committed_membership == membership,
        )

    def unready_reason(self) -> str:
        """Return why clients should not be sent to this node now, or "" if they may be."""
        if self.is_stopping:
            return "stopping"
        if self.settings.config.node_id not in self.group.core.membership.member_ids:
            return "not a member"
        if self.group.core.has_lost_state:
            return "state lost"
        if self.group.leader_id == NOBODY:
            return "no leader"
        return "" if self.group.is_current else "catching up"

    # -- statistics -------------------------------------------------------------------------

    def process(self) -> ProcessStatus:
        status = self._process.look(self.disks)
        status.config_file = "" if self.settings.path is None else str(self.settings.path)
        status.cache_bytes = self.executor.keyspace.cache.size_bytes
        return status

    def counters(self) -> Counters:
        counted = self._counted()
        forgotten = self._forgotten
        names = (field.name for field in fields(Counters))
        return Counters(**{name: getattr(counted, name) - getattr(forgotten, name) for name in names})

    def _counted(self) -> Counters:
        """Return the counters since the start."""
        clients = self.clients
        executor = self.executor
        missed_count = executor.lookups.missed_count
        return Counters(
            connections_received=clients.accepted_count,
            rejected_connections=clients.rejected_count,
            calls=Counter(executor.counts.calls),
            failed_calls=executor.counts.failed.copy(),
            rejected_calls=executor.counts.rejected.copy(),
            input_bytes=clients.context.input_bytes,
            output_bytes=clients.context.output_bytes,
            # A read may look a key up twice.
            keyspace_hits=max(0, executor.lookups.count - missed_count),
            keyspace_misses=missed_count,
            expired_keys=executor.expired_count,
            dropped_messages=self.pubsub.dropped_count,
            errors=clients.context.errors.copy(),
            denials=self.users.denials.copy(),
            blocked_clients=clients.blocked_count,
        )

    def reset_statistics(self) -> None:
        """Reset all counters and measurements."""
        self._forgotten = replace(self._counted(), blocked_clients=0)
        self.monitors.loop_lag.reset()
        for timing in self.monitors.timings.values():
            timing.reset()

    def now_us(self) -> int:
        """Return microseconds since the epoch."""
        return self.clock.wall_us()

    def sessions(self) -> Iterable[Session]:
        return self.clients.sessions()

    def has_client(self, client_id: int) -> bool:
        return client_id in self.pubsub.push_buffers

    def set_monitor(self, session: Session, *, is_on: bool) -> None:
        self.clients.context.set_monitor(session, is_on=is_on)

    def kill_client(self, client_id: int) -> None:
        connection = self.clients.find(client_id)
        if connection is not None:
            connection.kill()

    def pause_clients(self, timeout_ms: int, *, is_of_all: bool) -> None:
        self.clients.context.pause.begin(self.clock.now_ns() + timeout_ms * 1_000_000, is_of_all=is_of_all)

    def unpause_clients(self) -> None:
        self.clients.context.pause.end()

    def unblock_client(self, client_id: int, *, with_error: bool) -> bool:
        return self.clients.context.awaited.unblock(client_id, UNBLOCKED if with_error else None)

    @property
    def keyspace(self) -> Keyspace:
        return self.executor.keyspace

    @property
    def first_index(self) -> int:
        return self.compactor.first_index

    def digest(self) -> Sliced:
        return self.executor.digest()

    def health_status(self) -> HealthStatus:
        return self.health.status()

    def save_status(self) -> SaveStatus:
        return self.saves.status()

    @property
    def monitors(self) -> Monitors:
        """How fast the node is."""
        return self.observer.monitors

    def replicas_at(self, index: int) -> int | None:
        """Return how many other members have synced the log up to `index`; None if this node doesn't lead."""
        if not self.group.is_leader:
            return None
        return sum(match_index >= index for match_index in self.group.core.match_indexes)

    # -- actions ----------------------------------------------------------------------------

    def add_member(self, host: str, peer_port: int, *, replaces: int, is_learner: bool) -> Operation:
        own = self.settings.config.member
        return changes.add_member(
            self.admission, own, host, peer_port, replaces=replaces, is_learner=is_learner
        )

    def remove_member(self, node_id: int) -> Operation:
        return changes.remove_member(self.group, node_id)

    def promote_member(self, node_id: int) -> Operation:
        return changes.promote_member(self.group, node_id)

    def transfer_leadership(self, node_id: int) -> Operation:
        return changes.transfer_leadership(self.group, self.settings.config.node_id, node_id)

    def reset_clock(self) -> Operation:
        return changes.reset_clock(self.group, request_timeout_ms=self.settings.config.request_timeout_ms)

    def campaign(self) -> None:
        self.group.campaign()

    def request_leadership(self) -> None:
        """Ask the leader to transfer leadership to this node."""
        self.group.request_leadership()

    def flush(self) -> Operation:
        is_done = self.saves.begin()
        return lambda: Succeeded(self.disks.kv_store.durable_index) if is_done() else None

    def compact(self, keep_count: int) -> Operation:
        is_done = self.saves.begin()
        return lambda: Succeeded(self.compactor.drop_all(keep_count)) if is_done() else None

    def begin_backup(self, session: Session) -> Reply | Awaited:
        return self.backups.begin(lambda: session.is_closing)

    def read_backup(
        self, session: Session, backup_id: bytes, name: str, offset: int, length: int
    ) -> Reply | Awaited:
        return self.backups.read(backup_id, name, offset, length, lambda: session.is_closing)

    def end_backup(self, backup_id: bytes, *, is_complete: bool) -> Reply:
        return self.backups.end(backup_id, is_complete=is_complete)

    def stop(self) -> None:
        self.is_stopping = True
        self.request_stop()

    def rewrite_config(self) -> None:
        if self.settings.path is None:
            raise ConfigNotWritten("The server is running without a config file")
        path = self.settings.path.resolve()  # the file, not a link to it
        try:
            replace_file(path, self.settings.rewritten(path.read_bytes(), name=str(path)))
        except OSError as failure:
            raise ConfigNotWritten(f"Rewriting config file: {failure.strerror}") from None
        except ConfigError as refusal:
            raise ConfigNotWritten(f"Rewriting config file: {refusal}") from None


def assemble(footing: Footing, *, backups: Backups, request_stop: Callable[[], None]) -> Server:
    """Recover the group from disk, and return the parts of a node whose cluster is formed."""
    settings = footing.settings
    links = footing.links
    clock = footing.clock
    table = load_commands(settings.config)
    random = Random(footing.random.getrandbits(64))
    executor = Executor(footing.disks.kv_store, table, settings, random=random, timer_ns=clock.now_ns)
    observer = Observer(clock, footing.loop, settings.config, tick_ns=int(TICK_SECONDS * 1e9))
    observer.attach(table, executor.commands)
    make_callbacks = partial(ServerCallbacks, settings, executor, observer.monitors)
    engine = assemble_engine(footing, executor, make_callbacks, observer.watched)
    group = engine.group
    assert isinstance(group.callbacks, ServerCallbacks), "the group has other callbacks"
    pubsub = PubSub(links, footing.loop, clock, push_buffers={})
    sentinels = {
        port: Sentinel(
            settings.config,
            is_tls=is_tls,
            group=group,
            address_book=engine.address_book,
            links=links,
            pubsub=PubSub(links, footing.loop, clock, pubsub.push_buffers),
        )
        for port, is_tls in (
            (settings.config.sentinel_port, False),
            (settings.config.tls_sentinel_port, True),
        )
        if port
    }
    return Server(
        **vars(engine),
        commands=table,
        executor=executor,
        callbacks=group.callbacks,
        pubsub=pubsub,
        sentinels=sentinels,
        backups=backups,
        observer=observer,
        replica_check=ReplicaCheck(
            group=group,
            executor=executor,
            address_book=engine.address_book,
            health=engine.health,
            links=links,
        ),
        request_stop=request_stop,
    )


class ProcessLook:
    """Reads information about this process from the operating system."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self._started_ns = clock.now_ns()
        uname = os.uname()
        self._os_name = f"{uname.sysname} {uname.release} {uname.machine}"
        self._run_id = os.urandom(20).hex()
        self._memory_total_bytes = os.sysconf("SC_PHYS_PAGES") * resource.getpagesize()
        self._memory_startup_bytes = resident_bytes()

    def look(self, disks: Disks) -> ProcessStatus:
        """Return the current information."""
        usage = resource.getrusage(resource.RUSAGE_SELF)
        memory_bytes = resident_bytes()
        return ProcessStatus(
            pid=os.getpid(),
            run_id=self._run_id,
            uptime_s=(self.clock.now_ns() - self._started_ns) // 1_000_000_000,
            memory_bytes=memory_bytes,
            # The kernel updates the peak with a delay.
            memory_peak_bytes=max(usage.ru_maxrss * 1024, memory_bytes),
            memory_startup_bytes=self._memory_startup_bytes,
            memory_total_bytes=self._memory_total_bytes,
            cpu_user_s=usage.ru_utime,
            cpu_system_s=usage.ru_stime,
            log_bytes=disks.log_store.size_bytes(),
            state_bytes=disks.kv_store.size_bytes(),
            state_durable_index=disks.kv_store.durable_index,
            os_name=self._os_name,
            executable=sys.executable,
        )


def resident_bytes() -> int:
    """Return the resident memory of this process."""
    descriptor = os.open("/proc/self/statm", os.O_RDONLY)  # a file object would add 0.1 ms to each scrape
    try:
        return int(os.read(descriptor, 256).split()[1]) * resource.getpagesize()
    finally:
        os.close(descriptor)
