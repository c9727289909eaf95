"""Manages the socket of one client connection: buffer limits, idle time, and when to read from it.

The connection's `Client` runs the requests.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final, cast

from raftkv.engine.group.batch import ARG_MEMORY_BYTES
from raftkv.engine.group.ticker import NOW_NS
from raftkv.engine.transport.certificates import common_name
from raftkv.engine.transport.sockets import (
    ANONYMOUS_UNREAD_BYTES_MAX,
    acknowledged_bytes,
    end_address,
    probe_when_silent,
    read_remaining,
    unsent_bytes_of,
)
from raftkv.server.core.clients import errors
from raftkv.server.core.clients.client import Client
from raftkv.server.core.clients.context import ServerContext
from raftkv.server.core.clients.waiting import BLOCKED
from raftkv.server.core.session.auth import log_out
from raftkv.server.core.session.session import ConnectionState, SentinelView, Session
from raftkv.server.core.status import BufferLimit

log = logging.getLogger(__name__)

#: Queued and unanswered requests of one connection at which it stops reading. This is not checked for every
#: chunk, so there can be a few more.
_REQUESTS_MAX: Final = 20_000
#: Unparsed bytes to buffer for a client that does not take its replies. Many clients send all their requests
#: before they read the first reply.
_UNPARSED_BYTES_MAX: Final = 32 << 20
#: Unparsed bytes to buffer for a client that reads its replies, but whose requests have to wait.
_READ_AHEAD_BYTES: Final = 1 << 20
#: Minimum number of received bytes between two checks of the input buffers.
_CHECK_BYTES: Final = 64 << 10
#: Unsent reply bytes at which a client counts as slow, unless an output limit is lower.
_SLOW_BYTES: Final = 1 << 20
#: Replaces `_SLOW_BYTES` if a client does not read before it has sent more than `_UNPARSED_BYTES_MAX`.
_PIPELINE_SLOW_BYTES: Final = 128 << 20
#: A slow client is closed if the node has stopped reading from it, and it takes no replies for this long.
_DEADLOCK_S: Final = 60
#: While the socket's buffer is full, short replies are joined into writes of up to this size. uvloop needs
#: about 800 bytes for each queued write, twenty times the size of an invalidation, and no limit counts them.
_COALESCED_BYTES_MAX: Final = 8 << 10
#: Minimum of every output limit. Redis does not count this much (PROTO_REPLY_CHUNK_BYTES).
_OUTPUT_BYTES_MIN: Final = 16 << 10
#: Output limits of subscribers, unless the settings are stricter: hard, soft, and the time for the soft one.
_SUBSCRIBER_BYTES_MAX: Final = 32 << 20
_SUBSCRIBER_SOFT_BYTES_MAX: Final = 8 << 20
_SUBSCRIBER_SOFT_S: Final = 60
_NS_PER_S: Final = 1_000_000_000
#: Time for which the requests of a client still run after it has disconnected.
_ABANDONED_NS: Final = 3 * _NS_PER_S


class Connection(asyncio.Protocol):
    """The asyncio protocol of one client connection."""

    def __init__(
        self,
        context: ServerContext,
        client_id: int,
        *,
        is_standalone: bool = False,
        sentinel: SentinelView | None = None,
        hides_outages: bool = False,
        on_made: Callable[[Connection], bool],
        on_lost: Callable[[Connection], None],
        on_buffered: Callable[[int], None],
        on_overdue: Callable[[], None],
    ) -> None:
        """The callbacks report to the listener, which enforces the limits for all clients together.

        `on_made` registers the connection, and returns False if there are too many. `on_lost` unregisters it.
        `on_buffered` gets the number of bytes by which a buffer has grown. `on_overdue` is called when input
        arrives while the node's tick is overdue.
        """
        self.client_id = client_id
        self.state = ConnectionState()
        self.session = Session(
            client_id,
            context.node,
            self.state,
            is_standalone=is_standalone,
            sentinel=sentinel,
            hides_outages=hides_outages,
        )
        log_out(self.session)
        self.client = Client(context, self.session, self.write)
        self.request_queue = self.client.request_queue
        self.replies = self.client.replies
        self._context = context
        self._on_made = on_made
        self._on_lost = on_lost
        self._on_buffered = on_buffered
        self._on_overdue = on_overdue
        self._transport: asyncio.Transport | None = None
        #: When the remaining requests of a disconnected client are dropped. 0 for other clients.
        self.drop_ns = 0
        self._is_draining = False
        self.is_reading_paused = False
        self.is_slow = False
        #: True while the output limit for unauthenticated clients applies: until the first reply after a
        #: login. RESET does not set it again, because earlier replies may still be unsent.
        self._is_anonymous = True
        #: True if reading is paused until the next tick, whatever the buffers hold.
        self.awaits_tick = False
        #: True from the detection of a long pipeline until the client has read most of its replies.
        self._has_long_pipeline = False
        #: True while `resume_writing` runs.
        self._is_resuming = False
        #: Replies that the transport has not been given yet. They follow all bytes in its buffer.
        self._coalesced = bytearray()
        #: Value of `input_bytes` at which the input buffers are checked next.
        self._next_check_bytes = _CHECK_BYTES
        self.active_ns = context.tick_ns
        #: A byte count that grows while the client takes replies, and when `check` last saw it change.
        self._taken_bytes = 0
        self._taken_ns = self.active_ns
        #: Time since which the unsent replies exceed the soft limit. None if they don't.
        self._above_since_ns: int | None = None
        #: `ReplyQueue.waiting_bytes` at the last check.
        self._checked_bytes = 0
        #: Total number of bytes received and written.
        self.input_bytes = 0
        self._output_bytes = 0
        #: For each long write that may still be in the transport: `_output_bytes` before and after it.
        self._long_writes: list[tuple[int, int]] = []

    # -- the socket -------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's don't inherit from asyncio's
        self._update_flow()
        self.state.address = end_address(transport, "peername")
        self.state.local_address = end_address(transport, "sockname")
        if (socket := transport.get_extra_info("socket")) is not None:
            self.state.file_descriptor = socket.fileno()
        self.state.created_ms = self._context.clock.wall_ms()
        if self._context.config.tcp_keepalive_s:
            probe_when_silent(transport, after_s=self._context.config.tcp_keepalive_s)
        if (tls := transport.get_extra_info("ssl_object")) is not None:
            certificate = tls.getpeercert()
            self.state.is_tls = True
            self.state.has_certificate = bool(certificate)
            if certificate and self._context.config.tls_auth_clients_user == "CN":
                self.state.certified_name = common_name(certificate).encode() or None
        self.state.is_loading = self.session.hides_outages and self._context.is_unavailable
        log_out(self.session)  # again: the address matters, and the default user may have changed since
        self.client.adopt_user()
        if not self._on_made(self):
            self._transport.write(errors.TOO_MANY_CLIENTS)
            self._transport.close()
            self._transport = None
        else:
            self.client.confirm_login()

    def connection_lost(self, exc: Exception | None) -> None:
        """End the client. If it has disconnected by itself, first run the requests that it has sent.

        The connection stays registered meanwhile, so CLIENT KILL, ACL changes and limits still apply to it.
        """
        transport = self._transport
        self._transport = None
        is_reset = isinstance(exc, OSError) and not self.state.is_lost
        is_blocked = self.client_id in self._context.blocked_keys.slots  # its pop may be queued already
        if transport is None or not is_reset or is_blocked:
            self._end()
            return
        self.drop_ns = self._context.clock.now_ns() + _ABANDONED_NS
        self.session.hides_outages = True  # no request may run after one that an outage has dropped
        self._end_input()
        if not self.state.is_tls and (data := read_remaining(transport)):
            self.data_received(data)
        self.resume_writing()  # replies are discarded from now on
        if self.client.is_idle:
            self._end()

    def _end(self) -> None:
        self.drop_ns = 0
        self.state.is_lost = True
        self.client.end()
        self._on_lost(self)

    def data_received(self, data: bytes) -> None:
        context = self._context
        context.group.ticker.on_input()
        size_bytes = len(data)
        self.active_ns = context.tick_ns
        self.input_bytes += size_bytes
        context.input_bytes += size_bytes
        self.client.receive(data)
        if self.input_bytes > self._next_check_bytes:
            self._check_input()
        if context.is_overdue():
            self._on_overdue()

    def end_loading(self) -> None:
        """Stop answering -LOADING to a client that has connected while the node was unavailable."""
        self.state.is_loading = False
        self.client.adopt_session()

    def adopt_limits(self) -> None:
        """Apply changed settings for request sizes and buffer limits to this connection."""
        self.request_queue.adopt_limits()
        self._next_check_bytes = 0
        self._update_flow()

    def _update_flow(self) -> None:
        """Mark the client as slow if too many replies are unsent, and set the transport's water marks.

        No requests of a slow client start. The transport calls `resume_writing` when its unsent replies have
        shrunk to a quarter of `_slow_bytes`.

        For other clients both marks are 0. So the transport calls `pause_writing` at the first byte that the
        kernel does not take, and `resume_writing` when all bytes are sent.
        """
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        high = self._slow_bytes()
        if not self.is_slow and transport.get_write_buffer_size() > high:
            self.is_slow = True
            self._set_output_full(True)
            self.throttle()
        high = high if self.is_slow else 0
        transport.set_write_buffer_limits(high=high, low=high // 4)

    def _set_output_full(self, is_full: bool) -> None:
        self.state.is_output_full = is_full
        self.client.on_output_changed()

    def _slow_bytes(self) -> int:
        """Return the size of unsent replies above which the client counts as slow, and its requests wait."""
        hard, soft, _ = self._output_limits()
        limits = [limit for limit in (hard, soft) if limit]
        usual_bytes = min([_SLOW_BYTES, *limits])
        if not self._has_long_pipeline:
            return usual_bytes
        # Stay well below the limits that close a connection, because the client may only be pausing.
        shares = [limit // 2 for limit in limits]
        if clients_bytes_max := self._context.config.clients_bytes_max:
            shares.append(clients_bytes_max // 4)
        return max(usual_bytes, min([_PIPELINE_SLOW_BYTES, *shares]))

    def eof_received(self) -> bool:
        """Return True, which keeps the connection open, if the client is still to receive replies."""
        self._end_input()
        self._write_coalesced()
        return not self.client.is_idle

    def _end_input(self) -> None:
        """Note that the client sends nothing more, and unblock it if a command such as WAIT blocks."""
        self.state.has_ended = True
        self._context.blocking.unblock(self.client_id)

    def pause_writing(self) -> None:
        self.state.is_backed_up = True
        self._update_flow()
        if self.is_slow and self._transport is not None:
            self._check_output(self._transport)

    def resume_writing(self) -> None:
        self.state.is_backed_up = False
        self._has_long_pipeline = False
        self._above_since_ns = None
        self._context.group.ticker.tick_by(NOW_NS)  # the requests may begin to wait
        self._is_resuming = True
        try:
            self._resume_requests()
        finally:
            self._is_resuming = False

    def _resume_requests(self) -> None:
        """Start the client's requests again, unless too many of its replies are still unsent."""
        was_slow = self.is_slow
        self.is_slow = False
        try:
            self._write_coalesced()
            self._update_flow()
            if was_slow and not self.is_slow:
                self._set_output_full(False)
        except Exception:
            self._is_resuming = False
            self.kill()  # the event loop only logs the error, so the client would wait forever
            raise
        self.throttle()

    def close(self) -> None:
        """Close the connection after sending what was written so far."""
        self._write_coalesced()
        self._close_transport()

    def hang_up(self) -> None:
        """Close the connection after sending what was written so far. Run and answer no more requests."""
        self.replies.cut_at(0)
        self._end_input()  # closing can take time, in which no pop may take an element
        self.close()

    def drain(self) -> None:
        """Start no more requests, and discard further input. Stay open, and answer the started requests."""
        if self._transport is not None:
            self._is_draining = True
            self.session.close()
            self._end_input()
            self.throttle()

    @property
    def is_drained(self) -> bool:
        """True if the replies to all started requests have left the kernel."""
        if self._transport is None or self.session.is_http:  # these end by themselves
            return False
        return not (self.client.owes_replies or unsent_bytes_of(self._transport))

    def _close_transport(self) -> None:
        if self._transport is None:
            if self.drop_ns:
                self._context.defer(self.client_id, self._end)  # not while the client's own code runs
        elif self._is_resuming:  # asyncio would call `connection_lost` twice, and log an error
            self._context.defer(self.client_id, self._close_transport)
        elif self.state.is_lost:
            self._transport.abort()
        else:
            self._transport.close()

    def check(self, now_ns: int) -> None:
        """Close the connection if the client reads its replies too slowly, or has been idle for too long.

        A client that sends a long pipeline before it reads any reply would be stuck at the usual buffer
        limits. Such a client first gets a larger output buffer.
        """
        transport = self._transport
        if transport is None:
            if 0 < self.drop_ns < now_ns:
                self._end()
            return
        if self.is_slow:
            self._check_output(transport)
        may_deadlock = self.is_slow and self.is_reading_paused
        is_listener = self.session.is_subscribed or self.session.is_monitor
        timeout_s = 0 if is_listener else self._context.config.idle_timeout_s
        if not (may_deadlock or timeout_s):
            return
        unsent_bytes = transport.get_write_buffer_size()
        taken_bytes = self._output_bytes - unsent_bytes
        if unsent_bytes:  # the kernel's buffer holds megabytes, and a slow reader may drain it for minutes
            taken_bytes += acknowledged_bytes(transport)
        if taken_bytes != self._taken_bytes:
            self._taken_bytes = taken_bytes
            self._taken_ns = now_ns
        silent_s = (now_ns - max(self.active_ns, self._taken_ns, self._context.stall_end_ns)) / _NS_PER_S
        waits_for_reply = not (unsent_bytes or self.client.is_idle)
        if may_deadlock and silent_s >= 1 and not self._has_long_pipeline and self.session.is_authenticated:
            self._has_long_pipeline = True
            self._resume_requests()
        elif may_deadlock and silent_s > _DEADLOCK_S:
            self.cut_off("output", "it reads no replies, and too many of its requests wait")
        elif 0 < timeout_s < silent_s and not waits_for_reply:  # redis clientsCronHandleTimeout
            log.debug("closing client %s: idle for too long", self.state.address)
            self.kill()

    def kill(self) -> None:
        """Close the connection at once. Run no more of its requests, and drop unsent replies."""
        self.state.is_lost = True
        self.client.stop()
        self._close_transport()

    # -- flow -------------------------------------------------------------------------------

    def write(self, data: bytes | None) -> None:
        """Write encoded replies to the socket, and close the connection after its last reply.

        If `data` is None, only enforce the buffer limits, and pause, resume or close the connection.
        """
        transport = self._transport
        if transport is None:
            if self.client.is_idle:
                self.close()
            return
        if data:
            if self._is_anonymous and self._maybe_close_anonymous(transport):
                return
            self._context.output_bytes += (size_bytes := len(data))
            if self.state.is_backed_up or size_bytes > _CHECK_BYTES:
                self._write_checked(transport, data)
            else:
                transport.write(data)
                self._output_bytes += size_bytes
        is_ending = (self.session.is_closing or self.state.has_ended) and not self._is_draining
        if is_ending and (self.client.is_idle or (self.session.is_closing and not self.replies.pending)):
            self.close()
        elif data is None or self.is_reading_paused:
            if self.replies.waiting_bytes != self._checked_bytes:
                # Enforce the limits on replies that can't be sent yet, because an earlier one is missing.
                before = self._checked_bytes
                self._checked_bytes = self.replies.waiting_bytes
                self._check_output(transport)
                self._on_buffered(max(0, self._checked_bytes - before))
            self.throttle()

    def _maybe_close_anonymous(self, transport: asyncio.Transport) -> bool:
        """Close an unauthenticated client with too many unread replies. Return True if it is closed.

        Redis does the same in checkClientOutputBufferLimits.
        """
        if self.session.is_authenticated:
            self._is_anonymous = False
            return False
        if self.state.is_lost:
            return True
        if unsent_bytes_of(transport) <= ANONYMOUS_UNREAD_BYTES_MAX:
            return False
        self._context.audit.on_unread_replies(self.state.address)
        self.kill()
        return True

    def _write_checked(self, transport: asyncio.Transport, data: bytes) -> None:
        """Coalesce short replies while the socket is backed up, and write all others. Enforce the limits."""
        if len(self._coalesced) + len(data) > _COALESCED_BYTES_MAX:
            self._write_coalesced()
        if self.state.is_backed_up and len(data) <= _COALESCED_BYTES_MAX:
            self._coalesced += data
        else:
            transport.write(data)
            self._output_bytes += len(data)
            if len(data) > _CHECK_BYTES:
                sent_bytes = self._output_bytes - transport.get_write_buffer_size()
                while self._long_writes and self._long_writes[0][1] <= sent_bytes:
                    del self._long_writes[0]
                self._long_writes.append((self._output_bytes - len(data), self._output_bytes))
        self._update_flow()
        self._check_output(transport)
        self._on_buffered(len(data))

    def _write_coalesced(self) -> None:
        if self._coalesced and self._transport is not None and not self.state.is_lost:
            data = bytes(self._coalesced)
            self._coalesced = bytearray()
            self._transport.write(data)
            self._output_bytes += len(data)

    def _output_limits(self) -> tuple[int, int, int]:
        """Return the hard and the soft limit of unsent bytes (0: none), and the seconds of the soft one."""
        config = self._context.config
        limits = (config.output_buffer_bytes_max, config.output_buffer_soft_bytes_max)
        hard, soft = [limit and max(limit, _OUTPUT_BYTES_MIN) for limit in limits]
        soft_s = config.output_buffer_soft_s
        if self.session.is_subscribed:
            hard = min(hard or _SUBSCRIBER_BYTES_MAX, _SUBSCRIBER_BYTES_MAX)
            if not 0 < soft <= _SUBSCRIBER_SOFT_BYTES_MAX:
                soft = _SUBSCRIBER_SOFT_BYTES_MAX
                soft_s = _SUBSCRIBER_SOFT_S
        return hard, soft, soft_s

    def _check_output(self, transport: asyncio.Transport) -> None:
        """Close the connection if unsent replies exceed a limit (redis client-output-buffer-limit)."""
        hard, soft, soft_s = self._output_limits()
        size_bytes = transport.get_write_buffer_size() + self.replies.waiting_bytes
        if 0 < hard < size_bytes:
            self.cut_off("output", "too many unread replies")
        elif not 0 < soft < size_bytes:
            self._above_since_ns = None
        elif self._above_since_ns is None:
            self._above_since_ns = self._context.clock.now_ns()
        elif self._context.clock.now_ns() - self._above_since_ns > soft_s * _NS_PER_S:
            self.cut_off("output", "too many unread replies for too long")

    def _check_input(self) -> None:
        """Stop reading, or close the connection, if too much is queued (redis client-query-buffer-limit).

        This does not run for every chunk, because the queue grows no faster than bytes arrive.
        """
        waiting_bytes = self.request_queue.size_bytes + self.session.transaction_bytes
        step_bytes = max(_CHECK_BYTES, waiting_bytes // 8)
        self._next_check_bytes = self.input_bytes + step_bytes
        if waiting_bytes > self._context.config.query_buffer_bytes_max:
            self.cut_off("query", "too many pending requests")
        self._on_buffered(step_bytes)
        self.throttle()

    def cut_off(self, limit: BufferLimit, reason: str) -> None:
        """Close the connection at once because of `limit`, and log the reason."""
        if not self.state.is_lost:
            log.warning("closing client %s: %s", self.state.address, reason)
            self._context.count_cut_off(limit)
            self.kill()

    @property
    def buffered_bytes(self) -> int:
        """Upper bound of the memory of waiting requests and unsent replies."""
        if self.state.is_lost:
            return 0
        input_bytes = self.client.request_bytes + self.session.transaction_bytes
        if self.session.queued:
            input_bytes += ARG_MEMORY_BYTES * self.session.queued.args_count
        reply_bytes = self.client.reply_bytes + len(self._coalesced)
        if self._transport is not None:
            reply_bytes += self._transport_bytes(self._transport)
        return input_bytes + reply_bytes

    def _transport_bytes(self, transport: asyncio.Transport) -> int:
        """Return the memory of the replies that `transport` holds.

        The transport reports only its unsent bytes, but frees a reply only after the last of them. The kernel
        takes about 4 MB at once, so an unread reply of 5 MB would count as 1 MB.
        """
        sent_bytes = self._output_bytes - transport.get_write_buffer_size()
        for first, end in self._long_writes:
            if sent_bytes < end:
                return self._output_bytes - min(first, sent_bytes)
        return self._output_bytes - sent_bytes

    def updated_session(self) -> Session:
        """Return the session for CLIENT LIST, after updating its idle time, blocked flag and buffer sizes."""
        state = self.state
        clock = self._context.clock
        state.active_ms = clock.wall_ms() - (clock.now_ns() - self.active_ns) // 1_000_000
        state.is_blocked = self.client.blocked_reason is BLOCKED
        self.measure_buffers()
        return self.session

    def measure_buffers(self) -> None:
        """Record the bytes of waiting requests and unsent replies, which CLIENT LIST and INFO show."""
        state = self.state
        transport = self._transport
        state.input_bytes = self.client.request_bytes
        state.output_bytes = self.replies.buffered_bytes + len(self._coalesced)
        if transport is not None:
            state.output_bytes += transport.get_write_buffer_size()

    def set_awaits_tick(self, awaits_tick: bool) -> None:
        """Pause reading from the socket so that the node's overdue tick can run. False ends the pause."""
        self.awaits_tick = awaits_tick
        self.throttle()

    def throttle(self) -> None:
        """Stop reading while too many requests or replies are queued, and resume afterwards."""
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        queue = self.request_queue
        is_full = queue.unparsed_bytes > (_UNPARSED_BYTES_MAX if self.is_slow else _READ_AHEAD_BYTES)
        if self._is_draining or (self.client.is_popping and not self.is_slow):
            is_full = False
        elif not (is_full or self.is_slow or self.client.blocked_reason is BLOCKED):
            requests_max = _REQUESTS_MAX // 2 if self.is_reading_paused else _REQUESTS_MAX
            waiting_count = len(queue.backlog) + self.replies.pending
            is_full = self._context.is_deferred(self.client_id) or waiting_count > requests_max
        self.state.is_unread = is_full
        is_full = is_full or self.awaits_tick
        if is_full is not self.is_reading_paused:
            self.is_reading_paused = is_full
            if is_full:
                transport.pause_reading()
            else:
                transport.resume_reading()
