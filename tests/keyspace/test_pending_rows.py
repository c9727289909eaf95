"""Pending rows (`raftkv.keyspace.pending_rows.PendingRows`) compared with a plain dict."""

from __future__ import annotations

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from raftkv.keyspace.pending_rows import POINT_DELETES_MAX, PendingRows
from raftkv.keyspace.rows import AppliedState
from raftkv.storage.errors import WriteStalled
from tests.keyspace.memory_rows import MemoryRows

ROW_KEYS = st.integers(0, 400).map(lambda n: b"\x01" + n.to_bytes(2, "big"))
APPLIED = AppliedState(1, 1)


class AnyOrderOfChanges(RuleBasedStateMachine):
    """Applies random changes to the pending rows and to a dict. Both must return the same rows."""

    def __init__(self) -> None:
        super().__init__()
        self.store = MemoryRows()
        self.pending = PendingRows(self.store)
        self.model: dict[bytes, bytes] = {}
        self.saved: dict[bytes, bytes] = {}
        self.savepoint_given = 0
        self.take_view()

    @rule(row_key=ROW_KEYS, value=st.binary(max_size=2))
    def put(self, row_key: bytes, value: bytes) -> None:
        self.pending.put(row_key, value)
        self.model[row_key] = value

    @rule(row_key=ROW_KEYS)
    def delete(self, row_key: bytes) -> None:
        self.pending.delete(row_key)
        self.model.pop(row_key, None)

    @rule(first=st.integers(0, 400), count=st.integers(0, 400))
    def fill(self, first: int, count: int) -> None:
        """Write many rows, so that some ranges are large."""
        for number in range(first, first + count):
            row_key = b"\x01" + number.to_bytes(2, "big")
            self.pending.put(row_key, b"filled")
            self.model[row_key] = b"filled"

    @rule(first=ROW_KEYS, end=ROW_KEYS)
    def delete_range(self, first: bytes, end: bytes) -> None:
        """Delete a range. Small ranges are deleted row by row, large ones as a range."""
        doomed = [row_key for row_key in self.model if first <= row_key < end]
        self.pending.delete_range(first, end)
        for row_key in doomed:
            del self.model[row_key]

    @rule()
    def savepoint(self) -> None:
        self.savepoint_given = self.pending.savepoint()
        self.saved = dict(self.model)

    @rule()
    def rollback(self) -> None:
        self.pending.rollback(self.savepoint_given)
        self.model = dict(self.saved)

    @rule()
    def refuse_write(self) -> None:
        """A refused write must change neither the store nor the pending rows."""
        self.store.is_stalled = True
        before = dict(self.store.rows)
        with pytest.raises(WriteStalled):
            self.pending.write(APPLIED)
        self.store.is_stalled = False
        assert self.store.rows == before

    @rule()
    def write(self) -> None:
        self.pending.write(APPLIED)
        assert self.store.rows == self.model
        self.savepoint_given = self.pending.savepoint()
        self.saved = dict(self.model)

    @rule(row_key=ROW_KEYS)
    def get(self, row_key: bytes) -> None:
        assert self.pending.get(row_key) == self.model.get(row_key)

    @rule(first=ROW_KEYS, end=st.none() | ROW_KEYS)
    def scan(self, first: bytes, end: bytes | None) -> None:
        expected = sorted(row for row in self.model.items() if first <= row[0] and (not end or row[0] < end))
        assert list(self.pending.scan(first, end)) == expected

    @rule()
    def take_view(self) -> None:
        """Keep a view for a later comparison."""
        self.view = self.pending.view()
        self.viewed = dict(self.model)

    @rule(row_key=ROW_KEYS)
    def look_at_view(self, row_key: bytes) -> None:
        """A view must not change, whatever happened since."""
        assert self.view(row_key) == self.viewed.get(row_key)

    @invariant()
    def everything_is_the_same(self) -> None:
        assert list(self.pending.scan(b"\x01", None)) == sorted(self.model.items())


TestAnyOrderOfChanges = AnyOrderOfChanges.TestCase
TestAnyOrderOfChanges.settings = settings(max_examples=60, stateful_step_count=30)


def pending_over(count: int) -> tuple[MemoryRows, PendingRows]:
    """Return pending rows over a store with `count` rows."""
    store = MemoryRows()
    store.rows = {b"\x01%05d" % number: b"v" for number in range(count)}
    return store, PendingRows(store)


@pytest.mark.parametrize(("count", "ranges_count"), [(POINT_DELETES_MAX, 0), (POINT_DELETES_MAX + 1, 1)])
def test_small_ranges_are_deleted_row_by_row(count: int, ranges_count: int) -> None:
    """Every range tombstone slows later reads, so a few rows are deleted one by one."""
    store, pending = pending_over(count)
    pending.delete_range(b"\x01", b"\x02")
    pending.put(b"\x0100001", b"after")
    pending.write(APPLIED)
    assert store.range_deletes_count == ranges_count
    assert store.rows == {b"\x0100001": b"after"}


def test_large_rows_are_not_read_to_learn_how_many_there_are() -> None:
    """FLUSHDB of 200 values of 10 MB read all of them."""
    store, pending = pending_over(0)
    store.rows = {b"\x01%d" % number: bytes(1 << 20) for number in range(9)}
    pending.delete_range(b"\x01", b"\x02")
    pending.write(APPLIED)
    assert (store.range_deletes_count, store.rows) == (1, {})


def test_several_ranges_are_deleted_in_one_turn() -> None:
    """Each large range counts once. Rows that were written in between are deleted with the next range."""
    store, pending = pending_over(1000)
    for _ in range(2):
        pending.delete_range(b"\x0100000", b"\x0100300")
        for number in range(300):
            pending.put(b"\x01%05d" % number, b"again")
    pending.delete_range(b"\x0100400", b"\x0100800")
    pending.delete_range(b"\x0100000", b"\x0100299")
    left = [299, *range(300, 400), *range(800, 1000)]
    expected = {b"\x01%05d" % number: b"again" if number == 299 else b"v" for number in left}
    assert dict(pending.scan(b"\x01", None)) == expected
    pending.write(APPLIED)
    assert store.rows == expected
    assert store.range_deletes_count == 3


def test_scan_does_not_see_changes_made_after_the_call() -> None:
    """Contract: a long read takes its view at once, although it runs later."""
    store, pending = pending_over(3)
    pending.put(b"\x0100003", b"pending")
    before = [*sorted(store.rows.items()), (b"\x0100003", b"pending")]
    untouched, begun = pending.scan(b"\x01", None), pending.scan(b"\x01", None)
    assert next(begun) == before[0]
    pending.delete(b"\x0100001")
    pending.put(b"\x0100004", b"later")
    pending.write(APPLIED)
    pending.delete_range(b"\x01", b"\x02")
    assert list(untouched) == before
    assert list(begun) == before[1:]


def test_rollback_names_the_rows_that_it_took_back() -> None:
    """The keyspace must drop what it cached of these rows."""
    _, pending = pending_over(2)
    pending.put(b"\x01kept", b"v")
    savepoint = pending.savepoint()
    pending.put(b"\x0100000", b"changed")
    pending.delete(b"\x0100001")
    assert sorted(pending.rollback(savepoint)) == [b"\x0100000", b"\x0100001"]
    assert pending.rollback(savepoint) == []
    assert pending.get(b"\x01kept") == b"v"


def test_a_scan_after_a_few_changes_does_not_sort_all_rows_again() -> None:
    compared = []

    class RowKey(bytes):
        def __lt__(self, other: bytes) -> bool:
            compared.append(other)
            return bytes(self) < bytes(other)

    pending = PendingRows(MemoryRows())
    for number in range(2000):
        pending.put(RowKey(b"%04d" % number), b"")
    assert not list(pending.scan(b"a", None))
    compared.clear()
    pending.put(b"0500+", b"")
    assert [row_key for row_key, _ in pending.scan(b"0500", b"0502")] == [b"0500", b"0500+", b"0501"]
    assert len(compared) < 100


def test_a_read_after_an_undo_does_not_pass_all_rows_for_each_deleted_range() -> None:
    """With 300 FLUSHDBs in a large transaction, each undo stopped all nodes for ten seconds."""
    pending = PendingRows(MemoryRows())
    pending.change_all([(b"\x01%d" % number, b"") for number in range(10_000)])
    for _ in range(20):
        pending.change_all([(b"\x02%d" % number, b"") for number in range(POINT_DELETES_MAX + 1)])
        pending.delete_range(b"\x02", b"\x03")
    savepoint = pending.savepoint()
    pending.put(b"\x021", b"undone")
    assert pending.get(b"\x021") == b"undone"
    pending.rollback(savepoint)
    before = pending.passed_count
    assert (pending.get(b"\x011"), pending.get(b"\x021")) == (b"", None)
    assert pending.passed_count - before < 40_000
