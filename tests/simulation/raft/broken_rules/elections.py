"""Broken rules of votes and terms."""

from __future__ import annotations

from collections.abc import Collection, Iterator

import pytest

from raftkv.engine.membership import bootstrap_protocol
from raftkv.raft import election, liveness
from raftkv.raft import quorum as raft_quorum
from raftkv.raft.core import RaftCore
from raftkv.raft.log import RaftLog
from raftkv.raft.state import RaftState
from raftkv.raft.types import (
    CANDIDATE,
    LEADER,
    NOBODY,
    HardState,
    Message,
    Ready,
    RequestVote,
    RequestVoteReply,
)
from tests.simulation.raft.process import Process, StopPoint, process_with


def vote_is_not_persisted(_: pytest.MonkeyPatch) -> type[Process]:
    """Raft §5.2: a vote is durable before it is sent. Here only the term is written."""

    class BrokenProcess(Process):
        def carry_out(self, ready: Ready) -> Iterator[StopPoint]:
            if ready.hard_state is not None:
                ready.hard_state = HardState(ready.hard_state.current_term, NOBODY)
            return super().carry_out(ready)

    return BrokenProcess


def vote_is_granted_twice(_: pytest.MonkeyPatch) -> type[Process]:
    """Raft §5.2: one vote per term. Here every candidate gets one."""

    class Core(RaftCore):
        def step(self, msg: Message, now_ns: int) -> None:
            if isinstance(msg, RequestVote) and not msg.is_pre_vote and self.role is not LEADER:
                self._state.voted_for = NOBODY
            super().step(msg, now_ns)

    return process_with(Core)


def vote_goes_to_a_shorter_log(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Raft §5.4.1: a candidate whose log lacks entries of the voter gets no vote."""
    monkeypatch.setattr(RaftLog, "is_up_to_date", lambda *_, **__: True)
    return Process


def half_of_the_votes_win(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Raft §5.2: a majority elects a leader. Here one vote less is enough."""

    def vote_result(votes: Collection[bool], voter_count: int) -> raft_quorum.VoteResult:
        return raft_quorum.WON if sum(votes) >= voter_count // 2 else raft_quorum.PENDING

    monkeypatch.setattr(raft_quorum, "vote_result", vote_result)
    return Process


def candidate_asks_before_its_sync(_: pytest.MonkeyPatch) -> type[Process]:
    """Raft §5.2: the candidate's own vote is durable before it requests others."""

    class BrokenProcess(Process):
        def carry_out(self, ready: Ready) -> Iterator[StopPoint]:
            ready.messages += [each for each in ready.messages_after_persist if isinstance(each, RequestVote)]
            ready.messages_after_persist = [
                each for each in ready.messages_after_persist if not isinstance(each, RequestVote)
            ]
            return super().carry_out(ready)

    return BrokenProcess


def candidate_campaigns_before_its_sync(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """A node starts no new term before its own vote is durable. Here only the timer decides."""
    maybe_campaign = election.maybe_campaign

    def campaign_by_the_timer(state: RaftState, stalled_ns: int) -> bool:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(RaftState, "is_vote_durable", True)
            return maybe_campaign(state, stalled_ns)

    monkeypatch.setattr(election, "maybe_campaign", campaign_by_the_timer)
    return Process


def pre_vote_overtakes_the_vote(_: pytest.MonkeyPatch) -> type[Process]:
    """No pre-vote is granted while a vote is being written. Here it is, and ends the election."""

    class Core(RaftCore):
        def step(self, msg: Message, now_ns: int) -> None:
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(RaftState, "is_vote_durable", True)
                super().step(msg, now_ns)

    return process_with(Core)


def late_vote_is_ignored(_: pytest.MonkeyPatch) -> type[Process]:
    """Raft §5.2: a vote is valid for its term. Here it only counts until the candidate's timer fires."""

    class Core(RaftCore):
        def step(self, msg: Message, now_ns: int) -> None:
            if not isinstance(msg, RequestVoteReply) or msg.is_pre_vote or self.role is CANDIDATE:
                super().step(msg, now_ns)

    return process_with(Core)


def older_terms_get_no_answer(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """A node in a higher term than the leader's can't follow it, so the leader must learn the term."""
    monkeypatch.setattr(election, "answer_old_term", lambda *_: None)
    return Process


def longer_log_wins(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Raft §5.4.1: the terms of the last entries are compared first, then the lengths."""

    def is_up_to_date(log: RaftLog, *, last_log_index: int, last_log_term: int) -> bool:
        return (last_log_index, last_log_term) >= (log.last_index, log.last_term)

    monkeypatch.setattr(RaftLog, "is_up_to_date", is_up_to_date)
    return Process


def node_campaigns_without_asking(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Thesis §9.6, pre-vote: a node raises its term only if it would be elected."""
    monkeypatch.setattr(
        election, "become_pre_candidate", lambda state: election.become_candidate(state, is_transfer=False)
    )
    return Process


def leader_without_a_majority_stays(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Thesis §6.2, check-quorum: without it, pre-vote and stickiness keep a leader that can't commit."""
    monkeypatch.setattr(election, "check_quorum", lambda _: None)
    return Process


def quiet_leader_never_wakes_up(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """A leader that rests must still send heartbeats, or its followers campaign."""
    tick_due_ns = liveness.tick_due_ns

    def never_if_quiet(state: RaftState) -> int:
        due_ns = tick_due_ns(state)
        return 1 << 62 if due_ns and state.role is LEADER else due_ns

    monkeypatch.setattr(liveness, "tick_due_ns", never_if_quiet)
    return Process


def empty_directory_is_let_in(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """A node with an empty directory must not join a formed cluster, because it has forgotten its votes."""
    monkeypatch.setattr(bootstrap_protocol, "decide", lambda own, _: bootstrap_protocol.Form(own.nonce))
    return Process
