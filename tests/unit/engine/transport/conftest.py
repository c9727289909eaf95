"""Fixtures that run each test on both event loops, with TCP or with every network."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import pytest

from raftkv.engine.transport.memory_network import MemoryNetwork
from raftkv.engine.transport.network import TcpNetwork
from tests.unit.engine.transport.loopback import LOOPS, Net, run_with

WithNet = Callable[[Callable[[Net], Awaitable[None]]], None]


@pytest.fixture(params=LOOPS)
def with_net(request: pytest.FixtureRequest) -> WithNet:
    """Return a function that runs the body of a test with a net of nodes, and closes it afterwards."""
    return partial(run_with, request.param, Net)


@pytest.fixture(
    params=[("asyncio", TcpNetwork), ("uvloop", TcpNetwork), ("asyncio", MemoryNetwork)],
    ids=lambda param: f"{param[0]}-{param[1].__name__}",
)
def with_any_net(request: pytest.FixtureRequest) -> WithNet:
    """As `with_net`, for the tests that every network must pass.

    tests/integration/library/test_grpc.py runs them, too.
    """
    loop, make_network = request.param
    return partial(run_with, loop, lambda: Net(make_network()))
