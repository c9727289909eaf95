"""Carries requests between the nodes of different shards.

A link is a connection to the peer port, so it is protected by the cluster secret and TLS. Each link has at
most one request in flight. Messages have a 4-byte length prefix.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from functools import partial
from typing import cast

from msgspec import DecodeError

from raftkv.engine.config.addresses import Member, join_address
from raftkv.engine.engine import Resources
from raftkv.engine.node import MESSAGE_BYTES_MAX
from raftkv.engine.storage.threads import Loop
from raftkv.engine.transport.handshake import Address, RefusalCode, Refused
from raftkv.engine.transport.rpc import MessageSplitter, with_length
from raftkv.engine.transport.sockets import failure_text, peer_timeout
from raftkv.raft.types import ProtocolError
from raftkv.server.sharding.messages import (
    OnRequest,
    OnResponse,
    Request,
    RequestFailed,
    Response,
    Sender,
    decode_request,
    decode_response,
    encode,
)


class _Connection(asyncio.Protocol, ABC):
    """Either end of a connection between two shards. It sends and receives one message at a time."""

    def __init__(self) -> None:
        self.transport: asyncio.Transport | None = None
        self._splitter = MessageSplitter(MESSAGE_BYTES_MAX)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def connection_lost(self, _exc: Exception | None) -> None:
        self.transport = None

    def send(self, message: tuple[Sender, Request] | Response) -> None:
        if self.transport is not None and not self.transport.is_closing():
            self.transport.write(with_length(encode(message)))

    def data_received(self, data: bytes) -> None:
        self._splitter.feed(data)
        if (body := self._splitter.take()) is not None:
            if self._splitter.has_bytes:
                raise ProtocolError("received overlapping messages from another shard")
            self.on_message(body)

    @abstractmethod
    def on_message(self, body: bytes) -> None:
        """Handle one complete message from the other shard. Raises ProtocolError if invalid or unexpected."""


class _Outgoing(_Connection):
    def __init__(self, address: Address) -> None:
        super().__init__()
        self.address = address
        self._response: asyncio.Future[Response] | None = None

    def ask(self, sender: Sender, request: Request) -> asyncio.Future[Response]:
        self._response = asyncio.get_running_loop().create_future()
        self.send((sender, request))
        return self._response

    def on_message(self, body: bytes) -> None:
        if self._response is None or self._response.done():
            raise ProtocolError("received an unsolicited response from another shard")
        self._response.set_result(decode_response(body))

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        if self._response is not None and not self._response.done():
            self._response.set_exception(ConnectionResetError("the connection was closed"))

    def abort(self) -> None:
        if self.transport is not None:
            self.transport.abort()


class _Incoming(_Connection):
    def __init__(self, on_request: OnRequest, loop: Loop) -> None:
        super().__init__()
        self._on_request = on_request
        self._loop = loop
        self._is_response_pending = False

    def on_message(self, body: bytes) -> None:
        is_unread = self.transport is not None and self.transport.get_write_buffer_size() > 0
        if self._is_response_pending or is_unread:
            raise ProtocolError("another shard sent a request before reading the previous response")
        try:
            sender, request = decode_request(body)
        except DecodeError as error:
            raise ProtocolError(f"invalid request from another shard: {error}") from None
        self._is_response_pending = True
        self._loop.call_soon(partial(self._on_request, sender, request, self._respond))

    def _respond(self, response: Response) -> None:
        self._is_response_pending = False
        self.send(response)


class PeerLinks:
    """Sends requests to other shards and receives theirs, over the peer port. Implements `Links`."""

    def __init__(self, resources: Resources, own: Member) -> None:
        assert resources.identity.cluster_id is not None, "the cluster is not bootstrapped yet"
        self._sender = resources.identity.cluster_id, (own.peer_host, own.peer_port)
        self._transport = resources.links
        self._loop = resources.loop
        #: The open connections without a pending request, by link name.
        self._idle: dict[str, _Outgoing] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def serve(self, on_request: OnRequest) -> None:
        self._transport.accept_callers(lambda: _Incoming(on_request, self._loop))

    def ask(
        self, name: str, address: Address, request: Request, timeout_ms: int, on_response: OnResponse
    ) -> None:
        task = asyncio.get_running_loop().create_task(
            self._ask(name, address, request, timeout_ms, on_response)
        )
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _ask(
        self, name: str, address: Address, request: Request, timeout_ms: int, on_response: OnResponse
    ) -> None:
        link = self._idle.pop(name, None) or _Outgoing(address)
        if link.address != address:
            link.abort()
            link = _Outgoing(address)
        try:
            async with peer_timeout(timeout_ms / 1000):
                if link.transport is None:
                    link = _Outgoing(address)
                    await self._transport.call(address, link)
                response = await link.ask(self._sender, request)
            self._idle[name] = link
        except (OSError, Refused, ProtocolError) as failure:
            refusal = failure.refusal if isinstance(failure, Refused) else None
            code = refusal.code if refusal else RefusalCode.OTHER
            response = RequestFailed(f"{join_address(*address)}: {failure_text(failure)}", code)
        finally:
            if self._idle.get(name) is not link:
                link.abort()
        self._loop.call_soon(partial(on_response, response))

    def drop(self, name: str) -> None:
        if (link := self._idle.pop(name, None)) is not None:
            link.abort()

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for link in self._idle.values():
            link.abort()
