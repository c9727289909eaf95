"""Decides whether this node may lead, accept writes and trust leases, given its disk, backlog and clock.

**The disk hangs** (`stalls`). A leader's heartbeats don't need its disk, so the others would follow it as
long as the disk hangs, while every write waits. So the leader steps down and names the most up-to-date
follower as its successor. It doesn't campaign or accept leadership until the disk has worked for a while. If
the event loop itself hangs, for instance in a write, this code doesn't run: see `watchdog`.

**The node has a backlog** of committed entries, for instance after a long absence. It can win an election,
but can't serve until it has applied them. So it leads just long enough to pass its log on, and steps down.
It campaigns again once it has caught up, or if no other node wins: it may be alone with the newest entries.

**The disk is nearly full** (`storage.space`). A failed write stops a node, and disks that hold the same log
fill up together. So writes are refused with a definite error long before that:

* A leader that is short of space transfers leadership to a follower with space that needs no snapshot, or
  else refuses writes.
* A follower that is short of space tells its leader once a second. The leader refuses writes unless a
  majority of the voters has space. Otherwise the other disks would fill up, their nodes would stop, and even
  reads would fail. With such a majority it accepts writes. A follower without space may stop in the end, as
  if its disk had failed. Its log, INFO and `raftkv status` warn long before.
* A follower that is short of space refuses its own clients' writes, which it would otherwise forward
  (`standalone_port`). It can't know if the leader will accept them, and ignored writes get no clear answer.

All writes are refused, even deletions, as Redis does with MISCONF: each needs space in the log first, and a
compaction frees the deleted data much later, if at all. Expired keys are still removed, because they could
not be read as missing otherwise, and their number is limited. To delete keys, lower `disk_free_min` briefly.

**The clock can't be trusted** (`clocks`). Reads use ReadIndex instead of the lease until the clock was right
for ten seconds, and the node keeps its promise to a leader for twice as long. After a jump it doesn't vote
for an election timeout, because it can't tell how long ago it heard from the leader.
"""

from __future__ import annotations

import logging
from typing import Final

from raftkv.engine.clocks import ClockGuard, Fault
from raftkv.engine.stalls import DiskWatch
from raftkv.group.group import Group
from raftkv.raft.types import NOBODY
from raftkv.status.node import FitnessStatus
from raftkv.storage.space import DiskSpace

log = logging.getLogger(__name__)

#: How long a new leader may take to apply its backlog before it steps down.
_BACKLOG_NS: Final = 2_000_000_000
#: After this many election timeouts without a leader, it campaigns again despite its backlog.
_LEADERLESS_TIMEOUTS: Final = 4
#: Ticks between two checks of the disk space: one second.
_TICKS_PER_LOOK: Final = 100
#: The free space is also checked whenever this much was written.
_BYTES_PER_LOOK: Final = 32 << 20
#: How long a follower's report of a shortage is valid, and how long a silent follower counts as available.
_REPORT_NS: Final = 5_000_000_000
#: Checks before the first attempt to transfer leadership for lack of space, so that other nodes can report
#: their own shortage first; and checks between two attempts.
_LOOKS_BEFORE_HAND_OVER: Final = 2
_LOOKS_PER_HAND_OVER: Final = 10


class Fitness:
    """Monitors one node's disk and clock for its group."""

    def __init__(self, group: Group, disk: DiskWatch, space: DiskSpace, clock_guard: ClockGuard) -> None:
        self._group = group
        self._disk = disk
        self._space = space
        self._clock_guard = clock_guard
        self._was_stalled = self._was_short = False
        self._was_trusted = True
        self._ticks_count = self._bytes_at_look = 0
        #: Number of successive checks that found this node leading and short of space.
        self._short_looks_count = 0
        #: When a leader was last known, and since when this node has been a leader with a backlog.
        self._had_leader_ns = self._backlog_since_ns = group.clock.now_ns()
        #: After stepping down because of a backlog: the index to apply before it campaigns again. Else 0.
        self._awaited_index = 0

    def on_tick(self) -> None:
        """Check everything. Called before the group's tick, which relies on the clock. Raises ClockBroken."""
        self.look_at_clock()
        now_ns = self._group.clock.now_ns()
        self._disk.on_tick(now_ns)
        if self._disk.is_stalled is not self._was_stalled:
            self._was_stalled = self._disk.is_stalled
            self._on_stall_changed()
        self._look_at_backlog(now_ns)
        self._ticks_count += 1
        written_bytes = self._group.written_bytes
        if self._ticks_count % _TICKS_PER_LOOK == 0 or written_bytes - self._bytes_at_look > _BYTES_PER_LOOK:
            self._bytes_at_look = written_bytes
            self._look_at_space()

    def status(self) -> FitnessStatus:
        """Return the current status. The free space is up to a second old."""
        return FitnessStatus(
            free_bytes=self._space.free_bytes,
            free_bytes_min=self._space.floor_bytes,
            is_short_of_space=self._space.is_short,
            is_refusing_writes=self._group.proposals.is_refusing,
            is_disk_stalled=self._disk.is_stalled,
            disk_stalls_count=self._disk.stalls_count,
            is_clock_trusted=self._clock_guard.is_trusted,
            clock_faults_count=self._clock_guard.faults_count,
        )

    # -- the clock --------------------------------------------------------------------------

    def look_at_clock(self) -> None:
        """Compare the clocks. Also called before each vote. Raises ClockBroken."""
        guard, core = self._clock_guard, self._group.core
        fault = guard.look()
        if fault is Fault.JUMP:
            core.distrust_clock(self._group.clock.now_ns())
        elif fault is Fault.RATE:
            core.distrust_clock_rate()
        if guard.is_trusted is self._was_trusted:
            return
        self._was_trusted = guard.is_trusted
        if fault is not None:
            log.warning(
                "the clock %s: reads use ReadIndex until it is reliable again",
                fault.value,
                extra={"event": "clock_fault"},
            )
        else:
            core.trust_clock()
            log.info("the clock is reliable again: reads use the lease", extra={"event": "clock_ok"})

    # -- a disk that hangs ------------------------------------------------------------------

    def _on_stall_changed(self) -> None:
        group = self._group
        if not self._disk.is_stalled:
            log.info("the disk responds again: this node can become leader", extra={"event": "disk_ok"})
            group.core.stand_again()
            return
        log.warning(
            "an fsync of the Raft log hangs: this node can't lead until the disk responds",
            extra={"event": "disk_stalled"},
        )
        if group.has_peers:
            group.core.step_down(group.clock.now_ns())
            group.wake()

    # -- a backlog --------------------------------------------------------------------------

    def _look_at_backlog(self, now_ns: int) -> None:
        group, core = self._group, self._group.core
        if core.leader_id != NOBODY:
            self._had_leader_ns = now_ns
        if not core.is_leader_with_backlog:
            self._backlog_since_ns = now_ns
        elif now_ns - self._backlog_since_ns > _BACKLOG_NS and group.has_peers:
            log.warning(
                "stepping down: %d committed entries are not applied yet",
                core.commit_index - core.last_applied,
                extra={"event": "backlog"},
            )
            self._awaited_index = core.commit_index
            core.step_down(now_ns)
            group.wake()
        is_needed = now_ns - self._had_leader_ns > _LEADERLESS_TIMEOUTS * core.election_timeout_ns
        if self._awaited_index and (core.last_applied >= self._awaited_index or is_needed):
            self._awaited_index = 0
            if not self._disk.is_stalled:
                core.stand_again()

    # -- a disk that is nearly full ---------------------------------------------------------

    def _look_at_space(self) -> None:
        space, group = self._space, self._group
        space.sample()
        if space.is_short is not self._was_short:
            self._was_short = space.is_short
            log.log(
                logging.WARNING if space.is_short else logging.INFO,
                "%d MB of disk space are free, %s disk_free_min (%d MB)",
                space.free_bytes >> 20,
                "less than" if space.is_short else "more than",
                space.floor_bytes >> 20,
                extra={
                    "event": "disk_short" if space.is_short else "disk_ok",
                    "free_bytes": space.free_bytes,
                },
            )
        now_ns = group.clock.now_ns()
        shortages = group.proposals.shortages_since(now_ns - _REPORT_NS)
        voters = frozenset(group.core.membership.voters)
        peers = [peer for peer in group.core.status(now_ns).peers if peer.node_id in voters]
        roomy = [
            peer
            for peer in peers
            if peer.node_id not in shortages
            and (peer.heard_ms_ago is None or peer.heard_ms_ago * 1_000_000 < _REPORT_NS)
        ]
        successors = {peer.node_id for peer in roomy if peer.state != "snapshot"}
        was_refusing = group.proposals.is_refusing
        if not group.is_leader:
            is_refusing = space.is_short
        elif not space.is_short:
            is_refusing = bool(shortages) and 1 + len(roomy) <= (1 + len(peers)) // 2
        else:
            # The transfer of leadership comes first. Refuse writes if it is impossible or has failed.
            has_failed = self._short_looks_count > _LOOKS_BEFORE_HAND_OVER
            is_refusing = was_refusing or has_failed or not successors
        if is_refusing is not was_refusing:
            group.proposals.is_refusing = is_refusing
            log.log(
                logging.WARNING if is_refusing else logging.INFO,
                "writes are %s",
                "refused, because free disk space is low" if is_refusing else "accepted again",
                extra={"event": "writes_refused" if is_refusing else "writes_accepted"},
            )
        if not (group.is_leader and space.is_short):
            self._short_looks_count = 0
        elif successors:
            looks_count = self._short_looks_count - _LOOKS_BEFORE_HAND_OVER
            self._short_looks_count += 1
            if looks_count >= 0 and looks_count % _LOOKS_PER_HAND_OVER == 0:
                successor = group.hand_over(avoid=voters - successors)
                log.info("free disk space is low: transferring leadership to node %d", successor)
        if space.is_short and not group.is_leader and group.leader_id != NOBODY:
            group.proposals.tell_of_shortage()
