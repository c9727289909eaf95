"""The health reports that heartbeats and their replies carry. The Raft core reads only the priority."""

from __future__ import annotations

import sys
from enum import IntEnum
from typing import TypeVar

import msgspec

from raftkv.engine.storage.space import DiskPressure
from raftkv.raft.types import CAMPAIGNS_LATE, NEVER_CAMPAIGNS, PRIORITY_MAX, REFUSES_TRANSFER


class Priority(IntEnum):
    """How well a node would lead, named after its worst fault. Higher is better."""

    HEALTHY = PRIORITY_MAX
    SLOW_DISK = 90
    #: It gets too little CPU time.
    STARVED = 80
    #: It is low on disk space.
    LOW_DISK = 70
    #: It has permission to stop. It does not report that, because the leader knows it first.
    DRAINING = 60
    FULL_DISK = 50
    #: It has led without committing, or its store refuses writes.
    NO_PROGRESS = CAMPAIGNS_LATE
    #: It was outvoted in the comparison of replicas.
    SUSPECT_DATA = 30
    #: It has no state, or has won an election with a long backlog of entries to apply.
    NOT_APPLYING = REFUSES_TRANSFER
    STALLED_DISK = 10
    STOPPING = NEVER_CAMPAIGNS


class PeerHealth(msgspec.Struct, array_like=True):
    """A follower's report to its leader."""

    #: The typical duration of its last fsyncs.
    sync_ms: int = 0
    #: True if it has committed entries to apply.
    has_backlog: bool = False
    disk_pressure: DiskPressure = DiskPressure.NONE
    #: The largest write that it has room for.
    write_bytes_max: int = sys.maxsize


class GroupHealth(msgspec.Struct, array_like=True):
    """The leader's report to its followers."""

    leader_priority: int = PRIORITY_MAX
    #: The `sync_ms` that a majority of the voters does not exceed.
    majority_sync_ms: int = 0
    is_commit_stalled: bool = False
    disk_pressure: DiskPressure = DiskPressure.NONE
    #: All members have the log up to this index. The nodes retain the entries after it.
    matched_index: int = 0


_Report = TypeVar("_Report", PeerHealth, GroupHealth)


def decode_report(kind: type[_Report], data: bytes) -> _Report:
    """Decode a report. A missing or invalid one has the default values, because reports are only advice."""
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except msgspec.DecodeError:
        return kind()
