"""Reads all files of the state in the background, to find damage while other nodes still have good copies.

Commands never read cold data, and caches hide the damage of hot data. So a thread verifies one file after
the other, with long pauses. If a copy of the state was rejected, it verifies all files without pauses.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from raftkv.engine.group.clock import Clock
from raftkv.engine.storage.errors import StorageFailure
from raftkv.engine.storage.space import Disks
from raftkv.engine.storage.threads import Loop, catching

log = logging.getLogger(__name__)

#: The pause after a file is this many times as long as its check.
_PAUSE_FACTOR: Final = 100
#: Time before the first pass over all files, and between two passes.
_FIRST_PASS_NS: Final = 60_000_000_000
_NEXT_PASS_NS: Final = 300_000_000_000


class Scrubber:
    """Schedules the checks of one node's state. The store itself records the damage that they find."""

    def __init__(self, disks: Disks, clock: Clock, loop: Loop) -> None:
        self._disks = disks
        self._clock = clock
        self._worker = loop.start_worker("scrub")
        #: The checks that are left in this pass.
        self._checks: list[Callable[[], None]] = []
        self._due_ns = clock.now_ns() + _FIRST_PASS_NS
        #: When the running check began. None if no check runs.
        self._began_ns: int | None = None
        #: True during a pass without pauses.
        self._is_urgent = False

    def on_tick(self) -> None:
        """Begin the next check if it is due. Raises StorageFailure."""
        store = self._disks.kv_store
        if self._began_ns is not None or store.corruption or self._disks.space.is_full:
            return
        now_ns = self._clock.now_ns()
        if not self._is_urgent and store.take_verification_request():
            log.info("a copy of the state has failed: checking all files of the state")
            self._is_urgent = True
            self._checks = []
        if self._is_urgent or now_ns >= self._due_ns:
            self._checks = self._checks or store.file_checks()
            self._began_ns = now_ns
            self._worker.submit(catching(self._checks.pop(), StorageFailure, OSError), self._on_checked)

    def _on_checked(self, failure: Exception | None) -> None:
        assert self._began_ns is not None, "no check was running"
        if failure is not None:
            log.warning("checking the state: %s", failure)
        now_ns = self._clock.now_ns()
        self._due_ns = now_ns + _PAUSE_FACTOR * (now_ns - self._began_ns)
        self._began_ns = None
        if not self._checks:
            self._due_ns += _NEXT_PASS_NS
            self._is_urgent = False
