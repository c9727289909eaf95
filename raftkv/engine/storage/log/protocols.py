"""What the engine uses of a Raft log. `LogStore` with `GroupLog` implements it, and so does `BufferedLog`."""

from __future__ import annotations

from typing import Protocol

from raftkv.raft.driver import DurableLog
from raftkv.raft.types import EntryId, HardState, LogReader


class AnyGroupLog(LogReader, DurableLog, Protocol):
    """The group's log and hard state. See `GroupLog` for the members."""

    hard_state: HardState
    boundary: EntryId
    appended_bytes: int

    def compact(self, to_index: int) -> None:
        """Drop the entries up to `to_index`, whose effect must be durable in the state (Raft §7).

        Raises StorageFailure.
        """


class AnyLogStore(Protocol):
    """The open log database. See `LogStore` for the members."""

    def log(self) -> AnyGroupLog:
        """Return the log, always the same object. Raises LogCorrupted, StorageFailure."""

    def sync(self) -> None:
        """Make all earlier writes durable. Blocks; may run on a thread. Raises StorageFailure."""

    def mark_synced(self) -> None:
        """Record how far the log was synced, so that a later start notices a loss. Raises StorageFailure."""

    def sync_mark(self) -> None:
        """Make the record of `mark_synced` durable. Blocks; may run on a thread. Raises StorageFailure."""

    def reclaim(self, is_low: bool = False, /) -> None:
        """Give back the disk space of dropped entries. Blocks; may run on a thread. Raises StorageFailure."""

    def size_bytes(self) -> int:
        """Return about how much space the log takes. Raises StorageFailure."""

    def close(self) -> None:
        """Sync, unless a write has failed, and close the database. Raises StorageFailure."""
