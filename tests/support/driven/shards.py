"""An in-process sharded cluster: one driven cluster per shard, on shared virtual time."""

from collections.abc import Callable
from typing import Any

from raftkv.engine.version import THIRD_CLUSTER_VERSION
from raftkv.server.core.keyspace import layout
from raftkv.server.core.keyspace.slots import SLOT_COUNT, slot_of
from raftkv.server.monitoring.overview import Overview, assess_shard, overview_of
from raftkv.server.monitoring.reporter import node_report
from raftkv.server.sharding.messages import Request, Transfer
from raftkv.server.sharding.state.table import SlotTable
from raftkv.server.sharding.state.views import ClusterView
from tests.support.driven.cluster import Cluster, Node
from tests.support.keyspace.executor import check_all_rows


def texts(replies: list[Any]) -> list[Any]:
    """Return replies with each error as its text."""
    return [str(reply) if isinstance(reply, Exception) else reply for reply in replies]


class Gate:
    """Holds the chunks that a shard sends, until the test lets them pass."""

    def __init__(self, shards: Shards, source: int) -> None:
        self._shards = shards
        self._credit_count = 0
        self._holds_last = False
        #: The transfers that were let through.
        self.passed: list[Transfer] = []
        for node in shards[source].nodes.values():
            node.shard_links.holds = self._holds

    def _holds(self, request: Request) -> bool:
        if not isinstance(request, Transfer):
            return False
        if self._credit_count <= 0 or (self._holds_last and request.chunk.is_last):
            return True
        self._credit_count -= 1
        self.passed.append(request)
        return False

    def let_pass(self, count: int = 1 << 30, *, holds_last: bool = False) -> None:
        """Let `count` more chunks through, by default all. `holds_last` blocks the final chunk."""
        self._credit_count = count
        self._holds_last = holds_last
        passed_count = -1
        while len(self.passed) > passed_count:
            passed_count = len(self.passed)
            self._shards.run(40)


class Shards:
    """Shards 1..N. Initially, shard 1 owns all slots and node 1 is the leader of each shard."""

    def __init__(
        self,
        count: int = 2,
        *,
        nodes_count: int = 3,
        seed: int = 0,
        is_initialized: bool = True,
        **settings: Any,
    ) -> None:
        """Without `is_initialized`, the first one is an ordinary cluster until `init`."""
        settings = {"move_share_percent": 100, **settings}
        first_shard = ",".join(f"127.0.0.1:{7100 + node_id}" for node_id in range(1, nodes_count + 1))
        self.clusters = [
            Cluster(
                nodes_count,
                seed=seed + number,
                group=number,
                shard=number if is_initialized or number > 1 else 0,
                first_shard=first_shard if is_initialized or number > 1 else "",
                **settings,
            )
            for number in range(1, count + 1)
        ]
        for cluster in self.clusters:
            cluster.neighbors = self.clusters
            cluster.elect(1)
        self.run(10)
        if is_initialized:
            self.init()

    def init(self) -> None:
        """Make the first cluster shard 1, and wait until all shards are listed."""
        count = len(self.clusters)
        assert self.ask(1, "RAFT SHARD INIT") == [b"OK"]
        self.run_until(lambda: all(len(self.table(each).shard_list.shards) == count for each in self.numbers))
        nodes = [node for cluster in self.clusters for node in cluster.nodes.values()]
        self.run_until(lambda: all(node.server.shards.stored.shared_version for node in nodes))

    def __getitem__(self, number: int) -> Cluster:
        return self.clusters[number - 1]

    @property
    def numbers(self) -> range:
        return range(1, len(self.clusters) + 1)

    def leader(self, number: int) -> Node:
        """Return a shard's leader, once it has one."""
        self.run_until(lambda: self[number].leader)
        leader = self[number].leader
        assert leader is not None
        return leader

    def table(self, number: int) -> SlotTable:
        """Return the stored table of a shard's leader."""
        return self.leader(number).server.shards.stored.table or SlotTable(number, b"", ())

    def settle(self) -> None:
        for _ in range(10_000):
            if not sum(each.iterate() | each.sync() | each.load() | each.deliver() for each in self.clusters):
                return
        raise AssertionError("the shards never became idle")

    def run(self, ms: int) -> None:
        """Advance the clocks in steps of a tick."""
        for _ in range(ms // 10):
            for cluster in self.clusters:
                for node in cluster.nodes.values():
                    node.clock.advance(10)
                    if not node.is_stopped:
                        node.tick_if_due()
                cluster.greet()
            self.settle()

    def run_until(self, is_done: Callable[[], object], ms_max: int = 20_000) -> None:
        for _ in range(ms_max // 10):
            if is_done():
                return
            self.run(10)
        raise AssertionError(f"the condition is false after {ms_max} ms")

    def ask(self, number: int, *requests: str | list[bytes]) -> list[Any]:
        """Send requests to a shard's leader, and wait for their replies. Errors become their texts."""
        client = self.leader(number).connect()
        client.send(*requests)
        replies: list[Any] = []

        def has_all() -> bool:
            self[number].settle()
            replies.extend(client.replies())
            return len(replies) >= len(requests)

        self.run_until(has_all)
        client.socket.abort()
        return texts(replies)

    def start_move(self, tag: str, source: int, target: int, *options: str) -> None:
        """Start migrating the slot of a hash tag."""
        slot = slot_of(tag.encode())
        (epoch,) = self.ask(source, " ".join([f"RAFT SHARD MOVE {target}", *options, f"{slot} {slot}"]))
        assert isinstance(epoch, int), epoch

    def end_move(self, source: int) -> str:
        """Wait for a shard's migration to end. Return why it was canceled, or "" on success."""
        self.run_until(lambda: self.table(source).outgoing is None)
        return self.table(source).ended[-1].failure

    def move(self, tag: str, source: int, target: int) -> None:
        self.start_move(tag, source, target)
        assert self.end_move(source) == ""

    def replay(self, *transfers: Transfer) -> None:
        """Redeliver these chunks together."""
        for transfer in transfers:
            on_request = self.leader(transfer.chunk.move.target).shard_links.on_request
            assert on_request is not None
            on_request(self[transfer.chunk.move.source][1].shard_links.sender, transfer, lambda _answer: None)
        self.settle()

    def owns(self, number: int, tag: str) -> bool:
        ownership = self.leader(number).server.keyspace.ownership
        return ownership is not None and ownership.has_keys([tag.encode()])

    def heal(self) -> None:
        for cluster in self.clusters:
            cluster.heal()
            for node in cluster.nodes.values():
                node.shard_links.is_cut = False
                node.shard_links.holds = lambda _request: False

    def assert_clean(self) -> None:
        """Wait for all migrations. Assert that each slot has one owner, and no other shard has its rows."""
        self.heal()
        self.run_until(
            lambda: not any(self.table(each).outgoing or self.table(each).incoming for each in self.numbers)
        )
        self.run(300)
        owned = []
        for number in self.numbers:
            leader = self.leader(number)
            ownership = leader.server.keyspace.ownership
            assert ownership is not None
            owned += [slot for first, end in ownership.ranges for slot in range(first, end)]
            rows = leader.rows.rows
            assert all(node.rows.rows == rows for node in self[number].nodes.values())
            check_all_rows(rows)
            for row_key in rows:
                if row_key[0] in (layout.KEYS, *layout.PAGE_TABLES, layout.LAZY_FREE):
                    assert not ownership.hides(row_key)
                elif row_key[0] in (layout.EXPIRES, layout.FIELDS):
                    assert not ownership.hides(row_key, layout.EXPIRES_SLOT_OFFSET)
        assert sorted(owned) == list(range(SLOT_COUNT))


def add_old_shard(shards: Shards) -> Cluster:
    """Add shard 3, with a cluster version that stores no definitions."""
    old = THIRD_CLUSTER_VERSION - 1
    late = Cluster(2, group=3, shard=3, first_shard="127.0.0.1:7101", cluster_version=old)
    late.cluster_versions = dict.fromkeys(late.nodes, old)
    late.elect(1)
    late.neighbors = shards.clusters
    shards.clusters.append(late)
    shards.run_until(lambda: shards.table(3).copied)
    shards.run(1100)
    return late


def overview_in(shards: Shards, view: ClusterView, answers: dict[int, ClusterView]) -> Overview:
    """Assess the health of the shards in a node's view, using the reports from all nodes."""
    groups = {}
    for shard in view.shards:
        reports = [node_report(node.server.probe) for node in shards[shard.number].nodes.values()]
        groups[shard.number] = assess_shard(shard, reports, {})
    return overview_of(view, groups, answers)
