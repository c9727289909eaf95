"""Which log entries are dropped, and when.

Entries that are durable in the state can be dropped, except for a tail.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

import pytest

from raftkv.engine.config.settings import EngineConfig, RuntimeSettings
from raftkv.engine.group.compaction import Compactor
from raftkv.engine.group.log_holds import HOLD_SECONDS, HOLDS_MAX
from raftkv.engine.storage.row_store import AppliedState
from tests.support.clock import DrivenClock
from tests.support.driven.cluster import single_node, three_nodes


@dataclass
class Log:
    """A log of entries of 100 bytes."""

    first_index: int = 1
    last_index: int = 0
    compactions: list[int] = field(default_factory=list)

    @property
    def appended_bytes(self) -> int:
        return 100 * self.last_index

    def compact(self, to_index: int) -> None:
        assert self.first_index <= to_index <= self.last_index
        self.compactions.append(to_index)
        self.first_index = to_index + 1


class Group:
    """A log with its state and its snapshots."""

    def __init__(self, log: Log | None = None) -> None:
        self.log = log or Log()
        self.durable_index = self.log.last_index
        self.needed_index: int | None = None
        #: 0 if no follower lags.
        self.replicated_index = 0
        self.log_bytes_max = 1 << 20
        self.reclaims_count = 0
        self.is_short = self.is_group_short = self.is_receiving = False
        self.is_flushed = True
        self.written_bytes = 0
        #: Numbers of deleted rows in memory, and in the tables.
        self.unflushed_count = self.tombstones_count = 0
        self.has_unflushed_range = False
        self.skipping_ns_per_second = 0
        #: What was done to the state.
        self.calls: list[str] = []
        self.settings = RuntimeSettings(EngineConfig(log_tail_bytes=1 << 10))
        self.clock = DrivenClock()
        self.compactor = Compactor(
            self.log,
            self.settings,
            disks=self,
            needed_index=lambda: self.needed_index,
            replicated_index=lambda: self.replicated_index or self.log.last_index,
            is_receiving=lambda: self.is_receiving,
            is_group_short=lambda: self.is_group_short,
            request_flush=lambda: self.calls.append("flush"),
            clock=self.clock,
            loop=self,
        )

    log_store = kv_store = space = data_dir = property(lambda self: self)
    damage = ""
    applied = property(lambda self: AppliedState(self.log.last_index))

    def save_members(self, _applied: AppliedState) -> None:
        """Do nothing: the members don't change."""

    def allow_compactions(self, is_allowed: bool) -> None:
        self.calls.append("allow" if is_allowed else "forbid")

    def compact_state(self) -> None:
        self.calls.append("compact")

    def take_skipping_ns(self) -> int:
        return self.skipping_ns_per_second

    def unflushed_bytes(self) -> int:
        return self.unflushed_count

    def is_worth_flushing(self) -> bool:
        return self.unflushed_count > 0

    def is_worth_compacting(self) -> bool:
        return self.tombstones_count > 0

    def table_bytes(self) -> int:
        return self.tombstones_count

    def size_bytes(self) -> int:
        return 100 * (self.log.last_index + 1 - self.log.first_index)

    def kept_log_bytes_max(self) -> int:
        return self.log_bytes_max

    def sync_mark(self) -> None:
        """Do nothing: there are no files."""

    def reclaim(self, _is_short: bool = False) -> None:
        self.reclaims_count += 1

    def start_worker(self, _name: str) -> Group:
        return self

    def submit(self, job: Callable[[], None], on_done: Callable[[None], None] = lambda _: None) -> None:
        """See `Worker`."""
        job()
        on_done(None)

    def pass_second(self) -> list[int]:
        """Let a second pass without writes. Return the dropped entries."""
        self.log.compactions.clear()
        for _ in range(100):
            self.clock.advance(10)
            self.compactor.on_tick()
        return self.log.compactions

    def flush_at(self, last_index: int, *, durable_index: int | None = None) -> list[int]:
        """Let the log grow, then end a flush. Return the entries that it drops."""
        self.log.last_index = last_index
        self.durable_index = last_index if durable_index is None else durable_index
        self.log.compactions.clear()
        self.compactor.on_flushed()
        return self.log.compactions


def test_a_tail_of_bytes_stays_in_the_log() -> None:
    """`log_tail_bytes`: entries that a flush covers are dropped after this amount of later writes."""
    group = Group()
    assert group.flush_at(5) == []
    assert group.flush_at(10) == []
    assert group.flush_at(16) == [5]
    assert group.flush_at(30) == [16]
    assert group.flush_at(31) == []
    assert group.flush_at(60) == [31]


def test_flushes_of_a_log_that_does_not_grow_are_not_remembered() -> None:
    """Repeated SAVEs on an idle node use no memory."""
    group = Group()
    for _ in range(100):
        assert group.flush_at(5) == []
    assert len(group.compactor._marks) == 2
    assert group.flush_at(16) == [5]


def test_only_what_is_durable_in_the_state_is_dropped() -> None:
    """A crash would need the other entries."""
    group = Group()
    group.flush_at(20, durable_index=4)
    assert group.flush_at(40, durable_index=4) == [4]
    assert group.flush_at(60, durable_index=50) == [40]


def test_what_follows_a_snapshot_on_its_way_is_kept() -> None:
    """A follower continues with them after it has received the snapshot."""
    group = Group()
    group.flush_at(20)
    group.needed_index = 12
    assert group.flush_at(40) == [12]
    assert group.flush_at(60) == []
    group.needed_index = None
    assert group.flush_at(80) == [60]


def test_the_tail_grows_for_a_follower_that_lags_up_to_half_of_the_limit() -> None:
    """Large replies to forwarded writes made a healthy follower need a snapshot, which closed its clients."""
    group = Group()
    group.flush_at(20)
    group.replicated_index = 12
    assert group.flush_at(40) == []
    group.replicated_index = 25
    assert group.flush_at(60) == [20]
    group.log_bytes_max = 1 << 10
    assert group.flush_at(80) == [60]


def test_a_leader_keeps_entries_for_a_slow_follower_but_not_for_a_dead_one() -> None:
    cluster = three_nodes(log_tail_bytes=0)
    leader = cluster[1]

    def write_and_flush() -> None:
        for _ in range(3):
            assert leader.ask("SET a 1") == [b"OK"]
            leader.engine.flush()
            leader.flush()
            cluster.settle()

    cluster[3].disk.is_slow = True
    stored_index = cluster[3].core.last_index
    write_and_flush()
    assert leader.engine.compactor.first_index <= stored_index + 1
    cluster.isolate(3)
    cluster.run(3000)
    write_and_flush()
    assert leader.engine.compactor.first_index > stored_index + 1


def test_log_that_no_follower_needs_any_more_is_dropped_without_new_writes() -> None:
    """A follower stopped during a transfer: 413 MB of log stayed on a full disk, which accepted no writes."""
    group = Group()
    group.flush_at(20)
    group.needed_index = 12
    assert group.flush_at(40) == [12]
    assert group.pass_second() == []
    group.needed_index = 15
    assert group.pass_second() == [], "not bit by bit"
    group.needed_index = None
    assert group.pass_second() == [20]
    assert group.pass_second() == []
    assert group.reclaims_count == 4, "once a second: there may have been no room before"


def test_log_is_kept_for_followers_up_to_a_limit() -> None:
    """Above the limit, the followers need another snapshot.

    The limit can fall, for example if the disk fills up.
    """
    group = Group()
    group.flush_at(20)
    group.needed_index = 12
    group.log_bytes_max = 6000
    assert group.flush_at(60) == [12]
    group.log_bytes_max = 4799  # 48 entries remain
    assert group.pass_second() == [20]
    assert group.flush_at(80) == [60], "a need that can't be met holds nothing back"


def test_short_disk_gets_the_space_of_the_tail_too() -> None:
    """A follower that is slightly behind may then need a snapshot, but writes are accepted again."""
    group = Group()
    group.flush_at(20)
    assert group.pass_second() == []
    group.is_short = True
    assert group.pass_second() == [20]


def test_short_disk_gets_the_space_of_deleted_rows_without_further_writes() -> None:
    """Only this node starts compactions meanwhile, and none while a snapshot needs the space."""
    group = Group()
    for group.is_short, group.is_flushed, group.is_receiving, calls in (
        (False, False, False, []),
        (True, True, False, ["forbid", "flush", "compact"]),
        (True, False, False, ["flush", "compact"]),
        (True, True, True, []),
        (False, True, False, ["allow", "flush"]),
    ):
        group.calls.clear()
        group.pass_second()
        assert group.calls == calls


def test_node_with_enough_space_frees_what_was_deleted_while_the_group_was_short() -> None:
    """The other nodes may end the disk pressure before this one has flushed the deletions."""
    group = Group()
    group.flush_at(20)
    group.log.last_index = 21
    group.is_flushed = False
    group.is_group_short = True
    assert group.pass_second() == [], "it keeps the tail of its log"
    assert group.calls == ["flush", "compact"]
    group.is_group_short = False
    group.is_flushed = True
    group.flush_at(21)
    group.pass_second()
    group.pass_second()
    assert group.calls == ["flush", "compact", "compact"]


@pytest.mark.parametrize(("count", "dropped"), [(10, []), (11, [1]), (1000, [990])])
def test_what_earlier_runs_left_is_dropped_at_the_start_but_for_a_tail(
    count: int, dropped: list[int]
) -> None:
    """A node that was restarted after every 25 MB kept its whole log."""
    assert Group(Log(last_index=count)).log.compactions == dropped


def test_all_that_is_durable_goes_when_asked_for() -> None:
    """RAFT COMPACT."""
    group = Group()
    group.flush_at(5)
    assert group.compactor.drop_all() == 6
    group.durable_index, group.log.last_index = 8, 9
    assert group.compactor.drop_all() == 9
    assert group.log.compactions == [5, 8]


def test_a_larger_tail_takes_hold_at_the_next_flush() -> None:
    """CONFIG SET log-tail-bytes."""
    group = Group()
    group.flush_at(20)
    group.settings.adopt(EngineConfig(log_tail_bytes=1 << 20))
    assert group.flush_at(60) == []


def test_deleted_rows_are_flushed_and_compacted_away_once_the_node_is_quiet() -> None:
    """SCAN stayed slow until later writes caused a compaction."""
    group = Group()
    group.unflushed_count = 5000
    group.written_bytes = 1 << 20
    group.pass_second()
    assert group.calls == []
    group.pass_second()
    assert group.calls == ["flush"]
    group.unflushed_count = 0
    group.tombstones_count = 5000
    for _ in range(3):
        group.pass_second()
    assert group.calls == ["flush", "compact"], "not again, even if it has found no room"


def test_a_quiet_node_compacts_again_only_after_it_has_stored_much_more() -> None:
    """A slow job queue wrote up to 74 times its payload."""
    group = Group()
    group.tombstones_count = 5000
    group.pass_second()
    group.unflushed_count = group.tombstones_count = 6000
    group.written_bytes = 39_999
    group.pass_second()
    assert group.calls == ["compact"]
    group.has_unflushed_range = True
    group.pass_second()
    group.has_unflushed_range = False
    group.unflushed_count = 0
    group.written_bytes += 1
    group.pass_second()
    assert group.calls == ["compact", "flush", "compact"]


def test_a_busy_node_compacts_once_scans_have_lost_as_much_time_as_that_takes() -> None:
    group = Group()
    group.unflushed_count = 100_000_000
    group.skipping_ns_per_second = 200_000_000

    def calls_after(seconds: int) -> list[str]:
        for _ in range(seconds):
            group.written_bytes += 1 << 20
            group.log.last_index += 1
            group.pass_second()
        return group.calls

    assert calls_after(2) == []
    assert calls_after(3) == ["flush"]
    group.durable_index = 3
    assert calls_after(3) == ["flush", "compact"]


@pytest.mark.parametrize(
    ("name", "during", "after"), [("is_receiving", True, False), ("needed_index", 0, None)]
)
def test_a_quiet_node_compacts_only_after_a_snapshot_transfer(
    name: str, during: object, after: object
) -> None:
    group = Group()
    group.tombstones_count = 5000
    setattr(group, name, during)
    group.pass_second()
    assert group.calls == []
    setattr(group, name, after)
    group.pass_second()
    assert group.calls == ["compact"]


def test_held_entries_stay_until_the_slowest_copier_has_them() -> None:
    group = Group()
    group.flush_at(20)
    group.compactor.holds.hold(b"slow", 5)
    group.compactor.holds.hold(b"fast", 12)
    assert group.flush_at(40) == [4]
    group.compactor.holds.hold(b"slow", 0)
    assert group.flush_at(60) == [11]


def test_a_hold_expires_without_new_writes() -> None:
    group = Group()
    group.flush_at(20)
    group.compactor.holds.hold(b"gone", 5)
    assert group.flush_at(40) == [4]
    group.clock.advance(1000 * (HOLD_SECONDS - 2))
    assert group.pass_second() == []
    group.clock.advance(1000)
    assert group.pass_second() == [20]


def test_a_slow_archive_loses_its_entries_before_a_follower_does() -> None:
    """Afterwards its hold has no effect, although the copier repeats it."""
    group = Group()
    group.log_bytes_max = 10_000
    group.flush_at(20)
    group.needed_index = 18
    group.compactor.holds.hold(b"slow", 5)
    assert group.flush_at(40) == [4]
    assert group.flush_at(60) == [18]
    group.needed_index = None
    group.compactor.holds.hold(b"slow", 5)
    assert group.pass_second() == [40]


def test_a_hold_gives_way_when_the_disk_fills_up() -> None:
    group = Group()
    group.compactor.holds.hold(b"slow", 1)
    assert group.flush_at(20) + group.flush_at(40) == []
    group.log_bytes_max = -1
    group.is_short = True
    assert group.pass_second() == [40]


def test_a_hold_too_many_ends_the_oldest() -> None:
    holds = Group().compactor.holds
    for first in range(1, HOLDS_MAX + 2):
        holds.hold(b"%d" % first, first)
    assert holds.first_held(1) == 2


def test_a_node_keeps_the_entries_that_follow_a_snapshot_in_transfer() -> None:
    """Otherwise, under steady writes, a follower would need one snapshot after another."""
    node = single_node(log_tail_bytes=0)
    snapshot_index = node.copies.needed_index = node.core.last_index
    for number in range(5):
        assert node.ask(f"SET a {number}") == [b"OK"]
    for _ in range(2):  # a flush drops only entries that precede the previous flush
        node.engine.flush()
        node.flush()
    node.cluster.run(1100)
    assert node.engine.compactor.first_index == snapshot_index + 1
    node.copies.needed_index = None
    node.cluster.run(2000)
    assert node.engine.compactor.first_index == node.core.last_index + 1
