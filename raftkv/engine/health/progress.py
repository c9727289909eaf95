"""Detects nodes that answer heartbeats but hold the group back: slow disks, CPU starvation, stalled commits.

The detectors only report. `leadership` decides whether another node would do better.
"""

from __future__ import annotations

import logging
from typing import Final

from raftkv.engine.group.group import Group
from raftkv.engine.group.ticker import Interval
from raftkv.engine.health.reports import GroupHealth, PeerHealth, Priority, decode_report
from raftkv.engine.health.stalls import TICK_NS_MAX, DiskStallDetector
from raftkv.engine.transport.transport import Transport
from raftkv.raft.liveness import stalled_ns_of
from raftkv.raft.types import LEADER, NOBODY

log = logging.getLogger(__name__)

#: A disk is slow if its fsyncs take this many times as long as the majority's, plus the margin, ...
_SLOW_FACTOR: Final = 4
_SLOW_MARGIN_MS: Final = 50
#: ... for this long.
_SLOW_NS: Final = 5_000_000_000
#: Without a new fsync for this long, the disk no longer counts as slow.
_FORGET_NS: Final = 60_000_000_000

#: A node is starved above this delay. One late tick adds at most as much, so it is never enough.
_STARVED_NS: Final = 5_000_000_000
#: A follower counts as starved for this long after it was starved as the leader.
_FORMER_LEADER_NS: Final = 600_000_000_000
#: The CPU time that a follower uses once a second to find out whether it is starved.
_PROBE_NS: Final = 25_000_000

#: Commits are stalled after this time without progress, or after this many election timeouts if that is
#: longer. With the default settings, the next leader serves before `request_timeout_ms` is over.
_STALLED_NS: Final = 3_000_000_000
_STALLED_TIMEOUTS: Final = 4
#: A shorter wait for a commit is normal, and is not examined.
_NORMAL_WAIT_NS: Final = 100_000_000
#: An incomplete message counts as arriving for this long after it has last grown.
_ARRIVING_NS: Final = 1_000_000_000


class SlowDiskDetector:
    """Compares the fsyncs of this node with those of a majority of the voters."""

    def __init__(self, group: Group, disk: DiskStallDetector) -> None:
        self._core = group.core
        self._disk = disk
        #: Since when the fsyncs have been slower than the majority's. None while they are not.
        self._since_ns: int | None = None
        #: The typical duration of this node's last fsyncs.
        self.sync_ms = 0
        self.majority_sync_ms = 0
        self._comparisons = Interval(group.clock, 0.1)
        self.is_slow = False

    def on_tick(self, now_ns: int, report: GroupHealth) -> None:
        """Update `sync_ms` and `is_slow`. Only further fsyncs prove that a disk stays slow, not idle time."""
        disk = self._disk
        self.sync_ms = disk.typical_sync_ms
        if self._core.role is not LEADER:
            if self._core.group_health:
                self.majority_sync_ms = report.majority_sync_ms
        elif self._comparisons.maybe_advance():
            self.majority_sync_ms = self._majority_sync_ms()
        limit_ms = _SLOW_MARGIN_MS + _SLOW_FACTOR * self.majority_sync_ms
        is_slower = self.sync_ms >= limit_ms and now_ns - disk.synced_ns < _FORGET_NS and disk.is_enabled
        if not is_slower:
            self._since_ns = None
        elif self._since_ns is None:
            self._since_ns = now_ns
        was_slow = self.is_slow
        has_lasted = self._since_ns is not None and disk.synced_ns - self._since_ns >= _SLOW_NS
        # If writes are rare, `sync_ms` may still show a slowdown that ended long ago.
        self.is_slow = has_lasted and (was_slow or disk.recent_syncs_ms[-1] >= limit_ms)
        if self.is_slow and not was_slow:
            log.warning(
                "an fsync takes about %d ms, and less than %d ms on a majority: this node avoids leading",
                self.sync_ms,
                self.majority_sync_ms + 20,  # the error of counting ticks
                extra={"event": "disk_slow"},
            )
        elif was_slow and not self.is_slow:
            log.info("the disk no longer counts as slow", extra={"event": "disk_ok"})

    def _majority_sync_ms(self) -> int:
        """Return the fsync time that a majority does not exceed. Silent voters count as the slowest."""
        negated = {self._core.leader_id: -self.sync_ms}
        for peer in self._core.responsive_voters():
            if peer.health:
                negated[peer.node_id] = -decode_report(PeerHealth, peer.health).sync_ms
        return (
            -self._core.majority_value(negated) if self._core.is_majority(negated) else self.majority_sync_ms
        )


class StarvationDetector:
    """Detects an event loop that mostly waits: for a CPU, for reads, or for an application's other threads.

    The watchdog reports such a node as busy, and each of its rare ticks renews `busy_ms_max`. So no election
    would replace it.

    A leader is starved if it spends most of its time in late ticks with less than a tenth of a CPU. A
    follower has less work, and must be clearly better. So two late ticks in five seconds with less than a
    quarter are enough.

    A follower can't test for waits that only a leader has, such as the disk reads of commands. So a former
    leader remembers its starvation. Otherwise the role would go round every 30 seconds.
    """

    def __init__(self, group: Group) -> None:
        self._group = group
        self._ticked_ns = group.clock.now_ns()
        self._used_ns = group.clock.cpu_ns()
        self._probes = Interval(group.clock, 1)
        #: Time in starved ticks, minus all other time.
        self._delay_ns = 0
        self._remembered_until_ns = 0
        self.is_starved = False

    def on_tick(self, now_ns: int, report: GroupHealth) -> None:
        """Measure the share of a CPU that the event loop has had since the last tick."""
        group = self._group
        used_ns = group.clock.cpu_ns()
        gap_ns = now_ns - self._ticked_ns
        awake_ns = gap_ns - group.ticker.idle_ns
        if stalled_ns_of(awake_ns) and used_ns - self._used_ns < awake_ns // (10 if group.is_leader else 4):
            added_ns = min(awake_ns, _STARVED_NS) if group.is_leader else _STARVED_NS
            self._delay_ns = min(self._delay_ns + added_ns, 2 * _STARVED_NS)
        else:
            self._delay_ns = max(0, self._delay_ns - max(0, gap_ns))
        self._ticked_ns = now_ns
        self._used_ns = used_ns
        self.is_starved = self._delay_ns > _STARVED_NS
        if group.is_leader:
            self._remembered_until_ns = now_ns + _FORMER_LEADER_NS if self.is_starved else 0
        elif now_ns < self._remembered_until_ns:
            self.is_starved = True
        elif (
            report.leader_priority == Priority.STARVED
            and not self.is_starved
            and self._probes.maybe_advance()
        ):
            # An idle follower stays below any CPU quota, so only work shows whether it would do better.
            group.clock.spin(_PROBE_NS)


class CommitStallDetector:
    """Measures for how long the leader's oldest uncommitted entry has come no closer to a majority.

    A node comes closer while it *stores* entries: while bytes of a message arrive, or an fsync runs that does
    not hang. So slow links and slow disks are no stall, whatever size an entry has. Neither is long work.
    """

    def __init__(self, group: Group, disk: DiskStallDetector, links: Transport) -> None:
        self._core = group.core
        self._disk = disk
        self._links = links
        self._ticked_ns = group.clock.now_ns()
        self._commit_index = 0
        #: node id -> its match index at the last sample.
        self._match_indexes: dict[int, int] = {}
        #: node id -> the received size of its incomplete message, and when that size last changed.
        self._arrivals: dict[int, tuple[int, int]] = {}
        #: The time without progress. 0 unless this node leads.
        self.waited_ns = 0
        self.limit_ns = max(_STALLED_NS, _STALLED_TIMEOUTS * group.core.election_timeout_ns)
        #: True if this node stores entries now.
        self.is_storing = False

    @property
    def is_stalled(self) -> bool:
        """True if this node leads, and has made no progress for `limit_ns`."""
        return self.waited_ns >= self.limit_ns

    def on_tick(self, now_ns: int, *, is_leader: bool) -> None:
        """Update `is_storing` and `waited_ns`."""
        core = self._core
        elapsed_ns = min(max(0, now_ns - self._ticked_ns), TICK_NS_MAX)
        self._ticked_ns = now_ns
        is_following = not is_leader and core.leader_id != NOBODY
        is_receiving = is_following and self._sample_arrival(core.leader_id, now_ns)
        self.is_storing = is_receiving or (self._disk.is_syncing and not self._disk.is_stalled)

        if not (is_leader and self._commit_index == core.commit_index < core.last_index):
            self._commit_index = core.commit_index
            self.waited_ns = 0
        elif self.waited_ns >= _NORMAL_WAIT_NS and core.is_majority(self._sample_advancing(now_ns)):
            self.waited_ns = 0
        elif not core.awaits_busy_peer:
            was_stalled = self.is_stalled
            self.waited_ns += elapsed_ns
            if self.is_stalled and not was_stalled:
                log.warning(
                    "entry %d has not reached a majority for %d s, although the nodes respond",
                    core.commit_index + 1,
                    self.limit_ns // 1_000_000_000,
                    extra={"event": "commit_stalled"},
                )

    def could_others_commit(self) -> bool:
        """True if another leader might commit where this one can't.

        The followers that respond and have usable disks must be a majority without this node. And one of
        them must lack the entry although it neither stores entries nor needs a snapshot.

        Otherwise another leader could do no better, and would not even serve reads (Raft §8).
        """
        unable = (Priority.FULL_DISK, Priority.STALLED_DISK, Priority.STOPPING)
        peers = [peer for peer in self._core.responsive_voters() if peer.priority not in unable]
        lacking = [peer for peer in peers if peer.match_index < self._core.next_commit_index]
        is_unexplained = any(peer.state != "snapshot" and not peer.is_storing for peer in lacking)
        return is_unexplained and self._core.is_majority({peer.node_id for peer in peers})

    def _sample_advancing(self, now_ns: int) -> set[int]:
        """Return the voters that have the entry which the next commit needs, or come closer to it."""
        core = self._core
        index = core.next_commit_index
        node_ids = {core.leader_id} if core.persisted_index >= index or self.is_storing else set()
        for peer in self._core.responsive_voters():
            # A follower's acknowledgement waits behind a large write that it forwards.
            is_sending = self._sample_arrival(peer.node_id, now_ns)
            has_advanced = peer.match_index > self._match_indexes.get(peer.node_id, 0)
            self._match_indexes[peer.node_id] = peer.match_index
            if peer.match_index >= index or has_advanced or peer.is_storing or is_sending:
                node_ids.add(peer.node_id)
        return node_ids

    def _sample_arrival(self, node_id: int, now_ns: int) -> bool:
        """Return True if a message from this node is incomplete, and has recently grown."""
        size_bytes = self._links.incomplete_bytes(node_id)
        if not size_bytes:
            self._arrivals.pop(node_id, None)
            return False
        if node_id not in self._arrivals or self._arrivals[node_id][0] != size_bytes:
            self._arrivals[node_id] = size_bytes, now_ns
        return now_ns - self._arrivals[node_id][1] < _ARRIVING_NS
