"""Notices that this node was removed from its cluster, and restarts it to wait for a new id (`repair`)."""

from __future__ import annotations

import logging
from typing import Final

from raftkv.engine.group.group import Group
from raftkv.engine.storage.directory import DataDir
from raftkv.engine.storage.errors import RestartNeeded

log = logging.getLogger(__name__)

#: The restart waits this long, so that a client that has asked this node for the removal gets its reply.
_DELAY_NS: Final = 100_000_000


class RemovalDetector:
    """Acts on a committed removal. Ids are never reused, so one member's log is proof, however old it is."""

    def __init__(self, group: Group, data_dir: DataDir) -> None:
        self._group = group
        self._data_dir = data_dir
        self._restart_ns: int | None = None

    def on_removed(self, source: str) -> None:
        """Schedule the restart. `source` names the log that contains the removal."""
        if self._restart_ns is None:
            self._restart_ns = self._group.clock.now_ns() + _DELAY_NS
            log.error("this node was removed from the cluster, says %s", source, extra={"event": "removed"})

    def on_tick(self) -> None:
        """Raise RestartNeeded after a removal, once the directory has its marker. Raises StorageFailure."""
        if self._group.core.is_removed:
            self.on_removed("its own log")
        if self._restart_ns is not None and self._group.clock.now_ns() >= self._restart_ns:
            reason = "it was removed from the cluster"
            self._data_dir.mark_removed(reason)
            raise RestartNeeded(reason)
