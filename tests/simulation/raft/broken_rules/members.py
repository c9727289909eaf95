"""Broken rules of membership changes: joint consensus, learners and removed nodes (Raft §6)."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace

import pytest

from raftkv.raft import election, read_index, reconfiguration, replication
from raftkv.raft import membership as raft_membership
from raftkv.raft.core import RaftCore
from raftkv.raft.membership import Membership
from raftkv.raft.progress import Progress
from raftkv.raft.quorum import joint_value, joint_vote_result
from raftkv.raft.state import LeaderState, MembershipAt, RaftState
from raftkv.raft.types import LEADER, Message
from tests.simulation.raft.process import Process, process_with

Halves = Collection[tuple[int, ...]]

# -- two majorities --------------------------------------------------------------------------------


def new_voters_alone_commit(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Raft §6: a commit needs a majority of the old voters and one of the new.

    Here only the new ones count.
    """
    monkeypatch.setattr(replication, "joint_value", _value_of_new)
    return Process


def old_voters_alone_commit(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Raft §6: a commit needs both majorities. Here only the old voters count."""
    monkeypatch.setattr(replication, "joint_value", _value_of_old)
    return Process


def new_voters_alone_elect(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Raft §6: an election needs a majority of the old voters and one of the new.

    Here only the new ones count.
    """
    monkeypatch.setattr(
        election,
        "joint_vote_result",
        lambda votes, halves: joint_vote_result(votes, [*halves][:1]),
    )
    return Process


def old_voters_alone_elect(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Raft §6: an election needs both majorities. Here only the old voters count."""
    monkeypatch.setattr(
        election,
        "joint_vote_result",
        lambda votes, halves: joint_vote_result(votes, [*halves][-1:]),
    )
    return Process


def new_voters_alone_confirm_reads(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Thesis §6.4 and Raft §6: leases and read indexes need both majorities.

    Here only the new voters count.
    """
    monkeypatch.setattr(read_index, "joint_value", _value_of_new)
    return Process


def old_voters_alone_confirm_reads(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Thesis §6.4 and Raft §6: leases and read indexes need both majorities.

    Here only the old voters count.
    """
    monkeypatch.setattr(read_index, "joint_value", _value_of_old)
    return Process


def new_voters_alone_keep_a_leader(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Thesis §6.2 and Raft §6: check-quorum needs both majorities. Here only the new voters count."""
    monkeypatch.setattr(election, "joint_value", _value_of_new)
    return Process


def old_voters_alone_keep_a_leader(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Thesis §6.2 and Raft §6: check-quorum needs both majorities. Here only the old voters count."""
    monkeypatch.setattr(election, "joint_value", _value_of_old)
    return Process


def _value_of_new(values: Mapping[int, int], halves: Halves) -> int:
    return joint_value(values, [*halves][:1])


def _value_of_old(values: Mapping[int, int], halves: Halves) -> int:
    return joint_value(values, [*halves][-1:])


# -- what is in force, and from when on ------------------------------------------------------------


def joint_membership_is_left_uncommitted(_: pytest.MonkeyPatch) -> type[Process]:
    """Raft §6: the new membership is appended only after the joint one is committed."""

    class Core(RaftCore):
        def tick(self, now_ns: int, *, stalled_ns: int = 0) -> None:
            super().tick(now_ns, stalled_ns=stalled_ns)
            state = self._state
            membership = state.membership
            if self.role is LEADER and membership.is_joint and state.node_id in membership.voters:
                reconfiguration._append(state, state.leading(), raft_membership.leave_joint(membership))

    return process_with(Core)


def cut_leaves_the_membership_in_force(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Raft §6 and §5.3: if the entry of a membership is cut, the previous membership is valid again."""

    def on_appended(state: RaftState, first_index: int, brought: list[MembershipAt]) -> None:
        del first_index
        state.memberships += brought
        reconfiguration.forget_superseded(state)
        state.adopt_newest_membership()

    monkeypatch.setattr(reconfiguration, "on_appended", on_appended)
    return Process


def followers_wait_for_the_commit(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Raft §6: a membership is valid as soon as it is in the log. Here followers wait for the commit."""
    adopt = RaftState.adopt_newest_membership

    def adopt_committed(state: RaftState) -> None:
        newest = state.memberships
        if state.role is not LEADER and state.log.last_index > 0:
            kept = [at for at in newest if at.index <= state.log.commit_index]
            state.memberships = kept or newest[:1]
        adopt(state)
        state.memberships = newest

    class Core(RaftCore):
        def step(self, msg: Message, now_ns: int) -> None:
            super().step(msg, now_ns)
            self._state.adopt_newest_membership()

    monkeypatch.setattr(RaftState, "adopt_newest_membership", adopt_committed)
    return process_with(Core)


def one_step_changes(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Thesis §4.1: voters change one at a time, without a joint membership. This alone breaks no rule."""
    changed = raft_membership.changed
    monkeypatch.setattr(
        reconfiguration, "changed", lambda old, change: replace(changed(old, change), outgoing=())
    )
    return Process


def one_step_change_in_an_unproven_term(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """The bug in the thesis's one-step changes: they begin before the leader's term has a commit."""

    def is_answered(state: RaftState, _: LeaderState) -> bool:
        return state.memberships[-1].index <= state.log.commit_index

    monkeypatch.setattr(reconfiguration, "_may_start_change", is_answered)
    return one_step_changes(monkeypatch)


def one_step_change_on_top_of_another(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Thesis §4.1: a change begins only after the previous one is committed. Here it begins at any time."""
    monkeypatch.setattr(
        reconfiguration,
        "_may_start_change",
        lambda state, leader: leader.term_start_index <= state.log.commit_index,
    )
    return one_step_changes(monkeypatch)


# -- who counts, leads and campaigns ---------------------------------------------------------------


def node_outside_counts_itself(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Raft §6: a leader that is not a voter replicates entries, but does not count itself."""
    _change_halves(monkeypatch, lambda state, half: (*half, state.node_id) if half else half)
    return Process


def learners_count(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Thesis §4.2.1: a learner receives all entries, but does not count in any majority."""
    _change_halves(monkeypatch, lambda state, half: (*half, *state.membership.learners) if half else half)
    return Process


def learners_campaign(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Thesis §4.2.1: a learner does not campaign."""
    monkeypatch.setattr(election, "may_campaign", lambda state: state.node_id in state.membership.member_ids)
    return Process


def _change_halves(
    monkeypatch: pytest.MonkeyPatch, changed: Callable[[RaftState, tuple[int, ...]], Iterable[int]]
) -> None:
    adopt = RaftState.adopt_newest_membership

    def adopt_changed(state: RaftState) -> None:
        adopt(state)
        state.halves = tuple(tuple(sorted(set(changed(state, half)))) for half in state.halves)

    monkeypatch.setattr(RaftState, "adopt_newest_membership", adopt_changed)


def restart_makes_learners_voters(_: pytest.MonkeyPatch) -> type[Process]:
    """A learner is still one after a restart. Here the membership in the state has no learners."""

    class BrokenProcess(Process):
        def membership_at_start(self) -> Membership | None:
            membership = super().membership_at_start()
            if membership is None:
                return None
            voters = tuple(sorted({*membership.voters, *membership.learners}))
            return replace(membership, voters=voters, learners=(), staged=())

    return BrokenProcess


def learner_is_promoted_empty(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Thesis §4.2.1: a learner becomes a voter after it has caught up.

    Otherwise commits would wait for it.
    """
    monkeypatch.setattr(reconfiguration, "has_caught_up", lambda _, progress: progress.heard_ns is not None)
    return Process


def newcomer_waits_for_the_next_entry(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """A new member is sent entries, or at least probed, without waiting for the next write."""
    new_progress = reconfiguration.new_progress

    def new_progress_behind(state: RaftState, node_id: int) -> Progress:
        progress = new_progress(state, node_id)
        progress.next_index += 1
        return progress

    def has_entries_to_come(progress: Progress, last_index: int) -> bool:
        return progress.next_index <= last_index and progress.has_room

    monkeypatch.setattr(reconfiguration, "new_progress", new_progress_behind)
    monkeypatch.setattr(Progress, "wants_append", has_entries_to_come)
    return Process


def any_change_is_begun(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """A change is refused if too few of the new voters respond. It could be neither completed nor undone."""
    monkeypatch.setattr(reconfiguration, "_check_majority_is_active", lambda *_: None)
    return Process


def leader_that_goes_stays(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """A leader that is not a new voter transfers its leadership. Otherwise the change never ends."""
    monkeypatch.setattr(reconfiguration, "hand_over", lambda *_: None)
    return Process


def who_left_is_not_told(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """A removed node is sent entries until it knows of its removal."""
    monkeypatch.setattr(Progress, "has_left", lambda progress, _: progress.leaves_at_index > 0)
    return Process


def who_left_campaigns(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """A node that knows of its removal does not campaign."""
    monkeypatch.setattr(election, "may_campaign", lambda _: True)
    return Process


def only_voters_campaign(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """A node that knows of its uncommitted removal may campaign: it may be the only possible leader."""
    monkeypatch.setattr(election, "may_campaign", lambda state: state.node_id in state.membership.voter_ids)
    return Process


def sole_voter_leads_at_once(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Raft §5.2: a vote is durable before it counts, also that of the only voter."""
    become_candidate = election.become_candidate

    def become_leader_at_once(state: RaftState, *, is_transfer: bool) -> None:
        become_candidate(state, is_transfer=is_transfer)
        if state.is_sole_voter:
            election.become_leader(state)

    monkeypatch.setattr(election, "become_candidate", become_leader_at_once)
    return Process
