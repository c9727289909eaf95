"""Bitmaps, HyperLogLogs and strings in pieces in the state machine: rows, views and limits."""

from __future__ import annotations

from random import Random

import pytest

from raftkv.commands.data import steps
from raftkv.commands.table import Sliced
from raftkv.keyspace.rows import ELEMENTS, LONG_STRING, VALUE_OFFSET, key_row
from raftkv.machine.batch import Batch, Run
from raftkv.resp.replies import STRING_TOO_LONG, Error, Reply
from raftkv.storage.offline.tree_inspection import TreeInspection
from tests.commands.data.random_bits import BITS, HYPERLOGLOGS, draw
from tests.commands.script import run
from tests.machine.replica import Replica, check_rows
from tests.machine.test_collections import clear_all, pages_count

ONES = b"\xff" * 1_000_000


@pytest.fixture
def replica() -> Replica:
    """A replica with ONES in pieces, at the key a."""
    replica = Replica()
    replica.write(b"APPEND", b"a", ONES)
    return replica


@pytest.mark.parametrize(("templates", "count"), [(BITS, 60), (HYPERLOGLOGS, 4)])
def test_rows_do_not_depend_on_cache_pauses_bulk_handlers_or_restarts(
    monkeypatch: pytest.MonkeyPatch, templates: tuple[str, ...], count: int
) -> None:
    random, whole, stepped = Random(1), Replica(), Replica(cache_bytes_max=1)
    for time_ms in range(count):
        appends = [draw(random, ("APPEND key text|x",)) for _ in range(3 if templates is BITS else 0)]
        others = [draw(random, templates) for _ in range(12)]
        entry_id = whole.next_id()
        expected = whole.machine.apply(entry_id, Batch(time_ms, [Run(0, appends), Run(0, others)]))
        whole.machine.commit()
        assert Error("ERR internal error, the command was undone") not in expected
        batch = Batch(time_ms, [Run(0, [args]) for args in appends + others])
        replies: list[Reply] = []
        with monkeypatch.context() as patch:
            patch.setattr(steps, "WORK_PER_STEP", 5000)
            while stepped.machine.applied_index < entry_id.index:
                replies += stepped.machine.apply(entry_id, batch, is_time_up=lambda: True)
                if not stepped.machine.is_in_command:
                    stepped.machine.commit()
                if random.random() < 0.003:
                    stepped = Replica(stepped.store, cache_bytes_max=1, commands=stepped.commands)
        assert replies == expected
        assert stepped.all_rows() == whole.all_rows()
        check_rows(whole)


@pytest.mark.parametrize(
    "line",
    [
        b"SETBIT a 70000 0",
        b"SETBIT a 134217727 1",
        b"APPEND a x",
        b"SETRANGE a 9 x",
        b"BITFIELD a SET u8 3 0",
    ],
)
def test_a_small_change_writes_one_piece_and_the_key(replica: Replica, line: bytes) -> None:
    replica.apply(line.split())
    assert 4096 < replica.machine.keyspace.rows.written_bytes(0) < 6000


@pytest.mark.parametrize("line", ["DEL a", "SET a x", "MSET a x", "BITOP NOT a a", "PEXPIREAT a 1"])
def test_pieces_are_removed_with_their_string(replica: Replica, line: str) -> None:
    run(replica, line)
    clear_all(replica)
    assert pages_count(replica) == 0


def test_a_string_in_pieces_is_a_string(replica: Replica) -> None:
    assert run(replica, "SCAN 0 TYPE string") == [b"0", [b"a"]]
    assert replica.read(b"OBJECT", b"ENCODING", b"a") == b"raw"
    assert replica.machine.keyspace.value_bytes(b"a") == len(ONES)
    assert run(replica, "SET a x GET") == ONES


@pytest.mark.parametrize(("line", "expected"), [(b"BITCOUNT a", 8 * len(ONES)), (b"MGET a", [ONES])])
def test_a_long_read_does_not_see_later_writes(replica: Replica, line: bytes, expected: Reply) -> None:
    read = replica.machine.read(replica.commands.resolve(line.split()), line.split(), db=0, clock_ms=0)
    assert isinstance(read, Sliced)
    run(replica, "SETBIT a 7999999 0")
    assert read.run() == expected


def test_refused_and_needless_writes_change_no_row(replica: Replica) -> None:
    before = replica.all_rows()
    assert run(replica, "SETBIT a 5 1") == 1
    assert run(replica, "BITFIELD a SET u8 0 255 GET u8 4294967295") == [255, 0]
    assert run(replica, "SETBIT b 134217728 1") == STRING_TOO_LONG
    assert run(replica, "BITFIELD a SET u8 0 0 SET u8 134217721 0") == STRING_TOO_LONG
    assert "at most 16384" in str(replica.write(b"BITFIELD", b"a", *b"SET u8 0 0".split() * 4097))
    assert replica.all_rows() == before


def test_the_work_of_a_write_is_limited(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(steps, "READ_BYTES_MAX", 2 * len(ONES))
    replica.write(b"SET", b"forged", b"HYLL\1" + bytes(11) + b"\x80" * 16384)
    for line in ("BITOP OR b a a a", "PFADD forged " + " ".join(map(str, range(99)))):
        assert "nothing was done" in str(run(replica, line))


@pytest.mark.parametrize("piece", [b"", b"x", b"x" * 4096], ids=len)
def test_check_finds_a_damaged_piece(replica: Replica, piece: bytes) -> None:
    rows = dict(replica.all_rows())
    rows[max(row_key for row_key in rows if row_key[0] == ELEMENTS)] = piece
    fault = TreeInspection(rows.get).look_at_value(LONG_STRING, rows[key_row(0, b"a")][VALUE_OFFSET:])
    assert fault.startswith("its string is damaged")
