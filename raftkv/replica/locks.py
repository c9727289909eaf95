"""Locks with a lease and a fencing token, for a State that inherits from `Locks`."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

from raftkv.replica.client import Commands
from raftkv.replica.errors import LockLost, NotDone, OutcomeUnknown, Stopped
from raftkv.replica.state import State, command
from raftkv.replica.table import Table

#: The holder counts with this share of its lease, because the clocks of two machines differ in rate.
_SAFE_SHARE: Final = 0.9
_RETRY_SECONDS: Final = 0.1


class Locks(State):
    """A `State` with named locks. Inherit from it to use `lock`."""

    #: By name: the owner, and its token.
    lock_holders: Table[str, tuple[str, int]]
    #: The index of the log would not do as a token, because many commands share an entry.
    last_lock_token: int = 0

    @command
    def acquire_lock(self, name: str, owner: str, seconds: float) -> int | None:
        """Take a lock, or renew its lease, for `seconds`. Return its token, or None if it is taken."""
        if name not in self.lock_holders:
            self.last_lock_token += 1
            self.lock_holders[name] = owner, self.last_lock_token
        holder, token = self.lock_holders[name]
        if holder != owner:
            return None
        self.lock_holders.expire(name, seconds)
        return token

    @command
    def release_lock(self, name: str, owner: str) -> bool:
        """Free a lock. Return False if this owner does not have it."""
        if self.lock_owner(name) != owner:
            return False
        del self.lock_holders[name]
        return True

    def lock_owner(self, name: str) -> str | None:
        """Return the owner of a lock, or None if it is free."""
        return self.lock_holders[name][0] if name in self.lock_holders else None


@asynccontextmanager
async def lock(cluster: Commands[Any], name: str, *, seconds: float = 10) -> AsyncIterator[int]:
    """Wait for a lock, and hold it during `async with`, which gives the fencing token.

    `cluster` is a `Replica` or `Client` of a subclass of `Locks`. Waiters get the lock in no particular
    order, and each holder gets a higher token than all before it. The lease of `seconds` is renewed during
    the block.

    Raises:
        LockLost: A renewal failed, so the block was cancelled. That comes too late if this process was
            suspended, or if most clocks jump ahead. So the protected system must refuse lower tokens than it
            has seen.
        ValueError: `seconds` is not positive.
    """
    if not seconds > 0:
        raise ValueError("the lease of a lock must be positive")
    owner = secrets.token_hex(16)
    loop = asyncio.get_running_loop()

    async def acquire() -> tuple[int | None, float]:
        """Return the token, and until when it is safe. The lease can't have begun before the call."""
        while True:
            safe_until = loop.time() + _SAFE_SHARE * seconds
            with suppress(NotDone, OutcomeUnknown):  # repeating it is harmless
                return await cluster.apply(Locks.acquire_lock, name, owner, seconds), safe_until
            await asyncio.sleep(_RETRY_SECONDS)

    async def renew() -> None:
        with suppress(Stopped):
            while True:
                await asyncio.sleep(seconds / 3)
                renewed, safe_until = await acquire()
                if renewed != token or lease.expired():
                    break
                lease.reschedule(safe_until)
        if not lease.expired():
            lease.reschedule(loop.time())

    try:
        token, safe_until = await acquire()
        while token is None or loop.time() >= safe_until:
            await asyncio.sleep(_RETRY_SECONDS)
            with suppress(NotDone):  # reads are cheaper than commands
                if await cluster.read(Locks.lock_owner, name) in (None, owner):
                    token, safe_until = await acquire()
        lease = asyncio.timeout_at(safe_until)
        try:
            async with lease:
                renewing = asyncio.create_task(renew())
                try:
                    yield token
                finally:
                    renewing.cancel()
        except TimeoutError:
            if not lease.expired():
                raise
        if lease.expired():
            raise LockLost(f"the lease of the lock {name!r} has run out")
    finally:
        with suppress(NotDone, OutcomeUnknown, Stopped, TimeoutError):  # then the lease frees it
            async with asyncio.timeout(min(seconds, 1)):
                await cluster.apply(Locks.release_lock, name, owner)
