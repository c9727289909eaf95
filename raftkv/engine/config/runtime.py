"""Holds the current settings of a running node.

Code that uses a setting which can change either reads `RuntimeSettings.config` each time, or is a watcher.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raftkv.engine.config.settings import EngineConfig


class RuntimeSettings:
    """The current settings of a running node."""

    def __init__(self, config: EngineConfig) -> None:
        #: Settings with the scope START never change.
        self.config = config
        #: Called with each new `config`. A watcher may rely on its subclass, which never changes.
        self.watchers: list[Callable[[Any], None]] = []

    def adopt(self, config: EngineConfig) -> None:
        """Replace all settings, and call each watcher with the new ones."""
        self.config = config
        for watcher in self.watchers:
            watcher(config)
