"""Decides when a node ticks: every 10 ms while it has work, and otherwise at its next deadline.

After each tick, the node's components name the time at which they next need one. If that is more than a tick
away, the node *rests* until then. Input ends a rest with a tick, before the input is handled. So code that
handles input can rely on a recent tick: for the time of deadlines, and for the check of the clock.

A rest does not weaken the checks that leases rely on:

* A lease is never used during a rest (`Group.has_lease`), and a request of a peer ends the rest first. Every
  tick begins by comparing the clocks. So a lease is used at most one regular tick after a comparison. That
  does not depend on what the doubtful clock says about the length of the rest.
* A comparison covers all the time since the previous one, and a rest does not raise its tolerance
  (`health.clock_drift`). So a jump or a suspend during a rest is found before it can have an effect.
* Heartbeats and their replies are handled during a rest. They only start a lease, or a follower's promise
  not to vote. A clock fault that is found later voids the lease and restarts the promise. The clocks are
  compared before each vote.
* A lease ends at a time of the clock, not after a number of ticks. So a paused process gains nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftkv.engine.group.clock import Clock

#: Time between two regular ticks.
TICK_NS: Final = 10_000_000
#: The longest rest. Periodic checks name no deadline, so they are at most this late.
IDLE_NS_MAX: Final = 250_000_000
#: The deadline of a component that needs regular ticks, and that of one that needs none.
NOW_NS: Final = 0
NEVER_NS: Final = 1 << 62
#: The event loop rounds to milliseconds, and a tick just before its deadline would be wasted.
_ROUNDING_NS: Final = 2_000_000

_Callback = Callable[[], None]


class Ticker:
    """Runs the ticks of one node, from `start` on."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._listeners: list[Callable[[int], None]] = []
        #: True if input has arrived since the last tick began.
        self._has_input = False
        #: When the last tick ended, and when the next one is due.
        self._ended_ns = self._due_ns = clock.now_ns()
        self.is_idle = False
        #: During a tick: how long the node has rested before it. That time is no delay of the event loop.
        self.idle_ns = 0

    def start(
        self,
        on_tick: _Callback,
        *,
        next_due_ns: Callable[[], int],
        set_timer: Callable[[int], None],
        run: Callable[[_Callback], None],
    ) -> None:
        """Connect the ticker. The caller then runs the first `tick`.

        `next_due_ns` returns the earliest deadline of all components. `set_timer` has `tick` called after so
        many nanoseconds, and cancels the previous timer. `run` calls a function, and stops the node if it
        raises.
        """
        self._on_tick = on_tick
        self._next_due_ns = next_due_ns
        self._set_timer = set_timer
        self._run = run

    def add_listener(self, listener: Callable[[int], None]) -> None:
        """Call `listener` after each tick, with the time at which the next one is due."""
        self._listeners.append(listener)

    def on_input(self) -> None:
        """Call this before handling a request. It ends a rest with a tick, and keeps ticks regular."""
        self._has_input = True
        if self.is_idle:
            self.tick()

    def tick_by(self, due_ns: int) -> None:
        """Have a rest end by this time. Unlike `on_input`, it runs nothing, so any code may call it."""
        if self.is_idle and due_ns + _ROUNDING_NS < self._due_ns:
            now_ns = self._clock.now_ns()
            self._due_ns = max(due_ns, now_ns)
            self._set_timer(self._due_ns - now_ns)

    def tick(self) -> None:
        """Run a tick now, and set the timer for the next one."""
        self._run(self._tick)

    def _tick(self) -> None:
        if self.is_idle:
            self.is_idle = False
            self.idle_ns = max(0, min(self._clock.now_ns(), self._due_ns) - self._ended_ns)
        had_input = self._has_input
        self._has_input = False
        self._on_tick()
        self.idle_ns = 0

        due_ns = NOW_NS if had_input or self._has_input else self._next_due_ns()
        now_ns = self._ended_ns = self._clock.now_ns()
        self.is_idle = due_ns > now_ns + TICK_NS
        wait_ns = min(due_ns + _ROUNDING_NS - now_ns, IDLE_NS_MAX) if self.is_idle else TICK_NS
        self._due_ns = now_ns + wait_ns
        self._set_timer(wait_ns)
        for listener in self._listeners:
            listener(self._due_ns)


class Interval:
    """Tells periodic work at which ticks to run."""

    def __init__(self, clock: Clock, seconds: float) -> None:
        self._clock = clock
        self._period_ns = int(seconds * 1e9)
        self._due_ns = clock.now_ns() + self._period_ns

    def maybe_advance(self) -> bool:
        """Begin the next period if this one is over, and return True if so. Missed periods are skipped."""
        late_ns = self._clock.now_ns() - self._due_ns
        if late_ns < 0:
            return False
        self._due_ns += (late_ns // self._period_ns + 1) * self._period_ns
        return True
