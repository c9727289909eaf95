"""Follows the leader for the clients of a Sentinel port, and publishes Sentinel's events when it changes.

`raftkv.server.sentinel.commands` has the commands of the port.
"""

from __future__ import annotations

from raftkv.engine.group.group import Group
from raftkv.engine.membership.address_book import AddressBook
from raftkv.engine.status import NO_PORTS, ClientPorts
from raftkv.engine.transport.transport import Transport
from raftkv.server.core.clients.pubsub import PubSub
from raftkv.server.core.config.settings import ServerConfig
from raftkv.server.core.session.session import NamedMaster
from raftkv.server.sentinel.commands import build_sentinel_table


class Sentinel:
    """One Sentinel port of a node. Implements `SentinelView`.

    The ports with and without TLS name different addresses, so each has its own subscribers.
    """

    def __init__(
        self,
        config: ServerConfig,
        *,
        is_tls: bool,
        group: Group,
        address_book: AddressBook,
        links: Transport,
        pubsub: PubSub,
    ) -> None:
        """`pubsub` carries this port's events. It must not be shared with other ports or other nodes."""
        self.commands = build_sentinel_table()
        self.subscriptions = pubsub.subscriptions
        self._name = config.sentinel_name
        self._is_tls = is_tls
        self._group = group
        self._address_book = address_book
        self._links = links
        self._pubsub = pubsub
        own_port = self._standalone_port(config.client_ports)
        self._itself = NamedMaster(config.node_id, config.member.host, own_port)
        self.last_master = self._itself
        self._has_named = False

    def on_tick(self) -> None:
        """Notice a change of the master, and tell the subscribers."""
        new = self.master
        old = self.last_master
        if new is None or (new == old and self._has_named):
            return
        # The first master is published too: a subscriber may still use one from before this node's restart.
        self._has_named = True
        self.last_master = new
        switch = f"{self._name} {old.host} {old.port} {new.host} {new.port}"
        # node-redis listens for "switch-master" without the plus sign, so only this second event reaches it.
        demotion = f"slave {old.host}:{old.port} {old.host} {old.port} @ {self._name} {new.host} {new.port}"
        self._pubsub.publish_events([[b"+switch-master", switch.encode()], [b"+slave", demotion.encode()]])

    @property
    def master(self) -> NamedMaster | None:
        """The leader's standalone port, or None while there is no leader that this node can reach.

        Any standalone port would serve. But if each node named itself, the death of a follower would cause no
        event, and clients that rely on events, such as Jedis, would stay with the dead node.
        """
        leader_id = self._group.leader_id
        if leader_id == self._itself.node_id:
            return self._itself
        leader = self._address_book.member(leader_id)
        # A killed leader's connections close long before the election. Clients should wait for its successor.
        # They ask within a millisecond, so a value from the last tick would still name the dead node.
        if leader is None or not self._links.is_connected(leader_id):
            return None
        port = self._standalone_port(self._links.client_ports.get(leader_id, NO_PORTS))
        # The leader lacks the port while a change of the settings is rolled out. This node then forwards.
        return NamedMaster(leader_id, leader.host, port) if port else self._itself

    def _standalone_port(self, ports: ClientPorts) -> int:
        """Choose among a node's `ports` the standalone port to which clients are sent. 0 if none fits.

        A client that uses TLS is never sent to a port without TLS.
        """
        return ports.tls_standalone if self._is_tls else ports.standalone or ports.tls_standalone
