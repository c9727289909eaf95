"""The channel for pub/sub is only opened to peers that know it."""

from __future__ import annotations

from tests.transport.conftest import WithNet
from tests.transport.loopback import Net, eventually


def test_older_peer_is_not_dialed_until_it_is_upgraded(with_any_net: WithNet) -> None:
    async def body(net: Net) -> None:
        await net.listen(1, level=4)
        await net.listen(2, level=3)
        newer, older = net.start(1).transport, net.start(2).transport
        await eventually(lambda: newer.is_connected(2) and older.send_pubsub(1, b"up"))
        assert not newer.send_pubsub(2, b"lost")
        await older.close()
        await net.listen(2, level=4, port=older.port)
        upgraded = net.start(2)
        await eventually(lambda: newer.send_pubsub(2, b"news"))
        await eventually(lambda: upgraded.published == [(1, 0, b"news")])

    with_any_net(body)
