"""What the engine uses of a Raft log. `LogStore` with `GroupLog` implements it, and so does `BufferedLog`."""

from __future__ import annotations

from typing import Protocol

from raftkv.raft.driver import DurableLog
from raftkv.raft.types import EntryId, HardState, LogReader


class AnyGroupLog(LogReader, DurableLog, Protocol):
    """One group's log and hard state. See `GroupLog` for the members."""

    hard_state: HardState
    boundary: EntryId
    appended_bytes: int

    def compact(self, to_index: int) -> None: ...


class AnyLogStore(Protocol):
    """The open log database. See `LogStore` for the members."""

    def group(self, group_id: int) -> AnyGroupLog: ...

    def sync(self) -> None: ...

    def mark_synced(self) -> None: ...

    def reclaim(self) -> None: ...

    def size_bytes(self) -> int: ...

    def close(self) -> None: ...
