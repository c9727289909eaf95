"""Runs the tests that every network must pass over gRPC, and those that only gRPC needs."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from raftkv.engine.transport.grpc_network import GrpcNetwork
from tests.unit.engine.transport import (
    test_changing_peers,
    test_pubsub_channel,
    test_rpc,
    test_secrets,
    test_snapshot_channel,
    test_transport,
)
from tests.unit.engine.transport.conftest import WithNet
from tests.unit.engine.transport.loopback import HOST, LOOPS, Net, eventually, run_with

for module in (
    test_rpc,
    test_changing_peers,
    test_pubsub_channel,
    test_secrets,
    test_snapshot_channel,
    test_transport,
):
    for name, value in vars(module).items():
        if name.startswith("test_") and "with_any_net" in value.__code__.co_varnames:
            globals()[name] = value


@pytest.fixture(params=LOOPS)
def with_any_net(request: pytest.FixtureRequest) -> WithNet:
    return partial(run_with, request.param, lambda: Net(GrpcNetwork()))


def test_the_largest_entry_arrives(with_any_net: WithNet) -> None:
    largest = test_transport.append(1, bytes(range(256)) * (64 << 12))

    async def body(net: Net) -> None:
        first, second = await net.pair()
        first.transport.send(2, [largest])
        first.transport.flush()
        await eventually(lambda: second.messages)
        assert second.messages == [largest]

    with_any_net(body)


def test_failed_attempts_do_not_delay_the_next_one(with_any_net: WithNet) -> None:
    """During gRPC's own backoff, the last question would fail without an attempt to connect."""

    async def body(net: Net) -> None:
        first, second = await net.pair()
        await second.transport.close()
        await eventually(lambda: first.transport.status(2).conn_errors > 10)
        assert first.transport.status(2).last_error == "Connection refused"
        (await net.listen(2, port=second.transport.port)).transport.answer_questions(9, bytes.upper)
        assert await first.transport.ask_address(first.peers[2], b"there", kind=9) == b"THERE"

    with_any_net(body)


def test_a_busy_port_and_a_listener_with_tcp_are_errors(with_any_net: WithNet) -> None:
    async def body(net: Net) -> None:
        first, plain = await net.listen(1), Net()
        with pytest.raises(OSError, match="Address already in use"):
            await net.listen(2, port=first.transport.port)
        await plain.listen(2)
        with pytest.raises(OSError, match="gRPC: "):
            await net.network.connect(plain.addresses[2], HOST, asyncio.Protocol(), None)
        await plain.close()

    with_any_net(body)


def test_a_program_with_several_loops_ends_without_output() -> None:
    program = """
import logging
from raftkv.engine.transport.grpc_network import GrpcNetwork
from tests.unit.engine.transport.loopback import LOOPS, Net, run_with
logging.getLogger("raftkv").setLevel(logging.ERROR)
for loop in [*LOOPS] * 5:
    run_with(loop, lambda: Net(GrpcNetwork()), Net.pair)
"""
    command = [sys.executable, "-W", "error", "-c", program]
    ended = subprocess.run(
        command, cwd=Path(__file__).parents[3], capture_output=True, text=True, timeout=120
    )
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "", "")
