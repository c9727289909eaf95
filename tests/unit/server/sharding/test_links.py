"""Links between shards over real TCP, because the simulators do not tell a reset from a normal close."""

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftkv.engine.config.addresses import Member
from raftkv.engine.transport.handshake import Address
from raftkv.server.sharding.links import PeerLinks
from raftkv.server.sharding.messages import (
    Accepted,
    OnResponse,
    Published,
    ReportRequest,
    RequestFailed,
    Response,
)

MESSAGES = Published((b"a", 1), (b"b", 1), b"run", 1, [(b"news", b"text")])


class PlainTransport:
    """Connects protocols without a handshake."""

    def __init__(self) -> None:
        self.make_protocol: Callable[[], Any] = asyncio.Protocol

    def accept_callers(self, make_protocol: Callable[[], Any]) -> None:
        self.make_protocol = make_protocol

    async def call(self, address: Address, protocol: asyncio.Protocol) -> None:
        await asyncio.get_running_loop().create_connection(lambda: protocol, *address)


@pytest.mark.parametrize("state", ["pending messages", "accepted messages", "pending poll"])
def test_a_link_breaks_only_if_it_closes_with_messages_pending(state: str) -> None:
    async def count_breaks() -> int:
        loop = asyncio.get_running_loop()
        transport = PlainTransport()
        resources = SimpleNamespace(identity=SimpleNamespace(cluster_id=b"a"), links=transport, loop=loop)
        links = PeerLinks(cast(Any, resources), Member(1, "127.0.0.1", 7001))
        arrived = asyncio.Queue[OnResponse]()
        responses = asyncio.Queue[Response]()
        breaks: list[None] = []
        links.serve(
            lambda _sender, _request, respond: arrived.put_nowait(respond), lambda: breaks.append(None)
        )
        async with (
            asyncio.timeout(60),
            await loop.create_server(transport.make_protocol, "127.0.0.1", 0) as server,
        ):
            request = ReportRequest(None) if state == "pending poll" else MESSAGES
            links.ask("link", server.sockets[0].getsockname(), request, 60_000, responses.put_nowait)
            respond = await arrived.get()
            if state == "accepted messages":
                respond(Accepted())
                assert await responses.get() == Accepted()
            await links.close()
        await asyncio.sleep(0)  # leaving the server has waited for `connection_lost`, which defers its report
        return len(breaks)

    assert asyncio.run(count_breaks()) == (state == "pending messages")


def test_an_open_link_is_reused_until_a_request_fails() -> None:
    async def check() -> None:
        loop = asyncio.get_running_loop()
        transport = PlainTransport()
        resources = SimpleNamespace(identity=SimpleNamespace(cluster_id=b"a"), links=transport, loop=loop)
        links = PeerLinks(cast(Any, resources), Member(1, "127.0.0.1", 7001))
        arrived = asyncio.Queue[OnResponse]()
        responses = asyncio.Queue[Response]()
        accepted: list[Any] = []
        links.serve(lambda _sender, _request, respond: arrived.put_nowait(respond), lambda: None)

        def accept() -> Any:
            accepted.append(transport.make_protocol())
            return accepted[-1]

        async with asyncio.timeout(60), await loop.create_server(accept, "127.0.0.1", 0) as server:
            address = server.sockets[0].getsockname()

            async def exchange() -> None:
                links.ask("link", address, ReportRequest(None), 60_000, responses.put_nowait)
                (await arrived.get())(Accepted())
                assert await responses.get() == Accepted()

            await exchange()
            await exchange()
            assert len(accepted) == 1

            links.ask("link", address, ReportRequest(None), 60_000, responses.put_nowait)
            await arrived.get()
            accepted[0].transport.close()
            assert await responses.get() == RequestFailed(
                f"127.0.0.1:{address[1]}: the connection was closed"
            )
            await exchange()
            assert len(accepted) == 2

            links.ask("link", address, ReportRequest(None), 10, responses.put_nowait)  # never answered
            assert await responses.get() == RequestFailed(f"127.0.0.1:{address[1]}: timed out")
            await links.close()

    asyncio.run(check())
