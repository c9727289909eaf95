"""Permissions and unknown outcomes on the HTTP port of a node in this process."""

from __future__ import annotations

import asyncio
from pathlib import Path

from aiohttp import ClientSession

from tests.support.ports import free_ports
from tests.support.wire import LOOPBACK
from tests.unit.server.running import call, running_node


def test_metrics_require_the_permission_for_info(tmp_path: Path) -> None:
    (http_port,) = free_ports(1)

    async def run() -> None:
        async with running_node(tmp_path, http_port=http_port) as node, ClientSession() as session:
            for rule, status in (("-info", 403), ("+info", 200)):
                assert await call(node.config.port, "ACL", "SETUSER", "default", rule) == b"OK"
                async with session.get(f"http://{LOOPBACK}:{http_port}/metrics") as response:
                    assert response.status == status

    asyncio.run(run())


def test_a_write_whose_reply_does_not_fit_has_an_unknown_outcome(tmp_path: Path) -> None:
    """503 means that no changes were made, which is only true of the read."""
    (http_port,) = free_ports(1)
    url = f"http://{LOOPBACK}:{http_port}/v1/commands"

    async def run() -> None:
        async with (
            running_node(tmp_path, http_port=http_port, in_flight_bytes_max=2 << 20) as node,
            ClientSession() as session,
        ):
            assert await call(node.config.port, "SET", "big", bytes(1 << 20)) == b"OK"
            for command, status in (("GET", 503), ("GETDEL", 504)):
                async with session.post(url, json=[command, "big"]) as response:
                    assert response.status == status
            assert await call(node.config.port, "EXISTS", "big") == 0

    asyncio.run(run())
