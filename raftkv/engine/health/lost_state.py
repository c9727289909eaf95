"""Remembers across restarts what `raft.lost_state` has found, and stores the commit index that it needs."""

from __future__ import annotations

import logging

from raftkv.engine.group.group import Group
from raftkv.engine.storage.directory import DataDir
from raftkv.engine.storage.errors import RestartNeeded
from raftkv.raft.types import HistoryDiverged, Message, StateLost

log = logging.getLogger(__name__)


class LostStateDetector:
    """Keeps a node that has lost its state out of the group, until it has a new id."""

    def __init__(self, group: Group, data_dir: DataDir) -> None:
        self._group = group
        self._data_dir = data_dir
        self._stored_commit_index = group.core.commit_index

    def on_messages(self, messages: list[Message]) -> None:
        """Pass a peer's messages on. Raises ProtocolError, HistoryDiverged, RestartNeeded, StorageFailure."""
        try:
            self._group.on_messages(messages)
        except StateLost as loss:
            self._data_dir.mark_lost(str(loss))
            log.error("%s. It no longer votes or serves under this id", loss, extra={"event": "state_lost"})
            raise RestartNeeded("it has lost acknowledged writes") from None
        except HistoryDiverged as divergence:
            self._data_dir.mark_diverged(str(divergence))
            raise

    def on_tick(self) -> None:
        """Store the commit index if it has risen. Raises StorageFailure."""
        core = self._group.core
        if core.commit_index > self._stored_commit_index:
            self._stored_commit_index = core.commit_index
            self._data_dir.note_committed(core.committed_entry)
