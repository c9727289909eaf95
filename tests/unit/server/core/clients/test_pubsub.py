"""Pub/sub on driven nodes."""

from __future__ import annotations

import gc
import weakref
from random import Random

import msgspec
import pytest

from raftkv.raft.types import ProtocolError
from raftkv.server.core.session.subscriptions import Subscriptions, Topic, TopicKind
from tests.support.driven.cluster import Client, Cluster, Node, cut_entries, single_node, three_nodes
from tests.support.wire import Request, error_prefix


def subscriber(node: Node, *requests: str) -> Client:
    client = node.connect_standalone()
    client.send(*requests or ["SUBSCRIBE c"])
    client.take()
    return client


def without_leader() -> Cluster:
    """Return a cluster that lost its leader. A cluster that never had one would not have the ACL users."""
    cluster = three_nodes()
    for node_id in cluster.nodes:
        cluster.isolate(node_id)
    cluster.run_until(lambda: cluster.leader is None)
    cluster.heal()
    return cluster


def texts(client: Client) -> list[bytes]:
    return [message[-1] for message in client.replies()]


def test_messages_of_each_publisher_reach_all_nodes_in_order_without_a_leader() -> None:
    cluster = without_leader()
    clients = [subscriber(node) for node in cluster.nodes.values()]
    first, second = cluster[1].connect_standalone(), cluster[2].connect()
    first.send(*(f"PUBLISH c a{number}" for number in range(600)))
    second.send(*(f"PUBLISH c b{number}" for number in range(600)))
    cluster.settle()
    assert cluster.leader is None
    assert (first.replies(), second.replies()) == ([3] * 600, [1] * 600)
    for client in clients:
        expected = [b"%c%d" % (letter, number) for letter in b"ab" for number in range(600)]
        assert sorted(texts(client), key=lambda text: text[0]) == expected


def test_pipeline_takes_one_frame_per_peer_and_one_write() -> None:
    cluster = without_leader()
    client = cluster[1].connect_standalone()
    client.send(*["PUBLISH c m"] * 200)
    cluster.iterate()
    assert len(cluster.published) == 2
    cluster.settle()
    assert (client.replies(), client.socket.writes_count) == ([0] * 200, 1)


def test_cut_link_loses_messages_and_counts_them() -> None:
    cluster = without_leader()
    near, far, client = subscriber(cluster[2]), subscriber(cluster[3]), cluster[1].connect_standalone()
    cluster.isolate(3)
    for text in "ab":
        client.send(f"PUBLISH c {text}")
        cluster.settle()
        cluster.heal()
    assert (client.replies(), texts(near), texts(far)) == ([1, 2], [b"a", b"b"], [b"b"])
    assert b"pubsub_dropped_messages:1\r" in cluster[1].ask("INFO stats")[0]


def test_unresponsive_peer_delays_one_reply_and_counts_again_when_it_is_back() -> None:
    cluster = three_nodes()
    subscriber(cluster[3])
    client = cluster[1].connect_standalone()
    for is_stopped, wait_ms, replies in (True, 0, []), (True, 250, [0, 0]), (True, 0, [0]), (False, 250, [1]):
        cluster[3].is_stopped = is_stopped
        cluster.run(wait_ms)
        client.send("PUBLISH c m")
        cluster.settle()
        assert client.replies() == replies


@pytest.mark.slow
@pytest.mark.parametrize("node_id", [1, 2])
def test_pushes_come_between_the_replies_of_a_mixed_pipeline(node_id: int) -> None:
    cluster, random = three_nodes(), Random(node_id)
    client = subscriber(cluster[node_id], "HELLO 3", "SUBSCRIBE c")
    choices = {
        "SET k v": b"OK",
        "GET k": b"v",
        "PUBLISH c m": 1,
        "PUBLISH d m": 0,
        "NO": "ERR",
        "PING": b"PONG",
    }
    requests = ["SET k v", *random.choices(list(choices), k=599)]
    for first in range(0, 600, 3):
        client.send(*requests[first : first + 3])
        for step in random.choices((cluster.iterate, cluster.deliver, cluster.sync), k=20):
            step()
    cluster.run_until(lambda: client.owes_nothing)
    received = client.replies()
    replies = [error_prefix(each) or each for each in received if not isinstance(each, list)]
    assert replies == [choices[request] for request in requests]
    assert len(received) - len(replies) == requests.count("PUBLISH c m")


def test_publish_waits_for_earlier_writes() -> None:
    cluster = three_nodes()
    client = subscriber(cluster[1])
    cluster.is_held = True
    cluster[1].connect_standalone().send("PUBLISH c a", "SET k v", "PUBLISH c b")
    cluster.settle()
    assert texts(client) == [b"a"]


@pytest.mark.parametrize("prefix", ["", "S"])
@pytest.mark.parametrize(("node_id", "is_standalone"), [(1, False), (1, True), (2, True)])
def test_messages_between_writes_share_their_commit(node_id: int, is_standalone: bool, prefix: str) -> None:
    """With 40 ms between the nodes, 20 pairs of SET and PUBLISH took 1.6 s."""
    cluster = three_nodes()
    clients = [subscriber(node, f"{prefix}SUBSCRIBE c") for node in cluster.nodes.values()]
    sender = cluster[node_id].connect_standalone() if is_standalone else cluster[node_id].connect()
    before = cluster[1].core.last_applied
    cluster.is_held = True
    sender.send(*(each for n in range(20) for each in (f"SET k {n}", f"{prefix}PUBLISH c {n}")))
    cluster.settle()
    assert [each.replies() for each in (sender, *clients)] == [[]] * 4
    cluster.is_held = False
    cluster.settle()
    assert sender.replies() == [b"OK", 3 if is_standalone else 1] * 20
    assert list(map(texts, clients)) == [[b"%d" % n for n in range(20)]] * 3
    assert cluster[1].core.last_applied - before == 1


@pytest.mark.sampled
@pytest.mark.parametrize("is_cut", [False, True])
@pytest.mark.parametrize("node_id", [1, 2])
def test_messages_keep_their_order_with_those_of_scripts_and_transactions(
    monkeypatch: pytest.MonkeyPatch, node_id: int, is_cut: bool
) -> None:
    if is_cut:
        cut_entries(monkeypatch, 1000)
    cluster = three_nodes()
    clients = [subscriber(node) for node in cluster.nodes.values()]
    script = "EVAL redis.call('PUBLISH','c',ARGV[1]) 1 k {}"
    ways: list[tuple[list[str], list[object]]] = [
        (["PUBLISH c {}"], [3]),
        (["SET k v", "PUBLISH c {}", "PUBLISH nobody m", "GET k"], [b"OK", 3, 0, b"v"]),
        ([script], [None]),
        (["MULTI", script, "EXEC"], [b"OK", b"QUEUED", [None]]),
        (["MULTI", "SET k v", "PUBLISH c {}", "EXEC"], [b"OK", b"QUEUED", b"QUEUED", [b"OK", 3]]),
    ]
    drawn = Random(1).choices(ways, k=100)
    sender = cluster[node_id].connect_standalone()
    sender.send(*(each.format(n) for n, (requests, _) in enumerate(drawn) for each in requests))
    cluster.run(100)
    assert sender.replies() == [each for _, replies in drawn for each in replies]
    assert list(map(texts, clients)) == [[b"%d" % n for n in range(100)]] * 3


@pytest.mark.parametrize("node_id", [1, 2])
def test_message_keeps_its_place_among_keyspace_events(node_id: int) -> None:
    node = three_nodes(notify_keyspace_events="EA")[node_id]
    client = subscriber(node, "PSUBSCRIBE *")
    node.connect_standalone().ask("SET a 1", "PUBLISH c b", "SET c 1", "PUBLISH c d")
    assert texts(client) == [b"a", b"b", b"c", b"d"]


def test_queued_message_is_sent_once_through_a_failover() -> None:
    cluster = three_nodes()
    client = subscriber(cluster[3])
    sender = cluster[2].connect_standalone()
    cluster.isolate(1)
    assert sender.ask("INCR k", "PUBLISH c m", "INCR k") == []
    cluster.run(3000)
    assert (sender.replies(), texts(client)) == ([1, 1, 2], [b"m"])


@pytest.mark.slow
def test_message_of_unknown_outcome_does_not_follow_a_later_one() -> None:
    cluster = three_nodes(request_timeout_ms=1000)
    client = subscriber(cluster[1])
    sender = cluster[1].connect()
    cluster.is_held = True
    sender.send("INCR k", "PUBLISH c first")
    cluster.run(1500)
    assert list(map(error_prefix, sender.replies())) == ["UNKNOWN"] * 2
    assert sender.ask("PUBLISH c second") == [1]
    cluster.is_held = False
    cluster.run(3000)
    assert cluster[1].connect_standalone().ask("GET k") == [b"1"]
    assert texts(client) == [b"second"]


def test_messages_between_the_committed_writes_of_a_killed_client_are_sent() -> None:
    cluster = three_nodes()
    client = subscriber(cluster[1])
    sender = cluster[1].connect_standalone()
    (client_id,) = sender.ask("CLIENT ID")
    cluster.is_held = True
    sender.ask("INCR k", "PUBLISH c m", "INCR k")
    assert cluster[1].ask(f"CLIENT KILL ID {client_id}") == [1]
    cluster.is_held = False
    cluster.settle()
    assert (cluster[1].ask("GET k"), texts(client)) == ([b"2"], [b"m"])


def test_pushes_are_not_muted_and_do_not_follow_an_unsubscription() -> None:
    node = single_node()
    client, pubsub = node.connect(), node.server.pubsub
    client.send("CLIENT REPLY OFF", "SUBSCRIBE c")
    assert pubsub.count_receivers(b"c", is_shard=False) == 1
    pubsub.publish(b"c", b"m", is_shard=False)
    client.send("UNSUBSCRIBE", "PING")
    node.cluster.settle()
    assert [reply[0] for reply in client.replies()] == [b"subscribe", b"message", b"unsubscribe"]


def test_many_deliveries_take_many_iterations_and_skip_later_subscribers() -> None:
    node = single_node()
    clients, publisher = [subscriber(node) for _ in range(200)], node.connect()
    publisher.send(*["PUBLISH c m"] * 300)
    done_count, late = len(publisher.replies()), subscriber(node)
    assert done_count < 300
    node.clock.step_ns = 100_000
    node.cluster.iterate()
    node.clock.step_ns = 0
    assert clients[0].socket.writes_count > clients[-1].socket.writes_count
    node.cluster.run(20)
    assert [len(texts(each)) for each in (clients[0], clients[-1], late)] == [300, 300, 300 - done_count]


@pytest.mark.parametrize(("size_mb", "seconds", "is_closed"), [(33, 0, True), (9, 50, False), (9, 61, True)])
def test_slow_subscriber_is_closed(size_mb: int, seconds: int, is_closed: bool) -> None:
    node = single_node()
    client = subscriber(node)
    client.socket.is_stuck = True
    for _ in range(size_mb):
        node.ask([b"PUBLISH", b"c", bytes(1 << 20)])
    node.clock.advance(1000 * seconds)
    node.tick()
    assert client.is_closed == is_closed


def test_subscribers_have_their_own_type_and_no_idle_timeout() -> None:
    node = single_node(idle_timeout_s=1)
    client, other = subscriber(node, "SUBSCRIBE a b", "PSUBSCRIBE p"), node.connect()
    node.cluster.run(3100)
    assert (client.is_closed, other.is_closed) == (False, True)
    listed, killed = node.ask("CLIENT LIST TYPE pubsub", "CLIENT KILL TYPE pubsub")
    assert b" flags=P db=0 sub=2 psub=1 ssub=0 " in listed
    assert (listed.count(b"\n"), killed, client.is_closed) == (1, 1, True)


def test_closed_connection_leaves_nothing_behind() -> None:
    node = without_leader()[1]
    client = subscriber(node, "HELLO 3", "SUBSCRIBE c", "PSUBSCRIBE c*", "SSUBSCRIBE c", "PUBLISH c m")
    connection = weakref.ref(client.connection)
    gc.disable()
    try:
        client.socket.abort()
        node.cluster.settle()
        del client
        assert connection() is None
    finally:
        gc.enable()
    unused = Subscriptions(128 << 20)
    unused.listen(node.server.pubsub.peers.on_change)
    assert vars(node.server.pubsub.subscriptions) == vars(unused) | {"seq": 3}


@pytest.mark.slow
def test_requests_beyond_the_limits_are_rejected() -> None:
    node, names = single_node(), [b"%d" % number for number in range(16385)]
    replies = node.ask(
        [b"SUBSCRIBE", b"c", bytes(4097)],
        [b"PUBSUB", b"NUMSUB", *names],
        [b"PSUBSCRIBE", *(b"*" + name for name in names[:2000])],
        [b"PUBLISH", b"c", bytes(16 << 20)],
        [b"PUBSUB", b"CHANNELS", bytes(4097)],
        "SSUBSCRIBE a b",
    )
    assert list(map(error_prefix, replies)) == ["ERR"] * 5 + ["CROSSSLOT"]
    subscriber(node, f"PSUBSCRIBE *{'a' * 100} *")
    assert node.ask([b"PUBLISH", b"a" * (1 << 20), b"m"]) == [1]
    assert node.server.pubsub.dropped_count == 1


@pytest.mark.parametrize("frame", [None, [3], [1, 0, [[0, 0, [b"c"]]]], [1, 0, [[9, 0, []]]]])
def test_invalid_frame_is_a_protocol_error(frame: object) -> None:
    with pytest.raises(ProtocolError):
        Cluster(1)[1].server.pubsub.on_frame(2, msgspec.msgpack.encode(frame))


def test_subscribers_share_the_memory_of_a_long_message() -> None:
    node, written = single_node(), list[bytes | None]()
    for _ in range(2):
        node.connect_standalone().ask("SUBSCRIBE c")
    for push_buffer in node.clients.context.pubsub.push_buffers.values():
        push_buffer.write = written.append
    node.ask("PUBLISH c short", "PUBLISH c " + "x" * 20_000)
    first, second = [data for data in written if data and len(data) > 20_000]
    assert first is second


@pytest.mark.parametrize("is_transaction", [False, True])
def test_messages_of_a_script_are_published_in_slices_and_in_order(is_transaction: bool) -> None:
    node = single_node()
    node.cluster.run(100)
    listener, client = subscriber(node), node.connect_standalone()
    subscriptions, counts = node.server.pubsub.subscriptions, [0]
    find = subscriptions.find

    def slow_find(kind: TopicKind, channel: bytes) -> tuple[list[Topic], bool]:
        node.clock.ns += 1_000_000
        counts[-1] += 1
        node.loop.call_soon(lambda: counts.append(0))
        return find(kind, channel)

    subscriptions.find = slow_find  # type: ignore[method-assign]  # as with many patterns
    node.server.scripts.count_receivers = lambda *_, **__: 0
    requests: list[Request] = [
        [b"EVAL", b"for i = 0, 99 do redis.call('publish', 'c', i) end", b"0"],
        "PUBLISH c 100",
    ]
    client.send(*["MULTI", *requests, "EXEC"] if is_transaction else requests)
    node.cluster.run(50)
    assert texts(listener) == [b"%d" % number for number in range(101)]
    assert max(counts) < 20


def test_messages_that_wait_for_the_reply_of_exec_are_limited() -> None:
    node = single_node()
    client, pubsub = node.connect_standalone(), node.server.pubsub
    push_buffer = pubsub.push_buffers[max(pubsub.push_buffers)]
    with pubsub.holding(push_buffer.session.client_id):
        client.send(*(f"PSUBSCRIBE [c{number}]" for number in range(40)))
        pubsub.publish(b"c", bytes(1 << 20), is_shard=False)
        node.cluster.settle()
        assert (len(push_buffer.pushes), pubsub.dropped_count) == (31, 9)


def test_a_publisher_of_long_messages_waits_for_its_replies() -> None:
    """Otherwise one pipeline would fill the queues, which then drop messages."""
    cluster = three_nodes()
    listener, publisher = subscriber(cluster[2]), cluster[1].connect_standalone()
    cluster.is_held = True
    publisher.send(*[[b"PUBLISH", b"c", bytes(400_000)]] * 8)
    cluster.settle()
    assert publisher.connection.replies.pending == 3
    cluster.heal()
    cluster.run(200)
    assert publisher.replies() == [1] * 8
    assert len(texts(listener)) == 8


@pytest.mark.slow
def test_busy_publisher_does_not_starve_another() -> None:
    node = single_node()
    listener, busy, other = subscriber(node), node.connect(), node.connect()
    subscriber(node, *(f"PSUBSCRIBE [c{number}]" for number in range(100)))
    busy.send(*["PUBLISH c busy"] * 1200)
    other.send("PUBLISH c other")
    node.cluster.run(100)
    assert texts(listener).index(b"other") < 700
