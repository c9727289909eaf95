"""Limits and timeouts for peer connections."""

from __future__ import annotations

from dataclasses import dataclass

from raftkv.engine.transport.frames import CHUNK_BYTES_MAX
from raftkv.engine.transport.handshake import BUSY, PUBSUB, SNAPSHOT, URGENT, Channel


@dataclass(frozen=True, slots=True)
class TransportLimits:
    """The sizes, counts and times that bound what a peer, or a non-member, can make this node spend."""

    #: Maximum size of a message, and so of an entry. Same on all nodes.
    frame_bytes_max: int = (64 << 20) + (1 << 20)
    #: Longer frame bodies are sent in pieces of this size.
    chunk_bytes: int = CHUNK_BYTES_MAX
    #: Encoded messages queued for one peer on one channel. Further ones are dropped.
    queue_bytes_max: int = 64 << 20
    #: Maximum size of a frame of a snapshot transfer (a chunk of a file, or the list). Same on all nodes.
    snapshot_frame_bytes_max: int = 16 << 20
    #: Snapshot frames queued for one peer. Further ones are refused.
    snapshot_queue_bytes_max: int = 4 << 20
    #: Maximum size of a pub/sub frame. Same on all nodes.
    pubsub_frame_bytes_max: int = 32 << 20
    #: Bytes written to a connection but not yet taken by the kernel: pause above high, resume below low.
    write_high_bytes: int = 512 << 10
    write_low_bytes: int = 128 << 10
    #: Maximum size of a frame from a peer that hasn't identified itself.
    handshake_bytes_max: int = 16 << 10
    #: Maximum number of unidentified connections. `Listener.on_accepted` closes one to make room for another.
    half_open_max: int = 64
    #: Maximum number of connections from callers. Further ones are refused.
    callers_max: int = 512
    #: Time for a connection to open and to identify itself.
    handshake_timeout_ms: int = 2000
    #: When closing a connection, time for the kernel to take the written data.
    closing_timeout_ms: int = 200
    #: The pause between attempts to reach a peer doubles from the minimum to the maximum.
    backoff_min_ms: int = 50
    backoff_max_ms: int = 2000
    #: A connection is dead if sent data stays unacknowledged for this long.
    unacked_ms_max: int = 4000
    #: Added to that on the channels that can fill the buffers of a busy peer, which reads nothing.
    busy_ms_max: int = 90_000
    #: Time for receiving one piece of a frame, checked whenever data arrives. With a corrupted length, the
    #: reader would wait for bytes that never come, and take heartbeats for a part of the body.
    frame_ms_max: int = 4000
    #: Minimum time between log lines of the same kind.
    log_interval_ms: int = 5000

    def unacked_ms_on(self, channel: Channel) -> int:
        """Return for how many milliseconds data that is sent on a channel may stay unacknowledged."""
        return self.unacked_ms_max + (0 if channel in (URGENT, BUSY) else self.busy_ms_max)

    def frame_bytes_from(self, channel: Channel) -> int:
        """Return the maximum size of a frame that an accepted peer may send on a channel."""
        if channel in (URGENT, BUSY):
            return CHUNK_BYTES_MAX
        if channel is PUBSUB:
            return self.pubsub_frame_bytes_max
        return self.snapshot_frame_bytes_max if channel is SNAPSHOT else self.frame_bytes_max
