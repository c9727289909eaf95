"""Timeouts for the other side of a connection, which do not count this node's own long work."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Final

_STEPS_COUNT: Final = 10


class PeerTimer:
    """Calls back after `seconds`. It waits in steps, so a long turn of the event loop uses up only one."""

    def __init__(self, seconds: float, callback: Callable[[], object]) -> None:
        self._step_s = seconds / _STEPS_COUNT
        self._callback = callback
        self._wait(_STEPS_COUNT)

    def cancel(self) -> None:
        """Stop the timer. Does nothing if it has called back already."""
        self._handle.cancel()

    def _wait(self, steps_count: int) -> None:
        loop = asyncio.get_running_loop()
        if steps_count > 1:
            self._handle = loop.call_later(self._step_s, self._wait, steps_count - 1)
        else:
            self._handle = loop.call_later(self._step_s, self._callback)


@contextlib.asynccontextmanager
async def peer_timeout(seconds: float) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, with a `PeerTimer`. Raises TimeoutError."""
    async with asyncio.timeout(None) as timeout:
        timer = PeerTimer(seconds, lambda: timeout.reschedule(0))
        try:
            yield
        finally:
            timer.cancel()
