"""A node that was deposed or frozen does not replay the writes that its clients have retried elsewhere."""

from __future__ import annotations

import pytest

from raftkv.server.core.clients import thaw
from tests.support.clock import MILLISECOND
from tests.support.driven.cluster import Client, Cluster, Node, single_node, three_nodes
from tests.support.driven.stepping import SLOW, step, step_until, with_slow_scripts

WRITES = [
    ["SET k old"],
    ["MULTI", "SET k old", "EXEC"],
    ["WATCH other", "MULTI", "SET k old", "EXEC"],
    ["GET k", "SET k old"],
]
with_any_write = pytest.mark.parametrize("requests", WRITES, ids=["plain", "multi", "watch", "after a read"])


def depose(cluster: Cluster) -> None:
    """Partition node 1 until another leader has set k to "new"."""
    cluster.isolate(1)
    cluster.run_until(lambda: cluster.leader not in (None, cluster[1]))
    assert cluster.leader.ask("SET k new") == [b"OK"]
    cluster.heal()
    cluster.run(300)


def freeze(node: Node, ms: int = 2000, *, cpu_ms: int = 0) -> None:
    """Stop a node while the others run. It has not ticked yet when this returns."""
    node.tick()
    node.is_stopped = True
    node.cluster.run(ms)
    node.clock.waited_ns += (ms - cpu_ms) * MILLISECOND
    node.is_stopped = False


# -- a deposed leader ---------------------------------------------------------------------------


@with_any_write
def test_a_deposed_leader_resubmits_nothing(requests: list[str]) -> None:
    """The node cannot know that the client has given up, because the close may be stuck in the network."""
    cluster = three_nodes()
    client = cluster[1].connect_standalone()
    client.socket.close = lambda: None  # as if it waited for unsent bytes
    cluster.isolate(1)
    client.send(*requests)
    depose(cluster)
    assert cluster.leader.ask("GET k") == [b"new"]


def test_a_command_that_was_still_reading_does_not_write_afterward() -> None:
    cluster = three_nodes(clock_drift_percent=40)
    client = cluster[1].connect_standalone()
    client.socket.close = lambda: None
    client.ask("WATCH other", "MULTI", "SET k old")
    cluster.isolate(1)
    cluster.run_until(lambda: not cluster[1].core.lease_is_valid(cluster[1].clock.ns))
    client.send("EXEC")
    with pytest.MonkeyPatch.context() as patch:  # lose the ReadIndex requests for a while
        patch.setattr(cluster[1].group.reads, "request_read_index", lambda _now_ns: None)
        depose(cluster)
    cluster.run(300)
    assert cluster.leader.ask("GET k") == [b"new"]


def test_a_deposed_leader_closes_only_its_standalone_connections() -> None:
    cluster = three_nodes(with_sentinel=True)
    _idle, blocked, mixed = closed = [cluster[1].connect_standalone() for _ in range(3)]
    blocked.ask("BLPOP jobs 0")
    mixed.ask("HELLO 3", "SET a 1", "SUBSCRIBE news")
    kept = [cluster[1].connect(), cluster[1].connect_sentinel(), cluster[2].connect_standalone()]
    cluster.isolate(1)
    cluster.run_until(lambda: not cluster[1].group.is_leader)
    assert [(client.is_closed, client.take()) for client in closed] == [(True, b"")] * 3
    kept.append(later := cluster[1].connect_standalone())
    depose(cluster)
    assert not any(client.is_closed for client in kept)
    assert later.ask("INCR n") == [1]


@pytest.mark.parametrize("protocol", [2, 3])
def test_a_subscriber_stays_until_it_sends_a_data_command(protocol: int) -> None:
    cluster = three_nodes()
    client = cluster[1].connect_standalone()
    client.ask(f"HELLO {protocol}", "SUBSCRIBE news")
    depose(cluster)
    cluster.leader.ask("PUBLISH news hello")
    assert client.replies() == [[b"message", b"news", b"hello"]]
    assert client.ask("UNSUBSCRIBE", "PING", "SET k old") == [[b"unsubscribe", b"news", 0], b"PONG"]
    assert client.is_closed
    assert cluster.leader.ask("GET k") == [b"new"]


@pytest.mark.parametrize(
    ("requests", "reply"),
    [
        (["LPOP q"], b"job"),
        (["BLPOP q 0"], [b"q", b"job"]),
        (["WATCH q", "MULTI", "LPOP q", "EXEC"], [b"job"]),
    ],
)
def test_a_deposed_leader_answers_its_proposals_that_commit(requests: list[str], reply: object) -> None:
    cluster = three_nodes()
    client = cluster[1].connect_standalone()
    client.ask("RPUSH q job")
    cluster.cut |= {(2, 1), (3, 1)}
    client.ask(*requests, "PING", "SET k old")
    depose(cluster)
    assert (client.replies(), client.is_closed) == ([reply], True)
    assert cluster.leader.ask("GET k") == [b"new"]


def test_the_first_write_of_a_subscriber_is_not_resubmitted() -> None:
    cluster = three_nodes()
    client = cluster[1].connect_standalone()
    client.ask("HELLO 3", "SUBSCRIBE news")
    cluster.isolate(1)
    client.send("SET k old")
    depose(cluster)
    assert (cluster.leader.ask("GET k"), client.is_closed) == ([b"new"], True)


def test_a_subscriber_cannot_finish_its_transaction() -> None:
    cluster = three_nodes()
    client = cluster[1].connect_standalone()
    client.ask("HELLO 3", "SUBSCRIBE news", "MULTI", "SET k old")
    depose(cluster)
    client.ask("EXEC")
    assert cluster.leader.ask("GET k") == [b"new"]


def test_a_failed_transfer_does_not_excuse_a_later_election() -> None:
    cluster = three_nodes()
    client = cluster[1].connect_standalone()
    cluster.isolate(2)
    cluster[1].group.transfer_to(2)
    cluster.run(600)
    cluster.heal()
    freeze(cluster[1])
    cluster.run(300)
    assert client.is_closed


def test_a_transfer_to_a_node_with_a_slow_disk_closes_nothing() -> None:
    cluster = three_nodes()
    client = cluster[1].connect_standalone()
    cluster[2].disk.is_slow = True
    cluster.cut.add((2, 1))
    cluster[1].group.transfer_to(2)
    cluster.run(700)
    cluster.heal()
    cluster.run(300)
    assert (cluster.leader, client.ask("INCR n")) == (cluster[2], [1])


# -- a frozen node ------------------------------------------------------------------------------


@with_any_write
@pytest.mark.parametrize("state", ["read", "unread", "not accepted"])
def test_a_frozen_follower_drops_the_requests_of_closed_clients(requests: list[str], state: str) -> None:
    cluster = three_nodes()
    leaving, staying = (cluster[2].connect_standalone() for _ in range(2))
    if state == "read":
        leaving.send(*requests)
    freeze(cluster[2])
    assert cluster[1].ask("SET k new") == [b"OK"]
    if state == "not accepted":
        leaving = cluster[2].connect_standalone()
    if state != "read":
        leaving.send(*requests)
    staying.send("INCR n")
    cluster.run(30)
    leaving.end()
    cluster.run(300)
    assert (cluster[1].ask("GET k"), staying.replies()) == ([b"new"], [1])


def test_a_subscription_sent_during_a_freeze_gets_the_later_messages() -> None:
    """Celery does not wait for the confirmation before it sends the task, possibly to another node."""
    cluster = three_nodes()
    client = cluster[2].connect_standalone()
    freeze(cluster[2])
    cluster[2].is_stopped = True
    assert cluster[3].ask("PUBLISH result done") == [0]
    cluster[2].is_stopped = False
    cluster[2].tick()
    client.send("SUBSCRIBE result")  # it has been in the socket buffer
    other = cluster[2].connect_standalone()
    for _ in range(80):  # extends the thaw until the entry has arrived
        other.send("PING")
        cluster.run(10)
    assert cluster[2].core.commit_index == cluster[1].core.commit_index
    cluster.run(500)
    assert client.replies() == [[b"subscribe", b"result", 1], [b"message", b"result", b"done"]]


def test_the_close_is_found_behind_a_long_pipeline() -> None:
    node = single_node()
    client = node.connect_standalone()
    freeze(node)
    for _ in range(30):
        assert client.socket.is_reading()
        client.send([b"SET", b"k", bytes(100_000)])
        node.cluster.run(10)
    client.socket.reset()
    node.cluster.run(100)
    assert node.ask("EXISTS k") == [0]


def test_forwarded_writes_that_the_leader_has_suspended_do_not_resume() -> None:
    cluster = with_slow_scripts(50)
    client = cluster[2].connect_standalone()
    client.send(*[SLOW] * 60)
    step_until(cluster, client.take)
    cluster[2].is_stopped = True
    began_ns = cluster[2].clock.ns
    while cluster[1].group.writes.queue.has_any:
        cluster[1].tick()
        cluster.iterate()
        cluster.sync()
        cluster.deliver()
    cluster.run(500)
    cluster[2].clock.waited_ns += cluster[2].clock.ns - began_ns
    assert int(cluster[1].ask("GETDEL n")[0]) < 60
    cluster.heal()
    step(cluster)
    client.end()
    cluster.run(500)
    assert cluster[1].ask("GET n") == [None]


def send_and_close(client: Client) -> None:
    client.send("INCR n")
    client.end()
    client.cluster.run(200)


@pytest.mark.parametrize("cpu_ms", [5000, 200], ids=["idle machine", "overloaded machine"])
def test_a_long_command_is_not_a_freeze(cpu_ms: int) -> None:
    node = single_node()
    freeze(node, 5000, cpu_ms=cpu_ms)
    send_and_close(node.connect_standalone())
    assert node.ask("GET n") == [b"1"]


def test_sending_and_closing_works_as_soon_as_the_node_responds_again() -> None:
    node = single_node()
    freeze(node)
    node.tick()
    client = node.connect_standalone()
    client.send("PING")
    node.cluster.run_until(client.replies, 200)
    send_and_close(client)
    assert node.ask("GET n") == [b"1"]


def test_repeated_freezes_of_all_nodes_and_constant_input_only_delay_requests() -> None:
    cluster = three_nodes()
    clients = [node.connect_standalone() for node in cluster.nodes.values()]
    for count in range(110):
        for node, client in zip(cluster.nodes.values(), clients, strict=True):
            if count % 40 == 0:
                node.clock.advance(2000)
                node.clock.waited_ns += 2000 * MILLISECOND
            client.send(f"INCR n{node.node_id}")
        cluster.run(10)
    assert [client.replies() for client in clients] == [list(range(1, 111))] * 3


def test_a_second_freeze_extends_the_thaw() -> None:
    node = single_node()
    client = node.connect_standalone()
    freeze(node)
    node.cluster.run(80)
    freeze(node)
    node.tick()
    send_and_close(client)
    assert node.ask("GET n") == [None]


def test_earlier_thaws_do_not_shorten_a_later_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(thaw, "_TICKS_MAX", thaw._TICKS_MIN)
    node = single_node()
    for _ in range(2):
        freeze(node)
        node.tick()
        send_and_close(node.connect_standalone())
    assert node.ask("GET n") == [None]


@pytest.mark.parametrize("has_stalled", [False, True])
def test_a_leader_that_is_deposed_before_its_next_tick_thaws_only_after_a_stall(has_stalled: bool) -> None:
    node = single_node()
    node.cluster.run(2000)
    node.tick()
    if has_stalled:
        freeze(node, cpu_ms=500)
    node.clients.context.thaw.on_deposed()
    send_and_close(node.connect_standalone())
    assert node.ask("GET n") == [None if has_stalled else b"1"]


def test_a_client_that_cannot_be_read_for_lack_of_memory_is_disconnected() -> None:
    node = single_node(in_flight_bytes_max=3 << 20)
    clients = [node.connect_standalone() for _ in range(3)]
    freeze(node)
    node.tick()
    for client in clients:
        client.send([b"SET", b"k", bytes(900_000)])
    is_unread = [not client.socket.is_reading() for client in clients]
    node.cluster.run(300)
    assert [client.is_closed for client in clients] == is_unread == [False, True, True]


def test_a_leader_that_was_deposed_during_a_long_command_was_frozen() -> None:
    cluster = three_nodes()
    freeze(cluster[1], cpu_ms=500)
    cluster.run_until(lambda: not cluster[1].group.is_leader)
    send_and_close(cluster[1].connect_standalone())  # it was in the kernel's accept queue
    cluster.run(300)
    assert cluster.leader.ask("GET n") == [None]


@pytest.mark.parametrize(
    ("wait_ms", "value"), [(0, b"1"), (1000, None)], ids=["sent and closed", "timed out"]
)
def test_a_partitioned_node_drops_the_requests_of_a_client_that_gives_up(wait_ms: int, value: object) -> None:
    cluster = three_nodes()
    cluster.isolate(2)
    cluster.run_until(lambda: not cluster[2].group.leader_id)
    client = cluster[2].connect_standalone()
    client.send("INCR n")
    cluster.run(wait_ms)
    client.end()
    cluster.heal()
    cluster.run(500)
    assert cluster[1].ask("GET n") == [value]


def test_a_client_that_keeps_sending_while_it_waits_also_gives_up() -> None:
    """A multiplexed connection carries the requests of many callers."""
    cluster = three_nodes()
    cluster.isolate(2)
    cluster.run_until(lambda: not cluster[2].group.leader_id)
    client = cluster[2].connect_standalone()
    for _ in range(10):
        client.send("INCR n")
        cluster.run(100)
    client.end()
    cluster.heal()
    cluster.run(500)
    assert cluster[1].ask("GET n") == [None]


def test_a_half_closed_client_of_a_slow_leader_has_not_given_up() -> None:
    node = single_node()
    client = node.connect_standalone()
    node.disk.is_slow = True
    client.send("INCR n")
    node.cluster.run(1000)
    client.end()
    node.cluster.heal()
    node.cluster.run(20)
    assert client.replies() == [1]


def test_an_answered_client_that_half_closes_during_an_outage_keeps_its_unread_replies() -> None:
    cluster = three_nodes()
    client = cluster[2].connect_standalone()
    client.socket.is_stuck = client.socket.keeps_closing = True
    client.ask("INCR n")
    cluster.isolate(2)
    cluster.run_until(lambda: not cluster[2].group.leader_id)
    client.end()
    client.socket.read_all()
    assert client.replies() == [1]


def test_a_retired_connection_does_not_stay_open_for_a_read() -> None:
    client = single_node().connect_standalone()
    client.send("GET k")
    client.connection.retire()
    assert (client.is_closed, client.ask()) == (True, [])


@pytest.mark.parametrize("is_http", [False, True], ids=["unauthenticated", "http"])
def test_a_client_that_is_not_read_ahead_proceeds_during_a_thaw_but_cannot_write(is_http: bool) -> None:
    node = single_node(requirepass="secret")
    client = node.connect_standalone()
    if is_http:
        client.connection.session.is_http = True
        client.ask("AUTH secret")
    freeze(node)
    node.tick()
    assert client.ask("AUTH secret") == [b"OK"]
    assert client.ask("INCR n") == []
    node.cluster.run(200)
    assert client.replies() == [1]


def test_the_end_of_a_thaw_does_not_start_the_requests_behind_a_blocked_pop() -> None:
    node = single_node()
    client = node.connect_standalone()
    client.ask("BLPOP q 0", "INCR n")
    freeze(node)
    node.cluster.run(200)
    assert node.ask("GET n", "RPUSH q job") == [None, 1]
    assert client.ask() == [[b"q", b"job"], 1]
