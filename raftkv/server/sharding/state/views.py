"""The JSON replies that describe shards. The command line decodes them without importing the server."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from raftkv.server.core.keyspace.ownership import SlotRanges
from raftkv.server.sharding.state.relocation import Relocation
from raftkv.server.sharding.state.table import Ended, Move, Outgoing, SharedVersion

NO_LEADER: Final = "it has no leader"


class ShardState(Struct):
    """One shard in the reply to RAFT SHARDS."""

    number: int
    slots: SlotRanges
    #: Hosts and ports for clients. The master comes first.
    nodes: list[tuple[str, int]]
    keys_count: int
    size_bytes: int
    #: Why the shard does not serve, or does not report to the node that was asked. "" if all is well.
    failure: str
    outgoing: Outgoing | None
    incoming: Move | None
    ended: tuple[Ended, ...]
    #: The id of the shard's Raft group, in hex digits.
    cluster_id: str
    shared: SharedVersion | None
    #: The URL of one node, if possible the master. "" if none has an HTTP port.
    http_url: str


class ClusterView(Struct):
    """All shards, as one node sees them."""

    #: The number of the answering node's shard.
    own_number: int
    is_leader: bool
    shards: list[ShardState]
    #: The rows sent so far in the shard's outgoing move. Only the leader knows this, and the move's
    #: `blocker`.
    sent_rows_count: int
    blocker: str
    #: By number: what the removal of a shard waits for. Only shard 1 knows that exactly.
    leaving: dict[int, str]
    removed: tuple[int, ...]

    @property
    def own(self) -> ShardState | None:
        """The state of the answering node's own shard. None if that shard was removed."""
        return next((shard for shard in self.shards if shard.number == self.own_number), None)


class InitState(Struct):
    """A node's reply to RAFT SHARD INITSTATE.

    `raftkv shard init` uses it to explain what sharding will change for clients, and to show its progress.
    """

    #: The number of the node's shard, from its slot table or its settings. 0 if neither names a shard.
    shard: int
    has_table: bool
    replaces_first_shard: bool
    is_importing: bool
    is_low_on_space: bool
    keys_by_db: dict[int, int]
    #: By client host: the number of connections to the node's standalone ports that use database 0.
    clients_by_host: dict[str, int]
    relocation: Relocation | None
