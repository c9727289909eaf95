"""Decides which Raft group of an archive, and which of its entries, the options --at and --cluster mean.

An archive has several groups if the cluster has shards, or if a restore or recovery has replaced a group.
Each node of a new cluster decides by itself, so the result depends on nothing but the archive's content.
"""

from __future__ import annotations

from contextlib import suppress
from functools import cached_property

from raftkv.backup.archive.archive import Archive
from raftkv.backup.archive.cluster import ClusterArchive, Moment
from raftkv.backup.archive.errors import NotRestorable
from raftkv.backup.archive.history import Target, format_time, newest_history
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
        """`cluster` is empty, or the beginning of the id of any of its groups. Raises ArchiveError."""
        self.url = archive.url
        self.target = target
        #: By the number of the shard: the groups to choose from, the oldest first.
        self.groups: dict[int, list[ClusterArchive]] = {}
        for group in archive.clusters():
            self.groups.setdefault(group.info.shard or FIRST_SHARD, []).append(group)
        if not self.groups:
            raise NotRestorable(
                f"{self.url} has no backups; give the URL that `raftkv backup` has written to"
            )
        if cluster:
            self._narrow_to(cluster)

    def _narrow_to(self, prefix: str) -> None:
        ids = {group.info.cluster_id: group for groups in self.groups.values() for group in groups}
        found = [group for cluster_id, group in ids.items() if cluster_id.startswith(prefix)]
        if len(found) != 1:
            raise NotRestorable(f"--cluster must name one of the clusters in {self.url}: {', '.join(ids)}")
        named = found[0].info
        for number, groups in self.groups.items():
            related = [group for group in groups if group.info.first_shard_id == named.first_shard_id]
            # After only shard 1 was replaced, the other shards name its successor.
            self.groups[number] = related or groups
        self.groups[named.shard or FIRST_SHARD] = found

    def moment_of(self, shard: int) -> Moment:
        """Return the moment of one shard. Raises ArchiveError."""
        if shard not in self.groups:
            numbers = ", ".join(map(str, sorted(self.groups)))
            raise NotRestorable(f"{self.url} has no backup of shard {shard}, only of shard {numbers}")
        if self.target == Target():
            if shard not in self._latest:
                raise NotRestorable(f"the cluster in {self.url} no longer has a shard {shard}; add --at")
            return self._latest[shard]
        moments = []
        refusals = []
        for group in self.groups[shard]:
            try:
                moments.append(group.locate(self.target))
            except NotRestorable as refusal:
                if any(each.has(self.target) for history in group.histories() for each in history.periods):
                    raise  # the group has the target twice, so another group must not win
                refusals.append(str(refusal))
        if not moments:
            raise NotRestorable("\n".join(refusals))
        if len(moments) > 1:
            choices = (f"--cluster {each.cluster.info.cluster_id} for {each.position}" for each in moments)
            raise NotRestorable(
                f"several clusters in {self.url} have {self.target}; add {', or '.join(choices)}"
            )
        return moments[0]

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
        """The moments of the newest groups, at the latest time that all of them have reached."""
        first = self.groups[min(self.groups)][-1].info
        # The folder of a removed shard stays, but its log has ended.
        numbers = sorted(self.groups.keys() & {first.shard or FIRST_SHARD, *first.shards})
        ends = {}
        for number in numbers:
            *earlier, newest = self.groups[number]
            try:
                ends[number] = newest.locate(Target())
            except NotRestorable as refusal:
                if not earlier:
                    raise
                raise NotRestorable(
                    f"{refusal}. For the cluster before it, add --cluster {earlier[-1].info.cluster_id}"
                ) from None
            _check_ends_last(ends[number], earlier)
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


def _check_ends_last(end: Moment, predecessors: list[ClusterArchive]) -> None:
    """Raise NotRestorable if a predecessor has a later entry than `end`, as when its volumes came back."""
    for group in reversed(predecessors):
        history = newest_history(group.histories())
        if history is not None and history.end.time_ms > end.position.time_ms:
            raise NotRestorable(
                f"{group.url} was replaced, but ends later than its successor; add --cluster"
                f" {group.info.cluster_id} for {history.end}, or --cluster {end.cluster.info.cluster_id} for"
                f" {end.position}"
            )
