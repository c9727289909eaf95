"""Runs long reads, such as KEYS, in slices of a few milliseconds, so they don't block other requests.

Each long read works on a snapshot that was taken when the command began, so it sees no later write.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Final

from raftkv.engine.group.clock import Clock
from raftkv.engine.storage.row_store import RowStoreFailure
from raftkv.server.core.command_table import Sliced
from raftkv.server.core.executor.waiting_read import ReplySink
from raftkv.server.core.resp.replies import (
    LONG_BYTES,
    SEQUENCES,
    Encoded,
    Error,
    Reply,
    encode_in_steps,
    outage,
    try_again,
)

log = logging.getLogger(__name__)

#: Maximum number of long reads that run in turns. The others are queued.
_TURNS_MAX: Final = 4
#: Maximum number of queued reads.
_WAITING_MAX: Final = 1024
#: Approximate memory of the result of a read's first step.
_FIRST_STEP_BYTES: Final = 1 << 20
#: A read ends once it has run this long for a client that `may_have_left`, because a read may take hours.
_UNATTENDED_MS_MAX: Final = 30_000
#: A shorter limit for such a read, which applies while the reads of other clients wait. A client that has
#: closed its side of the connection gets no such grace period.
_CONTENDED_MS_MAX: Final = 1000

_INTERNAL_ERROR: Final = Error("ERR internal error")
_ABANDONED: Final = outage(try_again("the data was replaced by a snapshot while it was read"))
_TOO_MANY: Final = outage(try_again("too many long reads are waiting"))
_OUTDATED: Final = outage(try_again("too much was written while this long read waited for its turn"))
_DISPLACED: Final = outage(try_again("other long reads were waiting, and this client seemed to have left"))
_UNATTENDED: Final = outage(try_again("the read took long, and this client seemed to have left"))


@dataclass(slots=True, eq=False)
class _LongRead:
    steps: Generator[None, None, Reply]
    sink: ReplySink
    seq: int
    sliced: Sliced
    #: Total bytes that had been written to the store when the read was queued.
    stored_bytes: int
    #: Time that the read has run while its client may have been disconnected.
    unattended_ms: int = 0

    def done(self, reply: Reply) -> None:
        self.sink.resolve(self.seq, [reply])


class LongReads:
    """Schedules reads that take many time slices, such as KEYS.

    Only a few run at a time, because each one holds its partial result. The others wait in a queue.
    """

    def __init__(self, clock: Clock, stored_bytes: Callable[[], int], reply_bytes_max: int) -> None:
        """Create an empty queue. `reply_bytes_max` limits each reply, and the memory of waiting reads.

        `stored_bytes` returns the total number of bytes that were written to the store so far.
        """
        self._clock = clock
        self._stored_bytes = stored_bytes
        self._reply_bytes_max = reply_bytes_max
        #: Limit for the sum of `Sliced.held_bytes` of the queued reads.
        self._held_bytes_max = reply_bytes_max
        #: A queued read is refused once this much was stored after it. Its view keeps old write buffers.
        self._written_bytes_max = 2 * reply_bytes_max
        self._reads: deque[_LongRead] = deque()
        self._waiting: deque[_LongRead] = deque()
        #: Sink and seq of each refused read. `run` answers them, because callers of `begin` expect no reply.
        self._refused: list[tuple[ReplySink, int]] = []

    def __len__(self) -> int:
        return len(self._reads) + len(self._waiting) + len(self._refused)

    @property
    def is_crowded(self) -> bool:
        """True if so many long reads are queued that their partial results may reach the memory limit.

        A new read must then be queued before it has collected anything; see `Executor.read_again`.
        """
        return len(self._waiting) * _FIRST_STEP_BYTES >= self._held_bytes_max

    def begin(self, sliced: Sliced, sink: ReplySink, seq: int) -> None:
        """Queue the long read `sliced`. If the queue is full, the next `run` answers it with -TRYAGAIN.

        `sink` gets the reply under the sequence number `seq`, unless its connection is lost.
        """
        if len(self._waiting) >= _WAITING_MAX or (
            sliced.held_bytes > LONG_BYTES
            and sum(read.sliced.held_bytes for read in self._waiting) > self._held_bytes_max
        ):
            sliced.work.close()  # frees what it holds, even if the caller keeps `sliced`
            self._refused.append((sink, seq))
            return
        steps = _steps(sliced, sink.session.protocol, self._reply_bytes_max)
        self._waiting.append(_LongRead(steps, sink, seq, sliced, self._stored_bytes()))

    def abandon(self) -> None:
        """Answer all long reads with -TRYAGAIN, because a snapshot has replaced the data."""
        abandoned = [*self._reads, *self._waiting]
        self._reads.clear()
        self._waiting.clear()
        for read in abandoned:
            read.done(_ABANDONED)  # the connection may begin its next long read at once

    def _choose(self) -> _LongRead | None:
        """Remove and return the long read that gets the next time slice. None if there is no read.

        Reads of lost connections are dropped, and queued reads fail if too much was written meanwhile. Reads
        of clients that may have disconnected start last, and fail early if other clients wait.
        """
        reads = self._reads = deque(read for read in self._reads if not read.sink.session.connection.is_lost)
        waiting = self._waiting = deque(
            read for read in self._waiting if not read.sink.session.connection.is_lost
        )
        while waiting and self._stored_bytes() - waiting[0].stored_bytes > self._written_bytes_max:
            waiting.popleft().done(_OUTDATED)
        if (
            len(reads) == _TURNS_MAX
            and (reads[0].sink.session.connection.has_ended or reads[0].unattended_ms > _CONTENDED_MS_MAX)
            and not all(read.sink.session.connection.may_have_left for read in waiting)
        ):
            reads.popleft().done(_DISPLACED)
        while waiting and len(reads) < _TURNS_MAX:
            first = next(
                (read for read in waiting if not read.sink.session.connection.may_have_left), waiting[0]
            )
            waiting.remove(first)
            reads.append(first)
        return reads.popleft() if reads else None

    def run(self, slice_ms: int) -> None:
        """Run one of the reads for a time slice. Raises RowStoreFailure."""
        refused = self._refused
        self._refused = []
        for sink, seq in refused:
            sink.resolve(seq, [_TOO_MANY])
        read = self._choose()
        if read is None:
            return
        if read.sink.session.connection.may_have_left:
            read.unattended_ms += slice_ms
            if read.unattended_ms > _UNATTENDED_MS_MAX:
                read.done(_UNATTENDED)
                return
        end_ns = self._clock.now_ns() + slice_ms * 1_000_000
        try:
            next(read.steps)
            while self._clock.now_ns() <= end_ns:
                next(read.steps)
            if read.sliced.result is None:
                self._reads.append(read)
            else:  # encoding copies the result, so only one read at a time may do that
                self._reads.appendleft(read)
            return
        except StopIteration as end:
            reply: Reply = end.value
        except (MemoryError, RowStoreFailure):
            raise
        except Exception:  # a bug, but it affects only this command
            log.exception("a long read failed")
            reply = _INTERNAL_ERROR
        read.done(reply)


def _steps(sliced: Sliced, protocol: int, bytes_max: int) -> Generator[None, None, Reply]:
    """Run the long read `sliced` to its end, yielding wherever it may pause, and return its reply.

    An array reply is also encoded as RESP in steps, because encoding a million items takes as long as
    computing them. `bytes_max` limits the encoded size.
    """
    yield from sliced.steps()
    reply = sliced.result
    if type(reply) not in SEQUENCES:
        return reply
    return Encoded((yield from encode_in_steps(reply, protocol, bytes_max)))
