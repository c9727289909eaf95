"""Short runs of the model of the hand-over of slots. Its module has the commands for the long ones."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.simulation.handover_model import BROKEN, Budget, exhaustive, first_violation, initial, random_run

#: By broken variant: a seed that catches it. `python -m tests.simulation.handover_model broken` finds them.
SEEDS = {
    "rows_from_overlay": 384,
    "release_from_overlay": 44,
    "done_from_overlay": 0,
    "write_checks_store": 36,
    "read_checks_overlay": 0,
    "read_checks_on_arrival": 5,
    "new_leader_reads_early": 0,
    "lease_outlives_term": 0,
    "cancel_after_release": 0,
    "no_epoch_check": 3,
    "epoch_forgotten": 14,
    "epoch_reused": 285,
    "any_done_counts": 9,
    "no_position_check": 8,
    "sender_lags": 72,
    "deletions_not_sent": 2,
    "last_piece_too_early": 176,
    "release_index_too_low": 18,
    "trimmed_log_ignored": 2,
    "flush_not_sent": 18,
    "flush_keeps_import": 10,
    "flush_while_released": 10,
    "import_over_old_rows": 9,
    "purge_while_released": 0,
    "restored_without_repair": 17,
    "old_pieces_accepted": 37,
    "old_done_accepted": 1,
    "source_wins_tie": 313,
    "repair_skips_open_move": 11,
    "import_survives_fence": 2579,
    "survey_before_fence": 37,
    "backup_beats_running": 11,
    "backups_not_compared": 33,
    "arrival_ignored": 1475,
    "lost_slot_not_emptied": 17,
    "return_before_finish": 7967,
    "old_plan_accepted": 893,
    "follower_decides": 0,
    "old_group_testifies": 37,
    "any_other_id_replaces": 7,
    "any_later_claim_stops": 0,
    "established_group_stops": 1,
    "later_claim_ignored": 13,
    "forgotten_arrival_ignored": 2,
    "tie_ignored": 72,
    "replacement_ignored": 1,
    "duplicate_goes_on": 1,
    "stop_gives_slots_up": 1,
    "target_keeps_its_time": 0,
    "source_keeps_its_time": 0,
}


def test_random_runs_finish_moves_without_a_violation() -> None:
    counts = sum(map(random_run, range(40)), Counter[str]())
    assert counts["finish"] > 20
    assert counts["settle"] > 3
    assert counts["stop"] > 0


def test_no_state_of_a_move_with_a_write_has_a_violation() -> None:
    assert exhaustive(initial(2, 1, Budget(start=1, write=1))) > 1000


@pytest.mark.parametrize("bug", BROKEN)
def test_a_broken_variant_is_caught(bug: str) -> None:
    assert first_violation(bug, [SEEDS[bug]]) is not None
