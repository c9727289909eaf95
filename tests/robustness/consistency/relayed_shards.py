"""Shards of real processes behind one relay, which a `Run` treats as one cluster."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from msgspec import json

from raftkv.engine.offline.findings import Findings
from raftkv.engine.offline.state_check import closed_state
from raftkv.engine.storage.rocks import rows_between
from raftkv.engine.storage.state.installs import read_pointer
from raftkv.server.check.rows import check_rows
from raftkv.server.commands.admin.shard import ClusterView, ShardState
from raftkv.server.keyspace import layout
from raftkv.server.keyspace.ownership import Ownership, SlotRanges, decode_ranges
from raftkv.server.keyspace.slots import SLOT_COUNT
from tests.support.cluster import Cluster, NodeProcess
from tests.support.wire import NoAnswer

#: A leader that has rows to purge makes an entry at each tick. So none are left after this time without one.
_REST_SECONDS = 1.0
#: By table: where the slot is in the keys of its rows.
_SLOT_OFFSETS = dict.fromkeys((layout.KEYS, layout.ELEMENTS, layout.LAZY_FREE), 2) | dict.fromkeys(
    (layout.EXPIRES, layout.FIELDS), layout.EXPIRES_SLOT_OFFSET
)


class RelayedShards(Cluster):
    """Shards 1..N. Their nodes are numbered consecutively, and shard 1 owns all slots at first."""

    def __init__(
        self,
        directory: Path,
        *,
        shards_count: int,
        node_count: int,
        settings: Mapping[str, int | str],
        module: str,
        peer_relays: Sequence[int],
    ) -> None:
        """`node_count` is that of each shard. The other arguments are documented at `Cluster`."""
        super().__init__(directory, node_count=0)
        self.shards: list[Cluster] = []
        common = {"standalone_port": 0, "sentinel_port": 0, **settings}
        for number in range(1, shards_count + 1):
            shard = Cluster(
                directory,
                node_count=node_count,
                first_id=len(self.nodes) + 1,
                settings={**common, "shard": number},
                module=module,
                peer_relays=peer_relays[len(self.nodes) :][:node_count],
            )
            self.shards.append(shard)
            self.nodes += shard.nodes
            if number == 1:
                common["first_shard"] = ",".join(
                    f"{node.host.announced}:{node.port}@{peer_port}"
                    for node, peer_port in zip(shard.nodes, peer_relays, strict=False)
                )

    def shard(self, number: int) -> Cluster:
        return self.shards[number - 1]

    def start_and_wait(self) -> NodeProcess:
        """Start all nodes, and wait until each shard knows all others. Return the leader of shard 1."""
        self.start()
        self.wait_for(self._maybe_init, "RAFT SHARD INIT")
        return self.wait_until_whole()

    def _maybe_init(self) -> bool:
        leaders = [node for node in self.shard(1).nodes if node.raft().get("raft_role") == "leader"]
        return any(node.ask("RAFT", "SHARD", "INIT") == b"OK" for node in leaders)

    def wait_until_whole(self) -> NodeProcess:
        """Wait until all nodes serve and know all shards, and no slots move. Return the leader of shard 1."""

        def is_settled(node: NodeProcess) -> bool:
            state = state_at(node)
            shards = [] if state is None else state.shards
            is_busy = any(each.failure or each.outgoing or each.incoming for each in shards)
            return len(shards) == len(self.shards) and not is_busy

        self.wait_for(lambda: all(map(is_settled, self.nodes)), "all shards to report, and all moves to end")
        first, *_ = [shard.wait_until_whole() for shard in self.shards]
        return first

    def wait_for_equal_digests(self) -> bytes:
        """Wait until the logs rest. The replicas of each shard must be equal. Return the shards' digests."""

        def have_rested() -> bool:
            before = [node.raft().get("raft_current_index") for node in self.nodes]
            time.sleep(_REST_SECONDS)
            return all(before) and before == [node.raft().get("raft_current_index") for node in self.nodes]

        self.wait_for(have_rested, "the end of all purges")
        return b" ".join(shard.wait_for_equal_digests() for shard in self.shards)

    def stop_and_check(self) -> None:
        """Stop all nodes. Each slot must have one owner, and no other shard may have a row of it."""
        owned: list[int] = []
        for shard in self.shards:
            assert [node.terminate() for node in shard.nodes] == [0] * len(shard.nodes), shard.logs()
            ranges, *others = map(_checked_slots, shard.nodes)
            assert all(each == ranges for each in others), f"replicas serve other slots: {ranges}, {others}"
            owned += [slot for first, end in ranges for slot in range(first, end)]
        assert len(owned) == len(set(owned)) == SLOT_COUNT, (
            f"{len(owned) - len(set(owned))} slots have two owners, {SLOT_COUNT - len(set(owned))} have none"
        )

    def close(self) -> None:
        for shard in self.shards:
            shard.close()


def state_at(node: NodeProcess) -> ClusterView | None:
    """Return a node's RAFT SHARDS, or None if it does not tell it."""
    try:
        reply = node.ask("RAFT", "SHARDS")
    except NoAnswer:
        return None
    return json.decode(reply, type=ClusterView) if isinstance(reply, bytes) else None


def own_part(state: ClusterView) -> ShardState:
    """Return what a node says about its own shard."""
    return next(shard for shard in state.shards if shard.number == state.own_number)


def _checked_slots(node: NodeProcess) -> SlotRanges:
    """Return the slots that a stopped node serves. Its rows must be valid, and all belong to these."""
    path = node.data_dir / read_pointer(node.data_dir).directory
    findings = Findings()
    check_rows(path, findings, lambda *_: None)
    assert not findings.all(), f"node {node.node_id}: {findings.all()}"
    with closed_state(path) as database:
        ownership = Ownership(decode_ranges(database[layout.OWNED_SLOTS_ROW]), 0)
        foreign = [
            row_key
            for row_key, _ in rows_between(database)
            if row_key[0] in _SLOT_OFFSETS and ownership.hides(row_key, _SLOT_OFFSETS[row_key[0]])
        ]
    assert not foreign, f"node {node.node_id} has {len(foreign)} rows of other slots: {foreign[:3]}"
    return ownership.ranges
