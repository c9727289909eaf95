"""Holds the requests of one client that have not started, and what the first of them waits for."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from raftkv.engine.group.batch import ARG_MEMORY_BYTES, memory_of
from raftkv.server.clients.context import ServerContext
from raftkv.server.clients.requests import size_of
from raftkv.server.clients.waiting import BLOCKED, NODE, BlockedReason
from raftkv.server.resp.parser import GuardedParser, RequestParser

#: Memory for an unparsed chunk, besides its bytes. A client can send a few bytes at a time.
_CHUNK_OVERHEAD_BYTES: Final = 40
#: Larger chunks are parsed in parts. This many bytes of inline requests take 40 ms, and 2 MB of memory.
PARSE_BYTES_MAX: Final = 32 << 10


class RequestQueue:
    """While there is a `blocked_reason`, requests stay in the backlog, and later bytes are not parsed."""

    def __init__(
        self, context: ServerContext, client_id: int, resume: Callable[[], None], *, is_locked: bool
    ) -> None:
        """`resume` ends the hold and runs the backlog. `is_locked` is True if the client must authenticate."""
        self._context = context
        self._client_id = client_id
        self.resume = resume
        self.parser = self._make_parser(is_locked)
        #: Chunks that are not parsed yet.
        self.unparsed: deque[bytes] = deque()
        self.unparsed_bytes = 0
        #: Parsed requests.
        self.backlog: deque[list[bytes]] = deque()
        self.blocked_reason: BlockedReason | None = None
        #: Upper bound of the memory of the backlog and of the running read or `Task`. These come from the
        #: last parsed chunk, because nothing is parsed during a hold. Only EXEC holds more, and adds that.
        self.parsed_memory_bytes = 0
        #: True during a blocking pop. Reading goes on then, or we would pop for a client that has left.
        self.is_popping = False
        #: True if the whole backlog had arrived when an earlier read was submitted. A state that is recent
        #: enough for that read is then recent enough for the reads in the backlog. It is cleared if that
        #: read is refused, or more bytes are parsed.
        self.is_confirmed = False
        #: Time since which requests have been waiting for the cluster, by `DeadlineClock`. None if the last
        #: one did not have to.
        self.waiting_since_ns: int | None = None

    @property
    def _buffered_bytes(self) -> int:
        """Bytes of the unparsed chunks and of the incomplete request."""
        return self.unparsed_bytes + _CHUNK_OVERHEAD_BYTES * len(self.unparsed) + self.parser.buffered_bytes

    @property
    def size_bytes(self) -> int:
        """Bytes of all requests, parsed or not."""
        return self._buffered_bytes + size_of(self.backlog)

    @property
    def memory_bytes(self) -> int:
        """Upper bound of the memory of the requests that wait outside of the log."""
        parsed_bytes = self.parsed_memory_bytes if self.blocked_reason or self.backlog else 0
        return self._buffered_bytes + ARG_MEMORY_BYTES * self.parser.args_count + parsed_bytes

    def end(self) -> None:
        """Drop all requests, because the connection is closed."""
        self.backlog.clear()
        self.unparsed.clear()
        self.resume = lambda: None

    def postpone(self, data: bytes) -> None:
        """Keep a chunk for `parse_next`."""
        for first in range(0, len(data), PARSE_BYTES_MAX):
            self.unparsed.append(data[first : first + PARSE_BYTES_MAX])
        self.unparsed_bytes += len(data)

    def parse(self, data: bytes) -> list[list[bytes]]:
        """Return the requests that a chunk completes, and count their memory."""
        parser = self.parser
        before_bytes = parser.buffered_bytes
        before_count = parser.args_count
        requests = parser.read(data)
        count = sum(map(len, requests)) + len(requests)  # each list counts as one more argument
        self.parsed_memory_bytes = before_bytes + len(data) - parser.buffered_bytes + ARG_MEMORY_BYTES * count
        self._context.allocated_bytes += ARG_MEMORY_BYTES * max(0, count + parser.args_count - before_count)
        return requests

    def parse_next(self) -> None:
        """Parse the oldest postponed chunk into the backlog."""
        data = self.unparsed.popleft()
        self.unparsed_bytes -= len(data)
        self.is_confirmed = False
        self.backlog.extend(self.parse(data))

    def forget_parsed(self) -> None:
        """Stop counting the last parsed chunk if none of its requests is still waiting."""
        if not (self.blocked_reason or self.backlog):
            self.parsed_memory_bytes = 0

    def put_back(self, requests: list[list[bytes]]) -> None:
        """Make these requests the next ones."""
        self.backlog.extendleft(reversed(requests))

    def change_parser(self, *, is_locked: bool) -> None:
        """Continue with another parser after the client has logged in or out."""
        former = self.parser
        self.parser = self._make_parser(is_locked)
        self.parser.take_over(former)
        requests = self.parser.drain()
        self.backlog.extend(requests)
        self.parsed_memory_bytes += sum(map(memory_of, requests))

    def _make_parser(self, is_locked: bool) -> RequestParser:
        """Make the parser. Clients that have not authenticated may only send small requests."""
        return (GuardedParser if is_locked else RequestParser)(limits=self._context.parser_limits)

    def block(self) -> None:
        """Hold the requests behind a blocking command. That does not count as waiting for the cluster."""
        self.blocked_reason = BLOCKED
        self.waiting_since_ns = None
        self.is_confirmed = False

    def wait(self, blocked_reason: BlockedReason, is_over: Callable[[], bool]) -> None:
        """Hold the requests until a tick finds that the wait `is_over`."""
        self.begin_wait(blocked_reason)
        self._context.watch(self._client_id, is_over, self.resume)

    def begin_wait(self, blocked_reason: BlockedReason) -> None:
        """Hold the requests until `resume` is called."""
        if blocked_reason is BLOCKED:
            self.waiting_since_ns = None
        elif self.waiting_since_ns is None:
            self.waiting_since_ns = self._context.group.deadline_clock.now_ns
        self.blocked_reason = blocked_reason
        self.is_confirmed = False

    def must_wait_for_queue(self) -> bool:
        """True if the node's queue of writes is full, and the client has not waited for too long."""
        is_full = not self._context.group.proposals.maybe_make_room()
        return is_full and not self.has_waited(2 * self._context.config.busy_ms_max)

    def has_waited(self, limit_ms: int) -> bool:
        """True if the client has waited for longer than this. Requests that must wait are then refused."""
        since_ns = self.waiting_since_ns
        now_ns = self._context.group.deadline_clock.now_ns
        return since_ns is not None and now_ns - since_ns > limit_ms * 1_000_000

    def stop_waiting(self) -> None:
        """Have later requests refused without waiting again, because one has waited in vain."""
        self.waiting_since_ns = -(1 << 62)

    def defer(self) -> None:
        """Hold the requests until after the next tick."""
        self.blocked_reason = NODE
        self._context.defer(self._client_id, self.resume)
