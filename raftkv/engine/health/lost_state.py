"""Remembers across restarts what `raft.lost_state` has found, and stores the commit index that it needs."""

from __future__ import annotations

import logging

from raftkv.engine.config.settings import EngineConfig
from raftkv.engine.group.group import Group
from raftkv.engine.storage.directory import DataDir
from raftkv.raft.types import HistoryDiverged, Message, StateLost

log = logging.getLogger(__name__)


class LostStateDetector:
    """Keeps a node that has lost its state out of the group, until it has a new id."""

    def __init__(self, group: Group, data_dir: DataDir, config: EngineConfig) -> None:
        self._group = group
        self._data_dir = data_dir
        self._config = config
        self._stored_commit_index = group.core.commit_index
        #: Why this node takes no part, and what to do. Empty if it does take part.
        self.explanation = ""
        if data_dir.lost:
            self._withdraw(data_dir.lost)

    def on_messages(self, messages: list[Message]) -> None:
        """Pass a peer's messages to the group. Raises ProtocolError, HistoryDiverged, StorageFailure."""
        try:
            self._group.on_messages(messages)
        except StateLost as loss:
            self._data_dir.mark_lost(str(loss))
            self._withdraw(str(loss))
        except HistoryDiverged as divergence:
            self._data_dir.mark_diverged(str(divergence))
            raise

    def on_tick(self) -> None:
        """Store the commit index if it has risen. Raises StorageFailure."""
        core = self._group.core
        if core.commit_index > self._stored_commit_index:
            self._stored_commit_index = core.commit_index
            self._data_dir.note_committed(core.committed_entry)

    def _withdraw(self, reason: str) -> None:
        self._group.core.withdraw()
        self._group.wake()
        self.explanation = f"{reason}. It no longer votes or serves under this id"
        if not self._config.auto_repair:
            self.explanation += ". Start it with auto_repair, or with an empty data directory"
        log.error("%s", self.explanation, extra={"event": "state_lost"})
