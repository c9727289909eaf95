"""Follows a node's stored slot table, to count and time its shard's outgoing moves for the metrics."""

from __future__ import annotations

from collections.abc import Callable

from raftkv.server.slots.table import SlotTable


class MoveStats:
    def __init__(self, clock_ns: Callable[[], int]) -> None:
        self._clock_ns = clock_ns
        #: The moves that have ended since the node started, by outcome.
        self.ended_counts = {"moved": 0, "cancelled": 0}
        #: When the node stored the release of the outgoing move, or started with it. None without a release.
        self._released_ns: int | None = None

    @property
    def release_age_ns(self) -> int:
        """0 unless the outgoing move is released."""
        return 0 if self._released_ns is None else self._clock_ns() - self._released_ns

    def on_table(self, old: SlotTable | None, new: SlotTable | None) -> None:
        if old is not None and new is not None:
            for ended in set(new.ended) - set(old.ended):
                self.ended_counts["cancelled" if ended.failure else "moved"] += 1
        if new is None or new.outgoing is None or not new.outgoing.is_released:
            self._released_ns = None
        elif old is None or old.outgoing != new.outgoing:
            self._released_ns = self._clock_ns()
