"""Sends `Busy` from the watchdog process, while long work keeps the node from answering."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass, field
from random import Random

from raftkv.engine.config.settings import ConfigError, EngineConfig
from raftkv.engine.group.clock import Clock
from raftkv.engine.transport.certificates import Certificates, load_certificates
from raftkv.engine.transport.limits import TransportLimits
from raftkv.engine.transport.link import Link
from raftkv.engine.transport.network import Context, TcpNetwork
from raftkv.engine.transport.rate_limited_log import RateLimitedLog
from raftkv.engine.transport.transport import BusyTarget
from raftkv.raft.codec import encode
from raftkv.raft.types import Busy

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class WatchdogSetup:
    """What the watchdog needs from the node."""

    config: EngineConfig = field(repr=False)
    secrets: tuple[bytes, ...] = field(repr=False)
    #: Rises when the node has read its certificates. They can't be sent, so the watchdog reads them too.
    loads_count: int
    targets: frozenset[BusyTarget]


class BusySender:
    """The watchdog's connections to the peers. Port, handshake, secret and TLS are the node's."""

    def __init__(self) -> None:
        quiet = logging.Logger("busy", logging.CRITICAL)  # the node reports broken links already
        limited_log = RateLimitedLog(quiet, interval_ms=60_000, clock_ns=Clock.now_ns)
        self._context = Context(TcpNetwork(), TransportLimits(), limited_log, Random())
        self._links: dict[BusyTarget, Link] = {}
        self._loads_count: int | None = None

    async def adopt(self, setup: WatchdogSetup) -> None:
        """Use the node's current secrets and certificates, and connect to its current peers."""
        tls = self._context.keyring.tls
        if setup.config.tls_cluster == "no":
            tls = None
            self._loads_count = None
        elif setup.loads_count != self._loads_count and (
            loaded := await asyncio.to_thread(_read_certificates, setup.config)
        ):
            tls = loaded.peers
            self._loads_count = setup.loads_count
        self._context.set_secrets(setup.secrets, tls)
        for target in [each for each in self._links if each not in setup.targets]:
            await self._links.pop(target).close()
        for link in self._links.values():
            link.on_secrets()
        for target in sorted(setup.targets - self._links.keys(), key=lambda each: each.hello.to):
            self._links[target] = Link(
                target.hello, target.address, self._context, lambda _refusal: None, ip=target.ip
            )

    def send(self, term: int, leader_id: int) -> None:
        """Send `Busy`: as the leader to all peers, as a follower to the leader."""
        for target, link in self._links.items():
            node_id = target.hello.sender.node_id
            to = target.hello.to
            if leader_id in (node_id, to):
                link.send(encode(Busy(term, node_id, to)))
                link.flush()


def _read_certificates(config: EngineConfig) -> Certificates | None:
    """Return the node's certificates, or None after a warning. Blocks while the disk or the log does."""
    try:
        return load_certificates(config)
    except ConfigError as refusal:
        log.warning("watchdog: keeping the current certificates: %s", refusal)
        return None
