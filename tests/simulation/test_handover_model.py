"""Short runs of the model of the hand-over of slots. Its module has the commands for the long ones."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.simulation.handover_model import BROKEN, Budget, exhaustive, first_violation, initial, random_run

#: By broken variant: a seed that catches it. `python -m tests.simulation.handover_model broken` finds them.
SEEDS = {
    "rows_from_overlay": 1272,
    "release_from_overlay": 0,
    "done_from_overlay": 1,
    "write_checks_store": 12,
    "read_checks_overlay": 2,
    "read_checks_on_arrival": 1,
    "new_leader_reads_early": 0,
    "lease_outlives_term": 0,
    "cancel_after_release": 10,
    "no_epoch_check": 2,
    "epoch_forgotten": 1,
    "epoch_reused": 69,
    "any_done_counts": 9,
    "no_position_check": 8,
    "sender_lags": 28,
    "deletions_not_sent": 2,
    "last_piece_too_early": 15,
    "trimmed_log_ignored": 9,
    "flush_not_sent": 45,
    "flush_keeps_import": 10,
    "flush_while_released": 12,
    "import_over_old_rows": 4,
    "purge_while_released": 0,
    "restored_without_repair": 15,
    "old_pieces_accepted": 41,
    "old_done_accepted": 9,
    "source_wins_tie": 177,
    "repair_skips_open_move": 9,
}


def test_random_runs_finish_moves_without_a_violation() -> None:
    counts = sum(map(random_run, range(40)), Counter[str]())
    assert counts["finish"] > 20


def test_no_state_of_a_move_with_a_write_has_a_violation() -> None:
    assert exhaustive(initial(2, 1, Budget(start=1, write=1))) > 1000


@pytest.mark.parametrize("bug", BROKEN)
def test_a_broken_variant_is_caught(bug: str) -> None:
    assert first_violation(bug, [SEEDS[bug]]) is not None
