"""Logs that a node has had no leader for long, and names the voters that are missing for a majority.

A node without a leader asks all voters for pre-votes every one or two election timeouts, and each running
voter answers. A node that does not ask, such as a learner, can't tell who is missing.
"""

from __future__ import annotations

import logging
from typing import Final

from raftkv.engine.config.addresses import name_nodes
from raftkv.engine.config.settings import EngineConfig
from raftkv.engine.group.group import Group
from raftkv.raft.types import FOLLOWER, NOBODY

log = logging.getLogger(__name__)

_SECOND_NS: Final = 1_000_000_000
#: Time without a leader before the first log line. Four election timeouts apply if they are longer.
_GRACE_NS: Final = 5 * _SECOND_NS
#: Time after which the line is repeated.
_REPEAT_NS: Final = 30 * _SECOND_NS


class QuorumLossDetector:
    """Watches whether the cluster has a leader, as far as this node can tell."""

    def __init__(self, group: Group, config: EngineConfig) -> None:
        self._group = group
        self._grace_ns = max(_GRACE_NS, 4 * config.election_timeout_ms * 1_000_000)
        #: The first of the successive checks that found no leader. None while there is one.
        self._since_ns: int | None = None
        self._next_line_ns = 0
        #: The voters that do not answer. Empty while a majority answers.
        self._missing: list[int] = []

    @property
    def summary(self) -> str:
        """What this node does or waits for, in a few words."""
        if self._group.leader_id != NOBODY:
            return "leading" if self._group.is_leader else f"following node {self._group.leader_id}"
        if self._missing:
            return f"no majority: waiting for {name_nodes(self._missing)}"
        return "waiting for a leader"

    def on_second(self) -> None:
        """Update the missing voters. Log a lasting outage every 30 s, and the return of a majority."""
        now_ns = self._group.clock.now_ns()
        was_missing = bool(self._missing)
        if self._since_ns is None:
            self._since_ns = now_ns
            self._next_line_ns = now_ns + self._grace_ns
        waited_ns = now_ns - self._since_ns
        has_leader = self._group.leader_id != NOBODY
        is_asking = was_missing or self._group.core.role is not FOLLOWER
        self._missing = []
        if is_asking and not has_leader and waited_ns >= self._grace_ns:
            self._missing = self._group.transitions.missing_voters(now_ns - self._grace_ns)
        seconds = waited_ns // _SECOND_NS
        if was_missing and not self._missing:
            fields: dict[str, object] = {"event": "majority_back", "seconds": seconds}
            log.info("a majority answers again after %d s", seconds, extra=fields)
            self._next_line_ns = now_ns + self._grace_ns
        if has_leader:
            self._since_ns = None
        elif now_ns >= self._next_line_ns or (self._missing and not was_missing):
            self._next_line_ns = now_ns + _REPEAT_NS
            self._log_outage(seconds)

    def _log_outage(self, seconds: int) -> None:
        if self._missing:
            log.error(
                "no majority: no answer from %s, no leader for %d s; reads and writes are refused",
                name_nodes(self._missing),
                seconds,
                extra={"event": "no_majority", "missing": self._missing, "seconds": seconds},
            )
        else:
            fields = {"event": "no_leader", "seconds": seconds}
            log.warning("no leader for %d s; reads and writes are refused", seconds, extra=fields)
