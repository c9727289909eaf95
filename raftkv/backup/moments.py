"""Decides which Raft group of an archive, and which of its entries, the options --at and --cluster mean.

An archive has several groups if the cluster has shards, or if a restore or recovery has replaced a group.
Nothing in the archive tells production from a restore drill or an empty cluster that was started by mistake.
So unless the groups are the shards of one cluster, the operator has to choose.

Each node of a new cluster decides by itself, so the result depends on nothing but the archive's content.
"""

from __future__ import annotations

from contextlib import suppress
from functools import cached_property

from raftkv.backup.archive.archive import Archive
from raftkv.backup.archive.cluster import ClusterArchive, Moment
from raftkv.backup.archive.errors import NotRestorable
from raftkv.backup.archive.history import Target, format_time
from raftkv.server.core.keyspace.ownership import FIRST_SHARD


def choose_moment(archive: Archive, target: Target, cluster: str = "", shard: int = 0) -> Moment:
    """Return the moment to restore for a node with the setting `shard`. Raises ArchiveError."""
    moment = Selection(archive, target, cluster).moment_of(shard or FIRST_SHARD)
    if not shard and len(numbers := moment.cluster.info.shards) > 1:
        raise NotRestorable(
            f"{archive.url} has the shards {', '.join(map(str, numbers))}; name one with the setting shard,"
            " or with --shard"
        )
    return moment


def is_new_shard(archive: Archive, shard: int) -> bool:
    """True if the archive has groups, and none of them is this shard or knows it. Raises ArchiveError."""
    known = {number for each in archive.clusters() for number in (each.info.shard, *each.info.shards)}
    return shard > FIRST_SHARD and bool(known) and shard not in known


def at_of(moment: Moment) -> str:
    """Return a value for --at that selects a moment in its group. Raises ArchiveError.

    That is the entry's index, unless the group has it twice.
    """
    try:
        moment.cluster.locate(Target(index=moment.position.index))
    except NotRestorable:
        return _time_of([moment])
    return str(moment.position.index)


def _time_of(moments: list[Moment]) -> str:
    """Return the time that selects these moments, with "last:" or "first:" if it needs that."""
    time_ms = max(each.position.time_ms for each in moments)
    for occurrence in ("", "last", "first"):
        target = Target(time_ms=time_ms, occurrence=occurrence)
        with suppress(NotRestorable):
            if all(each.cluster.locate(target).position == each.position for each in moments):
                return str(target)
    return format_time(time_ms)


class Selection:
    """One moment of a whole cluster. A cluster without shards counts as shard 1, which it can become."""

    def __init__(self, archive: Archive, target: Target, cluster: str = "") -> None:
        """Raises NotRestorable if the archive has several clusters and none is named, or ArchiveError.

        `cluster` is empty, or a prefix of the id of any group of the cluster. If shards were replaced
        individually, it names one group for each of them, separated by commas.
        """
        self.url = archive.url
        self.target = target
        # Damage in another cluster's folder must not prevent the restore of a named one.
        groups = archive.clusters(on_corruption=(lambda _: None) if cluster else None)
        if not groups:
            raise NotRestorable(
                f"{self.url} has no backups; give the URL that `raftkv backup` has written to"
            )
        named = []
        for prefix in filter(None, cluster.split(",")):
            found = [each for each in groups if each.info.cluster_id.startswith(prefix)]
            if len(found) != 1:
                raise NotRestorable(
                    f"--cluster must name one of the clusters in {self.url}:{_choices(groups)}"
                )
            named += found
        first_ids = {each.info.first_id for each in named or groups}
        if len(first_ids) > 1 and not named:
            raise NotRestorable(f"{self.url} has several clusters; choose one:{_choices(groups)}")
        named_shards = {each.info.number for each in named}
        #: The candidates for all shards: the named groups, and the other shards of their cluster.
        self.groups = [
            each
            for each in groups
            if each in named or (each.info.first_id in first_ids and each.info.number not in named_shards)
        ]
        self._all_groups = groups

    def moment_of(self, shard: int) -> Moment:
        """Return the moment of one shard. Raises ArchiveError."""
        group = self._group_of(shard)
        if self.target != Target():
            return group.locate(self.target)
        if shard not in self._latest:
            raise NotRestorable(f"the cluster in {self.url} no longer has a shard {shard}; add --at")
        return self._latest[shard]

    def _group_of(self, shard: int) -> ClusterArchive:
        """Return the only candidate for a shard. Raises NotRestorable."""
        candidates = [each for each in self.groups if each.info.number == shard]
        if len(candidates) == 1:
            return candidates[0]
        # After only shard 1 was replaced, the other shards count as those of its successor.
        if choices := candidates or [each for each in self._all_groups if each.info.number == shard]:
            raise NotRestorable(
                f"{self.url} does not tell which backup of shard {shard} you mean; choose one, and separate"
                f" the ids of different shards by commas:{_choices(choices)}"
            )
        raise NotRestorable(f"{self.url} has no backup of shard {shard}")

    def fixed_at(self) -> str:
        """Return a value for --at that selects the same after the archive has grown. Raises ArchiveError."""
        if self.target.index is not None:
            return str(self.target.index)
        if self.target.time_ms is not None:
            return str(self.target)
        moments = list(self._latest.values())
        if len(moments) == 1:
            return at_of(moments[0])
        return _time_of(moments)

    @cached_property
    def _latest(self) -> dict[int, Moment]:
        """The moment of each shard, at the latest time that all of them have reached."""
        archived = {each.info.number for each in self._all_groups}
        first = self._group_of(min(each.info.number for each in self.groups)).info
        # The folder of a removed shard stays, but its log has ended.
        numbers = sorted(archived & {first.number, *first.shards})
        ends = {number: self._group_of(number).locate(Target()) for number in numbers}
        common = Target(time_ms=min(end.position.time_ms for end in ends.values()), occurrence="last")
        try:
            return {
                number: end if end.position.time_ms == common.time_ms else end.cluster.locate(common)
                for number, end in ends.items()
            }
        except NotRestorable as refusal:
            places = ", ".join(f"shard {number} at {end.position}" for number, end in ends.items())
            raise NotRestorable(
                f"the newest backups of the shards have no common time. They end for {places}. Give --at an"
                f" earlier time, or an entry if you restore only one shard.\n{refusal}"
            ) from None


def _choices(groups: list[ClusterArchive]) -> str:
    """Return a line for each group, with the option that selects it, and the time that its backups cover."""
    lines = []
    for group in groups:
        info = group.info
        shard = f"shard {info.shard} of {info.first_id[:8]}, " if info.shard else ""
        periods = [period for history in group.histories() for period in history.periods]
        span = f"from {periods[0].first} to {periods[-1].last}" if periods else "no complete snapshot"
        lines.append(f"\n  --cluster {info.cluster_id}  {shard}{span}")
    return "".join(lines)
