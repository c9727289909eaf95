"""Bugs in detecting a leader that makes no progress, and a node that has lost state."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftkv.engine.health.lost_state import LostStateDetector
from raftkv.engine.health.progress import CommitStallDetector
from raftkv.raft import lost_state
from raftkv.raft.core import RaftCore
from tests.mutants.mutant import Mutant, replaced, returning
from tests.support.driven.links import Directory, Links

_PROGRESS = "unit/engine/health/test_progress.py"
_LOST_STATE = "unit/engine/health/test_lost_state.py"


def _ignore_the_term_start(monkeypatch: pytest.MonkeyPatch) -> None:
    check = lost_state.check_heartbeat
    monkeypatch.setattr(
        lost_state, "check_heartbeat", lambda state, msg: check(state, replace(msg, term_start_index=0))
    )


def _compare_only_the_previous_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    check = lost_state.check_entries
    monkeypatch.setattr(
        lost_state, "check_entries", lambda state, msg: check(state, replace(msg, entries=[]))
    )


MUTANTS = (
    Mutant(
        "disk_latency_is_not_compared_with_the_majority",
        replaced(RaftCore, "majority_sync_ms", 0),
        killed_by=f"{_PROGRESS}::test_equally_slow_disks_change_no_leader",
    ),
    Mutant(
        "arriving_bytes_are_no_progress",
        returning(Links, "incomplete_bytes", 0),
        killed_by=f"{_PROGRESS}::test_a_large_entry_that_is_still_arriving_changes_no_leader[1]",
    ),
    Mutant(
        "stalled_leader_never_steps_down",
        returning(CommitStallDetector, "could_others_commit", False),
        killed_by=f"{_PROGRESS}::test_a_leader_that_can_send_no_entries_steps_down_and_writes_at_followers_wait",
    ),
    Mutant(
        "stalled_leader_always_steps_down",
        returning(CommitStallDetector, "could_others_commit", True),
        killed_by=f"{_PROGRESS}::test_a_stalled_leader_that_no_other_can_replace_serves_reads_and_reports_the_stall",
    ),
    Mutant(
        "lost_state_is_forgotten_at_a_restart",
        returning(Directory, "mark_lost", None),
        killed_by=f"{_LOST_STATE}::test_old_copy_never_votes_again",
        failure="AssertionError: the node on the old copy votes",
    ),
    Mutant(
        "old_copy_ignores_the_term_start",
        _ignore_the_term_start,
        killed_by=f"{_LOST_STATE}::test_old_copy_with_a_longer_log_applies_none_of_it",
        failure="AssertionError: uncommitted entries",
    ),
    Mutant(
        "commit_index_is_not_stored",
        returning(LostStateDetector, "on_tick", None),
        killed_by=f"{_LOST_STATE}::test_only_copy_is_kept",
        failure="AssertionError: the only copy",
    ),
    Mutant(
        "every_conflict_is_blamed_on_an_outdated_leader",
        replaced(
            lost_state,
            "is_from_outdated_leader",
            lambda state, msg: lost_state._conflicts(state.log, msg, state.log.commit_index),
        ),
        killed_by=f"{_LOST_STATE}::test_only_copy_is_kept_after_another_election",
        failure="AssertionError: the only copy",
    ),
    Mutant(
        "only_copy_ignores_the_term_start",
        _ignore_the_term_start,
        killed_by=f"{_LOST_STATE}::test_only_copy_is_not_replaced_by_a_snapshot",
        failure="AssertionError: the only copy",
    ),
    Mutant(
        "only_the_previous_entry_is_compared",
        _compare_only_the_previous_entry,
        killed_by=f"{_LOST_STATE}::test_two_leaders_of_one_term_are_noticed",
        failure="AssertionError: the only copy",
    ),
    Mutant(
        "checksums_are_not_sent",
        returning(lost_state, "checksum_at", 0),
        killed_by=f"{_LOST_STATE}::test_two_leaders_of_one_term_are_noticed_in_a_later_term",
        failure="AssertionError: the only copy",
    ),
)
