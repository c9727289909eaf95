"""Decides which writes this node accepts, given the free disk space of all nodes (`storage.space`).

A failed write stops a node, and disks that hold the same log fill up together. So writes are refused with a
definite error long before that. While space is SHORT, only commands that may add data are refused, and
`group.compaction` frees the space of what is deleted. While it is FULL, all are.
The state machine may still remove expired data, which could not be read as missing otherwise.

* Followers report their disk pressure to the leader. The group is SHORT (or FULL) if the leader is, or if the
  voters that are not make no majority. The leader reports that to the followers.
* Each node refuses its own clients' writes according to the group's disk pressure, and all of them if it is
  FULL itself. A command with unknown effects can still be refused when the leader runs it.
* Disk pressure is a `Handicap`, so a leader hands over to a follower with more space. Its own pressure causes
  no refusals meanwhile: writes go on if it is SHORT, and wait if it is FULL.
* A follower whose space is exhausted takes no entries, so it stays up while the majority goes on. It can't
  learn of deletions from the log then. So the leader offers it snapshots, until one is small enough.
* Followers also report the largest write that they have room for. The leader undoes a write that is too large
  for itself or for a majority. A follower that has no room for its next entry counts as FULL.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from typing import Final

from raftkv.engine.config.settings import COMMAND_BYTES_MAX
from raftkv.engine.group.group import Group
from raftkv.engine.group.ticker import Interval
from raftkv.engine.storage.log.protocols import AnyGroupLog
from raftkv.engine.storage.space import DiskPressure, DiskSpace
from raftkv.raft.types import COMMAND, NOBODY, DiskPressureReport, Entry, EntryId, Handicap, PeerStatus

log = logging.getLogger(__name__)

#: The free space is checked once a second, and after this many bytes or `DiskSpace.unseen_bytes_max`.
_BYTES_PER_CHECK: Final = 32 << 20
#: How long a report of disk pressure is valid, and how long a silent follower counts as available.
_REPORT_NS: Final = 5_000_000_000
#: A SHORT leader waits this long before it hands over, so that the others can report their own pressure.
_SHORT_GRACE_NS: Final = 2_000_000_000
#: Writes are refused if a hand-over takes longer.
_HAND_OVER_NS: Final = 2_000_000_000
#: Regular checks for which a follower must be FULL before it is offered a snapshot. It may free space itself.
_CHECKS_BEFORE_SNAPSHOT: Final = 4

_HANDICAPS: Final = {
    DiskPressure.NONE: Handicap.NONE,
    DiskPressure.SHORT: Handicap.SHORT_DISK,
    DiskPressure.FULL: Handicap.FULL_DISK,
}
_REFUSED: Final = {
    DiskPressure.NONE: "writes are accepted again",
    DiskPressure.SHORT: "writes that add data are refused, because free disk space is low",
    DiskPressure.FULL: "all writes are refused, because a disk is full",
}


class DiskSpaceMonitor:
    """Monitors the free disk space for one node's group."""

    def __init__(
        self,
        group: Group,
        space: DiskSpace,
        group_log: AnyGroupLog,
        *,
        send_snapshot: Callable[[int], object],
    ) -> None:
        self.space = space
        self._group = group
        self._log = group_log
        self._send_snapshot = send_snapshot
        self._second = Interval(group.clock, 1)
        self._bytes_at_check = self._reports_count = 0
        #: The leader at the last decision. None before the first.
        self._leader_id: int | None = None
        #: This node's disk pressure as it was logged last.
        self._logged = DiskPressure.NONE
        #: The `degree` and the `write_kb_max` of this node's last report.
        self._reported = DiskPressure.NONE, 0
        #: The size of entries that did not fit, and the term and the log's last index when they arrived.
        self._refused_bytes = 0
        self._refused_at = 0, 0
        #: True if the leader reports that the group is FULL.
        self._is_group_full = False
        #: When this node's pressure or the leader last changed.
        self._changed_ns = group.clock.now_ns()
        #: The handicap that follows from this node's pressure.
        self.handicap = Handicap.NONE
        #: Follower -> number of successive regular checks that found it FULL and behind.
        self._full_checks_counts: dict[int, int] = {}

    def maybe_admit(self, entries: list[Entry]) -> bool:
        """Count a leader's entries against the free space. Return False if there is no room for them."""
        space = self.space
        # Entries without commands are small, and a new leader serves no reads until its no-op is committed.
        commands = [entry for entry in entries if entry.kind is COMMAND]
        if not commands:
            return True
        if space.is_exhausted:
            return False
        core = self._group.core
        size_bytes = sum([len(entry.payload) for entry in commands if self._is_new(entry)])
        # If the group can't go on without this node, room for the log and its flush has to do.
        bytes_max = space.free_bytes // 2 if self._is_group_full else space.entry_bytes_max
        if size_bytes > bytes_max:
            self._refused_bytes = size_bytes
            self._refused_at = core.current_term, core.last_index
            return False
        space.charge(size_bytes)
        return True

    def _is_new(self, entry: Entry) -> bool:
        """False if the leader repeats an entry that is stored already."""
        core = self._group.core
        if entry.index > core.last_index:
            return True
        return entry.index > core.commit_index and not core.has_entry(EntryId(entry.term, entry.index))

    def on_tick(self) -> None:
        """Check the space once a second, after many writes, a report from another node, or an election."""
        space = self.space
        writes = self._group.writes
        is_regular = self._second.maybe_advance()
        written_bytes = self._group.written_bytes + self._log.appended_bytes
        if is_regular or written_bytes - self._bytes_at_check > min(_BYTES_PER_CHECK, space.unseen_bytes_max):
            self._bytes_at_check = written_bytes
            core = self._group.core
            is_still_refused = self._refused_at == (core.current_term, core.last_index)
            space.sample(self._refused_bytes if is_still_refused else 0)
        elif self._reports_count == writes.reports_count and self._leader_id == self._group.leader_id:
            return
        self._reports_count = writes.reports_count
        if space.disk_pressure is not self._logged or self._leader_id != self._group.leader_id:
            self._changed_ns = self._group.clock.now_ns()
        self._log_own_pressure()
        self._decide(is_regular=is_regular)

    def _log_own_pressure(self) -> None:
        space = self.space
        if space.disk_pressure is self._logged:
            return
        self._logged = space.disk_pressure
        log.log(
            logging.WARNING if space.is_short else logging.INFO,
            "%d MB of disk space are free, and writes need %d MB%s",
            space.free_bytes >> 20,
            space.free_bytes_min >> 20,
            "; not even deletions fit" if space.is_full else "",
            extra={"event": "disk_short" if space.is_short else "disk_ok", "free_bytes": space.free_bytes},
        )

    def _decide(self, *, is_regular: bool) -> None:
        """Tell the proposals what to refuse, and the other nodes what they need to know."""
        group = self._group
        writes = self._group.writes
        now_ns = group.clock.now_ns()
        received = writes.reports_since(now_ns - _REPORT_NS)
        reports = {each.sender: DiskPressure(min(each.degree, DiskPressure.FULL)) for each in received}
        write_bytes_max = self.space.write_bytes_max
        write_kb_max = 0
        self.handicap = _HANDICAPS[self.space.disk_pressure]
        if group.is_leader:
            hand_over_ns = self._changed_ns + (0 if self.space.is_full else _SHORT_GRACE_NS)
            if now_ns < hand_over_ns:
                self.handicap = Handicap.NONE
            may_wait = now_ns < hand_over_ns + _HAND_OVER_NS
            peers = group.core.status(now_ns).peers
            pressure = reported = self._group_pressure(peers, reports, may_wait=may_wait)
            write_bytes_max = self._group_write_bytes_max(peers, received)
            receivers = [peer.node_id for peer in peers]
            if is_regular:
                self._offer_snapshots(peers, reports)
        else:
            self._full_checks_counts = {}
            reported = self.space.disk_pressure
            if write_bytes_max < COMMAND_BYTES_MAX:
                write_kb_max = max(1, write_bytes_max >> 10)
            self._is_group_full = reports.get(group.leader_id) is DiskPressure.FULL
            is_own_decisive = self.space.is_full or group.leader_id == NOBODY
            pressure = reported if is_own_decisive else reports.get(group.leader_id, DiskPressure.NONE)
            receivers = [] if group.leader_id == NOBODY else [group.leader_id]
        is_new_leader = self._leader_id != group.leader_id
        self._leader_id = group.leader_id
        report = reported, write_kb_max
        if report != self._reported or (any(report) and (is_regular or is_new_leader)):
            self._reported = report
            for node_id in receivers:
                writes.report_pressure(node_id, reported, write_kb_max)
        if pressure is not writes.disk_pressure:
            event = "writes_refused" if pressure else "writes_accepted"
            log.log(logging.WARNING if pressure else logging.INFO, _REFUSED[pressure], extra={"event": event})
        holds_writes = self.space.is_full and pressure is not DiskPressure.FULL
        queue_bytes_max = 0 if holds_writes else self.space.unseen_bytes_max
        writes.limit_to_space(pressure, queue_bytes_max=queue_bytes_max, write_bytes_max=write_bytes_max)

    def _group_write_bytes_max(self, peers: list[PeerStatus], reports: list[DiskPressureReport]) -> int:
        """Return the size of the largest write that fits on this leader and on a majority of the voters."""
        voters = self._group.core.membership.voters
        limits = {report.sender: report.write_kb_max << 10 for report in reports if report.write_kb_max}
        heard = [peer.node_id for peer in peers if peer.node_id in voters and _is_heard(peer)]
        largest_first = sorted((limits.get(node_id, sys.maxsize) for node_id in heard), reverse=True)
        return min([self.space.write_bytes_max, *largest_first[: len(voters) // 2]])

    def _group_pressure(
        self, peers: list[PeerStatus], reports: dict[int, DiskPressure], *, may_wait: bool
    ) -> DiskPressure:
        """Return the group's disk pressure. `may_wait` is False once a hand-over is overdue."""
        group = self._group
        own = self.space.disk_pressure
        voters = frozenset(group.core.membership.voters)
        peers = [peer for peer in peers if peer.node_id in voters]
        heard = {
            peer.node_id: reports.get(peer.node_id, DiskPressure.NONE) for peer in peers if _is_heard(peer)
        }
        # If the nodes that respond are no majority, the lack of a leader will be the reason to refuse writes.
        of_majority = max(sorted([own, *heard.values()])[: (1 + len(peers)) // 2 + 1])
        has_successor = any(
            peer.state != "snapshot"
            and heard.get(peer.node_id, own) < own
            and peer.handicap < _HANDICAPS[own]
            for peer in peers
        )
        if may_wait and has_successor:
            own = min(own, group.writes.disk_pressure)  # refusals that have begun go on
        return max(own, of_majority)

    def _offer_snapshots(self, peers: list[PeerStatus], reports: dict[int, DiskPressure]) -> None:
        self._full_checks_counts = {
            peer.node_id: self._full_checks_counts.get(peer.node_id, 0) + 1
            for peer in peers
            if reports.get(peer.node_id) is DiskPressure.FULL and peer.match_index < self._group.commit_index
        }
        for node_id, checks_count in self._full_checks_counts.items():
            if checks_count >= _CHECKS_BEFORE_SNAPSHOT:
                self._send_snapshot(node_id)


def _is_heard(peer: PeerStatus) -> bool:
    return peer.heard_ms_ago is None or peer.heard_ms_ago * 1_000_000 < _REPORT_NS
