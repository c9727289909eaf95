"""Detects nodes that answer heartbeats but hold the group back: slow disks, and leaders that commit nothing.

Both detectors compare this node with the others, because a change of leader only helps if another node would
do better. Followers report in each HeartbeatReply, and the leader sends its conclusions in each Heartbeat.
`monitor` acts on the results.
"""

from __future__ import annotations

import logging
from statistics import median_high
from typing import Final

from raftkv.engine.group.group import Group
from raftkv.engine.health.stalls import TICK_NS_MAX, DiskStallDetector
from raftkv.engine.transport.transport import Transport
from raftkv.raft.types import NOBODY, Handicap, PeerStatus

log = logging.getLogger(__name__)

#: A disk is slow if its fsyncs take this many times as long as the majority's, plus the margin, ...
_SLOW_FACTOR: Final = 4
_SLOW_MARGIN_MS: Final = 50
#: ... for this long.
_SLOW_NS: Final = 5_000_000_000
#: Without a new fsync for this long, the disk no longer counts as slow.
_FORGET_NS: Final = 60_000_000_000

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
        #: The median of this node's last fsyncs.
        self.sync_ms = 0
        self.is_slow = False

    def on_tick(self, now_ns: int) -> None:
        """Update `sync_ms` and `is_slow`. Only further fsyncs prove that a disk stays slow, not idle time."""
        disk = self._disk
        self.sync_ms = median_high(disk.recent_syncs_ms)
        is_slower = (
            self.sync_ms >= _SLOW_MARGIN_MS
            and self.sync_ms >= _SLOW_MARGIN_MS + _SLOW_FACTOR * self._core.majority_sync_ms
            and now_ns - disk.synced_ns < _FORGET_NS
            and disk.is_enabled
        )
        if not is_slower:
            self._since_ns = None
        elif self._since_ns is None:
            self._since_ns = now_ns
        was_slow = self.is_slow
        self.is_slow = self._since_ns is not None and disk.synced_ns - self._since_ns >= _SLOW_NS
        if self.is_slow and not was_slow:
            log.warning(
                "an fsync takes about %d ms, and less than %d ms on a majority: this node avoids leading",
                self.sync_ms,
                self._core.majority_sync_ms + 20,  # the error of counting ticks
                extra={"event": "disk_slow"},
            )
        elif was_slow and not self.is_slow:
            log.info("the disk no longer counts as slow", extra={"event": "disk_ok"})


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

    def could_others_commit(self, now_ns: int) -> bool:
        """True if another leader might commit where this one can't.

        The followers that respond and have usable disks must be a majority without this node. And one of
        them must lack the entry although it neither stores entries nor needs a snapshot.

        Otherwise another leader could do no better, and would not even serve reads (Raft §8).
        """
        unable = (Handicap.FULL_DISK, Handicap.BARRED)
        peers = [peer for peer in self._responding(now_ns) if peer.handicap not in unable]
        lacking = [peer for peer in peers if peer.match_index < self._core.next_commit_index]
        is_unexplained = any(peer.state != "snapshot" and not peer.is_storing for peer in lacking)
        return is_unexplained and self._core.is_majority({peer.node_id for peer in peers})

    def _sample_advancing(self, now_ns: int) -> set[int]:
        """Return the voters that have the entry which the next commit needs, or come closer to it."""
        core = self._core
        index = core.next_commit_index
        node_ids = {core.leader_id} if core.persisted_index >= index or self.is_storing else set()
        for peer in self._responding(now_ns):
            # A follower's acknowledgement waits behind a large write that it forwards.
            is_sending = self._sample_arrival(peer.node_id, now_ns)
            has_advanced = peer.match_index > self._match_indexes.get(peer.node_id, 0)
            self._match_indexes[peer.node_id] = peer.match_index
            if peer.match_index >= index or has_advanced or peer.is_storing or is_sending:
                node_ids.add(peer.node_id)
        return node_ids

    def _responding(self, now_ns: int) -> list[PeerStatus]:
        timeout_ms = self._core.election_timeout_ns // 1_000_000
        return [
            peer
            for peer in self._core.status(now_ns).peers
            if peer.is_voter and peer.heard_ms_ago is not None and peer.heard_ms_ago < timeout_ms
        ]

    def _sample_arrival(self, node_id: int, now_ns: int) -> bool:
        """Return True if a message from this node is incomplete, and has recently grown."""
        size_bytes = self._links.incomplete_bytes(node_id)
        if not size_bytes:
            self._arrivals.pop(node_id, None)
            return False
        if node_id not in self._arrivals or self._arrivals[node_id][0] != size_bytes:
            self._arrivals[node_id] = size_bytes, now_ns
        return now_ns - self._arrivals[node_id][1] < _ARRIVING_NS
