"""Cursor commands never fail because of the reply size. They return early, and later calls continue."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv.server.core.resp.replies import Error
from tests.support.executor import Replica, transaction

LIMIT_BYTES = 4 << 20
#: Together they exceed the limit. Every eighth one fits only into a reply that is nearly empty.
TEXTS = [(b"%d" % number).ljust(4_000_000 if number % 8 == 7 else 100_000, b"x") for number in range(24)]
MEMBERS = [(b"%d" % number).ljust(50_000, b"x") for number in range(100)]
ALL = b"COUNT", b"1000000"


def replica_after(commands: list[list[bytes]], limit_bytes: int = LIMIT_BYTES) -> Replica:
    writer = Replica()
    assert not any(isinstance(reply, Error) for reply in writer.apply(*commands))
    return Replica(writer.store, reply_bytes_max=limit_bytes, command_bytes_max=limit_bytes)


def ask(replica: Replica, way: str, *args: bytes) -> Any:
    reply: Any
    if way == "read":
        reply = replica.read(*args)
    elif way == "script":
        reply = replica.write(b"EVAL", b"return redis.call(unpack(ARGV))", b"0", *args)
    else:
        reply = replica.write(*transaction(list(args)))
    assert not isinstance(reply, Error)
    return reply[0] if way == "transaction" else reply


SCANS = {
    "SCAN": ([[b"SET", text, b"1"] for text in MEMBERS], MEMBERS),
    "CLUSTERSCAN": ([[b"SET", text, b"1"] for text in MEMBERS], MEMBERS),
    "SSCAN k": ([[b"SADD", b"k", text] for text in MEMBERS], MEMBERS),
    "ZSCAN k": ([[b"ZADD", b"k", b"1", text] for text in MEMBERS], MEMBERS),
    "HSCAN k": ([[b"HSET", b"k", text[:2], text] for text in TEXTS], TEXTS),
}


@pytest.mark.parametrize(
    "way",
    [
        "read",
        pytest.param("transaction", marks=pytest.mark.slow),
        pytest.param("script", marks=pytest.mark.slow),
    ],
)
@pytest.mark.parametrize("command", SCANS)
def test_a_scan_returns_each_element_once(command: str, way: str) -> None:
    writes, expected = SCANS[command]
    replica = replica_after(writes)
    cursor = None
    found = []
    while cursor != b"0":
        cursor, items = ask(replica, way, *command.encode().split(), cursor or b"0", *ALL)
        found += [hash(item) for item in items if len(item) > 2]
    assert sorted(found) == sorted(map(hash, expected))


def test_keys_that_do_not_match_do_not_end_a_scan() -> None:
    replica = replica_after([*SCANS["SCAN"][0], [b"SET", b"wanted", b"1"]])
    assert replica.read(b"SCAN", b"0", b"MATCH", b"w*", *ALL) == [b"0", [b"wanted"]]


def stream_of(texts: list[bytes], *, is_pending: bool, limit_bytes: int = LIMIT_BYTES) -> Replica:
    writes = [b"XGROUP CREATE s g 0 MKSTREAM".split(), *([b"XADD", b"s", b"*", b"f", text] for text in texts)]
    return replica_after(writes + [b"XREADGROUP GROUP g c STREAMS s >".split()] * is_pending, limit_bytes)


@pytest.mark.parametrize(
    ("command", "is_pending"),
    [
        (b"XREAD STREAMS s LAST", False),
        (b"XREADGROUP GROUP g c STREAMS s >", False),
        (b"XREADGROUP GROUP g c STREAMS s LAST", True),
    ],
)
def test_a_consumer_gets_past_an_entry_of_the_largest_size(command: bytes, is_pending: bool) -> None:
    replica = stream_of(TEXTS, is_pending=is_pending)
    last_id = b"0"
    found: list[int] = []
    while len(found) < len(TEXTS):
        ((_, entries),) = ask(replica, "script", *command.replace(b"LAST", last_id).split())
        found += [hash(fields[1]) for _, fields in entries]
        last_id = entries[-1][0]
    assert found == list(map(hash, TEXTS))


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], [b"JUSTID"]])
@pytest.mark.parametrize(("texts", "limit_bytes"), [(TEXTS, LIMIT_BYTES), ([b"v"] * 6000, 1 << 20)])
def test_xautoclaim_takes_over_any_backlog(
    texts: list[bytes], limit_bytes: int, options: list[bytes]
) -> None:
    replica = stream_of(texts, is_pending=True, limit_bytes=limit_bytes)
    cursor = None
    count = 0
    while cursor != b"0-0":
        command = b"XAUTOCLAIM", b"s", b"g", b"other", b"0", cursor or b"0", *ALL, *options
        cursor, claimed, _ = ask(replica, "transaction", *command)
        count += len(claimed)
    assert count == len(texts)
