"""WATCH, caches, blocked clients, scans and scripts while slots migrate away and back."""

from typing import Any

import pytest

from raftkv.server.core.keyspace import watch
from raftkv.server.core.keyspace.slots import SLOT_COUNT, slot_of, tag_of
from raftkv.server.sharding.state import chunks
from tests.support.driven.shards import Gate, Shards, texts

SLOT = slot_of(b"t")
MOVED_TO_2 = f"MOVED {SLOT} 127.0.0.1:7201"


def test_a_watch_is_broken_after_its_key_has_changed_in_another_shard() -> None:
    shards = Shards(nodes_count=1)
    shards.ask(1, "SET t 1")
    early, late, missing = (shards[1][1].connect() for _ in range(3))
    assert early.ask("WATCH t") == late.ask("WATCH t") == missing.ask("WATCH {t}missing") == [b"OK"]
    shards.move("t", 1, 2)
    assert early.ask("MULTI", "SET other 1", "EXEC")[-1] is None
    shards.ask(2, "INCR t", "DECR t", "SET {t}missing 1", "DEL {t}missing")
    shards.move("t", 2, 1)
    for client in (late, missing):
        assert client.ask("MULTI", "INCR t", "EXEC")[-1] is None
    assert late.ask("WATCH t", "MULTI", "INCR t", "EXEC")[-1] == [2]


def test_a_migration_breaks_no_watch_of_another_slot_in_either_shard() -> None:
    shards = Shards(nodes_count=1)
    shards.ask(1, "SET t 1", "SET a 1", "SET b 1")
    shards.move("b", 1, 2)
    clients = {"a": shards[1][1].connect(), "b": shards[2][1].connect()}
    for key, client in clients.items():
        assert client.ask(f"WATCH {key} {{{key}}}missing") == [b"OK"]
    shards.move("t", 1, 2)
    shards.move("empty", 1, 2)
    assert [client.ask("MULTI", f"INCR {key}", "EXEC")[-1] for key, client in clients.items()] == [[2], [2]]


def test_a_large_migration_empties_only_the_caches_of_clients_with_bcast(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(watch, "_MOVED_BYTES_MAX", 1)
    shards = Shards(nodes_count=1)
    shards.ask(1, "SET t 1")
    plain, broadcast = (shards[1][1].connect() for _ in range(2))
    plain.ask("HELLO 3", "CLIENT TRACKING ON", "GET other", "GET {t}missing")
    broadcast.ask("HELLO 3", "CLIENT TRACKING ON BCAST")
    shards.move("empty", 1, 2)
    shards.move("t", 1, 2)
    assert plain.replies() == [[b"invalidate", [b"{t}missing"]]]
    assert broadcast.replies() == [[b"invalidate", None]]


def test_a_follower_broadcasts_the_keys_that_it_releases_and_purges_together() -> None:
    shards = Shards()
    shards.ask(1, "SET t 1")
    caching = shards[1][3].connect()
    caching.ask("HELLO 3", "READONLY", "GET t", "CLIENT TRACKING ON BCAST")
    shards[1][3].is_stopped = True
    shards.move("t", 1, 2)
    shards.run(200)
    shards[1][3].is_stopped = False
    shards.run(500)
    assert caching.replies() == [[b"invalidate", [b"t"]]]


def test_a_transaction_that_was_queued_before_the_release_does_nothing() -> None:
    shards = Shards(nodes_count=1)
    client = shards[1][1].connect()
    assert client.ask("MULTI", "INCR t") == [b"OK", b"QUEUED"]
    shards.move("t", 1, 2)
    assert texts(client.ask("EXEC")) == [MOVED_TO_2]
    assert shards.ask(2, "GET t") == [None]


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["", " BCAST"])
def test_caches_lose_only_the_moved_keys_and_work_again_when_the_slot_is_back(mode: str) -> None:
    shards = Shards()
    shards.ask(1, "SET t 1", "SET other 1")
    clients = [node.connect() for node in shards[1].nodes.values()]
    for client in clients:
        assert (
            client.ask("HELLO 3", "READONLY", "CLIENT TRACKING ON" + mode, "GET other", "GET t")[-1] == b"1"
        )
    shards.move("t", 1, 2)
    shards.ask(2, "SET t 2")
    shards.assert_clean()
    assert [client.replies() for client in clients] == [[[b"invalidate", [b"t"]]]] * 3
    shards.move("t", 2, 1)
    shards.run(300)
    assert [client.replies() for client in clients] == [[[b"invalidate", [b"t"]]] if mode else []] * 3
    assert [client.ask("GET t") for client in clients] == [[b"2"]] * 3
    shards.ask(1, "SET t 3")
    shards.run(300)
    assert [client.replies() for client in clients] == [[[b"invalidate", [b"t"]]]] * 3


def test_hidden_rows_wake_nobody_even_if_they_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 1)
    shards = Shards(nodes_count=1)
    shards.move("other", 1, 2)
    fields = "HSET {t}h a 1 b 1", "HPEXPIRE {t}h 1000 FIELDS 1 a"
    shards.ask(1, "SET {t}brief 1 PX 1000", *fields, "RPUSH {t}list a")
    caching, watching = shards[2][1].connect(), shards[2][1].connect()
    caching.ask("HELLO 3", "CLIENT TRACKING ON BCAST")
    watching.ask("WATCH other")
    gate = Gate(shards, 1)
    shards.start_move("t", 1, 2)
    gate.let_pass(holds_last=True)
    assert shards.ask(2, "DBSIZE") == [3]
    shards.run(1100)
    assert watching.ask("MULTI", "INCR other", "EXEC")[-1] == [1]
    assert caching.replies() == [[b"invalidate", [b"other"]]]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("node_id", "request_text", "write"),
    [
        (1, "BLPOP t 0", "RPUSH t a"),
        (1, "BLMOVE t {t}2 LEFT LEFT 0", "RPUSH t a"),
        (1, "BZPOPMIN t 0", "ZADD t 1 a"),
        (1, "XREADGROUP GROUP g c BLOCK 0 STREAMS {t}s >", "XADD {t}s 1-1 a b"),
        (2, "XREAD BLOCK 0 STREAMS {t}s 0", "XADD {t}s 1-1 a b"),
    ],
)
def test_a_blocked_client_follows_its_slot_there_and_back(
    node_id: int, request_text: str, write: str
) -> None:
    shards = Shards()
    shards.ask(1, "XGROUP CREATE {t}s g $ MKSTREAM")
    for source, target in ((1, 2), (2, 1)):
        client = shards[source][node_id].connect()
        assert client.ask("READONLY", request_text, "PING") == [b"OK"]
        shards.move("t", source, target)
        shards.run(300)
        assert texts(client.replies()) == [f"MOVED {SLOT} 127.0.0.1:7{target}01", b"PONG"]
    client = shards[1][node_id].connect()
    assert client.ask("READONLY", request_text) == [b"OK"]
    shards.ask(1, write)
    shards.run(300)
    (reply,) = client.replies()
    assert "b'a'" in repr(reply)


def test_clients_of_a_follower_that_has_missed_a_migration_and_its_return() -> None:
    shards = Shards()
    reader, caching = shards[1][3].connect(), shards[1][3].connect()
    reader.ask("READONLY", "XREAD BLOCK 0 STREAMS t $")
    caching.ask("HELLO 3", "READONLY", "CLIENT TRACKING ON", "GET {t}key")
    shards[1][3].is_stopped = True
    shards.move("t", 1, 2)
    shards.ask(2, "XADD t 1-1 a b", "SET {t}key 1")
    shards.move("t", 2, 1)
    shards[1][3].is_stopped = False
    shards.run(500)
    assert reader.replies() == [[[b"t", [[b"1-1", [b"a", b"b"]]]]]]
    assert caching.replies() == [[b"invalidate", [b"{t}key"]]]


def test_once_keeps_its_record_in_the_slot_of_its_command() -> None:
    shards = Shards(nodes_count=1)
    script = "EVAL return(redis.call('INCR',KEYS[1])) 1 t"
    requests = "ONCE {t}1 100 INCR t", f"ONCE {{t}}2 100 {script}"
    refused = shards.ask(1, "ONCE other 100 INCR t", f"ONCE other 100 {script}")
    assert [reply.split()[0] for reply in refused] == ["CROSSSLOT"] * 2
    assert shards.ask(1, *requests) == [1, 2]
    shards.move("t", 1, 2)
    assert shards.ask(1, *requests) == [MOVED_TO_2] * 2
    assert shards.ask(2, *requests, "GET t") == [1, 2, b"2"]


def test_only_the_owner_shows_the_keys_of_a_moving_slot(monkeypatch: pytest.MonkeyPatch) -> None:
    def shown(number: int) -> list[Any]:
        counting = f"CLUSTER COUNTKEYSINSLOT {SLOT}", f"CLUSTER GETKEYSINSLOT {SLOT} 9"
        return shards.ask(number, "SCAN 0", "KEYS *", "RANDOMKEY", *counting, "DBSIZE")

    monkeypatch.setattr(chunks, "CHUNK_BYTES", 1)
    visible = [[b"0", [b"t"]], [b"t"], b"t", 1, [b"t"], 1]
    hidden = [[b"0", []], [], None, 0, [], 1]
    shards = Shards(nodes_count=1)
    shards.ask(1, "SET t 1")
    gate = Gate(shards, 1)
    shards.start_move("t", 1, 2)
    assert shown(1) == visible
    gate.let_pass(holds_last=True)
    assert shown(1) == shown(2) == hidden
    gate.let_pass()
    shards.assert_clean()
    assert (shown(1), shown(2)) == ([*hidden[:-1], 0], visible)


@pytest.mark.slow
def test_every_slot_has_a_tag() -> None:
    assert all(slot_of(b"0-{%b}-0" % tag_of(slot)) == slot for slot in range(SLOT_COUNT))


def owner_of(shards: Shards, key: bytes) -> int:
    (number,) = (each for each in shards.numbers if shards.owns(each, key.decode()))
    return number


def scan_page(shards: Shards, cursor: bytes, options: str) -> tuple[bytes, list[bytes]]:
    """Send CLUSTERSCAN as a cluster client does: to the shard that serves the slot of the cursor."""
    ((cursor, keys),) = shards.ask(owner_of(shards, cursor), f"CLUSTERSCAN {cursor.decode()} {options}")
    return cursor, keys


@pytest.mark.slow
def test_clusterscan_finds_each_key_once_while_slots_move_under_it() -> None:
    shards = Shards(3, nodes_count=1)
    tags = [tag_of(slot).decode() for slot in (0, 1, 5000, 5001, 13907, SLOT_COUNT - 1)]
    keys = [f"{{{tag}}}{number}" for tag in tags for number in range(5)]
    shards.ask(1, *(f"SET {key} 1" for key in keys))
    for tag, target in ((tags[0], 2), (tags[2], 3), (tags[-1], 2)):
        shards.move(tag, 1, target)
    cursor = b"0"
    found = []
    for _ in range(100):
        cursor, page = scan_page(shards, cursor, "COUNT 2")
        found += page
        if cursor == b"0":
            break
        if page:
            source = owner_of(shards, cursor)
            shards.move(cursor.decode(), source, source % 3 + 1)
            (refusal,) = shards.ask(source, [b"CLUSTERSCAN", cursor])
            assert refusal.startswith(f"MOVED {slot_of(cursor)} ")
    assert (cursor, sorted(found)) == (b"0", sorted(key.encode() for key in keys))


def test_clusterscan_of_one_slot_is_routed_to_its_shard() -> None:
    shards = Shards(nodes_count=1)
    shards.ask(1, "SET {t}1 1", "SET other 1")
    shards.move("t", 1, 2)
    for options in (f"SLOT {SLOT}", "MATCH {t}*"):
        cursor, keys = scan_page(shards, b"0", options)
        assert (slot_of(cursor), keys) == (SLOT, [])
        assert scan_page(shards, cursor, options) == (b"0", [b"{t}1"])
    past_the_slot = b"0-{%b}-0" % tag_of(SLOT + 1)
    assert scan_page(shards, past_the_slot, "MATCH {t}*") == (b"0", [])
