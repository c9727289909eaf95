"""Broken rules of snapshots and of dropped logs (Raft §7)."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from raftkv.raft import lost_state, reconfiguration
from raftkv.raft.core import RaftCore
from raftkv.raft.log import RaftLog
from raftkv.raft.membership import Membership
from raftkv.raft.types import AppendEntries, EntryId, Message, Ready
from tests.simulation.raft import process
from tests.simulation.raft.process import Process, StopPoint, process_with

# -- in the core -----------------------------------------------------------------------------------


def conflicting_tail_is_kept(_: pytest.MonkeyPatch) -> type[Process]:
    """Raft Figure 13, 7: a log that contradicts the snapshot is discarded.

    Here it is kept if it is longer.
    """
    return _restoring_as_if(lambda log, *, index, term: index <= log.last_index)  # noqa: ARG005


def matching_tail_is_given_up(_: pytest.MonkeyPatch) -> type[Process]:
    """Raft Figure 13, 6: entries after the snapshot are kept, because they may be acknowledged."""
    return _restoring_as_if(lambda *_, **__: False)


def _restoring_as_if(has_entry: Callable[..., bool]) -> type[Process]:
    """Restore a snapshot with a different answer to whether the log has its last entry."""

    class Core(RaftCore):
        def restore(self, entry_id: EntryId, membership: Membership | None) -> bool:
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(RaftLog, "has_entry", has_entry)
                return super().restore(entry_id, membership)

    return process_with(Core)


def purged_entry_is_taken_for_a_conflict(_: pytest.MonkeyPatch) -> type[Process]:
    """Dropped entries were committed, so they match. Here the log is cut as far as possible."""

    class Core(RaftCore):
        def step(self, msg: Message, now_ns: int) -> None:
            log = self._state.log
            if isinstance(msg, AppendEntries) and msg.prev_log_index < log.boundary_index:
                first_index = max(log.commit_index, log.boundary_index) + 1
                if msg.term == self.current_term and first_index <= log.last_index:
                    log._cut(first_index)
            super().step(msg, now_ns)

    return process_with(Core)


def leader_is_right_in_any_case(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """A leader of an old term may contradict the state from a snapshot. Here its entries are not compared."""
    monkeypatch.setattr(lost_state, "is_from_outdated_leader", lambda *_: False)
    return Process


def start_trusts_the_leader(_: pytest.MonkeyPatch) -> type[Process]:
    """An old leader may contradict a snapshot, also after a restart. Here the restart forgets that."""

    class BrokenProcess(Process):
        def __init__(self, *args: Any, **kwargs: Any) -> None:
            super().__init__(*args, **kwargs)
            self.core._state.is_commit_confirmed = True

    return BrokenProcess


def log_says_who_belongs(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Raft Figure 13, 8: the snapshot's membership is used. Here that of the discarded log is kept."""
    monkeypatch.setattr(reconfiguration, "on_restored", lambda *_: None)
    return Process


def restart_forgets_the_snapshots_membership(_: pytest.MonkeyPatch) -> type[Process]:
    """Raft §7: the newest membership is stored with the state. Here a restart only reads that in the log."""

    class BrokenProcess(Process):
        def membership_at_start(self) -> Membership | None:
            return None

    return BrokenProcess


# -- in the driver ---------------------------------------------------------------------------------


def snapshot_is_installed_before_its_term(_: pytest.MonkeyPatch) -> type[Process]:
    """The term is durable before the state. Otherwise the log could end in a later term than the node's."""

    class BrokenProcess(Process):
        def carry_out(self, ready: Ready) -> Iterator[StopPoint]:
            with pytest.MonkeyPatch.context() as patch:
                if ready.snapshot is not None:
                    patch.setattr(self.log, "sync", lambda: None)
                yield from super().carry_out(ready)

    return BrokenProcess


def log_begins_anew_before_the_state(_: pytest.MonkeyPatch) -> type[Process]:
    """The log is discarded only after the new state is durable."""

    class BrokenProcess(Process):
        def carry_out(self, ready: Ready) -> Iterator[StopPoint]:
            if ready.snapshot is not None:
                self.log.reset(ready.snapshot)
            return super().carry_out(ready)

    return BrokenProcess


def start_keeps_a_log_without_the_states_entry(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """A log without the last entry of the installed state is discarded at the next start."""
    monkeypatch.setattr(process, "recover_log", lambda *_: None)
    return Process


def committed_entries_outlive_the_restore(_: pytest.MonkeyPatch) -> type[Process]:
    """Entries that were committed but not applied before a snapshot are part of it."""

    class BrokenProcess(Process):
        def forget_unapplied(self) -> None:
            pass

    return BrokenProcess


def log_is_dropped_as_far_as_applied(_: pytest.MonkeyPatch) -> type[Process]:
    """A crash can undo applied entries, so the log keeps everything that is not durable in the state."""

    class BrokenProcess(Process):
        def droppable_index(self) -> int:
            return self.state.applied.index

    return BrokenProcess
