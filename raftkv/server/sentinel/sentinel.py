"""Names the master and the replicas to the clients of a Sentinel port, and publishes their changes as events.

`raftkv.server.sentinel.commands` has the commands of the port.
"""

from __future__ import annotations

from raftkv.engine.group.group import Group
from raftkv.engine.membership.address_book import AddressBook
from raftkv.engine.status import NO_PORTS
from raftkv.engine.transport.transport import Transport
from raftkv.server.core.clients.pubsub import PubSub
from raftkv.server.core.session.session import NamedMaster, NamedReplica, NodeView
from raftkv.server.sentinel.commands import build_sentinel_table


class Sentinel:
    """One Sentinel port of a node. Implements `SentinelView`.

    The ports with and without TLS name different addresses, so each has its own subscribers.
    """

    def __init__(
        self,
        node: NodeView,
        *,
        is_tls: bool,
        group: Group,
        address_book: AddressBook,
        links: Transport,
        pubsub: PubSub,
    ) -> None:
        """`pubsub` carries this port's events. It must not be shared with other ports or other nodes."""
        config = node.settings.config
        self._node = node
        self.commands = build_sentinel_table()
        self.subscriptions = pubsub.subscriptions
        self._name = config.sentinel_name
        self._is_tls = is_tls
        self._group = group
        self._address_book = address_book
        self._links = links
        self._pubsub = pubsub
        own_port = config.client_ports.standalone_for(is_tls=is_tls)
        self._itself = NamedMaster(config.node_id, config.member.host, own_port)
        self.last_master = self._itself
        self._has_named = False
        #: By host and port: True for the replicas that were last published as up, False for those as down.
        self._is_replica_up: dict[tuple[str, int], bool] = {}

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
        demotion = self._replica_event(b"+slave", old.host, old.port)
        self._pubsub.publish_events([[b"+switch-master", switch.encode()], demotion])

    def on_second(self) -> None:
        """Publish the replicas that have appeared, gone down or come back.

        Lettuce and rueidis ask for the replicas again only after such an event.
        """
        if self.master != self.last_master:
            return  # without a master, clients should keep the replicas that they have
        before = self._is_replica_up
        now = {(each.member.host, each.port): not each.is_down for each in self.replicas()}
        events = []
        for address in sorted({*before, *now} - {(self.last_master.host, self.last_master.port)}):
            if now.get(address) and not before.get(address):
                events.append(self._replica_event(b"-sdown" if address in before else b"+slave", *address))
            elif before.get(address) and not now.get(address):
                events.append(self._replica_event(b"+sdown", *address))
        self._is_replica_up = now
        if events:
            self._pubsub.publish_events(events)

    def _replica_event(self, channel: bytes, host: str, port: int) -> list[bytes]:
        master = self.last_master
        text = f"slave {host}:{port} {host} {port} @ {self._name} {master.host} {master.port}"
        return [channel, text.encode()]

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
        port = self._links.client_ports.get(leader_id, NO_PORTS).standalone_for(is_tls=self._is_tls)
        # The leader lacks the port while a change of the settings is rolled out. This node then forwards.
        return NamedMaster(leader_id, leader.host, port) if port else self._itself

    def replicas(self) -> list[NamedReplica]:
        """Return the other members that have a standalone port, or none without `report_replicas`.

        Without a master, all are down, because this node knows of none that can serve.
        """
        if not self._node.settings.config.report_replicas:
            return []
        status = self._node.status()
        master = self.master
        if master is not None and master.node_id != status.raft.leader_id:
            return []  # the leader has no standalone port, so every other node reports itself as a master
        replicas = []
        for member in status.members:
            port = member.ports.standalone_for(is_tls=self._is_tls)
            if not port or member.node_id == (master or self.last_master).node_id:
                continue
            is_itself = member.node_id == status.node_id
            is_loading = self._node.reports_loading if is_itself else member.snapshot is not None
            is_up = master is not None and member.is_reachable and member.is_ready and not is_loading
            replicas.append(NamedReplica(member, port, is_down=not is_up))
        return replicas
