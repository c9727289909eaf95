"""Builds the parts that every member of a cluster has, and connects them.

The tests build their nodes with the same function, on a clock, a loop, disks and links in memory.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from random import Random

from raftkv.engine.config.runtime import RuntimeSettings
from raftkv.engine.group.clock import Clock
from raftkv.engine.group.compaction import Compactor
from raftkv.engine.group.flushes import Saves
from raftkv.engine.group.group import Group
from raftkv.engine.group.state_machine import GroupCallbacks, StateMachine
from raftkv.engine.health.clock_drift import ClockDriftDetector, Reference
from raftkv.engine.health.clock_skew import ClockSkewDetector
from raftkv.engine.health.disk_space import DiskSpaceMonitor
from raftkv.engine.health.lost_state import LostStateDetector
from raftkv.engine.health.monitor import HealthMonitor
from raftkv.engine.health.stalls import DiskStallDetector
from raftkv.engine.membership.address_book import AddressBook
from raftkv.engine.membership.admission import Admission
from raftkv.engine.snapshots.manager import SnapshotManager
from raftkv.engine.storage.directory import Identity
from raftkv.engine.storage.log.protocols import AnyGroupLog
from raftkv.engine.storage.log.store import GROUP_ID
from raftkv.engine.storage.space import Disks
from raftkv.engine.storage.threads import Loop
from raftkv.engine.transport.transport import Transport
from raftkv.engine.version import FIRST_CLUSTER_VERSION, encode_cluster_version
from raftkv.raft.core import RaftCore
from raftkv.raft.membership import decode_membership
from raftkv.raft.types import COMMAND, AppendEntries, EntryId, Message, RequestVote

_Work = Callable[[], None]


@dataclass(kw_only=True, eq=False)
class Footing:
    """What a member of a formed cluster has opened, and its other contacts with the outside world."""

    settings: RuntimeSettings
    identity: Identity
    disks: Disks
    snapshots: SnapshotManager
    links: Transport
    clock: Clock
    #: The clocks that `clock` is compared with.
    references: Sequence[Reference]
    loop: Loop
    random: Random


@dataclass(kw_only=True, eq=False)
class EngineParts:
    """The parts of a member that don't depend on what it replicates."""

    settings: RuntimeSettings
    group: Group
    address_book: AddressBook
    links: Transport
    disks: Disks
    saves: Saves
    compactor: Compactor
    snapshots: SnapshotManager
    health: HealthMonitor
    skew: ClockSkewDetector
    losses: LostStateDetector
    admission: Admission

    def on_messages(self, _sender: int, messages: list[Message]) -> None:
        """Handle a peer's messages. Raises ProtocolError, HistoryDiverged, StorageFailure."""
        if RequestVote in map(type, messages):
            self.health.look_at_clock()
        if self.disks.space.is_full:
            messages = [message for message in messages if self._has_room_for(message)]
        if messages:
            self.losses.on_messages(messages)

    def _has_room_for(self, message: Message) -> bool:
        """False if a message must be treated as lost, because this node's log can't take its entries."""
        if type(message) is not AppendEntries:
            return True
        if self.disks.kv_store.is_dropped:
            return not message.entries
        # Other entries are small, and a new leader serves no reads until its first one is committed.
        return not (self.disks.space.is_exhausted and any(entry.kind is COMMAND for entry in message.entries))

    def on_tick(self) -> None:
        """Run what is due. Called every `TICK_SECONDS`."""
        self.health.on_tick()
        self.group.on_tick()
        self.skew.on_tick()
        self.losses.on_tick()
        self.snapshots.on_tick()
        self.compactor.on_tick()


def assemble_engine(
    footing: Footing,
    machine: StateMachine,
    make_callbacks: Callable[[Group], GroupCallbacks],
    watched: Callable[[str, _Work], _Work] = lambda _event, work: work,
) -> EngineParts:
    """Recover the group from disk, and return its parts. `watched` may add a stopwatch to work of threads."""
    settings = footing.settings
    disks = footing.disks
    snapshots = footing.snapshots
    links = footing.links
    config = settings.config
    clock = footing.clock
    loop = footing.loop
    group_log = disks.log_store.group(GROUP_ID)
    core = _recovered_core(footing, machine, group_log)
    disk_watch = DiskStallDetector(clock, settings, lambda: group_log.appended_bytes)
    saves = Saves(watched("state-flush", disks.flush), clock, loop, on_flushed=lambda: compactor.on_flushed())
    compactor: Compactor = Compactor(
        group_log,
        settings,
        disks=disks,
        needed_index=lambda: snapshots.needed_index,
        is_receiving=lambda: config.node_id in snapshots.progress(),
        is_group_short=lambda: bool(group.proposals.disk_pressure),
        request_flush=saves.begin,
        loop=loop,
    )
    group: Group = Group(
        group_id=GROUP_ID,
        settings=settings,
        core=core,
        durable_log=group_log,
        machine=machine,
        make_callbacks=make_callbacks,
        links=links,
        clock=clock,
        loop=loop,
        incarnation=footing.random.getrandbits(63),
        sync=watched("fsync", disk_watch.watched(disks.log_store.sync)),
        request_flush=saves.begin,
        send_snapshot=snapshots.send_to,
        install_snapshot=snapshots.install,
        prepare_cluster_version=disks.data_dir.prepare_cluster_version,
    )
    if disks.kv_store.is_dropped:
        group.applier.stall()
    snapshots.attach(group)
    address_book = AddressBook(config, lambda: core.membership)
    admission = Admission(settings, footing.identity, group=group, address_book=address_book, links=links)
    group.on_members = admission.on_members
    guard = ClockDriftDetector(clock, drift_percent=config.clock_drift_percent, references=footing.references)
    space_guard = DiskSpaceMonitor(group, disks.space, group_log, send_snapshot=snapshots.maybe_send_to)
    admission.on_members()
    return EngineParts(
        settings=settings,
        group=group,
        address_book=address_book,
        links=links,
        disks=disks,
        saves=saves,
        compactor=compactor,
        snapshots=snapshots,
        health=HealthMonitor(group, disk_watch, space_guard, guard),
        skew=ClockSkewDetector(group),
        losses=LostStateDetector(group, disks.data_dir, config),
        admission=admission,
    )


def _recovered_core(footing: Footing, machine: StateMachine, group_log: AnyGroupLog) -> RaftCore:
    config = footing.settings.config
    identity = footing.identity
    # The initial members, even if the configuration has changed since. Empty for a node that joined later.
    initial_members = tuple(node_id for node_id, _ in identity.agreed)
    initial_cluster_version = (
        encode_cluster_version(identity.cluster_version)
        if identity.cluster_version > FIRST_CLUSTER_VERSION
        else b""
    )
    return RaftCore(
        replace(
            config.raft_config(), voters=initial_members, initial_cluster_version=initial_cluster_version
        ),
        group_log.hard_state,
        group_log,
        applied=EntryId(machine.applied.term, machine.applied.index),
        committed=footing.disks.data_dir.committed,
        random=footing.random,
        now_ns=footing.clock.now_ns(),
        membership=decode_membership(machine.applied.membership) if machine.applied.membership else None,
    )
