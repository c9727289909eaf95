"""Detects that this process was frozen, and holds requests until it is known which clients have left.

A node freezes if it is stopped, swapped out, or blocked by a disk. Its clients time out, close their
connections, and retry on other nodes. Running their first attempts afterward would overwrite newer writes.

A close only becomes visible behind the client's last request, which may be large or still in a proxy. The
node therefore *thaws* for about 0.1 s: it accepts connections and reads input, but proposes and forwards no
writes, and most other requests wait too. A connection that ends during the thaw loses its unexecuted
requests. To clients, the thaw is part of the freeze. At any other time, requests survive a disconnect.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from raftkv.engine.group.clock import Clock

log = logging.getLogger(__name__)

#: The shortest gap between two ticks that counts as a freeze.
_FREEZE_NS_MIN: Final = 1_000_000_000
#: The gap was a long command if the event loop used this much CPU time, plus 1 % of the gap.
_WORK_NS_MIN: Final = 100_000_000
#: The length of a thaw. Within these bounds, it ends at the first tick without new input.
_TICKS_MIN: Final = 10
_TICKS_MAX: Final = 100


class Thaw:
    """Tracks whether the node is recovering from a freeze."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._listeners: list[Callable[[], None]] = []
        #: The time and the event loop's CPU time at the last tick.
        self._tick_ns = clock.now_ns()
        self._cpu_ns = clock.cpu_ns()
        self.is_active = False
        self._ticks_count = 0
        self._ticks_min = 0
        self._input_count = 0
        #: When the last long gap between ticks ended, whether it was a freeze or a long command. Idle times
        #: are measured from no earlier than this, because the node could not read meanwhile.
        self.stall_end_ns = -_FREEZE_NS_MIN

    def add_listener(self, listener: Callable[[], None]) -> None:
        """Call `listener` whenever `is_active` changes."""
        self._listeners.append(listener)

    def check(self) -> bool:
        """Begin a thaw if the process was frozen since the last tick. Return `is_active`.

        A process can freeze anywhere, so other callbacks may run before the next tick does.
        """
        gap_ns = self._clock.now_ns() - self._tick_ns
        if gap_ns >= _FREEZE_NS_MIN and self._clock.cpu_ns() - self._cpu_ns < _WORK_NS_MIN + gap_ns // 100:
            self._begin()
        return self.is_active

    def on_deposed(self) -> None:
        """Begin a thaw if the node has just stalled, however much CPU time it used.

        A long command causes no election, so the process must have frozen in the middle of it.
        """
        now_ns = self._clock.now_ns()
        if now_ns - self._tick_ns >= _FREEZE_NS_MIN or now_ns < self.stall_end_ns + _FREEZE_NS_MIN:
            self._begin()

    def _begin(self) -> None:
        if not self.is_active:  # repeated freezes must not hold requests beyond `_TICKS_MAX`
            text = "the process was frozen; dropping the requests of clients that disconnected meanwhile"
            log.warning(text, extra={"event": "frozen"})
            self._ticks_count = 0
            self._set_active(True)
        self._ticks_min = self._ticks_count + _TICKS_MIN

    def on_tick(self, input_count: int) -> None:
        """Begin or end a thaw. `input_count` is a counter that grows whenever clients connect or send."""
        if self.check():
            self._ticks_count += 1
            is_quiet = input_count == self._input_count
            if self._ticks_count >= _TICKS_MAX or (is_quiet and self._ticks_count >= self._ticks_min):
                self._set_active(False)
        self._input_count = input_count
        now_ns = self._clock.now_ns()
        if now_ns - self._tick_ns >= _FREEZE_NS_MIN:
            self.stall_end_ns = now_ns
        self._tick_ns = now_ns
        self._cpu_ns = self._clock.cpu_ns()

    def _set_active(self, is_active: bool) -> None:
        self.is_active = is_active
        for listener in self._listeners:
            listener()
