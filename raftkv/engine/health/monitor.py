"""Decides whether this node may lead, accept writes and trust leases, given its disk, backlog and clock.

**The disk hangs** (`stalls`). A leader's heartbeats don't need its disk, so the others would follow it as
long as the disk hangs, while every write waits. So the leader steps down and names the most up-to-date
follower as its successor. It doesn't campaign or accept leadership until the disk has worked for a while. If
the event loop itself hangs, for instance in a write, this code doesn't run: see `watchdog`.

With any other fault, this node may still be the best leader there is. So it only gets a `Handicap`, and
`raft.transfer` hands over if a follower has a smaller one. From the worst to the mildest:

* **Its state is dropped or damaged, or it has a backlog** of committed entries after winning an election. It
  can't serve, so it leads just long enough to pass its log on.
* **It has led without committing** (`progress`), **or its store takes no rows.** In the first case no
  follower may be able to catch up, so the leader steps down without waiting for one.
* **Its disk is full, or short of space** (`disk_space`).
* **Its disk is slow** (`progress`).

**The clock can't be trusted** (`clock_drift`). Reads use ReadIndex instead of the lease until the clock was
right for ten seconds, and the node keeps its promise to a leader for twice as long. After a jump it doesn't
vote for an election timeout, because it can't tell how long ago it heard from the leader.
"""

from __future__ import annotations

import logging
from typing import Final

from raftkv.engine.group.group import Group
from raftkv.engine.group.ticker import NOW_NS
from raftkv.engine.health.clock_drift import ClockDriftDetector, Fault
from raftkv.engine.health.disk_space import DiskSpaceMonitor
from raftkv.engine.health.progress import CommitStallDetector, SlowDiskDetector
from raftkv.engine.health.stalls import DiskStallDetector
from raftkv.engine.status import HealthStatus
from raftkv.engine.storage.state.store import KvStore
from raftkv.engine.transport.transport import Transport
from raftkv.raft.types import Handicap

log = logging.getLogger(__name__)

#: How long a new leader may take to apply its backlog before it hands over.
_BACKLOG_NS: Final = 2_000_000_000
#: How long the store may refuse rows. Followers report earlier, so a stall on all nodes changes no leader.
_LEADER_WRITE_STALL_NS: Final = 3_000_000_000
_FOLLOWER_WRITE_STALL_NS: Final = 1_000_000_000
#: How long a leader that has stepped down without progress keeps its handicap.
_STEPPED_DOWN_NS: Final = 60_000_000_000


class HealthMonitor:
    """Monitors one node's disk and clock for its group."""

    def __init__(
        self,
        group: Group,
        disk: DiskStallDetector,
        space: DiskSpaceMonitor,
        clock_drift: ClockDriftDetector,
        store: KvStore,
        links: Transport,
    ) -> None:
        self._group = group
        self._store = store
        self._disk = disk
        self._space_monitor = space
        self._clock_drift = clock_drift
        self._slow_disk = SlowDiskDetector(group, disk)
        self._commits = CommitStallDetector(group, disk, links)
        #: How often this node has stepped down without progress, and when that is forgotten.
        self._step_downs_count = 0
        self._stepped_down_until_ns = 0
        #: When the store last took rows.
        self._took_rows_ns = group.clock.now_ns()
        self._was_stalled = False
        self._was_trusted = True
        #: Since when this node has been a leader with a backlog.
        self._backlog_since_ns = group.clock.now_ns()
        #: After a backlog was found: the index that ends it. Else 0.
        self._awaited_index = 0
        group.core.set_handicap(self._handicap(group.clock.now_ns()))

    def on_tick(self) -> None:
        """Check everything. Called before the group's tick, which relies on the clock. Raises ClockBroken."""
        self.check_clock()
        now_ns = self._group.clock.now_ns()
        self._disk.on_tick(now_ns)
        if self._disk.is_stalled is not self._was_stalled:
            self._was_stalled = self._disk.is_stalled
            self._on_stall_changed()
        self._check_backlog(now_ns)
        self._check_progress(now_ns)
        self._space_monitor.on_tick()
        self._group.core.set_handicap(self._handicap(now_ns))

    def _handicap(self, now_ns: int) -> Handicap:
        """Return the worst reason why this node should not lead."""
        group = self._group
        if group.applier.awaits_snapshot or group.core.last_applied < self._awaited_index:
            return Handicap.NOT_APPLYING
        stall_ns_max = _LEADER_WRITE_STALL_NS if group.is_leader else _FOLLOWER_WRITE_STALL_NS
        if self._step_downs_count or now_ns - self._took_rows_ns > stall_ns_max:
            return Handicap.NO_PROGRESS
        if self._space_monitor.handicap:
            return self._space_monitor.handicap
        return Handicap.SLOW_DISK if self._slow_disk.is_slow else Handicap.NONE

    @property
    def tick_due_ns(self) -> int:
        """When the next tick is needed. Regular ticks time an fsync, and the recovery from a fault."""
        if self._disk.is_syncing or self._disk.is_stalled or not self._clock_drift.is_trusted:
            return NOW_NS
        return self._clock_drift.check_due_ns

    def status(self) -> HealthStatus:
        """Return the current status. The free space is up to a second old."""
        space = self._space_monitor.space
        return HealthStatus(
            free_bytes=space.free_bytes,
            free_bytes_min=space.free_bytes_min,
            is_short_of_space=space.is_short,
            is_refusing_writes=bool(self._group.writes.disk_pressure),
            is_disk_stalled=self._disk.is_stalled,
            disk_stalls_count=self._disk.stalls_count,
            damage=self._store.damage,
            is_disk_slow=self._slow_disk.is_slow,
            is_commit_stalled=self._group.core.is_commit_stalled,
            is_clock_trusted=self._clock_drift.is_trusted,
            clock_faults_count=self._clock_drift.faults_count,
        )

    # -- the clock --------------------------------------------------------------------------

    def check_clock(self) -> None:
        """Compare the clocks. Also called before each vote. Raises ClockBroken."""
        detector = self._clock_drift
        core = self._group.core
        fault = detector.check()
        if fault is Fault.JUMP:
            core.distrust_clock(self._group.clock.now_ns())
        elif fault is Fault.RATE:
            core.distrust_clock_rate()
        if detector.is_trusted is self._was_trusted:
            return
        self._was_trusted = detector.is_trusted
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
            group.core.allow_leadership()
            return
        log.warning(
            "an fsync of the Raft log hangs: this node can't lead until the disk responds",
            extra={"event": "disk_stalled"},
        )
        if group.has_peers:
            group.core.step_down(group.clock.now_ns())
            group.wake()

    # -- progress ---------------------------------------------------------------------------

    def _check_progress(self, now_ns: int) -> None:
        group = self._group
        core = group.core
        commits = self._commits
        self._slow_disk.on_tick(now_ns)
        commits.on_tick(now_ns, is_leader=group.is_leader)
        core.report_progress(
            sync_ms=self._slow_disk.sync_ms,
            is_storing=commits.is_storing,
            is_commit_stalled=commits.is_stalled,
        )
        if not group.applier.is_stalled:
            self._took_rows_ns = now_ns
        if now_ns >= self._stepped_down_until_ns:
            self._step_downs_count = 0
        # If the role keeps coming back, the fault is not this node's. So it waits twice as long each time.
        is_overdue = commits.waited_ns >= commits.limit_ns << self._step_downs_count
        if is_overdue and commits.could_others_commit(now_ns):
            log.warning("stepping down, so that another node can commit", extra={"event": "commit_stalled"})
            self._step_downs_count += 1
            self._stepped_down_until_ns = now_ns + _STEPPED_DOWN_NS
            core.step_down(now_ns)
            core.allow_leadership()  # the handicap delays its campaigns
            group.wake()

    # -- a backlog --------------------------------------------------------------------------

    def _check_backlog(self, now_ns: int) -> None:
        group = self._group
        core = self._group.core
        if not core.is_leader_with_backlog or core.last_applied < self._awaited_index:
            self._backlog_since_ns = now_ns
        elif now_ns - self._backlog_since_ns > _BACKLOG_NS and group.has_peers:
            log.warning(
                "handing over leadership: %d committed entries are not applied yet",
                core.commit_index - core.last_applied,
                extra={"event": "backlog"},
            )
            self._awaited_index = core.commit_index
