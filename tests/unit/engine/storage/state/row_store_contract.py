"""Contract tests for row stores (`raftkv.engine.storage.row_store.RowStore`).

A subclass provides the fixture `store`, which is empty. Row keys begin at 0x01, because table 0x00 is
reserved for the store.
"""

from typing import cast

from raftkv.engine.storage.row_store import AppliedState, RowStore, SeekableScan

APPLIED = AppliedState(index=7, term=3, log_time_ms=1234, membership=b"m")


def rows_of(store: RowStore, first: bytes = b"\x01", end: bytes | None = None) -> list[tuple[bytes, bytes]]:
    """Return all rows of [first, end)."""
    return list(store.scan(first, end))


class RowStoreContract:
    """The contract tests. Pytest only collects subclasses."""

    def test_new_store_is_empty_and_has_applied_nothing(self, store: RowStore) -> None:
        """Contract: a state machine begins before the first entry."""
        assert store.applied == AppliedState()
        assert rows_of(store) == []
        assert store.get(b"\x01a") is None
        assert not store.is_write_stopped()

    def test_write_puts_deletes_and_moves_the_applied_state(self, store: RowStore) -> None:
        """Contract: rows and applied index in one batch."""
        store.write({b"\x01a": b"1", b"\x01b": b"", b"\x01c": b"3"}, [], AppliedState(1, 1))
        store.write({b"\x01a": None, b"\x01c": b"4", b"\x01z": None}, [], APPLIED)
        assert rows_of(store) == [(b"\x01b", b""), (b"\x01c", b"4")]
        assert (store.get(b"\x01a"), store.get(b"\x01b"), store.get(b"\x01c")) == (None, b"", b"4")
        assert store.applied == APPLIED

    def test_loaded_rows_are_in_memory(self, store: RowStore) -> None:
        """Contract: also a missing row, so that no caller waits for it twice."""
        store.write({b"\x01a": b"1"}, [], APPLIED)
        store.load([b"\x01a", b"\x01b"])
        assert store.is_in_memory(b"\x01a")
        assert store.is_in_memory(b"\x01b")

    def test_ranges_are_deleted_before_rows_are_put(self, store: RowStore) -> None:
        """Contract: a row put after its range was deleted stays."""
        store.write({bytes((1, n)): b"old" for n in range(10)}, [], AppliedState(1, 1))
        ranges = [(bytes((1, 2)), bytes((1, 5))), (bytes((1, 4)), bytes((1, 7)))]
        store.write({bytes((1, 3)): b"new"}, ranges, APPLIED)
        assert [row_key[1] for row_key, _ in rows_of(store)] == [0, 1, 3, 7, 8, 9]
        assert store.get(bytes((1, 3))) == b"new"

    def test_scan_is_ordered_by_bytes_and_half_open(self, store: RowStore) -> None:
        """Contract: [first, end), compared as unsigned bytes. A prefix sorts before its extensions."""
        keys = [b"\x01", b"\x01\x00", b"\x01\x7f", b"\x01\x80", b"\x01\xff", b"\x01\xff\xff", b"\x02"]
        store.write(dict.fromkeys(reversed(keys), b"v"), [], APPLIED)
        assert [key for key, _ in rows_of(store)] == keys
        assert [key for key, _ in rows_of(store, b"\x01\x00", b"\x01\xff")] == keys[1:4]
        assert rows_of(store, b"\x01\x80", b"\x01\x80") == []

    def test_scan_is_a_point_in_time_view(self, store: RowStore) -> None:
        """Iterators of rocksdict's snapshots show later writes. This one must not."""
        store.write({b"\x01a": b"1", b"\x01b": b"2"}, [], AppliedState(1, 1))
        untouched, begun = store.scan(b"\x01", None), store.scan(b"\x01", None)
        get = store.view()
        assert next(begun) == (b"\x01a", b"1")
        store.write({b"\x01b": b"changed", b"\x01c": b"new"}, [], AppliedState(2, 1))
        store.write({}, [(b"\x01", b"\x02")], APPLIED)
        assert list(untouched) == [(b"\x01a", b"1"), (b"\x01b", b"2")]
        assert list(begun) == [(b"\x01b", b"2")]
        found = [get(row_key) for row_key in (b"\x01b", b"\x01a", b"\x01c", b"\x01", b"\x01b")]
        assert found == [b"2", b"1", None, None, b"2"]
        assert rows_of(store) == []

    def test_scan_seeks_in_its_view_even_after_its_end(self, store: RowStore) -> None:
        store.write({b"\x01a": b"1", b"\x01b": b"2"}, [], AppliedState(1, 1))
        scan = cast(SeekableScan, store.scan(b"\x01", b"\x02"))
        store.write({b"\x01a": None, b"\x01c": b"new"}, [], APPLIED)
        for first, values in ((b"\x01b", [b"2"]), (b"\x01z", []), (b"\x01", [b"1", b"2"])):
            scan.seek(first)
            assert [value for _, value in scan] == values

    def test_scan_takes_whole_rows_up_to_a_count_or_an_end(self, store: RowStore) -> None:
        rows = [(b"\x01a", b""), (b"\x01b", bytes(300 << 10)), (b"\x01c", b"3")]
        store.write(dict(rows), [], APPLIED)
        scan = cast(SeekableScan, store.scan(b"\x01", b"\x02"))
        for count, end, expected in ((9, b"\x03", 3), (2, b"\x03", 2), (9, b"\x01b", 1), (9, b"\x01c", 2)):
            scan.seek(b"\x01")
            assert scan.take(count, end) == rows[:expected]
            scan.seek(b"\x01")
            assert scan.take_keys(count, end) == [row_key for row_key, _ in rows[:expected]]

    def test_write_keeps_no_reference_to_its_arguments(self, store: RowStore) -> None:
        """Contract: the caller may change its dict and list afterwards."""
        puts: dict[bytes, bytes | None] = {b"\x01a": b"1"}
        ranges: list[tuple[bytes, bytes]] = []
        store.write(puts, ranges, APPLIED)
        puts[b"\x01b"] = b"2"
        ranges.append((b"\x01", b"\x02"))
        assert puts[b"\x01a"] == b"1"
        assert rows_of(store) == [(b"\x01a", b"1")]

    def test_written_bytes_count_each_write(self, store: RowStore) -> None:
        for index in 1, 2:
            store.write({b"\x01key": bytes(1000)}, [], AppliedState(index, 1))
        assert 2000 < store.written_bytes < 2300
