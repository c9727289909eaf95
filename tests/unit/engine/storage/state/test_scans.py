"""Scans and views of the state, and the rocksdict pitfalls that they must avoid."""

import gc
from itertools import count
from pathlib import Path

import pytest

from raftkv.engine.storage.errors import StorageFailure
from raftkv.engine.storage.row_store import AppliedState
from raftkv.engine.storage.state import scans
from raftkv.engine.storage.state.scans import Scan
from raftkv.engine.storage.state.store import KvStore
from tests.unit.engine.storage.state.filled_store import ROWS, open_plain


def test_snapshot_of_rocksdict_shows_later_writes(path: Path) -> None:
    """This is why a scan uses an iterator. If this test fails, snapshots have become usable."""
    database = open_plain(path)
    database[b"a"] = b"old"
    snapshot = database.snapshot()
    database[b"a"] = b"new"
    database[b"b"] = b"new"
    assert list(snapshot.items()) == [(b"a", b"new"), (b"b", b"new")]
    del snapshot
    database.close()


@pytest.mark.parametrize("first", [ROWS[-1][0], b"\x02"])
def test_the_time_of_a_scan_counts_only_if_it_has_skipped_deleted_rows(
    store: KvStore, first: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    times_ns = (seconds**2 * 10**9 for seconds in count())  # each step is slower than the one before
    monkeypatch.setattr(scans, "monotonic_ns", times_ns.__next__)
    store.write(dict.fromkeys(b"\x02%d" % number for number in range(500)), [], AppliedState(2, 1))
    list(store.scan(first, b"\x02"))
    assert store.take_skipping_ns() == 0
    list(store.scan(first, None))
    assert store.take_skipping_ns() > 0
    assert store.take_skipping_ns() == 0
    store.flush()
    store.compact(keep_free_bytes=0)
    list(store.scan(first, None))
    assert store.take_skipping_ns() == 0


def test_scan_shows_the_rows_as_of_its_call(store: KvStore) -> None:
    """Contract of scan: the view is from the call, not from the first row.

    Flushes and compactions don't change it.
    """
    untouched, begun = store.scan(b"\x01", None), store.scan(b"\x01", None)
    assert next(begun) == ROWS[0]
    store.write({key: None for key, _ in ROWS}, [(b"\x01", b"\x02")], AppliedState(2, 1))
    store.flush()
    store._database.compact_range(None, None)
    store.write({ROWS[5][0]: b"again"}, [], AppliedState(3, 1))
    assert list(untouched) == ROWS
    assert list(begun) == ROWS[1:]
    assert list(store.scan(b"\x01", None)) == [(ROWS[5][0], b"again")]


def test_scan_never_shows_the_rows_of_the_store_itself(store: KvStore) -> None:
    """Table 0x00 is not part of the digest and contains no keys."""
    assert list(store.scan(b"", None)) == ROWS
    assert list(store.scan(b"", b"\x00\xff")) == []


@pytest.mark.parametrize("end", [b"\x01100", b"\x01050", b"\x01"])
def test_scan_that_ends_before_it_begins_is_empty(store: KvStore, end: bytes) -> None:
    """An empty range is not an error, as it would be in RocksDB."""
    assert list(store.scan(b"\x01100", end)) == []


def test_store_closes_and_opens_again_while_scans_are_alive(path: Path) -> None:
    """A database stays locked while an iterator exists, so `close` has to end them."""
    store = KvStore(path, create=True)
    store.write(dict(ROWS), [], AppliedState(1, 1))
    untouched, begun, done = (store.scan(b"\x01", None) for _ in range(3))
    next(begun)
    assert list(done) == ROWS
    store.close()
    again = KvStore(path, create=False)
    for lingering in (untouched, begun):
        for _ in range(2):
            with pytest.raises(StorageFailure, match="the store was closed"):
                next(lingering)
        with pytest.raises(StorageFailure, match="the store was closed"):
            lingering.take_keys(1, b"\x02")
    assert list(done) == []
    assert list(again.scan(b"\x01", None)) == ROWS
    again.close()


def test_a_view_lasts_through_compactions_until_the_store_is_closed(path: Path) -> None:
    store = KvStore(path, create=True)
    store.write({b"\x01a": b"1", b"\x01empty": b""}, [], AppliedState(1, 1))
    get = store.view()
    store.write({b"\x01b": b"2"}, [(b"\x01", b"\x02")], AppliedState(2, 1))
    store.flush()
    store._database.compact_range(None, None)
    assert [get(b"\x01a"), get(b"\x01b"), get(b"\x01empty")] == [b"1", None, b""]
    store.close()
    KvStore(path, create=False).close()
    with pytest.raises(StorageFailure, match="the store was closed"):
        get(b"\x01a")


def test_iterator_of_rocksdict_keeps_the_database_locked(path: Path) -> None:
    """This is why `close` ends scans. If this test fails, it no longer has to."""
    database = open_plain(path)
    database[b"a"] = b"1"
    iterator = database.iter()
    iterator.seek_to_first()
    database.close()
    with pytest.raises(Exception, match="lock"):
        open_plain(path)
    del iterator
    gc.collect()
    open_plain(path).close()


def test_dropped_scan_is_released(store: KvStore) -> None:
    """An unused view must not keep deleted files on the disk."""
    scans = [store.scan(b"\x01", None) for _ in range(10)]
    next(scans[0])
    assert len(store._scans) == 10
    del scans
    gc.collect()
    assert len(store._scans) == 0


def test_scan_that_meets_a_corrupt_block_raises(path: Path) -> None:
    """rocksdict's `items()` ends there without an error, so data would be missing silently."""
    store = KvStore(path, create=True)
    store.write({b"\x01%06d" % n: bytes([n % 251]) * 100 for n in range(5000)}, [], AppliedState(1, 1))
    store.close()
    (table,) = path.glob("*.sst")
    content = bytearray(table.read_bytes())
    content[len(content) // 2] ^= 0xFF
    table.write_bytes(content)
    database = open_plain(path)
    assert 0 < len(list(database.keys())) < 5000
    database.close()
    store = KvStore(path, create=False)
    with pytest.raises(StorageFailure, match="Corruption"):
        list(store.scan(b"\x01", None))
    with pytest.raises(StorageFailure, match="Corruption"):
        store.scan(b"\x01", None).take_keys(5000, b"\x02")
    with pytest.raises(StorageFailure, match="Corruption"):
        [store.get(b"\x01%06d" % n) for n in range(5000)]
    with pytest.raises(StorageFailure, match="Corruption"):
        store.load([b"\x01%06d" % n for n in range(5000)])
    store.close()


def test_scan_is_an_iterator_of_its_own_type(store: KvStore) -> None:
    """Contract: callers may keep it."""
    scan = store.scan(b"\x01", b"\x01001")
    assert isinstance(scan, Scan)
    assert iter(scan) is scan
    assert list(scan) == ROWS[:1]
