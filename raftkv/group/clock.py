"""Reads this node's clocks, and computes the times for deadlines and for log entries.

Leases use CLOCK_BOOTTIME: it keeps counting while the machine sleeps, and no administrator can set it.
"""

from __future__ import annotations

import time
from functools import partial

from raftkv.config.runtime import RuntimeSettings


class Clock:
    """This machine's clocks."""

    #: Nanoseconds since boot, including sleep; never goes back. It is a `partial` and not a method, because
    #: it is called several times per request and a Python frame would triple the cost.
    now_ns = staticmethod(partial(time.clock_gettime_ns, time.CLOCK_BOOTTIME))

    def wall_ms(self) -> int:
        """Return milliseconds since the epoch. They may jump forwards or backwards."""
        return time.time_ns() // 1_000_000

    def wall_us(self) -> int:
        """Return microseconds since the epoch. They may jump forwards or backwards."""
        return time.time_ns() // 1000


class DeadlineClock:
    """The clock for the deadlines of requests. It almost stops during long work, which is no failure.

    Long work is that of this node, of its leader, or of a follower that the majority needs. The clock then
    runs so slowly that `request_timeout_ms` passes in twice `busy_ms_max`. So every wait is still bounded.
    """

    __slots__ = ("_settings", "now_ns")

    def __init__(self, settings: RuntimeSettings) -> None:
        self._settings = settings
        #: Nanoseconds since the start, as of the last tick.
        self.now_ns = 0

    def advance(self, elapsed_ns: int, *, busy_ns: int) -> None:
        """Add the real time since the last tick, of which long work has taken `busy_ns`."""
        config = self._settings.config
        counted_ns = min(busy_ns, config.busy_ms_max * 1_000_000)  # a stopped process may be much later
        slowed_ns = counted_ns * config.request_timeout_ms // (2 * config.busy_ms_max)
        self.now_ns += elapsed_ns - busy_ns + min(slowed_ns, busy_ns)


class LogClock:
    """The clock for entries: max(wall clock, time of the newest entry or reading + time elapsed since).

    Keys expire by this time only. Invariant: readings always advance, whatever the wall clock does.
    """

    __slots__ = ("_clock", "_leader_ahead_ms", "_seen_ms", "_seen_ns")

    def __init__(self, clock: Clock, log_time_ms: int) -> None:
        self._clock = clock
        self._seen_ms = log_time_ms
        self._seen_ns = clock.now_ns()
        #: Milliseconds that the leader's log clock is ahead of `clock.now_ns`; None if no leader has sent it.
        self._leader_ahead_ms: int | None = None

    def observe(self, time_ms: int) -> None:
        """Advance to the time of an entry, if that is later. Call it for this node's own proposals too."""
        now_ns = self._clock.now_ns()
        if time_ms > self._seen_ms + (now_ns - self._seen_ns) // 1_000_000:
            self._seen_ms = time_ms
            self._seen_ns = now_ns

    def now_ms(self) -> int:
        """Return the time for an entry that is made now, in milliseconds since the epoch."""
        now_ns = self._clock.now_ns()
        wall_ms = self._clock.wall_ms()
        log_ms = self._seen_ms + (now_ns - self._seen_ns) // 1_000_000
        if wall_ms <= log_ms:
            return log_ms
        self._seen_ms = wall_ms
        self._seen_ns = now_ns
        return wall_ms

    def hear_leader(self, time_ms: int) -> None:
        """Store the leader's log time, which has just arrived."""
        self._leader_ahead_ms = time_ms - self._clock.now_ns() // 1_000_000

    def leader_ms(self) -> int:
        """Return the leader's current log time, which decides on followers too which keys are due."""
        if self._leader_ahead_ms is None:
            return self.now_ms()
        return self._clock.now_ns() // 1_000_000 + self._leader_ahead_ms
