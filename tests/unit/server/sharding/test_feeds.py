"""Feeds of a sharded database 0: each change arrives once and in its key's order, or a loss is shown."""

from itertools import pairwise
from typing import Any

import pytest

from raftkv.admin.connection import as_map
from raftkv.admin.feed import checked_events
from raftkv.engine.membership.upgrade import raise_cluster_version
from raftkv.engine.version import THIRD_CLUSTER_VERSION
from raftkv.server.core.keyspace import layout
from raftkv.server.feeds import outbox
from raftkv.server.feeds.check import FEED_ROWS, FeedCheck
from raftkv.server.feeds.outbox import FeedDelivery
from raftkv.server.monitoring.health import assess_group
from raftkv.server.monitoring.reporter import node_report
from raftkv.server.sharding.messages import CopyRequest, Request, Transfer
from raftkv.server.sharding.state.migration import Release
from raftkv.server.sharding.state.shared import SharedCopy, apply_copy, make_copy
from tests.support.driven import repairs
from tests.support.driven.cluster import Client, single_node
from tests.support.driven.metrics import scraped
from tests.support.driven.shards import Gate, Shards, add_old_shard, texts

FEED = "{f}feed"
CREATE = f"RAFT FEED CREATE {FEED}"
SYNC = f"RAFT FEED SYNC {FEED}"
LOST = "reset lost"


def with_feed(count: int = 2, options: str = "", *, nodes_count: int = 1) -> Shards:
    """Return shards of which the first has the feed's stream, and the second the slot of the tag t."""
    shards = Shards(count, nodes_count=nodes_count, leader_wait_ms=500, request_timeout_ms=500)
    shards.move("t", 1, 2)
    assert shards.ask(count, f"{CREATE} {options}".strip()) == [b"OK"]
    return shards


def hold(shards: Shards, number: int, *kinds: type) -> None:
    """Block a shard's outgoing requests of these kinds, and no others."""
    for node in shards[number].nodes.values():
        node.shard_links.holds = lambda request: isinstance(request, kinds)


def shown(entries: list[Any]) -> list[str]:
    """Return stream entries as lines such as "set {t}a 1" and "reset lost"."""
    names = (b"event", b"key", b"value", b"cause")
    events = (as_map(fields) for _, fields in entries)
    return [b" ".join(event[name] for name in names if name in event).decode() for event in events]


def events(shards: Shards, home: int = 1) -> list[str]:
    """Return the events that are in the stream now. Their numbers must be consecutive."""
    (entries,) = shards.ask(home, f"XRANGE {FEED} - +")
    if entries:
        checked_events(entries[0][0], entries[1:])
    return shown(entries)


def synced(shards: Shards, home: int = 1) -> list[str]:
    """End all faults, and return all events."""
    shards.heal()
    replies = (shards.ask(home, SYNC)[0] for _ in range(10))  # the shards may have to find each other again
    assert any(isinstance(each, bytes) for each in replies)
    for number in shards.numbers:
        assert faults_in(shards.leader(number).rows.rows) == []
    return events(shards, home)


def faults_in(rows: dict[bytes, bytes]) -> list[str]:
    check = FeedCheck(rows.get, None)
    faults = [check.check_row(key, rows[key]) for key in sorted(rows) if key.startswith(FEED_ROWS)]
    return [*filter(None, faults), *check.compare_outboxes()]


def feed_rows(shards: Shards, number: int, prefixes: tuple[bytes, ...] = FEED_ROWS) -> list[bytes]:
    return [key for key in shards.leader(number).rows.rows if key.startswith(prefixes)]


def reply_to(shards: Shards, client: Client) -> Any:
    replies: list[Any] = []

    def has_reply() -> bool:
        shards.settle()
        replies.extend(client.replies())
        return bool(replies)

    shards.run_until(has_reply)
    return texts(replies)[0]


# -- delivery -----------------------------------------------------------------------------------


def test_events_arrive_without_a_tick_and_a_transaction_stays_together() -> None:
    shards = with_feed()
    shards.run(20)  # the first heartbeat
    shards.leader(2).connect().send("MSET {t}a 1 {t}b 2", "DEL {t}a")
    shards.settle()
    (entries,) = shards.leader(1).ask(f"XRANGE {FEED} - +")
    assert shown(entries) == ["set {t}a 1", "set {t}b 2", "del {t}a"]
    assert [b"more" in fields for _, fields in entries] == [True, False, False]
    shards.run(200)
    assert feed_rows(shards, 2, (outbox.RECORDS,)) == []


def test_a_repeated_delivery_adds_no_event() -> None:
    shards = with_feed()
    sent: list[Request] = []
    links = shards.leader(2).shard_links
    links.holds = lambda request: bool(sent.append(request))  # type: ignore[func-returns-value]  # never holds
    shards.ask(2, "SET {t}a 1")
    shards.ask(2, "SET {t}a 2")
    expected = synced(shards)
    assert expected == ["set {t}a 1", "set {t}a 2"]
    on_request = shards.leader(1).shard_links.on_request
    deliveries = [each for each in sent if isinstance(each, FeedDelivery) and each.records]
    assert deliveries
    assert on_request is not None
    for delivery in deliveries:
        on_request(links.sender, delivery, lambda _response: None)
    assert synced(shards) == expected


@pytest.mark.slow
@pytest.mark.parametrize("failed", [1, 2])
def test_a_new_leader_continues_the_deliveries(failed: int) -> None:
    shards = with_feed(nodes_count=3)
    shards.ask(2, "SET {t}a 1")
    shards.settle()  # it is delivered, but not deleted yet
    hold(shards, 2, FeedDelivery)
    shards.ask(2, "SET {t}a 2")
    shards.leader(failed).is_stopped = True
    shards[failed].elect(2)
    shards.ask(2, "SET {t}a 3")
    assert synced(shards) == ["set {t}a 1", "set {t}a 2", "set {t}a 3"]


@pytest.mark.parametrize("target", [1, 3], ids=["to the home", "to a third shard"])
def test_the_events_of_a_key_keep_their_order_through_a_migration(target: int) -> None:
    shards = with_feed(3)
    hold(shards, 2, FeedDelivery)
    shards.ask(2, "SET {t}a 1")
    shards.move("t", 2, target)
    assert shards.ask(target, "DEL {t}a") == [1]
    shards.run(50)
    assert events(shards) == []
    assert synced(shards) == ["set {t}a 1", "del {t}a"]


@pytest.mark.slow
def test_the_stream_migrates_with_its_cursors_and_migrated_keys_cause_no_events() -> None:
    shards = with_feed(3)
    expected = []
    for number, (source, target) in enumerate([(1, 2), (2, 3), (3, 1)]):
        shards.ask(source, f"SET {{f}}a {number}")
        shards.ask(2, f"SET {{t}}a {number}")
        expected += [f"set {{f}}a {number}", f"set {{t}}a {number}"]
        shards.move("f", source, target)
        assert synced(shards, target) == expected
        assert feed_rows(shards, source, (outbox.HOMES,)) == []
    shards.assert_clean()
    assert synced(shards) == expected


def test_a_key_in_the_last_chunk_causes_no_second_event() -> None:
    shards = with_feed()
    gate = Gate(shards, 2)
    shards.start_move("t", 2, 1)
    shards.ask(2, "SET {t}a 1")
    outgoing = shards.table(2).outgoing
    assert outgoing is not None
    repairs.submit(shards, 2, Release(outgoing.move))
    gate.let_pass()
    assert shards.end_move(2) == ""
    assert b"{t}a" in b"".join(gate.passed[-1].chunk.rows)
    assert synced(shards) == ["set {t}a 1"]


@pytest.mark.slow
def test_a_full_outbox_announces_its_loss_and_keeps_its_barriers() -> None:
    shards = with_feed(3, "MAXBYTES 65536")
    hold(shards, 2, FeedDelivery)
    hold(shards, 3, FeedDelivery)
    for source, target in ((2, 3), (3, 2), (2, 3)):
        for _ in range(80):
            assert shards.ask(source, "SET {t}big " + "x" * 1000) == [b"OK"]
        (listed,) = shards.ask(source, "RAFT FEED LIST")[0]
        assert 60_000 < as_map(listed)[b"outbox-bytes"] <= 65536
        shards.move("t", source, target)
    shards.ask(3, "SET {t}big last")
    shards.ask(1, f"{CREATE} MAXBYTES 1000000")
    found = synced(shards)
    assert found.count(LOST) >= 3
    assert found[-1] == "set {t}big last"


def test_a_flush_is_a_reset_after_the_shards_earlier_events() -> None:
    shards = with_feed()
    shards.ask(2, "SET {t}a 1", "FLUSHALL")
    assert synced(shards) == ["set {t}a 1", "reset"]
    (last_id,) = shards.ask(1, SYNC)
    shards.ask(1, "FLUSHALL")
    shards.ask(2, "SET {t}a 2")
    assert synced(shards) == ["reset", "set {t}a 2"]
    checked_events(last_id, shards.ask(1, f"XRANGE {FEED} - +")[0])


def test_the_streams_own_slot_bypasses_a_barrier() -> None:
    shards = with_feed()
    hold(shards, 2, FeedDelivery)
    shards.ask(2, "SET {t}a 1")
    shards.move("t", 2, 1)
    shards.ask(1, "SET {t}a 2", "MSET {f}a 1 {f}b 1")
    assert events(shards) == ["set {f}a 1", "set {f}b 1"]
    shards.ask(1, "FLUSHALL")
    assert events(shards) == ["reset"]
    assert synced(shards) == ["reset", "set {t}a 1", "set {t}a 2", "reset"]


@pytest.mark.slow
def test_a_feed_of_all_databases_has_its_home_in_shard_1() -> None:
    shards = with_feed()
    client = shards.leader(1).connect_standalone()
    client.ask("SELECT 15")
    client.send("RAFT FEED CREATE all ALLDBS")
    assert reply_to(shards, client) == b"OK"
    assert client.ask("RAFT FEED CREATE local PREFIX b", "SET b 1") == [b"OK", b"OK"]
    shards.ask(2, "SET {t}a 2")
    shards.ask(2, "RAFT FEED SYNC all")
    (entries,) = client.ask("XRANGE all - +")
    assert [as_map(fields)[b"db"] for _, fields in entries] == [b"15", b"0"]
    assert [as_map(each)[b"key"] for each in shards.ask(2, "RAFT FEED LIST")[0]] == [b"all", FEED.encode()]
    assert shards.ask(2, "RAFT FEED DROP all") == [1]
    assert client.ask("EXISTS all", "XLEN local") == [0, 1]


# -- SYNC and monitoring ------------------------------------------------------------------------


def test_sync_returns_the_last_id_without_shards() -> None:
    client = single_node().connect_standalone()
    assert "does not exist" in str(client.ask(SYNC)[0])
    client.ask(CREATE)
    *_, last_id, entries = client.ask("SET a 1", SYNC, f"XRANGE {FEED} - +")
    assert [event_id for event_id, _ in entries] == [last_id]


@pytest.mark.slow
def test_a_delayed_shard_is_named_by_sync_and_shown_to_operators() -> None:
    shards = with_feed()
    hold(shards, 2, FeedDelivery)
    shards.ask(2, "SET {t}a 1")
    for number in (1, 2):
        assert shards.ask(number, SYNC) == [
            "CLUSTERDOWN the feed is not up to date: the events of shard 2 have not arrived"
        ]
    shards.run(10_000)
    node = shards.leader(2)
    metrics = scraped(node)
    assert 10 < metrics["raftkv_feed_outbox_age_seconds", FEED, "2"] < 15
    size_bytes = int(metrics["raftkv_feed_outbox_bytes", FEED, "2"])
    assert f",home=0,outbox_bytes={size_bytes},outbox_age=1" in shards.ask(2, "INFO feeds")[0].decode()
    notes = assess_group([node_report(node.server.probe)], {}).notes
    assert any(each.startswith(f"events for the feed {FEED} have been waiting") for each in notes)
    assert synced(shards) == ["set {t}a 1"]
    assert "does not exist" in shards.ask(2, "RAFT FEED SYNC other")[0]


def test_check_finds_a_missing_record_and_a_missing_stream() -> None:
    shards = with_feed()
    hold(shards, 2, FeedDelivery)
    shards.ask(2, "SET {t}a 1")
    shards.ask(2, "SET {t}a 2")
    rows = dict(shards.leader(2).rows.rows)
    assert faults_in(rows) == []
    del rows[min(feed_rows(shards, 2, (outbox.RECORDS,)))]
    assert faults_in(rows)[0] == "the record does not continue an outbox"
    rows = dict(shards.leader(1).rows.rows)
    del rows[layout.key_row(0, FEED.encode())]
    assert faults_in(rows) == ["a feed has no stream"]


# -- definitions --------------------------------------------------------------------------------


def test_the_stream_appears_only_once_all_shards_have_the_rule() -> None:
    shards = Shards(nodes_count=1, request_timeout_ms=200)
    hold(shards, 2, CopyRequest)
    (reply,) = shards.ask(1, CREATE)
    assert reply.startswith("UNKNOWN the feed may be incomplete, so repeat RAFT FEED CREATE")
    assert "shard 2" in reply
    assert shards.ask(1, f"EXISTS {FEED}", f"RAFT FEEDINFO {FEED}") == [0, None]
    shards.heal()
    assert [b"OK"] in (shards.ask(2, CREATE) for _ in range(10))
    assert shards.ask(1, f"EXISTS {FEED}") == [1]


@pytest.mark.parametrize("is_racing", [False, True])
def test_create_never_overwrites_a_key_of_another_shard(is_racing: bool) -> None:
    shards = Shards(nodes_count=1)
    shards.move("f", 1, 2)
    client = shards.leader(1).connect()
    if is_racing:
        hold(shards, 2, CopyRequest)
        client.send(CREATE)
        shards.run(50)
    assert shards.ask(2, f"XADD {FEED} 1-1 owner client") == [b"1-1"]
    shards.heal()
    if not is_racing:
        client.send(CREATE)
    assert str(reply_to(shards, client)).startswith("BUSYKEY")
    assert shards.ask(2, f"XLEN {FEED}", f"DEL {FEED}", "RAFT FEED LIST") == [1, 1, []]


def test_drop_deletes_the_stream_and_the_outboxes() -> None:
    shards = with_feed()
    hold(shards, 2, FeedDelivery)
    shards.ask(2, "SET {t}a 1")
    assert shards.ask(2, f"RAFT FEED DROP {FEED}", f"RAFT FEED DROP {FEED}") == [1, 0]
    assert feed_rows(shards, 1) == feed_rows(shards, 2) == []
    assert shards.ask(1, f"EXISTS {FEED}", CREATE) == [0, b"OK"]
    assert synced(shards) == []


def test_a_stream_that_is_dropped_in_transit_is_deleted_by_the_target() -> None:
    shards = with_feed()
    gate = Gate(shards, 1)
    shards.start_move("f", 1, 2)
    gate.let_pass(holds_last=True)
    assert shards.ask(1, f"RAFT FEED DROP {FEED}") == [1]
    shards.assert_clean()
    assert shards.ask(2, f"EXISTS {FEED}") == [0]
    assert feed_rows(shards, 1) == feed_rows(shards, 2) == []


def test_a_source_with_newer_definitions_does_not_release_its_slots() -> None:
    shards = Shards(nodes_count=1)
    hold(shards, 1, Transfer)
    shards.start_move("t", 1, 2)
    old = shards.leader(1).server.shards.stored.shared_version
    assert shards.ask(1, CREATE) == [b"OK"]
    outgoing = shards.table(1).outgoing
    assert outgoing is not None
    repairs.submit(shards, 1, Release(outgoing.move, {}, old))
    assert shards.owns(1, "t")


def test_a_copy_without_definitions_keeps_the_feeds() -> None:
    shards = with_feed()
    stored = shards.leader(1).server.shards.stored.shared_version
    assert stored is not None
    newer = type(stored)(stored.cluster_id, stored.number + 1)
    rows = make_copy(shards.leader(1).server.keyspace, newer, is_first=False).rows
    keyspace = shards.leader(2).server.executor._open_uncommitted()
    apply_copy(keyspace, SharedCopy(newer, rows, {}))
    assert layout.CONFIG_VERSION_ROW in keyspace.rows.puts
    assert keyspace.rows.get(layout.FEEDS_ROW) is not None


@pytest.mark.slow
@pytest.mark.parametrize("restored", [(1,), (1, 2)], ids=str)
def test_a_repair_keeps_the_feeds_although_a_shard_has_no_definitions(restored: tuple[int, ...]) -> None:
    """Shard 1 alone is restored from before the feed existed. Together with shard 2, it has the feed."""
    shards = Shards(nodes_count=1)
    backups = {1: repairs.back_up(shards, 1)}
    assert shards.ask(1, CREATE) == [b"OK"]
    add_old_shard(shards)
    if 2 in restored:
        backups = {number: repairs.back_up(shards, number) for number in restored}
    for number, backup in backups.items():
        repairs.restore(shards, number, backup, keeps_addresses=True)
    repairs.take_steps(shards)
    for number in (1, 2):
        assert [as_map(each)[b"key"] for each in shards.ask(number, "RAFT FEED LIST")[0]] == [FEED.encode()]


@pytest.mark.slow
def test_a_shard_copies_the_definitions_when_it_reaches_cluster_version_3() -> None:
    shards = with_feed(2)
    late = add_old_shard(shards)
    assert shards.ask(3, "RAFT FEED LIST") == [[]]
    for number in shards.numbers:
        assert "the upgrade must be finished first" in shards.ask(number, "RAFT FEED CREATE other")[0]
    late.cluster_versions = dict.fromkeys(late.nodes, THIRD_CLUSTER_VERSION)
    raise_cluster_version(late[1].group, late[1].server.status())
    shards.run_until(lambda: shards.table(3).has_definitions)
    shards.move("t", 2, 3)
    shards.ask(3, "SET {t}a 1")
    assert synced(shards) == ["set {t}a 1"]


@pytest.mark.slow
def test_a_shard_without_definitions_does_not_deny_that_a_feed_exists() -> None:
    shards = with_feed(2)
    add_old_shard(shards)
    (refusal,) = shards.ask(3, SYNC)
    assert "in shard 3, " in refusal
    assert "the upgrade must be finished first" in refusal
    assert shards.ask(3, f"RAFT FEED DROP {FEED}") == [1]
    assert shards.ask(1, "RAFT FEED LIST") == [[]]


def test_any_shard_syncs_a_feed_of_another_database() -> None:
    shards = Shards(nodes_count=1)
    assert "does not exist" in shards.ask(2, SYNC)[0]
    *_, last_id = shards.leader(1).connect_standalone().ask("SELECT 3", CREATE, "SET a 1", SYNC)
    assert isinstance(last_id, bytes)
    assert shards.ask(2, SYNC) == [last_id]


@pytest.mark.slow
def test_a_change_without_shard_1_names_what_it_cannot_change() -> None:
    shards = Shards(nodes_count=1, leader_wait_ms=300)
    shards.leader(1).shard_links.is_cut = True
    shards.run(5000)
    for request, subject in (
        (CREATE, "feeds"),
        (f"RAFT FEED DROP {FEED}", "feeds"),
        ("FT.CREATE i SCHEMA t TAG", "search indexes"),
    ):
        assert shards.ask(2, request)[0].startswith(f"CLUSTERDOWN cannot change {subject} without shard 1")
    assert "shard 1 is unavailable" in shards.ask(2, SYNC)[0]


def test_init_keeps_a_feed_with_its_positions_and_groups() -> None:
    shards = Shards(nodes_count=1, is_initialized=False)
    client = shards.leader(1).connect_standalone()
    client.ask(CREATE, f"XGROUP CREATE {FEED} workers $", "SET {t}a 1", "SET {t}a 2")
    client.ask(f"XREADGROUP GROUP workers w COUNT 1 STREAMS {FEED} >")
    shards.init()
    shards.move("t", 1, 2)
    shards.ask(2, "SET {t}a 3")
    shards.move("f", 1, 2)
    assert synced(shards, 2) == ["set {t}a 1", "set {t}a 2", "set {t}a 3"]
    (((_, entries),),) = shards.ask(2, f"XREADGROUP GROUP workers w STREAMS {FEED} >")
    assert shown(entries) == ["set {t}a 2", "set {t}a 3"]


def test_init_with_a_feed_waits_for_cluster_version_3() -> None:
    old = THIRD_CLUSTER_VERSION - 1
    shards = Shards(1, nodes_count=1, is_initialized=False, cluster_version=old, cluster_version_max=old)
    assert shards.ask(1, CREATE) == [b"OK"]
    assert "the upgrade must be finished first" in shards.ask(1, "RAFT SHARD INIT")[0]


def test_a_forwarded_create_checks_the_users() -> None:
    shards = Shards(nodes_count=1)
    assert shards.ask(2, "ACL SETUSER spy on nopass +xread ~{f}*") == [b"OK"]
    assert "could read the feed" in shards.ask(2, CREATE)[0]
    assert shards.ask(2, "RAFT FEED LIST") == [[]]


# -- removal and repair -------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("is_down", [False, True])
def test_a_removal_waits_for_the_outbox_unless_the_shard_is_down(is_down: bool) -> None:
    shards = with_feed()
    hold(shards, 2, FeedDelivery)
    shards.ask(2, "SET {t}a 1")
    shards.move("t", 2, 1)
    assert shards.ask(1, "SET {t}a 2", "RAFT SHARD REMOVE 2") == [b"OK", b"OK"]
    shards.run(2500)
    assert shards.table(1).shard_list.removed == ()
    if is_down:
        shards[2][1].is_stopped = True
    else:
        shards.heal()
    shards.run_until(lambda: shards.table(1).shard_list.removed)
    assert isinstance(shards.ask(1, SYNC)[0], bytes)
    assert events(shards) == [LOST if is_down else "set {t}a 1", "set {t}a 2"]


@pytest.mark.slow
@pytest.mark.parametrize("path", [(2, 3, 1), (2, 3, 2), (2, 3, 4, 1)], ids=str)
def test_the_reset_for_a_removed_shard_follows_the_events_that_it_waited_for(path: tuple[int, ...]) -> None:
    """The slot moves along `path`. An event after the last `reset` would bring back the deleted key."""
    shards = with_feed(max(path))
    lost = path[1:-1]
    for number in path[:-1]:
        hold(shards, number, FeedDelivery)
    shards.ask(2, "SET {t}a 1")
    for source, target in pairwise(path):
        shards.move("t", source, target)
        if target == 3:
            assert shards.ask(3, "DEL {t}a") == [1]
    for number in lost:
        assert shards.ask(1, f"RAFT SHARD REMOVE {number}") == [b"OK"]
    for number in lost:
        shards[number][1].is_stopped = True
    shards.run_until(lambda: len(shards.table(1).shard_list.removed) == len(lost))
    assert events(shards) == []
    hold(shards, 2)
    shards.run_until(lambda: isinstance(shards.ask(1, SYNC)[0], bytes))
    assert events(shards) == ["set {t}a 1", *[LOST] * len(lost)]


@pytest.mark.slow
@pytest.mark.parametrize("is_open", [False, True])
def test_a_removal_waits_only_for_feeds_that_have_a_stream(is_open: bool) -> None:
    shards = Shards(nodes_count=1, request_timeout_ms=200)
    shards.move("t", 1, 2)
    hold(shards, 2, CopyRequest)
    assert shards.ask(1, CREATE)[0].startswith("UNKNOWN")
    hold(shards, 2)
    shards.run_until(lambda: shards.ask(2, "RAFT FEED LIST") != [[]])
    if is_open:  # but shard 2 does not learn that
        hold(shards, 2, CopyRequest)
        assert shards.ask(1, CREATE)[0].startswith("UNKNOWN")
        assert shards.ask(1, f"EXISTS {FEED}") == [1]
    shards.ask(2, "SET {t}a 1")
    shards.move("t", 2, 1)
    assert shards.ask(1, "RAFT SHARD REMOVE 2") == [b"OK"]
    if is_open:
        shards.run(2500)
        assert shards.table(1).shard_list.removed == ()
        hold(shards, 2)
    shards.run_until(lambda: shards.table(1).shard_list.removed)
    assert events(shards) == (["set {t}a 1"] if is_open else [])


@pytest.mark.slow
def test_after_a_restore_a_reset_follows_every_late_event() -> None:
    shards = with_feed(3)
    hold(shards, 2, FeedDelivery)
    shards.ask(2, "SET {t}a 1")
    backup = repairs.back_up(shards, 3)
    shards.move("t", 2, 3)
    repairs.restore(shards, 3, backup)
    repairs.take_steps(shards)
    assert repairs.owners(shards) == [3]
    shards.ask(3, "SET {t}b 2")
    found = synced(shards)
    assert found[-2:] == ["set {t}a 1", "reset restored"]
    assert "set {t}b 2" in found


@pytest.mark.slow
@pytest.mark.parametrize("backup_time", ["with the feed", "before the feed", "never"])
def test_a_restored_home_skips_its_numbers_and_continues(backup_time: str) -> None:
    shards = Shards(nodes_count=1)
    shards.move("t", 1, 2)
    backup = repairs.back_up(shards, 1) if backup_time == "before the feed" else None
    assert shards.ask(1, CREATE) == [b"OK"]
    if backup_time == "with the feed":
        backup = repairs.back_up(shards, 1)
    shards.ask(2, "SET {t}a 1")
    (position,) = shards.ask(1, SYNC)
    shards.run(200)
    repairs.restore(shards, 1, backup, keeps_addresses=True)
    repairs.take_steps(shards)
    shards.ask(2, "SET {t}a 2")
    found = synced(shards)
    assert (found[0], found[-1]) == ("reset restored", "set {t}a 2")
    first_id = shards.ask(1, f"XRANGE {FEED} - +")[0][0][0]
    assert int(first_id.split(b"-")[1]) > int(position.split(b"-")[1]) + 1


# -- RAFT WATCH ---------------------------------------------------------------------------------


def watch(position: bytes = b"", prefix: bytes = b"{f}/") -> list[bytes]:
    return [b"RAFT", b"WATCH", FEED.encode(), prefix, position]


def test_a_watcher_follows_its_slot_without_listing_again() -> None:
    shards = with_feed()
    ((position, *_),) = shards.ask(1, watch())
    waiting = shards.leader(1).connect()
    assert waiting.ask(watch(position)) == []
    shards.move("f", 1, 2)
    shards.run(20)
    assert texts(waiting.replies())[0].startswith("MOVED")
    shards.ask(2, "SET {f}/a 1")
    assert shards.ask(2, watch(position))[0][1:] == [0, 1, [[b"{f}/a", b"string", b"1"]]]


@pytest.mark.parametrize("prefix", [b"", b"plain/", b"{t}/", b"{f"])
@pytest.mark.sampled
def test_a_prefix_without_the_hash_tag_of_the_feed_is_refused(prefix: bytes) -> None:
    (reply,) = with_feed().ask(1, watch(prefix=prefix))
    assert reply.startswith("CROSSSLOT")
    assert "same hash tag as the feed" in reply


def test_a_watcher_from_before_init_gets_no_keys_of_a_single_shard() -> None:
    shards = Shards(nodes_count=1, is_initialized=False)
    shards.ask(1, CREATE)
    ((position, *_),) = shards.ask(1, watch(prefix=b""))
    waiting = shards.leader(1).connect()
    assert waiting.ask([*watch(position, b""), b"WAIT", b"60000"]) == []
    shards.init()
    shards.move("t", 1, 2)
    shards.ask(2, "SET {t}a 1")
    assert str(reply_to(shards, waiting)).startswith("CROSSSLOT")
