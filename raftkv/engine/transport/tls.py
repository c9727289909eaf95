"""Encrypts an accepted connection: does the TLS handshake, then stands between the socket and its protocol.

The event loops have a TLS transport of their own, which does not fit a server with limits. It closes a
half-closed connection before the replies are written, leaves the bytes queued at the socket out of
`get_write_buffer_size`, and does not tell a client why its certificate was refused.

Anybody can finish a handshake on a port that needs no certificate. The application's limits only see plain
text, so this layer limits what the records themselves cost. For that, OpenSSL gets one record at a time.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Awaitable, Callable
from typing import Any, Final, cast

from raftkv.engine.transport.sockets import read_remaining

#: Maximum plain text in one TLS record (RFC 8446 §5.1).
_RECORD_BYTES: Final = 16 << 10
#: A record begins with its type (1 byte), a version (2) and the length of the rest (2).
_HEADER_BYTES: Final = 5
#: Alerts and application data. Any other type would begin a renegotiation: TLS 1.3 hides the real type.
_RECORD_TYPES: Final = (21, 23)
#: Per read from the socket, which can hold 11000 records. Further ones wait for the next turn of the loop.
_RECORDS_PER_ITERATION: Final = 128
#: After a reset there is no next turn, so further records are dropped.
_RECORDS_AFTER_RESET: Final = 2048
#: Per read: records without plain text, such as key updates. One more closes the connection.
_EMPTY_RECORDS_MAX: Final = 8
#: OpenSSL's answers to key updates wait for the next write. More than this closes the connection.
_ANSWER_BYTES_MAX: Final = 4 << 10
#: The first byte of every TLS connection: a handshake record.
TLS_FIRST_BYTE: Final = b"\x16"


class TlsLayer(asyncio.Protocol, asyncio.Transport):
    """The protocol of the socket's transport, and the transport of the application's protocol."""

    #: Both are set after the handshake, by `serving` and `connection_made`.
    _protocol: asyncio.Protocol
    _raw: asyncio.Transport

    def __init__(self, context: ssl.SSLContext) -> None:
        super().__init__()
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._has_input_ended = False
        #: Received bytes that OpenSSL has not seen. They begin with a record.
        self._unread = b""
        #: The two reasons not to read from the socket: the application's wish, and a pending `_catch_up`.
        self._is_paused = self._is_behind = False

    async def handshake(
        self, sock: socket.socket, wait_for_time_slice: Callable[[], Awaitable[None]]
    ) -> None:
        """Do the handshake. Each computation first awaits `wait_for_time_slice`. Raises OSError."""
        loop = asyncio.get_running_loop()
        while data := await loop.sock_recv(sock, _RECORD_BYTES):
            await wait_for_time_slice()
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
                last_flight = self._outgoing.read()
                self._unread = self._incoming.read()
                # With TLS 1.2, more messages can hide in the last record. Handle them in this turn.
                with contextlib.suppress(ssl.SSLWantReadError):
                    self._tls.read(1)
                if self._outgoing.pending:
                    raise ConnectionAbortedError("the other side asks for a renegotiation")
                await loop.sock_sendall(sock, last_flight)
                return
        raise ConnectionResetError("closed by the peer")

    def serving(self, protocol: asyncio.Protocol) -> TlsLayer:
        """Set the application's protocol, and return this layer."""
        self._protocol = protocol
        return self

    # -- called by the socket's transport ---------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the application's protocol, and give it the data that came with the end of the handshake."""
        self._raw = cast(asyncio.Transport, transport)  # uvloop's is no subclass
        self._protocol.connection_made(self)
        # The data that came with the end of the handshake. No turns, because uvloop can't pause reading yet.
        self.data_received(b"", records_max=len(self._unread))

    def data_received(
        self, data: bytes, records_max: int = _RECORDS_PER_ITERATION, is_reset: bool = False
    ) -> None:
        """Decrypt the complete records, and pass their plain text to the application in one call.

        After `records_max` records with plain text, reading pauses until the next turn of the loop. A forged
        record, a renegotiation or too many empty records abort the connection.
        """
        if self._has_input_ended or (self._raw.is_closing() and not is_reset):
            return
        data = self._unread + data
        chunks: list[bytes] = []
        pos = 0
        size = len(data)
        empty_count = 0
        has_ended = False
        while (body := pos + _HEADER_BYTES) <= size:
            if data[pos] not in _RECORD_TYPES:
                self._raw.abort()
                return
            if (end := body + data[pos + 3] * 256 + data[pos + 4]) > size:
                break
            if len(chunks) == records_max:
                self._is_behind = True
                self._raw.pause_reading()
                asyncio.get_running_loop().call_soon(self._catch_up)
                break
            self._incoming.write(data[pos:end])
            pos = end
            try:
                chunk = self._tls.read(_RECORD_BYTES)
            except ssl.SSLWantReadError:
                empty_count += 1
                if empty_count <= _EMPTY_RECORDS_MAX and self._outgoing.pending <= _ANSWER_BYTES_MAX:
                    continue
                self._raw.abort()
                return
            except ssl.SSLError:
                self._raw.abort()  # forged or damaged bytes
                return
            if not chunk:
                has_ended = True
                break
            chunks.append(chunk)
        self._unread = data[pos:]
        if chunks:
            self._protocol.data_received(b"".join(chunks))
        if has_ended and not self._raw.is_closing():
            self.eof_received()

    def _catch_up(self) -> None:
        self._is_behind = False
        try:
            self.data_received(b"")
        except Exception:
            self._raw.abort()  # the event loop only logs the error, so the connection would stay paused
            raise
        if self.is_reading():
            self.resume_reading()

    def eof_received(self) -> bool:
        """Handle close_notify or the end of the TCP stream. The application may still write after either."""
        if not self._has_input_ended:
            self._has_input_ended = True
            if not self._protocol.eof_received():
                self.close()
        return True

    def pause_writing(self) -> None:
        """Tell the application that the socket's buffer is full."""
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        """Tell the application that the socket's buffer has room again."""
        self._protocol.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        """Pass on the input that arrived before a reset, tell the application, and drop its protocol."""
        try:
            if isinstance(exc, OSError):
                self.data_received(read_remaining(self._raw), _RECORDS_AFTER_RESET, is_reset=True)
        finally:
            # The protocol refers to this layer. Without the cycle, both are freed at once.
            protocol = self._protocol
            self._protocol = asyncio.Protocol()
            protocol.connection_lost(exc)

    # -- called by the application ----------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt the bytes and pass them to the socket. They are dropped if the connection is closing."""
        if self._raw.is_closing():
            return
        try:
            if len(data) <= _RECORD_BYTES:
                self._tls.write(data)
                self._raw.write(self._outgoing.read())
                return
            # Record by record, because the memory of a MemoryBIO never shrinks.
            view = memoryview(data)
            records = []
            for first in range(0, len(view), _RECORD_BYTES):
                self._tls.write(view[first : first + _RECORD_BYTES])
                records.append(self._outgoing.read())
            self._raw.write(b"".join(records))
        except ssl.SSLError:
            self._raw.abort()  # the other side has stopped in the middle of a key update

    def close(self) -> None:
        """Send close_notify after the written data, and close without waiting for that of the other side."""
        self._has_input_ended = True
        if not self._raw.is_closing():
            with contextlib.suppress(ssl.SSLError):  # raised unless the other side has sent its own
                self._tls.unwrap()
            self._raw.write(self._outgoing.read())
            self._raw.close()

    def abort(self) -> None:
        """Close at once, without close_notify. Buffered bytes are lost."""
        self._has_input_ended = True
        self._raw.abort()

    def is_closing(self) -> bool:
        """True if the socket is closing or closed."""
        return self._raw.is_closing()

    def get_protocol(self) -> asyncio.BaseProtocol:
        """Return the application's protocol."""
        return self._protocol

    def can_write_eof(self) -> bool:
        """Return False: this layer can't close only its own direction."""
        return False

    def is_reading(self) -> bool:
        """True unless the application has paused reading or the connection is closing."""
        return not self._is_paused and not self._raw.is_closing()

    def pause_reading(self) -> None:
        """Stop reading from the socket until `resume_reading`."""
        self._is_paused = True
        self._raw.pause_reading()

    def resume_reading(self) -> None:
        """Read from the socket again, as soon as the records that were put off are decrypted."""
        self._is_paused = False
        if not self._is_behind:
            self._raw.resume_reading()

    def get_write_buffer_size(self) -> int:
        """Return the number of encrypted bytes that the kernel has not taken yet."""
        return self._raw.get_write_buffer_size()

    def get_write_buffer_limits(self) -> tuple[int, int]:
        """Return the socket's (low, high) limits, in encrypted bytes."""
        return self._raw.get_write_buffer_limits()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Set the socket's limits, in encrypted bytes. This layer has no write buffer of its own."""
        self._raw.set_write_buffer_limits(high=high, low=low)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return "sslcontext", "ssl_object" and "peercert" as asyncio does, and "raw_transport".

        That transport, which has the socket, answers all other names.
        """
        if name == "raw_transport":
            return self._raw
        if name == "sslcontext":
            return self._tls.context
        if name == "ssl_object":
            return self._tls
        if name == "peercert":
            return self._tls.getpeercert()
        return self._raw.get_extra_info(name, default)
