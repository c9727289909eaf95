"""A client's reads on their way through the group, and the interface that receives their replies."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from msgspec import Struct

from raftkv.engine.group.pending import WriteSink
from raftkv.server.core.command_table import CommandSpec
from raftkv.server.core.keyspace.keyspace import Keyspace
from raftkv.server.core.resp.replies import Reply
from raftkv.server.core.session.session import Session


class ReplySink(WriteSink, Protocol):
    """Receives all replies for the connection of a Redis client. Calls after it has closed do nothing."""

    #: Its database and protocol do not change while replies are pending.
    session: Session

    # A `WaitingRead` ends with one of these three calls, unless its client is lost.

    def resolve_encoded(self, read: WaitingRead, data: bytes, /) -> bool:
        """Take the bytes of all its replies. Return True if later requests ran, which takes time."""

    def end_read(self, read: WaitingRead, run_count: int, /) -> None:
        """Take back its requests except the first `run_count`, whose replies come through `resolve`."""

    def reject_read(self, read: WaitingRead, /) -> None:
        """Answer that the state could not be confirmed, or redirect the client to the leader."""


#: The commands of a batch of requests: one for each request, or a single one for all.
Specs = tuple[CommandSpec, ...]


class WaitingRead(Struct, eq=False):
    """Consecutive READ requests of one client. A Struct is made four times faster than a dataclass."""

    sink: ReplySink
    first_seq: int
    specs: Specs
    requests: list[list[bytes]]
    #: True if a bulk handler has looked up its keys in vain. It then runs one by one, so no work is repeated.
    avoids_bulk: bool = False
    #: Time at which it first met a due key, or 0. Retries use it, so keys that expire later can't delay them.
    due_ms: int = 0
    #: Runs instead of the only request; see `Executor.read_with`.
    function: Callable[[Keyspace], Reply] | None = None
    #: The client's requests for which `function` runs. Their rows are prefetched, and their slots checked.
    task_requests: Sequence[tuple[CommandSpec, list[bytes]]] = ()
    #: True once it has had its chance to wait for the `Loader`.
    has_begun_prefetch: bool = False

    # The group uses only these; see `Read`.

    @property
    def is_abandoned(self) -> bool:
        """True if the connection is lost."""
        return self.sink.session.connection.is_lost

    def may_run_at_follower(self) -> bool:
        """Like `Session.may_read_at_follower`, which is inlined because followers ask for every read."""
        session = self.sink.session
        return session.is_standalone or session.is_readonly or self.specs[0].keys.has_none

    def reject(self) -> None:
        """Answer with an error or a redirection."""
        self.sink.reject_read(self)
