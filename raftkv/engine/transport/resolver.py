"""Looks up host names, so that a slow or failing name server does as little harm as possible.

A look-up can't be cancelled, and may take half a minute. So each has a daemon thread of its own. The thread
pools of asyncio and libuv do not fit: a few hanging look-ups fill them, and the process waits for them when
it exits. Callers look a name up first, and only then start the timeout for connecting.

A host that has moved, such as a replaced pod, keeps its old address in DNS caches for a while. Its
connections reveal the move: they used to come from the address that the name still has, and now come from
another one. Behind a proxy they never came from the name's address, so the proxy is not taken for the host.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import socket
import threading
import time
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
#: For this long after a move, caches are expected to have the old address.
_CACHED_SECONDS: Final = 300
#: The number of addresses that are remembered of a host, and the number of moves that peers are told of.
_HISTORY_MAX: Final = 4
_MOVES_MAX: Final = 16

#: A host name, and the addresses from which that host has connected, the newest first.
HostMove = tuple[str, tuple[str, ...]]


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
    #: The addresses from which the host has connected, the newest first.
    suggested: tuple[str, ...] = ()
    #: When this node last saw that address change, by `time.monotonic`.
    moved_s: float = float("-inf")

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
        return tuple(dict.fromkeys(self.corrected(self.found) + self.suggested[:1]))

    def corrected(self, found: tuple[str, ...]) -> tuple[str, ...]:
        """Return the result of a look-up. If it is outdated, put the host's new address first."""
        is_outdated = any(ip in found for ip in self.suggested[1:]) and self.suggested[0] not in found
        return (self.suggested[0], *found) if is_outdated else found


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
            return name.corrected(outcome)
        if isinstance(outcome, ValueError):
            raise outcome
        failure = f"looking up {host} failed: {outcome.strerror}"
        if not name.last_known:
            raise OSError(failure)
        self._warn(host, failure, name.last_known)
        return name.last_known

    def suggest(self, host: str, ip: str) -> None:
        """Note that `host` has connected from this address. Unless the host has moved, it is a fallback.

        This lets a node that starts without a name server dial the peers that have dialed it. Behind a
        proxy the address is wrong, which the handshake detects.
        """
        if _is_ip_address(host):
            return
        name = self._name(host)
        if name.suggested and name.suggested[0] != ip:
            name.moved_s = time.monotonic()
        name.suggested = tuple(dict.fromkeys((ip, *name.suggested)))[:_HISTORY_MAX]

    def recent_moves(self) -> tuple[HostMove, ...]:
        """Return the moves that this node has seen, and that caches may not know yet. The newest is last."""
        since_s = time.monotonic() - _CACHED_SECONDS
        moved = sorted((name.moved_s, host) for host, name in self._names.items() if name.moved_s > since_s)
        return tuple((host, self._names[host].suggested) for _, host in moved[-_MOVES_MAX:])

    def adopt_moves(self, moves: tuple[HostMove, ...]) -> None:
        """Learn from the `recent_moves` of a peer, unless this node knows an address that the peer does not.

        Two nodes that have moved one after the other could not find each other without a third one.
        """
        for host, ips in moves[:_MOVES_MAX]:
            name = self._name(host)
            if set(name.suggested) < set(ips) and all(map(_is_ip_address, ips)):
                name.suggested = ips[:_HISTORY_MAX]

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
