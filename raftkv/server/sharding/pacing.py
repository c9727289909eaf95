"""Spaces out the chunks of a slot migration, as far as the clients of its two leaders need the time.

Each leader measures how busy its event loop is when it is not working on a chunk. The higher of these two
*loads* decides what a chunk is charged, and the pause after it keeps the charge within `move_share_percent`:

* Without load, a chunk is free, and the next one follows at once.
* A medium load charges part of the chunk's CPU time, and a smaller part of its waits for disks and network.
* Saturation charges the whole round trip. CPU time alone would be unfair to the clients of a leader that gets
  less than a core, for example under a CPU quota: 20% of the elapsed time may be most of what it has.

Only one chunk is in flight, so a slow disk or network would limit the speed. Without load, the chunks
therefore grow until their CPU time is comparable to their waits.
"""

from dataclasses import dataclass
from typing import Final

from raftkv.engine.group.group import Group
from raftkv.engine.group.ticker import TICK_NS

#: The maximum pause between chunks, in case a chunk was delayed by an election or a long command.
PAUSE_NS_MAX: Final = 2_000_000_000
#: A loop has no load up to the first of these shares of its time, which leaves room for its timers on a slow
#: machine. It is saturated from the second, because clients that wait for fsyncs cannot keep it fully busy.
_IDLE_SHARE: Final = 0.25
_SATURATED_SHARE: Final = 0.6
#: The load is an average over about this much time.
_AVERAGED_NS: Final = 50_000_000
#: A chunk grows to at most this many times `CHUNK_BYTES`.
_SCALE_MAX: Final = 8
#: A chunk that takes longer is too large for the network, or for the indexes of the target.
_ROUND_TRIP_NS_MAX: Final = 1_000_000_000


@dataclass(frozen=True, slots=True)
class Usage:
    """What one leader measured for one chunk."""

    #: The CPU time of its event loop while the chunk was in flight, including that for clients.
    cpu_ns: int
    #: Its load apart from the migration: 0 with few or no clients, and 100 if they saturate it.
    load_percent: int


class UsageMeter:
    """Measures the `Usage` of each chunk on one leader."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._clock = group.clock
        #: The share of the time in which the loop was busy with other work than chunks.
        self._busy_share = 0.0
        self._began_cpu_ns = 0
        self.end_work()

    def begin_chunk(self) -> None:
        self._group.time_iterations()
        self._began_cpu_ns = self._clock.cpu_ns()
        if (elapsed_ns := self._clock.now_ns() - self._marked_ns) > 0:
            # CPU time omits disk reads and the waits for a core. Iterations omit the parsing of requests.
            cpu_ns = self._began_cpu_ns - self._marked_cpu_ns
            busy_ns = max(cpu_ns, self._group.iterating_ns - self._marked_iterating_ns)
            weight = min(1, elapsed_ns / _AVERAGED_NS)
            self._busy_share += weight * (min(1, busy_ns / elapsed_ns) - self._busy_share)
        self.end_work()

    def end_work(self) -> None:
        """Count the loop's work as load from now until the next chunk begins."""
        self._marked_ns = self._clock.now_ns()
        self._marked_cpu_ns = self._clock.cpu_ns()
        self._marked_iterating_ns = self._group.iterating_ns

    def usage(self) -> Usage:
        """Return the usage of the chunk that began last."""
        load = (self._busy_share - _IDLE_SHARE) / (_SATURATED_SHARE - _IDLE_SHARE)
        return Usage(self._clock.cpu_ns() - self._began_cpu_ns, round(100 * max(0, min(1, load))))


def next_chunk_ns(
    source: Usage, target: Usage, *, due_ns: int, began_ns: int, now_ns: int, share_percent: int
) -> int:
    """Return when the next chunk is due. The last one was due at `due_ns`, and was sent at `began_ns`."""
    cpu_ns = max(source.cpu_ns, target.cpu_ns)
    waited_ns = max(0, now_ns - began_ns - cpu_ns)
    load = max(source.load_percent, target.load_percent) / 100
    charged_ns = round(cpu_ns * load + waited_ns * load**2)
    # A pause can only end at a tick. If that made the last chunk late, this pause is shorter.
    first_ns = max(due_ns, began_ns - round(TICK_NS * (1 - load)))
    return min(first_ns + charged_ns * 100 // share_percent, now_ns + PAUSE_NS_MAX)


def next_scale(scale: int, source: Usage, target: Usage, *, round_trip_ns: int) -> int:
    """Return the size of the next chunk as a multiple of `CHUNK_BYTES`. The last one had `scale`."""
    cpu_ns = source.cpu_ns + target.cpu_ns
    waited_ns = round_trip_ns - cpu_ns
    has_load = source.load_percent > 0 or target.load_percent > 0
    if has_load or waited_ns < cpu_ns // 4 or round_trip_ns > _ROUND_TRIP_NS_MAX:
        return max(1, scale // 2)
    return min(_SCALE_MAX, scale * 2) if waited_ns > cpu_ns else scale
