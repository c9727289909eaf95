"""Looks up host names, so that a slow or failing name server does as little harm as possible.

A look-up can't be cancelled, and may take half a minute. So each has a daemon thread of its own. The thread
pools of asyncio and libuv do not fit: a few hanging look-ups fill them, and the process waits for them when
it exits. Callers look a name up first, and only then start the timeout for connecting.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import socket
import threading
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Final

from raftkv.engine.transport.rate_limited_log import RateLimitedLog

log = logging.getLogger(__name__)

#: A look-up that takes longer is slow. It is logged, and the last known addresses are used meanwhile.
SLOW_LOOKUP_MS: Final = 500
#: Beyond this, the name that was unused for longest is forgotten.
NAMES_MAX: Final = 256
_LOG_INTERVAL_MS: Final = 5000


class _Lookup(threading.Thread):
    """One call of the system's resolver."""

    def __init__(self, host: str) -> None:
        super().__init__(name=f"raftkv-lookup {host}", daemon=True)
        self._host = host
        #: The IP addresses in the system's order, or the error. A ValueError means that the name is invalid.
        self.outcome: Future[tuple[str, ...] | OSError | ValueError] = Future()
        self.outcome.set_running_or_notify_cancel()  # so a caller that gives up can't cancel it

    def run(self) -> None:
        try:
            found = socket.getaddrinfo(self._host, 0, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        except (OSError, ValueError) as error:
            self.outcome.set_result(error.with_traceback(None))
        else:
            self.outcome.set_result(tuple(dict.fromkeys(str(address[0]) for *_, address in found)))


@dataclass(slots=True)
class _Name:
    """What is known about one host name."""

    #: The newest look-up, which may still run.
    lookup: _Lookup | None = None
    #: The result of the newest look-up that has succeeded before `lookup` began.
    found: tuple[str, ...] = ()
    #: See `Resolver.suggest`.
    suggested: tuple[str, ...] = ()

    def look_up(self, host: str) -> _Lookup:
        """Return the running look-up, or start one."""
        if self.lookup is not None and self.lookup.outcome.done():
            if isinstance(outcome := self.lookup.outcome.result(), tuple):
                self.found = outcome
        elif self.lookup is not None and self.lookup.is_alive():  # after a fork, the child has no such thread
            return self.lookup
        self.lookup = _Lookup(host)
        self.lookup.start()
        return self.lookup

    @property
    def last_known(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys(self.found + self.suggested))


class Resolver:
    """Runs at most one look-up per name at a time, and remembers the results.

    A remembered address is only a fallback. Every call asks the name server, so a host that has moved is
    found at the next attempt to connect, or after the look-up if that is slow.
    """

    def __init__(self) -> None:
        #: In the order in which they were last used.
        self._names: dict[str, _Name] = {}
        self._limited_log = RateLimitedLog(
            log,
            interval_ms=_LOG_INTERVAL_MS,
            clock_ns=lambda: int(asyncio.get_running_loop().time() * 1e9),
        )

    async def resolve(self, host: str) -> tuple[str, ...]:
        """Return the IP addresses of a host, at least one, in the order in which to try them.

        If the look-up is slow or fails, return the last known addresses. Without any, wait for as long as
        it takes, and raise OSError if it fails. Raises ValueError if `host` can't be a name.
        """
        if _is_ip_address(host):
            return (host,)
        name = self._name(host)
        lookup = name.look_up(host)
        finished = asyncio.wrap_future(lookup.outcome)
        try:
            while True:
                await asyncio.wait([finished], timeout=SLOW_LOOKUP_MS / 1000)
                if lookup.outcome.done():
                    break
                self._warn(host, f"looking up {host} takes more than {SLOW_LOOKUP_MS} ms", name.last_known)
                if name.last_known:
                    return name.last_known
        finally:
            finished.cancel()
        outcome = lookup.outcome.result()
        if isinstance(outcome, tuple):
            return outcome
        if isinstance(outcome, ValueError):
            raise outcome
        failure = f"looking up {host} failed: {outcome.strerror}"
        if not name.last_known:
            raise OSError(failure)
        self._warn(host, failure, name.last_known)
        return name.last_known

    def suggest(self, host: str, ip: str) -> None:
        """Note that `host` has connected from this address. It is tried last, and only as a fallback.

        This lets a node that starts without a name server dial the peers that have dialed it. Behind a
        proxy the address is wrong, which the handshake detects.
        """
        if not _is_ip_address(host):
            self._name(host).suggested = (ip,)

    def _name(self, host: str) -> _Name:
        name = self._names.pop(host, _Name())
        self._names[host] = name
        if len(self._names) > NAMES_MAX:
            del self._names[next(iter(self._names))]
        return name

    def _warn(self, host: str, problem: str, ips: tuple[str, ...]) -> None:
        remedy = f"using the last known address {', '.join(ips)}" if ips else "no address is known yet"
        self._limited_log.warn(problem, f"{problem}; {remedy}", extra={"event": "name_lookup", "host": host})


def _is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
