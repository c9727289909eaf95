"""Remembers that a state is damaged, in a file DAMAGED that gives the reason.

The file is inside the state's directory. So the one atomic step that installs a snapshot also ends the
damage, and no crash can leave a sound state marked, or a damaged one unmarked.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from raftkv.engine.storage.errors import StateDamaged, StorageFailure, disk_failures, failure_of
from raftkv.engine.storage.files import make_directory, replace_file
from raftkv.engine.storage.rocks import is_data_lost

DAMAGED_FILE: Final = "DAMAGED"
#: The reason in the marker of a state that the node gave up itself; see `SnapshotManager._make_room`.
DROPPED_TEXT: Final = "the node dropped its outdated data to make room for a snapshot"


def read_damage(state_path: Path) -> str:
    """Return why the state in this directory is marked as damaged, or "". Raises StorageFailure."""
    file = state_path / DAMAGED_FILE
    with disk_failures(f"reading {file}"):
        if not file.exists():
            return ""
        return " ".join(file.read_text(errors="replace").split()) or f"{file} exists"


class DamageRecorder:
    """Sees every failure of one state, and marks the state if the failure proves damage. Thread-safe."""

    def __init__(self, state_path: Path) -> None:
        self._state_path = state_path
        self._lock = threading.Lock()
        #: The first damage that was found. The next tick raises it, because a thread may only have logged it.
        self.found: StateDamaged | None = None

    def mark(self, reason: str) -> StateDamaged:
        """Durably mark the state as damaged, and return the exception to raise. Raises StorageFailure."""
        with self._lock, disk_failures(f"recording damage ({reason})"):
            if self.found is None:
                make_directory(self._state_path)
                replace_file(self._state_path / DAMAGED_FILE, f"{reason}\n".encode())
                self.found = StateDamaged(reason)
            return self.found

    def on_error(self, action: str, error: Exception) -> Exception:
        """Return the exception to raise for an error: StateDamaged, or else what `failure_of` returns."""
        failure = error if isinstance(error, StorageFailure) else failure_of(action, error)
        return self.mark(str(failure)) if is_data_lost(failure) else failure

    @contextmanager
    def watching(self, action: str) -> Iterator[None]:
        """Raise the exceptions of the block as `on_error` translates them."""
        try:
            yield
        except Exception as error:
            failure = self.on_error(action, error)
            if failure is error:
                raise
            raise failure from error
