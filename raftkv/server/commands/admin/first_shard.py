"""RAFT SHARD INITSTATE: what `raftkv shard init` asks each node, to explain its effects and show progress."""

from __future__ import annotations

from collections import Counter

from msgspec import Struct

from raftkv.server.session.session import NodeView
from raftkv.server.slots.relocation import Relocation, read_relocation


class InitState(Struct):
    """A node's stored state, and its clients."""

    #: By its slot table or its settings. 0 if neither names a shard.
    shard: int
    has_table: bool
    is_importing: bool
    is_short_of_space: bool
    keys_by_db: dict[int, int]
    #: The connections to its standalone ports that have selected database 0, by the client's host.
    clients_by_host: dict[str, int]
    relocation: Relocation | None


def init_state_of(node: NodeView) -> InitState:
    keyspace = node.keyspace
    hosts = (
        session.connection.address.rpartition(":")[0]
        for session in node.sessions()
        if session.uses_standalone_rules
        and session.db == 0
        and not (session.sentinel or session.is_subscribed)
    )
    return InitState(
        shard=node.shards.map.own_number or node.settings.config.shard,
        has_table=node.shards.map.own_table is not None,
        is_importing=keyspace.is_importing,
        is_short_of_space=bool(node.engine.group.proposals.disk_pressure),
        keys_by_db={db: count.keys for db, count in keyspace.counts_by_db().items()},
        clients_by_host=dict(Counter(hosts)),
        relocation=read_relocation(keyspace),
    )
