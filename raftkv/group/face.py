"""What a group needs from the application on top of it: a state machine, and a front for its callers.

There are two such faces: the Redis server (`machine.machine`, `group.command_front`) and the library
(`replica.machines`). The modules of the engine import the types of the Redis server for annotations only, so
that the library does not load them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sized
from typing import TYPE_CHECKING, Any, Protocol

from raftkv.group.forwarding import Settled
from raftkv.group.pending import PendingBatch, WaitingRead, WriteSink
from raftkv.keyspace.rows import AppliedState
from raftkv.machine.batch import Batch, Run
from raftkv.raft.types import EntryId

if TYPE_CHECKING:
    from raftkv.resp.replies import Reply


class AppliedMachine(Protocol):
    """Applies committed entries, and stores their effects. `Machine` documents the methods."""

    #: The last applied entry, even if its rows are not stored yet.
    applied: AppliedState

    @property
    def droppable_rows(self) -> tuple[bytes, bytes] | None:
        """The rows [first, end) that a follower may delete to make room for a snapshot, if there are any."""

    @property
    def level(self) -> int: ...

    @property
    def is_in_command(self) -> bool: ...

    @property
    def made_bytes(self) -> int:
        """Bytes that the last entry has written besides those that it carried."""

    @property
    def is_observed(self) -> bool:
        """True if a client waits for changes, so that entries should be applied without delay."""

    @property
    def has_passwords(self) -> bool:
        """True if the state has passwords of clients. The nodes need a secret then to admit another."""

    def apply(
        self,
        entry_id: EntryId,
        batch: Batch,
        stops: deque[int],
        on_stop: Callable[[], None],
        /,
        *,
        is_time_up: Callable[[], bool],
    ) -> list[Reply]: ...

    def apply_empty(self, entry_id: EntryId, /) -> None: ...

    def apply_membership(self, entry_id: EntryId, membership: bytes, /) -> None: ...

    def apply_level(self, entry_id: EntryId, payload: bytes, /) -> None: ...

    def commit(self) -> int: ...

    def is_write_stopped(self) -> bool: ...

    def begin_anew(self) -> None: ...

    def expiry_commands(self, time_ms: int, count_max: int, /) -> list[Run]: ...


class Front:
    """Does a group's work for its callers. The defaults suit callers that submit no `WaitingRead`."""

    #: Reads that continue in later turns.
    long_reads: Sized = ()

    def on_first_write(self, batch: PendingBatch, sink: WriteSink, command: list[bytes], /) -> None:
        """Take note of the write that begins a batch."""

    def has_left(self, _sink: WriteSink, /) -> bool:
        """True if this caller has given up, so that its writes should not reach a new leader."""
        return False

    def adds_data(self, _command: list[bytes], /) -> bool:
        """True if a submitted command must be refused for lack of space. A rehearsal may still refuse it."""
        return True

    def rehearse(self, _entry: Batch, _is_time_up: Callable[[], bool], _may_add: bool, /) -> Iterator[None]:
        """Replace the commands that begin with REHEARSED by their effects, in steps.

        Unless they `may_add` data, those that try to are refused.
        """
        raise AssertionError("a command needs a rehearsal")

    def settle(self, settlements: list[Settled], _placed: list[tuple[WaitingRead, Any]], _ns: int, /) -> None:
        """Send the replies to writes, and to the reads between them. Applying them took so long."""
        for settlement in settlements:
            settlement.tell(is_stored=True)

    def run_reads(self, _reads: list[WaitingRead], /) -> None:
        """Run confirmed reads for one time slice."""
        raise AssertionError("there is a read")

    def read_placed(self, _read: WaitingRead, /) -> Any:
        """Run a read between two writes, and return its reply for `settle`."""
        raise AssertionError("there is a read")

    def continue_long_reads(self) -> None:
        """Run long reads for one time slice."""

    def on_snapshot(self) -> None:
        """Handle the replacement of the state by a snapshot."""
