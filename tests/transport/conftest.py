"""Fixtures that run each test with real sockets on both event loops."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import pytest

from tests.transport.loopback import LOOPS, Net, run_with

WithNet = Callable[[Callable[[Net], Awaitable[None]]], None]


@pytest.fixture(params=LOOPS)
def with_net(request: pytest.FixtureRequest) -> WithNet:
    """Return a function that runs the body of a test with a net of nodes, and closes it afterwards."""
    return partial(run_with, request.param, Net)
