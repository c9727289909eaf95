"""Accepts plaintext or TLS connections on one port, and hands each to a new asyncio protocol.

Each connection uses the current TLS context, so certificates can be rotated while the port stays open. A
connection is "opening" until it is handed to its protocol. Opening connections are capped and time out.
"""

import asyncio
import contextlib
import errno
import logging
import socket
import ssl
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftkv.engine.config.addresses import join_address
from raftkv.engine.system import allow_large_windows, limit_socket_buffers
from raftkv.engine.transport.rate_limited_log import RateLimitedLog
from raftkv.engine.transport.resolver import Resolver
from raftkv.engine.transport.sockets import failure_text, peer_timeout
from raftkv.engine.transport.tls import TLS_FIRST_BYTE, TlsLayer

log = logging.getLogger(__name__)

#: Limits per event loop iteration. A handshake step takes 1 to 2 ms, and must not delay heartbeats.
_ACCEPTS_PER_ITERATION: Final = 16
_HANDSHAKES_PER_ITERATION: Final = 4
#: The pause after a failed accept (such as EMFILE), and the pause while `opening_max` is reached.
_FAILURE_PAUSE_S: Final = 0.1
_FULL_PAUSE_S: Final = 0.01
_LOG_INTERVAL_MS: Final = 5000
#: By default, the kernel buffers megabytes for each client in each direction, and a container's memory limit
#: includes them. With this limit, unsent replies and unread requests stay where backpressure applies to them.
_CLIENT_BUFFER_BYTES: Final = 128 << 10
#: The limit until a client has logged in, so that unauthenticated connections cannot fill the node's memory.
_ANONYMOUS_BUFFER_BYTES: Final = 4 << 10


@dataclass(frozen=True, slots=True)
class AcceptLimits:
    """Limits on a port's incoming connections that are waiting to be accepted or are in the TLS handshake."""

    #: Connections that the kernel queues until they are accepted.
    backlog: int = 128
    opening_max: int = 64
    #: The TLS handshake timeout.
    timeout_s: float = 5.0
    #: At `opening_max`, a connection older than this is closed to admit a new one. Otherwise new ones wait.
    grace_s: float = 1.0


async def bind_port(
    resolver: Resolver, host: str, port: int, settings: str = "bind and port", *, users: str = "clients"
) -> BoundPort:
    """Bind a port without listening yet, so that the node fails early if the port is in use.

    Raises OSError on failure. Its message includes `users`, which says who connects to the port, and
    `settings`, the names of the settings that the operator should check.
    """
    bound = None
    try:
        ip, *_ = await resolver.resolve(host)
        family, kind, protocol, _, address = socket.getaddrinfo(
            ip, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST
        )[0]
        bound = socket.socket(family, kind, protocol)
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        bound.bind(address)
    except OSError as error:
        if bound is not None:
            bound.close()
        reason = f"cannot listen on {join_address(host, port)} for {users}: {failure_text(error)}"
        raise OSError(
            error.errno or errno.EADDRNOTAVAIL, f"{reason}; check the settings {settings}"
        ) from None
    return BoundPort(bound)


def enlarge_buffers(transport: asyncio.BaseTransport, size_bytes: int = _CLIENT_BUFFER_BYTES) -> None:
    """Give a client of a `BoundPort` larger socket buffers. The default is for one that has logged in."""
    sock = transport.get_extra_info("socket")
    if sock is not None and sock.family in (socket.AF_INET, socket.AF_INET6) and not transport.is_closing():
        limit_socket_buffers(sock, size_bytes)


class BoundPort:
    """A reserved port. Connections to it are refused until `listen`."""

    def __init__(self, bound: socket.socket) -> None:
        self.socket = bound

    def listen(
        self,
        make_protocol: Callable[[], asyncio.Protocol],
        current_context: Callable[[], ssl.SSLContext | None],
        limits: AcceptLimits,
        *,
        is_temporary: bool = False,
    ) -> Acceptor:
        """Start accepting clients, each handled by `make_protocol()`. Raises OSError if listening fails.

        `current_context` returns the TLS context for a new connection, or None for plaintext. Closing the
        acceptor releases the port, unless `is_temporary` keeps it bound for a later `listen` call.
        Sockets have small buffers until `enlarge_buffers`.
        """
        limit_socket_buffers(self.socket, _ANONYMOUS_BUFFER_BYTES)
        allow_large_windows(self.socket)
        bound = self.socket.dup() if is_temporary else self.socket
        return Acceptor(bound, make_protocol, current_context, limits, buffer_bytes=_ANONYMOUS_BUFFER_BYTES)

    def close(self) -> None:
        """Release the port."""
        self.socket.close()


class Acceptor:
    """Accepts connections on a bound socket, from construction until `close`."""

    def __init__(
        self,
        bound: socket.socket,
        make_protocol: Callable[[], asyncio.Protocol],
        current_context: Callable[[], ssl.SSLContext | None],
        limits: AcceptLimits,
        *,
        allows_plaintext: Callable[[], bool] = lambda: False,
        buffer_bytes: int = 0,
    ) -> None:
        """Listen on `bound`, and handle each connection with `make_protocol()`. Raises OSError on failure.

        `current_context` returns the TLS context, or None for plaintext. While `allows_plaintext()` is True,
        a TLS port also accepts plaintext, detected by the first byte. Unless `buffer_bytes` is 0, it limits
        each socket's buffers.
        """
        self.port: int = bound.getsockname()[1]
        self._bound = bound
        self._make_protocol = make_protocol
        self._current_context = current_context
        self._allows_plaintext = allows_plaintext
        self._limits = limits
        self._buffer_bytes = buffer_bytes
        self._loop = loop = asyncio.get_running_loop()
        self._limited_log = RateLimitedLog(
            log, interval_ms=_LOG_INTERVAL_MS, clock_ns=lambda: int(loop.time() * 1e9)
        )
        #: socket -> (remote host, accept time), oldest first.
        self._opening: dict[socket.socket, tuple[str, float]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._time_slices = asyncio.Semaphore(_HANDSHAKES_PER_ITERATION)
        self._paused: asyncio.TimerHandle | None = None
        bound.setblocking(False)
        bound.listen(limits.backlog)
        self._resume()

    async def close(self) -> None:
        """Close the port and abort pending handshakes. Established connections stay open."""
        if self._paused is not None:
            self._paused.cancel()
        if self._bound.fileno() >= 0:
            self._loop.remove_reader(self._bound.fileno())
            self._bound.close()
        for sock in list(self._opening):
            self._drop(sock)
        await asyncio.gather(*self._tasks)

    def _resume(self) -> None:
        self._loop.add_reader(self._bound.fileno(), self._accept)

    def _pause(self, seconds: float) -> None:
        self._loop.remove_reader(self._bound.fileno())
        self._paused = self._loop.call_later(seconds, self._resume)

    def _accept(self) -> None:
        # Evict only one connection, because a readable socket does not show how many are waiting.
        if len(self._opening) >= self._limits.opening_max and not self._maybe_make_space():
            self._pause(_FULL_PAUSE_S)
            return
        for _ in range(min(_ACCEPTS_PER_ITERATION, self._limits.opening_max - len(self._opening))):
            try:
                sock, address = self._bound.accept()
            except BlockingIOError, ConnectionAbortedError:
                return
            except OSError as error:
                self._log_problem(f"cannot accept connections: {failure_text(error)}")
                self._pause(_FAILURE_PAUSE_S)
                return
            self._opening[sock] = address[0], self._loop.time()
            task = self._loop.create_task(self._open(sock, address[0]))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    def _maybe_make_space(self) -> bool:
        """Abort one pending TLS handshake to admit a new connection. Return True if one was aborted.

        This picks the oldest handshake of the host that has the most, so that a flood from one host cannot
        lock out others. A handshake that is still within its grace period is not aborted.
        """
        busiest = Counter(host for host, _ in self._opening.values()).most_common(1)[0][0]
        oldest = next(sock for sock, (host, _) in self._opening.items() if host == busiest)
        if self._loop.time() - self._opening[oldest][1] < self._limits.grace_s:
            return False
        self._log_problem("too many unfinished TLS handshakes", busiest)
        self._drop(oldest)
        return True

    def _drop(self, sock: socket.socket) -> None:
        """Shut down a connection during its handshake. Its task then reads EOF and closes the socket."""
        del self._opening[sock]
        with contextlib.suppress(OSError):  # the client has already closed it
            sock.shutdown(socket.SHUT_RDWR)

    async def _open(self, sock: socket.socket, host: str) -> None:
        try:
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if self._buffer_bytes:  # otherwise, the kernel would enlarge the inherited receive buffer
                limit_socket_buffers(sock, self._buffer_bytes)
            layer = await self._handshake(sock)
        except (OSError, EOFError) as error:
            sock.close()
            # Do not log load balancer health checks, which only connect and close.
            if self._opening.pop(sock, None) and isinstance(error, OSError):
                # A client may give up without any fault, as a node does with its pending requests once the
                # cluster is bootstrapped. A client that rejects the certificate reports that itself.
                is_abandoned = isinstance(error, ConnectionResetError | BrokenPipeError)
                level = logging.DEBUG if is_abandoned else logging.WARNING
                self._log_problem(f"TLS handshake failed: {failure_text(error)}", host, level)
            return
        if self._opening.pop(sock, None) is None:
            sock.close()
            return
        make = self._make_protocol
        await self._loop.connect_accepted_socket(
            make if layer is None else lambda: layer.serving(make()), sock
        )

    async def _handshake(self, sock: socket.socket) -> TlsLayer | None:
        """Run the TLS handshake and return the TLS layer, or None if the connection uses plaintext.

        Raises OSError if the handshake fails, and EOFError if the client closes without sending anything.
        """
        context = self._current_context()
        if context is None:
            return None
        async with peer_timeout(self._limits.timeout_s):
            if await self._first_byte(sock) != TLS_FIRST_BYTE and self._allows_plaintext():
                return None
            layer = TlsLayer(context)
            await layer.handshake(sock, self._wait_for_time_slice)
            return layer

    async def _first_byte(self, sock: socket.socket) -> bytes:
        """Wait for the client's first byte and peek at it. Raises EOFError if the client closes first."""
        readable = asyncio.Event()
        self._loop.add_reader(sock.fileno(), readable.set)
        try:
            await readable.wait()
        finally:
            self._loop.remove_reader(sock.fileno())
        with contextlib.suppress(ConnectionResetError):
            if first := sock.recv(1, socket.MSG_PEEK):
                return first
        raise EOFError

    async def _wait_for_time_slice(self) -> None:
        async with self._time_slices:
            await asyncio.sleep(0)

    def _log_problem(self, what: str, host: str = "", level: int = logging.WARNING) -> None:
        where = f"port {self.port}, connection from {host}" if host else f"port {self.port}"
        self._limited_log.warn(what, f"{where}: {what}", level)
