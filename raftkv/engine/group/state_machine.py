"""What a group needs from the application on top of it: a state machine, and a front for its callers.

There are two such faces: the Redis server (`machine.machine`, `group.command_front`) and the library
(`replica.machines`). The modules of the engine import the types of the Redis server for annotations only, so
that the library does not load them.
"""

from __future__ import annotations

from collections.abc import Sized
from typing import Any, Protocol

from raftkv.engine.group.batch import Answer, Changes, Payload, SubBatch
from raftkv.engine.group.forwarding import BatchResult
from raftkv.engine.storage.row_store import AppliedState
from raftkv.raft.types import EntryId


class StateMachine(Protocol):
    """Runs commands at the leader, and applies their changes at every node."""

    #: The last applied entry, even if its rows are not stored yet. The core's `last_applied` is stored.
    applied: AppliedState

    @property
    def droppable_rows(self) -> tuple[bytes, bytes] | None:
        """The rows [first, end) that a follower may delete to make room for a snapshot, if there are any."""

    @property
    def cluster_version(self) -> int:
        """The current cluster version; see `raftkv.engine.version`."""

    @property
    def is_observed(self) -> bool:
        """True if a client waits for changes, so that entries should be applied without delay."""

    @property
    def changes_count(self) -> int:
        """The number of changes that were stored since the start. Only statistics use it."""

    @property
    def has_passwords(self) -> bool:
        """True if the state has passwords of clients. The nodes need a secret then to admit another."""

    def stored_bytes(self) -> int:
        """Return the size of all rows that were stored since the start."""

    # Only a serving leader calls these. It must propose each entry that it begins, at that index.

    def begin_entry(self, index: int, time_ms: int, /, *, may_add: bool) -> None:
        """Begin an entry on the newest state. Without `may_add`, commands that add data are refused."""

    @property
    def is_entry_full(self) -> bool:
        """True if the entry should take no further command."""

    def execute(self, run: SubBatch, answer: Answer, /) -> None:
        """Run commands from the start of a run, at least one, and add their replies to the answer."""

    def has_due(self, time_ms: int, /) -> bool:
        """True if `remove_due` has work at this time. It may be called between entries."""

    def remove_due(self) -> None:
        """Remove some of the data that has expired by the entry's time."""

    def end_entry(self, entry_id: EntryId, /, *, has_backlog: bool) -> tuple[Changes, int]:
        """Return the entry's changes, and the memory that they and the replies take until they are stored.

        `has_backlog` is True if commands are still queued.
        """

    # Every node calls these for the committed entries, in order.

    def apply(self, entry_id: EntryId, payload: Payload, /) -> None: ...

    def replies_in(self, answer: Answer, /) -> list[Any]:
        """Return the replies for clients, given an answer of the entry that was just applied."""

    def apply_empty(self, entry_id: EntryId, /) -> None: ...

    def apply_membership(self, entry_id: EntryId, membership: bytes, /) -> None: ...

    def apply_cluster_version(self, entry_id: EntryId, payload: bytes, /) -> None: ...

    def store(self) -> int:
        """Store all applied entries atomically, and return the number of row ranges deleted.

        After WriteStalled nothing is stored: try again.
        """

    def is_write_stopped(self) -> bool:
        """True if `store` would raise WriteStalled now."""

    def reload(self) -> None:
        """Continue from the state in the store, after a snapshot has replaced its rows."""


class GroupCallbacks:
    """Does a group's work for its callers. The defaults suit callers that submit no `Read`."""

    #: Reads that continue in later turns.
    long_reads: Sized = ()

    def describe_write(self, _sink: Any, _command: list[bytes], /) -> Any:
        """Return what to keep in `PendingBatch.oldest` about the write that begins a batch."""
        return None

    def has_left(self, _sink: Any, /) -> bool:
        """True if this caller has given up, so that its writes should not reach a new leader."""
        return False

    def adds_data(self, _command: list[bytes], /) -> bool:
        """True if a submitted command must be refused for lack of space. The leader may still refuse it."""
        return True

    def resolve(self, results: list[BatchResult], _ns: int, /) -> None:
        """Send the replies of entries that are stored. Applying them took so long."""
        for result in results:
            result.deliver(is_stored=True)

    def run_reads(self, _reads: list[Any], /) -> None:
        """Run confirmed reads for one time slice."""
        raise AssertionError("there is a read")

    def continue_long_reads(self) -> None:
        """Run long reads for one time slice."""

    def on_snapshot(self) -> None:
        """Handle the replacement of the state by a snapshot."""
