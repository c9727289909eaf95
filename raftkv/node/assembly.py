"""Builds the parts of a node and connects them.

The tests build their nodes with the same function, on a clock, a loop, disks and links in memory.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from random import Random
from typing import Final

from raftkv.clients.channels import Channels
from raftkv.cluster.admission import Admission
from raftkv.cluster.roster import Roster
from raftkv.commands import build_table
from raftkv.config.runtime import RuntimeSettings
from raftkv.config.settings import Config
from raftkv.engine.clocks import REFERENCES, ClockGuard, Reference
from raftkv.engine.fitness import Fitness
from raftkv.engine.stalls import DiskWatch
from raftkv.group.clock import Clock
from raftkv.group.compaction import Compactor
from raftkv.group.flushes import Saves
from raftkv.group.group import Group
from raftkv.keyspace.levels import FIRST_LEVEL, encode_level
from raftkv.machine.machine import Machine
from raftkv.node.health.replicas import ReplicaCheck
from raftkv.node.metrics.observer import Observer
from raftkv.node.parts import Parts
from raftkv.raft.core import RaftCore
from raftkv.raft.membership import decode_membership
from raftkv.raft.types import EntryId
from raftkv.snapshots.backups import Backups
from raftkv.snapshots.exchange import SnapshotExchange
from raftkv.storage.directory import Identity
from raftkv.storage.log.group_log import GroupLog
from raftkv.storage.log.store import GROUP_ID
from raftkv.storage.space import Disks
from raftkv.storage.threads import Loop
from raftkv.transport.transport import Transport

#: Seconds between two ticks.
TICK_SECONDS: Final = 0.01


def assemble(
    settings: RuntimeSettings,
    identity: Identity,
    *,
    disks: Disks,
    snapshots: SnapshotExchange,
    backups: Backups,
    links: Transport,
    clock: Clock,
    loop: Loop,
    random: Random,
    request_stop: Callable[[], None],
    references: Sequence[Reference] = REFERENCES,
) -> Parts:
    """Recover the group from disk, and return the parts of a node whose cluster is formed."""
    config, group_log, table = settings.config, disks.log_store.group(GROUP_ID), build_table()
    machine = Machine(disks.kv_store, table, cache_bytes_max=config.cache_bytes_max)
    core = _recovered_core(config, identity, machine, group_log, clock, random)

    observer = Observer(clock, loop, config, tick_ns=int(TICK_SECONDS * 1e9))
    observer.attach(table, machine.commands)
    disk_watch = DiskWatch(clock, settings)
    compactor = Compactor(
        group_log, settings, disks=disks, needed_index=lambda: snapshots.needed_index, loop=loop
    )
    saves = Saves(observer.watched("state-flush", disks.flush), clock, loop, on_flushed=compactor.on_flushed)
    group = Group(
        group_id=GROUP_ID,
        settings=settings,
        core=core,
        durable_log=group_log,
        machine=machine,
        links=links,
        clock=clock,
        loop=loop,
        monitors=observer.monitors,
        life=random.getrandbits(63),
        sync=observer.watched("fsync", disk_watch.watched(disks.log_store.sync)),
        request_flush=saves.begin,
        send_snapshot=snapshots.send_to,
        install_snapshot=snapshots.install,
        prepare_level=disks.data_dir.prepare_level,
    )
    snapshots.attach(group)

    roster = Roster(config, lambda: core.membership)
    admission = Admission(settings, identity, group=group, roster=roster, links=links)
    group.on_members = admission.on_members
    guard = ClockGuard(clock, drift_percent=config.clock_drift_percent, references=references)
    fitness = Fitness(group, disk_watch, disks.space, guard)
    replica_check = ReplicaCheck(group=group, roster=roster, fitness=fitness, links=links)
    admission.on_members()
    return Parts(
        settings=settings,
        commands=table,
        group=group,
        roster=roster,
        links=links,
        channels=Channels(links, loop, clock),
        disks=disks,
        saves=saves,
        compactor=compactor,
        snapshots=snapshots,
        backups=backups,
        observer=observer,
        fitness=fitness,
        admission=admission,
        replica_check=replica_check,
        request_stop=request_stop,
    )


def _recovered_core(
    config: Config, identity: Identity, machine: Machine, group_log: GroupLog, clock: Clock, random: Random
) -> RaftCore:
    # The founders, even if the configuration has changed since. Empty for a node that joined later.
    founders = tuple(node_id for node_id, _ in identity.agreed)
    founding_level = encode_level(identity.level) if identity.level > FIRST_LEVEL else b""
    return RaftCore(
        replace(config.raft_config(), voters=founders, founding_level=founding_level),
        group_log.hard_state,
        group_log,
        applied=EntryId(machine.applied.term, machine.applied_index),
        random=random,
        now_ns=clock.now_ns(),
        membership=decode_membership(machine.applied.membership) if machine.applied.membership else None,
    )
