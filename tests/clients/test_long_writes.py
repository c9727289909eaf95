"""The admission of short requests that may take long, such as ZUNIONSTORE (`requests.may_take_long`)."""

from __future__ import annotations

import pytest

from raftkv.clients import waiting
from raftkv.commands.data import consumers
from tests.driven.cluster import single_node, three_nodes

FILL = "GEOADD a" + "".join(f" 0 0 {number}" for number in range(2000))
STORES = [
    ["SORT a STORE b"],
    ["ZINTERSTORE b 1 a"],
    ["ZRANGESTORE b a 0 -1"],
    ["GEORADIUS a 0 0 1 km STORE b"],
    ["SET c 1", "ZUNIONSTORE b 1 a"],
    ["MULTI", "INCR count", "ZUNIONSTORE b 1 a", "EXEC"],
    ["MULTI", [b"EVAL", b"return redis.call('INCR', 'count')", b"0"], "ZDIFFSTORE b 1 a", "EXEC"],
    ["MULTI", "SELECT 1", "INCR count", "SELECT 0", "SORT a STORE b", "EXEC"],
]


@pytest.mark.parametrize("node_id", [1, 2])
@pytest.mark.parametrize("lines", STORES, ids=str)
def test_stores_behind_the_write_that_fills_their_key_take_turns(lines: list[str], node_id: int) -> None:
    """300 of them were admitted together because the key was empty, and held all other writes for minutes."""
    cluster = three_nodes()
    node = cluster[node_id]
    filler, clients = node.connect_standalone(), [node.connect_standalone() for _ in range(8)]
    index = cluster[1].group.core.last_index
    filler.send(FILL)
    for client in clients:
        client.send(*lines)
    cluster.run(200)
    replies = [client.replies()[-1] for client in clients]
    if lines[0] == "MULTI":
        assert sorted(next(each for each in reply if type(each) is int) for reply in replies) == [
            *range(1, 9)
        ]
        replies = [reply[-1] for reply in replies]
    assert replies == [2000] * 8
    assert cluster[1].group.core.last_index - index >= 8


@pytest.mark.parametrize("lines", [["SINTERSTORE b a"], ["MULTI", "SINTERSTORE b a", "EXEC"]], ids=len)
def test_long_pipelines_do_not_wait_for_each_reply(lines: list[str]) -> None:
    node = single_node()
    node.connect_standalone().send(*lines * 40)
    assert node.group.proposals.requests_count == 40


@pytest.mark.parametrize(
    ("lines", "is_refused"),
    [
        (["XAUTOCLAIM a g c 0 0"], False),
        (["XAUTOCLAIM a g c 0 0 COUNT 1000"], True),
        (["MULTI", "XREADGROUP GROUP g c COUNT 10 STREAMS a >", "EXEC"], False),
        (["MULTI", "XREADGROUP GROUP g c STREAMS a >", "EXEC"], True),
    ],
    ids=str,
)
def test_requests_for_many_entries_need_room_even_if_the_stream_is_empty(
    lines: list[str], is_refused: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = single_node(request_timeout_ms=300)
    client = node.connect_like_http()
    client.ask("XGROUP CREATE a g 0 MKSTREAM")
    monkeypatch.setattr(waiting, "BUDGET_BYTES", 0)
    client.send(*lines)
    node.cluster.run(400)
    assert str(client.replies()[-1]).startswith("TRYAGAIN") == is_refused


@pytest.mark.parametrize("line", ["ZUNIONSTORE b 1 a", FILL.replace("GEOADD a", "GEOADD b")], ids=len)
def test_a_write_that_gets_room_during_an_election_waits_for_a_leader(
    line: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = three_nodes()
    cluster[1].ask(FILL)
    cluster.run(20)
    monkeypatch.setattr(waiting, "BUDGET_BYTES", 0)
    client = cluster[3].connect_standalone()
    assert client.ask(line) == []
    cluster.run(1500)
    monkeypatch.undo()
    cluster[3].group.proposals.on_new_leader()
    cluster[3].clients.service.budget.admit()
    cluster.run(100)
    assert client.replies() == [2000]


def test_a_store_that_waits_for_room_is_redirected_to_a_new_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = three_nodes()
    cluster[1].ask(FILL)
    monkeypatch.setattr(waiting, "BUDGET_BYTES", 0)
    client = cluster[1].connect()
    assert client.ask("ZUNIONSTORE {a}b 1 a") == []
    cluster.elect(2)
    monkeypatch.undo()
    cluster.run(100)
    assert str(client.replies()[0]).startswith("MOVED")


NUMBERS = "".join(f" {number}" for number in range(20_000))


@pytest.mark.parametrize(
    "lines",
    [
        ["SADD b" + NUMBERS],
        ["MULTI", *["SADD b 1 2 3 4 5 6 7 8"] * 14, "SADD b" + NUMBERS, "EXEC"],
        ["SDIFFSTORE b set"],
        ["ZINTERSTORE b 2 set set"],
        ["LREM list 0 x"],
        ["MULTI", "LREM list 0 x", "EXEC"],
        ["LINSERT list BEFORE x y"],
    ],
    ids=lambda lines: lines[0][:11],
)
def test_only_some_of_a_crowd_of_long_writes_are_pending(lines: list[str]) -> None:
    """400 clients with one such request each held all other writes for more than a minute."""
    node = single_node()
    node.ask("SADD set" + NUMBERS, [b"RPUSH", b"list", *[bytes(20_000)] * 200])
    node.cluster.run(100)
    node.rows.is_stalled = True
    for _ in range(20):
        node.connect_standalone().send(*lines)
    node.cluster.run(50)
    assert 1 < node.group.proposals.requests_count < 10


def test_moderate_writes_pass_the_queue_up_to_a_limit() -> None:
    """A transaction of a hundred SETs must not wait until a crowd of long writes is done."""
    node = single_node()
    node.rows.is_stalled = True
    for line in ["SADD b" + NUMBERS] * 10 + ["SADD b" + " 1" * 2047] * 20:
        node.connect_standalone().send(line)
    node.cluster.run(50)
    assert node.group.proposals.requests_count == 4 + 8


@pytest.mark.parametrize("has_ended", [False, True])
@pytest.mark.parametrize("lines", [["ZUNIONSTORE b 1 a"], [FILL]], ids=lambda lines: lines[0][:6])
def test_a_write_waits_for_room_while_other_writes_are_applied(
    lines: list[str], has_ended: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Few clients retry after -TRYAGAIN. But the requests of clients that have timed out must not pile up."""
    node = single_node(request_timeout_ms=300)
    node.ask(FILL)
    monkeypatch.setattr(waiting, "BUDGET_BYTES", 0)
    client = node.connect_like_http()
    client.send(*lines)
    if has_ended:
        client.end()
    for _ in range(10):
        node.ask("INCR count")
        node.cluster.run(100)
    monkeypatch.undo()
    node.cluster.run(50)
    assert str(client.replies()[0]).startswith("TRYAGAIN") == has_ended


def test_exec_does_not_parse_its_commands_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """With 16,000 XREADGROUP, that took a second in one step, and caused an election."""
    client = single_node().connect_standalone()
    client.ask("MULTI", "SUNIONSTORE b a", "XREADGROUP GROUP g c COUNT 1 STREAMS s >")
    monkeypatch.delattr(consumers, "parse_stream_read")
    client.send("EXEC")
    monkeypatch.undo()
    assert client.ask()[0][0] == 0


def test_a_transaction_that_waits_for_room_counts_fully_and_is_freed_in_a_tick(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Hundreds of them exhausted the memory, or caused an election when their clients left together."""
    monkeypatch.setattr(waiting, "BUDGET_BYTES", 0)
    node = single_node()
    client = node.connect_standalone()
    client.ask("MULTI", *["INCR a"] * 1000)
    queued, size_bytes = client.connection.session.queued, client.connection.buffered_bytes
    assert client.ask("EXEC") == []
    assert client.connection.buffered_bytes >= size_bytes > 300_000
    client.connection.connection_lost(None)
    assert queued is not None
    assert len(queued.requests) == 1000
    node.clients.on_tick()
    assert not queued.requests
