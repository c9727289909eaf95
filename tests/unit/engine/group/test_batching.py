"""When gathered commands become an entry."""

from __future__ import annotations

from raftkv.engine.group.batching import HELD_BYTES_MAX, Pace

GATHER_NS = 5_000_000


def test_commands_wait_while_an_entry_is_in_flight_but_not_longer_than_the_window() -> None:
    """An entry is in flight until it is applied."""
    pace = Pace()
    assert pace.wait_ns(0, GATHER_NS) == 0
    pace.on_proposed(7, 1_000)
    assert pace.wait_ns(1_000, GATHER_NS) == GATHER_NS
    assert pace.wait_ns(1_000 + GATHER_NS, GATHER_NS) == 0
    pace.on_applied(6)
    assert (pace.in_flight_count, pace.wait_ns(2_000, GATHER_NS)) == (1, GATHER_NS - 1_000)
    pace.on_applied(7)
    assert (pace.in_flight_count, pace.wait_ns(2_000, GATHER_NS)) == (0, 0)


def test_nothing_of_an_earlier_term_is_waited_for() -> None:
    """The entry may never be applied."""
    pace = Pace()
    pace.on_proposed(7, 1_000)
    pace.on_new_term()
    assert (pace.in_flight_count, pace.wait_ns(2_000, GATHER_NS)) == (0, 0)


def test_more_commands_are_expected_until_a_turn_brings_none() -> None:
    """Repeated calls within a turn change nothing."""
    pace = Pace()
    for count in (1, 2, 3):
        pace.begin_turn()
        assert [pace.expects_more(count, 10, GATHER_NS) for _ in range(3)] == [True] * 3
    pace.begin_turn()
    assert not pace.expects_more(3, 10, GATHER_NS)


def test_the_wait_for_more_commands_ends() -> None:
    """After a millisecond, or after the window if that is shorter.

    The wait starts anew for the next entry.
    """
    pace = Pace()
    pace.begin_turn()
    assert pace.expects_more(1, 10, GATHER_NS)
    pace.begin_turn()
    assert pace.expects_more(2, 9 + 1_000_000, GATHER_NS)
    assert not pace.expects_more(3, 10 + 1_000_000, GATHER_NS)
    pace.on_proposed(1, 10 + 1_000_000)
    pace.begin_turn()
    assert pace.expects_more(4, 11 + 1_000_000, GATHER_NS)
    assert not pace.expects_more(5, 1_000_021, 10)
    assert not Pace().expects_more(1, 10, 0), "without a window nothing waits"


def test_no_command_runs_while_unstored_entries_hold_too_much() -> None:
    pace = Pace()
    pace.on_made(7, HELD_BYTES_MAX - 1, 0)
    assert not pace.is_backed_up
    pace.on_made(8, 1, 0)
    assert pace.is_backed_up
    pace.on_applied(7)
    assert not pace.is_backed_up


def test_no_command_runs_until_a_long_one_is_stored() -> None:
    pace = Pace()
    pace.on_made(7, 1, 100_000_001)
    pace.on_applied(6)
    assert pace.is_backed_up
    pace.on_applied(7)
    assert not pace.is_backed_up
