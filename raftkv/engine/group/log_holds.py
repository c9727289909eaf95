"""Tracks the clients that copy the log to an archive: the entries that they need, their lag and failures.

A hold is a request, not a promise: `LogRetention` ignores it once the log is too large. Nothing here is
stored or replicated. A copier repeats its hold to each node every few seconds.
"""

from __future__ import annotations

from typing import Final

from raftkv.engine.group.clock import Clock

#: A hold ends after this time, unless its copier repeats it.
HOLD_SECONDS: Final = 600
#: A further hold ends the one that was repeated least recently.
HOLDS_MAX: Final = 8
#: After this time without a report, the archive counts as given up, and has no lag.
REPORT_SECONDS: Final = 24 * 3600
#: An agent repeats its reports, and extends an idle archive, well within this time.
SILENCE_SECONDS: Final = 30
_SECOND_NS: Final = 1_000_000_000


class LogHolds:
    """The holds on one node's log, and the lag of the archive. Of several archives, the best counts."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        #: By the copier's name: the first entry to keep, and until when. The newest hold is last.
        self._holds: dict[bytes, tuple[int, int]] = {}
        #: The last entry that was reported as archived. 0 if no copier reports.
        self.archived_index = 0
        #: The log time of the latest restore point.
        self._complete_ms = 0
        self._reported_ns = 0
        #: Why the backup is failing, as an agent has reported. None if it is not.
        self.failure: str | None = None
        self._failed_name = b""
        self._failed_ns = 0

    def hold(self, name: bytes, first: int) -> None:
        """Keep the entries from `first` on, instead of those that `name` held before. 0 ends the hold."""
        self._holds.pop(name, None)
        if first:
            self._holds[name] = first, self._clock.now_ns() + HOLD_SECONDS * _SECOND_NS
        if len(self._holds) > HOLDS_MAX:
            del self._holds[next(iter(self._holds))]

    def first_held(self, first_index: int) -> int | None:
        """Return the oldest held entry of a log that begins at `first_index`, or None.

        A hold on an entry that is dropped already does not count, because its copier can't use this log.
        """
        now_ns = self._clock.now_ns()
        held = (first for first, end_ns in self._holds.values() if first >= first_index and now_ns < end_ns)
        return min(held, default=None)

    def on_archived(self, index: int, time_ms: int, *, now_ms: int) -> None:
        """Record that an archive ends with the entry `index`. `time_ms` and `now_ms` are log times."""
        self._complete_ms = min(max(self._complete_ms, time_ms), now_ms)  # the log time may have been reset
        self.archived_index = index
        self._reported_ns = self._clock.now_ns()

    def on_health(self, name: bytes, failure: str | None) -> None:
        """Record an agent's failure, or its end. Another agent only ends a failure that is not repeated."""
        now_ns = self._clock.now_ns()
        if failure or name == self._failed_name or now_ns - self._failed_ns > SILENCE_SECONDS * _SECOND_NS:
            self.failure = failure
            self._failed_name = name
            self._failed_ns = now_ns

    def on_second(self) -> None:
        """Forget old reports. A failure outlasts the restart delay of an agent that keeps exiting."""
        now_ns = self._clock.now_ns()
        if now_ns - self._reported_ns > REPORT_SECONDS * _SECOND_NS:
            self.archived_index = 0
        if now_ns - self._failed_ns > HOLD_SECONDS * _SECOND_NS:
            self.failure = None

    def lag_ms(self, applied_index: int, now_ms: int) -> int:
        """Return the age of the latest restore point, or 0 if it is recent and has all applied entries.

        So the lag also grows if the agent of an idle cluster stops, because nothing checks the archive then.
        """
        age_ms = max(0, now_ms - self._complete_ms)
        return age_ms if applied_index > self.archived_index or age_ms > SILENCE_SECONDS * 1000 else 0
