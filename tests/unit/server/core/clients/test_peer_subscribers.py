"""PUBLISH and PUBSUB in scripts, which count the subscribers that other nodes have reported."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest

from tests.support.driven.cluster import Node, three_nodes


def in_script(node: Node, request: str, command: str = "EVAL") -> Any:
    return node.connect_standalone().ask(f"{command} return(redis.call(unpack(ARGV))) 0 {request}")[0]


def test_scripts_count_the_subscribers_of_all_nodes_only_on_the_standalone_port() -> None:
    cluster = three_nodes()
    for node_id in 1, 2, 2, 3:
        cluster[node_id].connect().ask("SUBSCRIBE news", f"PSUBSCRIBE n?w* *{node_id}", "SSUBSCRIBE s")
    queries = {
        "PUBSUB NUMSUB news none": [b"news", 4, b"none", 0],
        "PUBSUB SHARDNUMSUB s": [b"s", 4],
        "PUBSUB NUMPAT": 4,
        "PUBSUB CHANNELS n*": [b"news"],
        "PUBSUB SHARDCHANNELS": [b"s"],
    }
    everything = {**queries, "PUBLISH news m": 8, "PUBLISH to2 m": 2, "PUBLISH no m": 0, "SPUBLISH s m": 4}
    for node in cluster[1], cluster[2]:
        assert {request: in_script(node, request) for request in everything} == everything
        assert {request: in_script(node, request, "EVAL_RO") for request in queries} == queries
    script = "EVAL return{redis.call('publish','news','m'),redis.call('pubsub','numsub','news')} 0"
    assert cluster[1].ask(script) == [[2, [b"news", 1]]]


@pytest.mark.slow
def test_counts_recover_from_lost_reports_and_receipts() -> None:
    cluster = three_nodes()
    random = Random(0)
    clients = [cluster[node_id].connect() for node_id in (2, 2, 3)]
    names = [f"c{number}" for number in range(150)]
    query = " ".join(["PUBSUB NUMSUB", *names])
    for _ in range(8):
        for _ in range(6):
            verb = random.choice(["SUBSCRIBE", "UNSUBSCRIBE"])
            random.choice(clients).send(" ".join([verb, *random.sample(names, 100)]))
            cluster.iterate()
            cluster.published = [frame for frame in cluster.published if random.random() < 0.8]
            cluster.deliver()
        for node in cluster.nodes.values():
            node.server.on_second()
        cluster.settle()
        assert [in_script(cluster[1], query)] == cluster[1].connect_standalone().ask(query)


def test_a_restarted_node_receives_the_counts_and_its_old_subscribers_are_dropped() -> None:
    cluster = three_nodes()
    for node_id in 2, 3:
        cluster[node_id].connect().ask(f"SUBSCRIBE c{node_id}")
    cluster.restart(3)
    cluster.run_seconds(4)
    for node in cluster.nodes.values():
        assert in_script(node, "PUBSUB CHANNELS", "EVAL_RO") == [b"c2"]


def test_nothing_is_reported_without_subscribers() -> None:
    cluster = three_nodes()
    cluster[2].connect().ask("SUBSCRIBE c")
    cluster[2].ask("CLIENT KILL TYPE pubsub")
    assert in_script(cluster[1], "PUBLISH c m") == 0
    cluster[2].server.on_second()
    assert cluster.published == []


def test_changes_do_not_pile_up_for_a_stopped_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.server.core.clients.peer_subscribers._SURPLUS_CHANGES_MAX", 10)
    cluster = three_nodes()
    client = cluster[2].connect()
    cluster[3].is_stopped = True
    client.ask("SUBSCRIBE kept")
    sent = cluster[2].server.pubsub.peers._sent[3]
    seq = sent.seq
    for number in range(30):
        client.ask(f"SUBSCRIBE {number}", f"UNSUBSCRIBE {number}")
        assert len(sent.unreported or ()) <= 11
    assert sent.seq == seq
    cluster[3].is_stopped = False
    cluster.run_seconds(1)
    assert list(cluster[3].server.pubsub.peers.reported.topics[0]) == [b"kept"]


def test_a_long_pattern_of_a_peer_is_matched_only_by_its_prefix() -> None:
    """Compiling a hundred patterns of 4 KB would occupy each peer for many seconds."""
    cluster = three_nodes()
    cluster[2].connect().ask("PSUBSCRIBE a" + "?" * 129)
    assert [in_script(cluster[1], f"PUBLISH {channel} m") for channel in ("ab", "b")] == [1, 0]


def test_reported_subscriptions_beyond_the_memory_limit_are_not_counted() -> None:
    cluster = three_nodes(subscribed_bytes_max=1100)
    cluster[2].connect().ask("SUBSCRIBE a b")
    cluster[3].connect().ask("SUBSCRIBE c")
    assert in_script(cluster[1], "PUBSUB NUMSUB a b c") == [b"a", 1, b"b", 1, b"c", 0]


def test_numpat_transfers_no_patterns_that_were_reported() -> None:
    cluster = three_nodes()
    for node_id in 1, 2, 3:
        cluster[node_id].connect().ask(f"PSUBSCRIBE news* news{node_id}* gone*", "PUNSUBSCRIBE gone*")
    client = cluster[1].connect_standalone()
    client.send("PUBSUB NUMPAT")
    frames = []
    for _ in range(4):
        cluster.iterate()
        frames += cluster.published
        cluster.deliver()
    assert client.ask() == [4]
    assert len(frames) == 4
    assert "news" not in repr(frames)


def test_numpat_is_exact_although_reports_were_lost() -> None:
    cluster = three_nodes()
    cluster[1].connect().ask("PSUBSCRIBE a* b*")
    cluster[2].connect().ask("PSUBSCRIBE b* c*")
    subscriber = cluster[3].connect()
    subscriber.ask("PSUBSCRIBE d* e*")
    subscriber.send("PUNSUBSCRIBE d* e*", "PSUBSCRIBE c* f*")
    cluster.iterate()
    cluster.published = []
    assert in_script(cluster[1], "PUBSUB NUMPAT") == 5, "the reports are stale"
    assert cluster[1].connect_standalone().ask("PUBSUB NUMPAT") == [4]


def test_numpat_counts_a_pattern_that_has_just_moved_to_another_node() -> None:
    cluster = three_nodes()
    old = cluster[2].connect()
    new = cluster[3].connect()
    client = cluster[1].connect_standalone()
    old.ask("PSUBSCRIBE a*")
    new.send("PSUBSCRIBE a*")
    old.send("PSUBSCRIBE b*", "PUNSUBSCRIBE a*")
    cluster.iterate()
    cluster.iterate()  # the reports are still in the network
    assert client.ask("PUBSUB NUMPAT") == [2]
