"""Limits the number of HTTP connections, their time and their memory. aiohttp limits none of these.

Strangers can open connections and never finish a request. So a new connection replaces the one that has been
idle for longest, and health checks always find room.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, cast

HTTP_CONNECTIONS_MAX: Final = 128
#: Running requests with a login. The remaining connections are for health checks and logins.
BUSY_MAX: Final = HTTP_CONNECTIONS_MAX - 16
#: Bodies and replies that all requests together hold in memory.
HELD_BYTES_MAX: Final = 256 << 20
#: Time for the header of a connection's first request.
FIRST_HEADER_SECONDS: Final = 5
#: Time from a request's header to the end of its response, and from there to the next header.
REQUEST_SECONDS: Final = 60


class HttpConnections:
    """The open HTTP connections of a node."""

    def __init__(self) -> None:
        #: In the order in which they were last used.
        self.open: dict[HttpConnection, None] = {}
        #: By connection: the bytes that its running request holds. Only requests with a login are here.
        self.busy: dict[HttpConnection, int] = {}

    def maybe_hold(self, connection: HttpConnection, size_bytes: int) -> bool:
        """Mark a request as busy, and add to its held bytes. Return False if that exceeds a limit."""
        if connection not in self.busy and len(self.busy) >= BUSY_MAX:
            return False
        self.busy[connection] = self.busy.get(connection, 0) + size_bytes
        return not size_bytes or sum(self.busy.values()) <= HELD_BYTES_MAX

    def make_room(self) -> None:
        if len(self.open) >= HTTP_CONNECTIONS_MAX:
            next(each for each in self.open if each not in self.busy).abort()

    def abort_all(self) -> None:
        for connection in list(self.open):
            connection.abort()


class HttpConnection(asyncio.Protocol):
    """Wraps aiohttp's protocol, and closes the connection at a deadline."""

    _transport: asyncio.Transport

    def __init__(self, connections: HttpConnections, make_protocol: Callable[[], asyncio.Protocol]) -> None:
        self._connections, self._protocol = connections, make_protocol()
        self._deadline: asyncio.TimerHandle | None = None

    def allow(self, seconds: float) -> None:
        """Set a new deadline, unless the connection is closed."""
        if self in self._connections.open:
            self._forget()
            self._connections.open[self] = None
            self._deadline = asyncio.get_running_loop().call_later(seconds, self.abort)

    def abort(self) -> None:
        self._forget()
        self._transport.abort()

    def _forget(self) -> None:
        self._connections.open.pop(self, None)
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's don't inherit from asyncio's
        self._connections.make_room()
        self._connections.open[self] = None
        self.allow(FIRST_HEADER_SECONDS)
        self._protocol.connection_made(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._forget()
        self._protocol.connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        self._protocol.data_received(data)

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()
