"""When gathered commands become an entry."""

from __future__ import annotations

from raftkv.engine.group.batching import HELD_BYTES_MAX, LONE_BATCHES_MIN, Batcher

GATHER_NS = 5_000_000


def test_commands_wait_while_an_entry_is_in_flight_but_not_longer_than_the_window() -> None:
    """An entry is in flight until it is applied."""
    batcher = Batcher()
    assert batcher.wait_ns(0, GATHER_NS) == 0
    batcher.on_made(7, 1, 0)
    batcher.on_proposed(7, 1_000)
    assert batcher.wait_ns(1_000, GATHER_NS) == GATHER_NS
    assert batcher.wait_ns(1_000 + GATHER_NS, GATHER_NS) == 0
    batcher.on_applied(6)
    assert (batcher.in_flight_count, batcher.wait_ns(2_000, GATHER_NS)) == (1, GATHER_NS - 1_000)
    batcher.on_applied(7)
    assert (batcher.in_flight_count, batcher.wait_ns(2_000, GATHER_NS)) == (0, 0)


def test_nothing_of_an_earlier_term_is_waited_for() -> None:
    """The entry may never be applied."""
    batcher = Batcher()
    batcher.on_made(7, 1, 0)
    batcher.on_proposed(7, 1_000)
    batcher.on_new_term()
    assert (batcher.in_flight_count, batcher.wait_ns(2_000, GATHER_NS)) == (0, 0)


def test_more_commands_are_expected_until_a_turn_brings_none() -> None:
    """Repeated calls within a turn change nothing."""
    batcher = Batcher()
    for count in (1, 2, 3):
        batcher.begin_turn()
        assert [batcher.expects_more(count, 10, GATHER_NS) for _ in range(3)] == [True] * 3
    batcher.begin_turn()
    assert not batcher.expects_more(3, 10, GATHER_NS)


def test_the_wait_for_more_commands_ends() -> None:
    """After a millisecond, or after the window if that is shorter.

    The wait starts anew for the next entry.
    """
    batcher = Batcher()
    batcher.begin_turn()
    assert batcher.expects_more(1, 10, GATHER_NS)
    batcher.begin_turn()
    assert batcher.expects_more(2, 9 + 1_000_000, GATHER_NS)
    assert not batcher.expects_more(3, 10 + 1_000_000, GATHER_NS)
    batcher.end_wait(3)
    batcher.begin_turn()
    assert batcher.expects_more(4, 11 + 1_000_000, GATHER_NS)
    assert not batcher.expects_more(5, 1_000_021, 10)
    assert not Batcher().expects_more(1, 10, 0), "without a window nothing waits"


def test_a_lone_client_does_not_wait_until_another_one_writes() -> None:
    batcher = Batcher()
    added_count = 0
    waits = []
    for writes_count in [1] * LONE_BATCHES_MIN + [1, 1, 2, 1]:
        added_count += writes_count
        batcher.begin_turn()
        waits.append(batcher.expects_more(added_count, 10, GATHER_NS))
        batcher.end_wait(added_count)
    assert waits == [True] * LONE_BATCHES_MIN + [False, False, True, True]


def test_no_command_runs_while_unstored_entries_hold_too_much() -> None:
    batcher = Batcher()
    batcher.on_made(7, HELD_BYTES_MAX - 1, 0)
    assert not batcher.is_backed_up
    batcher.on_made(8, 1, 0)
    assert batcher.is_backed_up
    batcher.on_applied(7)
    assert not batcher.is_backed_up


def test_no_command_runs_until_a_long_one_is_stored() -> None:
    batcher = Batcher()
    batcher.on_made(7, 1, 100_000_001)
    batcher.on_applied(6)
    assert batcher.is_backed_up
    batcher.on_applied(7)
    assert not batcher.is_backed_up
