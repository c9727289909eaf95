"""Shard metrics and the cluster overview during slot migrations and failures."""

import pytest
from msgspec.structs import replace

from raftkv.engine.storage.space import DiskUsage
from raftkv.server.core.keyspace.slots import slot_of
from raftkv.server.monitoring.metrics import render_metrics
from raftkv.server.sharding.commands.shard import cluster_view
from raftkv.server.sharding.state.table import SharedVersion
from raftkv.server.sharding.state.views import ClusterView
from tests.support.driven.cluster import Node, three_nodes
from tests.support.driven.metrics import scraped
from tests.support.driven.repairs import back_up, filled, restore, take_steps
from tests.support.driven.shards import Gate, Shards, overview_in

SLOT = slot_of(b"t")


def view_of(node: Node) -> ClusterView:
    return cluster_view(node.server.shards, node.server, is_tls=False)


def test_each_series_has_the_label_once_a_cluster_is_a_shard() -> None:
    cluster = three_nodes()
    node = cluster[1]
    assert b'shard="' not in render_metrics(node.server.probe)
    assert b"raft_shard" not in node.ask("INFO raft")[0]
    node.ask("RAFT SHARD INIT")
    cluster.run(100)
    lines = render_metrics(node.server.probe).splitlines()
    assert [line for line in lines if not line.startswith(b"#") and b'shard="1"' not in line] == []
    assert b"raft_shard:1\r\n" in node.ask("INFO raft")[0]


@pytest.mark.slow
def test_metrics_follow_migrations() -> None:
    shards = Shards()
    leader = shards[1][1]
    follower = shards[1][2]
    shards.ask(1, "MSET {t}a 1 {t}b 2 {t}c 3")
    gate = Gate(shards, 1)
    shards.start_move("t", 1, 2)
    assert shards.ask(1, "RAFT SHARD CANCEL") == [b"OK"]
    shards.start_move("t", 1, 2)
    shards.run(100)
    assert scraped(leader)["raftkv_shard_migrating_slots", "1"] == 1
    assert scraped(leader)["raftkv_shard_release_age_seconds", "1"] == 0

    gate.let_pass(holds_last=True)
    shards.run_until(lambda: scraped(follower)["raftkv_shard_slots", "1"] == 16383)
    before = scraped(follower)["raftkv_shard_release_age_seconds", "1"]
    shards.run(1000)
    assert round(scraped(follower)["raftkv_shard_release_age_seconds", "1"] - before, 3) == 1
    view = view_of(leader)
    assert overview_in(shards, view, {1: view}).migrations == [
        f"shard 1 has released slots {SLOT} to shard 2: 3 rows sent"
    ]

    gate.let_pass()
    assert shards.end_move(1) == ""
    shards.run(300)
    page = scraped(follower)
    assert [page["raftkv_shard_migrations_total", outcome, "1"] for outcome in ("moved", "cancelled")] == [
        1,
        1,
    ]
    assert (page["raftkv_shard_release_age_seconds", "1"], page["raftkv_shard_migrating_slots", "1"]) == (
        0,
        0,
    )
    assert scraped(leader)["raftkv_shard_migrated_rows_total", "1"] >= 3
    assert scraped(shards[2][3])["raftkv_shard_slots", "2"] == 1


@pytest.mark.slow
def test_a_shard_is_degraded_without_a_voter_and_down_without_quorum() -> None:
    shards = Shards()
    watcher = shards[1][2]
    shards.run(1500)
    assert (
        overview_in(shards, view_of(watcher), {}).summary
        == "Healthy: 2/2 shards up, can tolerate 1 node failure"
    )
    assert scraped(watcher)["raftkv_shard_reachable", "2", "1"] == 1

    shards[2].isolate(3)
    shards.run(3000)
    overview = overview_in(shards, view_of(watcher), {2: view_of(shards.leader(2))})
    assert (overview.is_serving, overview.shards[1].health) == (True, "degraded")
    assert "in shard 2, node 3 is disconnected from the leader" in overview.problems
    assert [each.failure_tolerance for each in overview.shards] == [1, 0]
    assert overview.failure_tolerance == 0

    shards[2].isolate(2)
    shards.run(5000)
    for node in (watcher, shards[2][1]):
        overview = overview_in(shards, view_of(node), {})
        assert overview.summary == "Unavailable in shard 2: 1/2 shards up"
        assert (overview.is_serving, overview.shards[1].leader) == (False, None)
    assert scraped(watcher)["raftkv_shard_reachable", "2", "1"] == 0


def test_full_disks_of_another_shard_are_a_failure() -> None:
    shards = Shards(nodes_count=1)
    shards.leader(2).disk_usage = DiskUsage(free_bytes=200 << 20, disk_bytes=200 << 30)
    shards.run(1500)
    overview = overview_in(shards, view_of(shards.leader(1)), {})
    assert overview.summary == "Read-only in shard 2: 2/2 shards up"
    assert (overview.health, overview.is_serving, overview.serves_reads) == ("failed", False, True)


def test_old_users_and_an_unregistered_shard_are_problems() -> None:
    shards = Shards(nodes_count=1)
    shards.run(1500)
    view = view_of(shards.leader(2))
    first, second = view.shards
    assert first.shared is not None
    newer = replace(first, shared=SharedVersion(first.shared.cluster_id, first.shared.number + 1))
    current = replace(second, shared=first.shared)
    assert overview_in(shards, replace(view, shards=[first, current]), {}).problems == []
    overview = overview_in(shards, replace(view, shards=[newer, current]), {})
    assert (overview.is_serving, overview.problems) == (True, ["shard 2 has stale users and settings"])
    overview = overview_in(shards, replace(view, shards=[second]), {})
    assert (overview.is_serving, overview.problems) == (
        False,
        ["16384 slots are not assigned to any known shard"],
    )


def test_a_restored_shard_reports_that_it_needs_a_repair() -> None:
    shards = filled()
    restore(shards, 2, back_up(shards, 2))
    page = scraped(shards.leader(2))
    assert page["raftkv_shard_needs_repair", "2"] == 1
    assert ("raftkv_shard_shared_version", "2") not in page
    problems = overview_in(shards, view_of(shards.leader(1)), {}).problems
    assert problems[0].startswith("shard 2 is down: it was restored or recovered; run `raftkv shard repair`")
    take_steps(shards)
    assert scraped(shards.leader(2))["raftkv_shard_needs_repair", "2"] == 0
