"""Each safety rule of the archive has a scenario, which fails if the rule is broken."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from tempfile import mkdtemp

import pytest

from raftkv.cli.archive import pruning
from raftkv.cli.archive.cluster import ClusterArchive
from raftkv.cli.archive.errors import ArchiveBusy, ArchiveError, HistoryMismatch, NotRestorable
from raftkv.cli.archive.history import Position
from raftkv.cli.archive.locks import LOCK_MS, Lock
from raftkv.cli.archive.segments import Content
from tests.support.broken_rules import BrokenRule, assert_catches, edited, replaced, returning
from tests.unit.cli.archive.sample import Sample, state


def outcome_of(sample: Sample, index: int | None = None) -> object:
    """Return the restored state, or the type of the refusal."""
    try:
        return sample.restore(index)
    except ArchiveError as refusal:
        return type(refusal)


def segment_follows_an_entry_with_other_rows(sample: Sample) -> None:
    sample.fill(10).log(21, 30, value=b"other")
    assert outcome_of(sample) is HistoryMismatch
    assert "another history" in next(sample.cluster.faults())


def segment_overlaps_entries_with_other_rows(sample: Sample) -> None:
    sample.fill(10).log(15, 30, value=b"other")
    assert outcome_of(sample) is HistoryMismatch


def snapshot_is_of_another_history(sample: Sample) -> None:
    sample.fill(10).log(21, 30)
    sample.snapshot(20, shift_ms=1)
    assert outcome_of(sample) is HistoryMismatch


def segment_is_missing(sample: Sample) -> None:
    sample.fill(10).log(31, 40)
    assert outcome_of(sample) is NotRestorable


def shared_file_is_damaged(sample: Sample) -> None:
    sample.fill(10).part_with(b"shared").write_bytes(b"damage")
    sample.snapshot(20)
    assert [outcome_of(sample, index) for index in (10, 20)] == [state(10, 10), state(20, 20)]


def base_is_damaged(sample: Sample) -> None:
    sample.fill(10, 20, 30).part_with(b"state 30").write_bytes(b"damage")
    faults = sample.prune(0).faults
    assert sample.periods() == [(20, 40)]
    assert len(faults) == 1


def base_is_of_another_history(sample: Sample) -> None:
    sample.fill(10).snapshot(15, shift_ms=1)
    sample.prune(0)
    assert outcome_of(sample, 12) == state(10, 12)


def clock_of_the_cluster_is_ahead(sample: Sample) -> None:
    sample.fill(10, 20).begin_history()
    sample.snapshot(40, shift_ms=1_000_000)
    sample.now_ms = 400
    sample.prune(250)
    assert outcome_of(sample, 15) == state(10, 15)


def clock_of_the_copier_is_ahead(sample: Sample) -> None:
    sample.fill(10, 20).prune(150)
    assert outcome_of(sample, 15) == state(10, 15)


def add_snapshot_while_pruning(sample: Sample, *, ahead_ms: int) -> None:
    """Prune in another copier, once the snapshot has stored a file that no manifest lists."""
    other = Sample(sample.path.parent)
    other.now_ms += ahead_ms
    sample.fill(10)
    with suppress(ArchiveBusy):
        sample.snapshot(20, on_bytes=lambda done, total: done == total and other.prune(0))


def pruning_runs_during_a_snapshot(sample: Sample) -> None:
    add_snapshot_while_pruning(sample, ahead_ms=0)
    assert outcome_of(sample) == state(20, 20)


def pruning_takes_the_lock_for_expired(sample: Sample) -> None:
    add_snapshot_while_pruning(sample, ahead_ms=LOCK_MS)
    assert outcome_of(sample) == state(10, 20)


NEWEST_TIME = "min(newest.periods[-1].last.time_ms, now_ms)"
BROKEN_RULES = {
    segment_follows_an_entry_with_other_rows: replaced(Position, "matches", Position.__eq__),
    segment_overlaps_entries_with_other_rows: returning(Position, "is_at", True),
    snapshot_is_of_another_history: returning(Content, "check_has", None),
    segment_is_missing: edited(ClusterArchive.locate, "== newest.end", "== newest.periods[-1].last"),
    shared_file_is_damaged: returning(ClusterArchive, "fault_of_part", None),
    base_is_damaged: returning(pruning, "_fault_of", None),
    base_is_of_another_history: returning(ClusterArchive, "check_continued", None),
    clock_of_the_cluster_is_ahead: edited(pruning.prune, NEWEST_TIME, "newest.end.time_ms"),
    clock_of_the_copier_is_ahead: edited(pruning.prune, NEWEST_TIME, "now_ms"),
    pruning_runs_during_a_snapshot: returning(Lock, "_write", None),
    pruning_takes_the_lock_for_expired: edited(ClusterArchive.add_snapshot, "self.parts_of(snapshot)", "()"),
}


@pytest.mark.parametrize(
    ("scenario", "rule"), BROKEN_RULES.items(), ids=[each.__name__ for each in BROKEN_RULES]
)
def test_scenario_catches_its_broken_rule(
    tmp_path: Path, scenario: Callable[[Sample], None], rule: BrokenRule
) -> None:
    assert_catches(lambda: scenario(Sample(mkdtemp(dir=tmp_path))), rule)
