"""Queues messages for one connection and packs them into frames. No I/O.

Messages are sent in order. Consecutive messages share a frame of up to `chunk_bytes`. A larger
message is sent in pieces. Each piece is created only when the connection has room for it, so a large entry is
never copied and checksummed all at once.

Invariant: queued_bytes <= queue_bytes_max, or the queue has a single message.
"""

from __future__ import annotations

from collections import deque

from raftkv.engine.transport.frames import (
    CHUNK_BYTES_MAX,
    LENGTH_BYTES,
    MESSAGES,
    MORE,
    Buffer,
    frame_header,
    pack_length,
)


class SendQueue:
    """A bounded queue of encoded messages that returns frames."""

    def __init__(self, *, queue_bytes_max: int, chunk_bytes: int, frame_bytes_max: int) -> None:
        assert LENGTH_BYTES < chunk_bytes <= CHUNK_BYTES_MAX, f"chunk_bytes {chunk_bytes} is out of range"
        #: Bytes of messages, or parts of messages, that `take` hasn't returned yet.
        self.queued_bytes = 0
        self._queue_bytes_max = queue_bytes_max
        self._chunk_bytes = chunk_bytes
        self._frame_bytes_max = frame_bytes_max
        self._queue: deque[bytes] = deque()
        #: The remaining part of a large message that is being sent.
        self._rest: memoryview | None = None

    def __len__(self) -> int:
        """Number of queued messages, including one that is partly sent."""
        return len(self._queue) + (self._rest is not None)

    def is_too_large(self, message: bytes) -> bool:
        """True if every peer would reject this message because of its size."""
        return LENGTH_BYTES + len(message) > self._frame_bytes_max

    def add(self, message: bytes) -> bool:
        """Queue an encoded message. Return False if the queue is full or the message is too large."""
        size = len(message)
        if self.queued_bytes and self.queued_bytes + size > self._queue_bytes_max:
            return False
        if LENGTH_BYTES + size > self._frame_bytes_max:
            return False
        self._queue.append(message)
        self.queued_bytes += size
        return True

    def take(self) -> bytes:
        """Return the next frames, less than two `chunk_bytes` plus headers. Empty if the queue is empty."""
        out: list[Buffer] = []
        room = self._chunk_bytes
        while room > 0 and self.queued_bytes:
            parts = self._take_messages() if self._rest is None else self._take_piece()
            out += parts
            room -= sum(map(len, parts))
        return b"".join(out)

    def _take_messages(self) -> list[Buffer]:
        """Return a frame with the next messages, or with the first piece of a large message."""
        queue = self._queue
        message = queue[0]
        parts: list[Buffer]
        if LENGTH_BYTES + len(message) > self._chunk_bytes:
            queue.popleft()
            first = self._chunk_bytes - LENGTH_BYTES
            view = memoryview(message)
            self._rest = view[first:]
            self.queued_bytes -= first
            parts = [pack_length(len(message)), view[:first]]
            return [frame_header(MESSAGES | MORE, parts), *parts]
        parts = []
        room = self._chunk_bytes
        while queue:
            message = queue[0]
            room -= LENGTH_BYTES + len(message)
            if room < 0:
                break
            queue.popleft()
            parts += (pack_length(len(message)), message)
            self.queued_bytes -= len(message)
        return [frame_header(MESSAGES, parts), *parts]

    def _take_piece(self) -> list[Buffer]:
        """Return the next piece of a large message."""
        assert self._rest is not None, "no large message is being sent"
        piece = self._rest[: self._chunk_bytes]
        self._rest = self._rest[len(piece) :] if len(piece) < len(self._rest) else None
        self.queued_bytes -= len(piece)
        kind = MESSAGES if self._rest is None else MESSAGES | MORE
        return [frame_header(kind, [piece]), piece]
