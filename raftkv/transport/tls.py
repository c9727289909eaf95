"""Encrypts an accepted connection: does the TLS handshake, then stands between the socket and its protocol.

The event loops have a TLS transport of their own, which does not fit a server with limits. It closes a
half-closed connection before the replies are written, leaves the bytes queued at the socket out of
`get_write_buffer_size`, and does not tell a client why its certificate was refused.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Awaitable, Callable
from typing import Any, Final, cast

#: Maximum plain text in one TLS record (RFC 8446 §5.1).
_RECORD_BYTES: Final = 16 << 10
#: The first byte of every TLS connection: a handshake record.
TLS_FIRST_BYTE: Final = b"\x16"


class TlsLayer(asyncio.Protocol, asyncio.Transport):
    """The protocol of the socket's transport, and the transport of the application's protocol."""

    #: Both are set after the handshake, by `serving` and `connection_made`.
    _protocol: asyncio.Protocol
    _raw: asyncio.Transport

    def __init__(self, context: ssl.SSLContext) -> None:
        super().__init__()
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._has_input_ended = False

    async def shake_hands(self, sock: socket.socket, wait_for_turn: Callable[[], Awaitable[None]]) -> None:
        """Do the handshake. Each computation first awaits `wait_for_turn`. Raises OSError."""
        loop = asyncio.get_running_loop()
        while data := await loop.sock_recv(sock, _RECORD_BYTES):
            await wait_for_turn()
            self._incoming.write(data)
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                await loop.sock_sendall(sock, self._outgoing.read())
            except ssl.SSLError:
                with contextlib.suppress(OSError):  # the client may be gone; the first error is the reason
                    sock.send(self._outgoing.read())
                raise
            else:
                await loop.sock_sendall(sock, self._outgoing.read())
                return
        raise ConnectionResetError("closed by the peer")

    def serving(self, protocol: asyncio.Protocol) -> TlsLayer:
        """Set the application's protocol, and return this layer."""
        self._protocol = protocol
        return self

    # -- called by the socket's transport ---------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._raw = cast(asyncio.Transport, transport)  # uvloop's is no subclass
        self._protocol.connection_made(self)
        if self._incoming.pending:  # data that arrived together with the end of the handshake
            self.data_received(b"")

    def data_received(self, data: bytes) -> None:
        if self._has_input_ended or self._raw.is_closing():
            return
        incoming, pieces, has_ended = self._incoming, [], False
        incoming.write(data)
        try:
            # Each call reads one whole record. Asking `pending` is much faster than catching the exception.
            while incoming.pending and not has_ended:
                pieces.append(piece := self._tls.read(_RECORD_BYTES))
                has_ended = not piece
        except ssl.SSLWantReadError:
            pass  # the rest of the record follows
        except ssl.SSLError:
            self._raw.abort()  # forged or damaged bytes
            return
        if plain := b"".join(pieces):
            self._protocol.data_received(plain)
        if has_ended and not self._raw.is_closing():
            self.eof_received()

    def eof_received(self) -> bool:
        """Handle close_notify or the end of the TCP stream. The application may still write after either."""
        if not self._has_input_ended:
            self._has_input_ended = True
            if not self._protocol.eof_received():
                self.close()
        return True

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._protocol.connection_lost(exc)

    # -- called by the application ----------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._raw.is_closing():
            return
        if len(data) <= _RECORD_BYTES:
            self._tls.write(data)
            self._raw.write(self._outgoing.read())
            return
        # Record by record, because the memory of a MemoryBIO never shrinks.
        view, records = memoryview(data), []
        for first in range(0, len(view), _RECORD_BYTES):
            self._tls.write(view[first : first + _RECORD_BYTES])
            records.append(self._outgoing.read())
        self._raw.write(b"".join(records))

    def close(self) -> None:
        """Send close_notify after the written data, and close without waiting for that of the other side."""
        if not self._raw.is_closing():
            with contextlib.suppress(ssl.SSLError):  # raised unless the other side has sent its own
                self._tls.unwrap()
            self._raw.write(self._outgoing.read())
            self._raw.close()

    def abort(self) -> None:
        self._raw.abort()

    def is_closing(self) -> bool:
        return self._raw.is_closing()

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._protocol

    def can_write_eof(self) -> bool:
        return False

    def is_reading(self) -> bool:
        return self._raw.is_reading()

    def pause_reading(self) -> None:
        self._raw.pause_reading()

    def resume_reading(self) -> None:
        self._raw.resume_reading()

    def get_write_buffer_size(self) -> int:
        return self._raw.get_write_buffer_size()

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return self._raw.get_write_buffer_limits()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._raw.set_write_buffer_limits(high=high, low=low)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name == "sslcontext":
            return self._tls.context
        if name == "ssl_object":
            return self._tls
        if name == "peercert":
            return self._tls.getpeercert()
        return self._raw.get_extra_info(name, default)
