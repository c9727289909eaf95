"""Deletes the objects that only old moments of one Raft group need. Other groups are never touched.

Each history keeps a *base*, its newest intact snapshot that is old enough, and all that follows. A whole
history goes once it has ended before another one's base. Manifests are deleted first, so an interrupted run
leaves no snapshot that lacks its files or its log.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice, takewhile
from typing import Final

from raftkv.backup.archive.cluster import ClusterArchive
from raftkv.backup.archive.errors import ArchiveBusy, ArchiveCorrupted
from raftkv.backup.archive.history import History, StoredSnapshot, newest_history
from raftkv.backup.archive.locks import Lock

_PART: Final = re.compile(r"files/[0-9a-f]{32}-\w+-\d+")
_NAMES_PER_REQUEST: Final = 500


@dataclass(slots=True)
class Pruned:
    """The numbers of deleted objects, and the damage because of which more was kept."""

    snapshots_count: int = 0
    segments_count: int = 0
    parts_count: int = 0
    faults: list[str] = field(default_factory=list)


def prune(cluster: ClusterArchive, keep_ms: int, *, now_ms: int) -> Pruned:
    """Keep all moments of the last `keep_ms`, and delete older ones. Raises ArchiveError.

    Age counts from the newest restorable entry, or from `now_ms` if that is earlier. So neither a pause of
    the backups nor one wrong clock ages the archive.
    """
    pruned = Pruned()
    histories = cluster.histories()
    newest = newest_history([each for each in histories if each.snapshots])
    if newest is None:
        return pruned
    cutoff_ms = min(newest.periods[-1].last.time_ms, now_ms) - keep_ms
    ended = [
        history
        for history in histories
        if history is not newest
        and all(end.time_ms <= cutoff_ms for end in (history.end, *(each.last for each in history.periods)))
    ]
    # The latest first, so that a history is deleted before its base would be read in vain.
    remaining = sorted(histories, key=lambda each: (each.end.time_ms, each.end.index, each.name))
    while remaining:
        history = remaining.pop()
        for base in reversed(_old_snapshots(history, cutoff_ms, now_ms)):
            index = base.position.index
            outdated = [
                each for each in remaining if each in ended and each.end.time_ms <= base.position.time_ms
            ]
            snapshots = history.snapshots[: history.snapshots.index(base)]
            if not (outdated or snapshots or any(each.last_index < index for each in history.segments())):
                break
            if fault := _fault_of(cluster, history, base):
                pruned.faults.append(fault)
                continue
            snapshots += [snapshot for each in outdated for snapshot in each.snapshots]
            pruned.snapshots_count += _delete(cluster, (each.name for each in snapshots))
            segments = (each.name for each in history.segments() if each.last_index < index)
            pruned.segments_count += _delete(cluster, segments)
            for other in outdated:
                pruned.segments_count += _delete(cluster, (each.name for each in other.segments()))
                remaining.remove(other)
            break
    try:
        with suppress(ArchiveBusy):  # a snapshot is being added, so the files wait for the next run
            pruned.parts_count = _delete_unused_parts(cluster)
    except ArchiveCorrupted as corruption:  # a manifest, whose files are unknown
        pruned.faults.append(str(corruption))
    return pruned


def _old_snapshots(history: History, cutoff_ms: int, now_ms: int) -> list[StoredSnapshot]:
    """Return the snapshots that may be the base. One that follows a recent snapshot only seems old."""
    past = (each for each in history.snapshots if each.position.time_ms <= now_ms)
    return list(takewhile(lambda each: each.position.time_ms <= cutoff_ms, past))


def _fault_of(cluster: ClusterArchive, history: History, snapshot: StoredSnapshot) -> str | None:
    """Read a snapshot back, and describe its first damage. None if it is intact."""
    try:
        cluster.check_continued(history, snapshot)
        return next(filter(None, map(cluster.fault_of_part, cluster.parts_of(snapshot))), None)
    except ArchiveCorrupted as fault:
        return str(fault)


def _delete_unused_parts(cluster: ClusterArchive) -> int:
    unused = set(filter(_PART.fullmatch, cluster.stored_parts()))
    seen: set[StoredSnapshot] = set()

    def keep_used() -> None:
        for snapshot in {each for history in cluster.histories() for each in history.snapshots} - seen:
            unused.difference_update(cluster.parts_of(snapshot))
            seen.add(snapshot)

    keep_used()  # first without the lock, which delays snapshots for minutes if this process is killed
    if not unused:
        return 0
    _delete(cluster, ["locks/probe"])  # fail now if deletes are forbidden, because the lock would then stay
    with Lock(cluster.store, cluster.info.cluster_id, "pruning", cluster.now_ms) as lock:
        keep_used()
        return _delete(cluster, unused, lock.renew)


def _delete(
    cluster: ClusterArchive, names: Iterable[str], before_request: Callable[[], None] = lambda: None
) -> int:
    count = 0
    paths = (f"{cluster.info.cluster_id}/{name}" for name in names)
    while batch := list(islice(paths, _NAMES_PER_REQUEST)):
        before_request()
        cluster.store.delete(batch)
        count += len(batch)
    return count
