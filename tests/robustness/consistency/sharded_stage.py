"""A stage with several shards, between which the slots of all keys under test move."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from raftkv.server.keyspace.slots import slot_of
from tests.robustness.consistency.caching import CachingClient
from tests.robustness.consistency.commands import (
    drawn_append,
    drawn_counter,
    drawn_expiring,
    drawn_in_collection,
    drawn_member,
    drawn_mixed,
    drawn_read,
)
from tests.robustness.consistency.faces import CLUSTER, CLUSTER_TRACKING, READONLY
from tests.robustness.consistency.faults import Faults
from tests.robustness.consistency.moves import MoveFaults
from tests.robustness.consistency.recorder import Recorder
from tests.robustness.consistency.relayed_shards import RelayedShards
from tests.robustness.consistency.stage import Drawers, Loopback, Others, clients_of
from tests.robustness.consistency.transactions import (
    LEDGER_TAGS,
    QueueConsumer,
    QueueProducer,
    StreamConsumer,
    StreamProducer,
    Teller,
)
from tests.robustness.consistency.workload import Client, named_node
from tests.support.cluster import Cluster
from tests.support.wire import error_prefix

#: There are more processes than with one group, so elections get more time. Logs are a few pieces long.
_SETTINGS: Mapping[str, int | str] = {
    "election_timeout_ms": 500,
    "heartbeat_interval_ms": 100,
    "move_share_percent": 50,
    "flush_bytes_max": 256 << 10,
    "log_tail_bytes": 1 << 20,
    "log_cache_bytes_max": 256 << 10,
}
_ELECTION_TIMEOUT_SECONDS = 0.5
_LINK_DELAY_SECONDS = 0.03
#: Each moving slot has a list of these items. So its copy takes two pieces at least.
_BALLAST = [b"%d" % number * 100 for number in range(100, 1000)]
_CLIENTS: Drawers = (
    ("mixed", drawn_mixed, CLUSTER, 3),
    ("counter", drawn_counter, CLUSTER, 2),
    ("append", drawn_append, CLUSTER, 2),
    ("member", drawn_member, CLUSTER, 1),
    ("expiring", drawn_expiring, CLUSTER, 1),
    ("read", drawn_read, CLUSTER, 1),
    ("read", drawn_read, READONLY, 3),
    ("collection", drawn_in_collection, CLUSTER, 2),
)
_OTHER_CLIENTS: Others = (
    ("cache", CachingClient, (CLUSTER_TRACKING,)),
    ("teller", Teller, (CLUSTER, CLUSTER, READONLY)),
    ("adder", StreamProducer, (CLUSTER,)),
    ("claimer", StreamConsumer, (CLUSTER, CLUSTER)),
    ("producer", QueueProducer, (CLUSTER,)),
    ("consumer", QueueConsumer, (CLUSTER, CLUSTER)),
)


class ShardedStage(Loopback):
    """Runs the shards as processes on this machine, with one relay between all their nodes."""

    face = CLUSTER
    tags: tuple[bytes, ...] = (b"{a}", b"{b}")
    #: The hash tags of all keys that the clients use.
    _moving_tags: Sequence[bytes] = (*tags, *LEDGER_TAGS)

    def __init__(self, directory: Path, *, shards_count: int, **options: Any) -> None:
        super().__init__(directory, settings=_SETTINGS, **options)
        self._shards_count = shards_count

    async def open(self) -> Cluster:
        self._cluster = RelayedShards(
            self._directory,
            shards_count=self._shards_count,
            node_count=self._node_count,
            settings=self._settings,
            module=self._module,
            peer_relays=await self._relay.open(range(1, self._shards_count * self._node_count + 1)),
        )
        self._relay.targets |= {node.node_id: node.peer_port for node in self._cluster.nodes}
        self._relay.unnamed_delay_seconds = _LINK_DELAY_SECONDS
        return self._cluster

    async def prepare(self) -> None:
        for tag in self._moving_tags:
            await asyncio.to_thread(self._ask, "ONCE", tag + b"filled", 600_000, "RPUSH", tag, *_BALLAST)

    def faults(self, cluster: Cluster, recorder: Recorder, source: random.Random) -> Faults:
        del cluster
        return MoveFaults(
            self._cluster,
            self._relay,
            recorder,
            source,
            slots=[slot_of(tag) for tag in self._moving_tags],
            election_timeout_seconds=_ELECTION_TIMEOUT_SECONDS,
            only=self._only,
        )

    def clients(self, cluster: Cluster, recorder: Recorder, source: random.Random) -> list[Client]:
        return clients_of(_CLIENTS, _OTHER_CLIENTS, cluster, recorder, source)

    def check_stored_rows(self, recorder: Recorder) -> None:
        for tag in self._moving_tags:
            assert self._ask("LRANGE", tag, 0, -1) == _BALLAST, f"the list {tag!r} has changed in its moves"
        self._cluster.stop_and_check()
        recorder.figures.ledger_lines.append(
            "each slot has one owner, and no replica has rows of other slots"
        )

    def _ask(self, *words: str | bytes | int) -> Any:
        """Repeat a request until the owner of its slot has answered it."""
        node = self._cluster.nodes[0]

        def answered() -> list[Any] | None:
            nonlocal node
            reply = node.ask(*words)
            node = named_node(reply, self._cluster.nodes) or node
            return None if error_prefix(reply) else [reply]

        return self._cluster.wait_for(answered, f"the reply to {words[0]!r}")[0]
