"""`raftkv drain`: repeats RAFT DRAIN at one node until that node may stop.

The node asks its leader itself; see `raftkv.engine.membership.drain`.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from typing import Final

from raftkv.admin.connection import (
    Address,
    AdminError,
    Login,
    NodeClient,
    NotMemberYet,
    UsersNotLoaded,
    encode_request,
)

_POLL_SECONDS: Final = 0.25
#: How long a node may be unable to check the login. Without a leader, that would never end.
_LOGIN_SECONDS_MAX: Final = 30


async def drain(
    address: Address, *, login: Login, timeout_seconds: float, on_wait: Callable[[str], None]
) -> str:
    """Wait until the node at `address` may stop, and return why it may. `on_wait` is told why it may not.

    Raises NodeUnavailable, and AdminError after the timeout.
    """
    began_s = time.monotonic()
    with contextlib.closing(NodeClient(address, login=login)) as client:
        while True:
            waited_s = time.monotonic() - began_s
            seconds_max = max(timeout_seconds - waited_s, 2.0)
            try:
                (reply,) = await client.ask(encode_request("RAFT", "DRAIN"), seconds_max=seconds_max)
            except NotMemberYet:
                return "it is not a member yet"
            except UsersNotLoaded as failure:
                if waited_s > _LOGIN_SECONDS_MAX:
                    raise
                reason = str(failure)
            else:
                if isinstance(reply, str):
                    return reply
                prefix, _, reason = str(reply).partition(" ")
                is_catching_up = prefix == "LOADING" and waited_s <= _LOGIN_SECONDS_MAX
                if prefix != "TRYAGAIN" and not is_catching_up:
                    raise AdminError(f"{address} refuses to drain: {reply}")
            if waited_s >= timeout_seconds:
                raise AdminError(f"{address} may not stop after {timeout_seconds:g} s: {reason}")
            on_wait(reason)
            await asyncio.sleep(_POLL_SECONDS)
