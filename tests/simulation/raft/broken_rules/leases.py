"""Broken rules of leases, and of the promises that they depend on."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftkv.raft import core, election, liveness, read_index, replication
from raftkv.raft.core import RaftCore
from raftkv.raft.state import LeaderState, RaftState
from raftkv.raft.types import LEADER, Busy, HeartbeatReply
from tests.simulation.raft.process import Input, Process, StopPoint, process_with


def lease_runs_from_the_answer(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Thesis §6.4.1: a lease starts when its round is sent, not when the reply arrives."""
    settle_rounds = read_index._advance_quorum_round

    def settle_from_now(state: RaftState, leader: LeaderState) -> None:
        quorum_round = leader.quorum_round
        settle_rounds(state, leader)
        if leader.quorum_round > quorum_round:
            leader.lease_end_ns = state.now_ns + read_index._lease_ns(state)

    monkeypatch.setattr(read_index, "_advance_quorum_round", settle_from_now)
    return Process


def lease_is_judged_by_the_last_tick(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Thesis §6.4.1: the time that is compared with the lease is read after the request has arrived."""
    is_lease_valid = read_index.is_lease_valid
    monkeypatch.setattr(read_index, "is_lease_valid", lambda state, _: is_lease_valid(state, state.now_ns))
    return Process


def lease_ignores_drift(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Thesis §6.4.1: the lease is shortened by the possible drift of the followers' clocks."""
    monkeypatch.setattr(read_index, "_lease_ns", liveness.shortest_timeout_ns)
    return Process


def lease_follows_own_settings(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """The lease depends on the timeouts and the drifts of the followers."""
    monkeypatch.setattr(read_index, "_lease_ns", lambda state: state.election_timeout_ns * 95 // 100)
    return Process


def lease_has_no_maximum(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """No lease is longer than the quiet start, whatever timeouts the followers have."""
    monkeypatch.setattr(read_index, "_lease_ns", lambda state: liveness.shortest_timeout_ns(state) * 9 // 10)
    return Process


def quiet_start_follows_the_new_timeout(_: pytest.MonkeyPatch) -> type[Process]:
    """A restarted node may have acknowledged a round with a longer timeout than it has now."""

    class Core(RaftCore):
        def tick(self, now_ns: int, *, stalled_ns: int = 0) -> None:
            state = self._state
            state.quiet_until_ns = min(state.quiet_until_ns, now_ns + state.election_timeout_ns)
            super().tick(now_ns, stalled_ns=stalled_ns)

    return process_with(Core)


def restarted_node_campaigns_at_once(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """The quiet start also covers a node's vote for itself."""
    monkeypatch.setattr(election, "_is_own_vote_promised", election._has_heard_leader)
    return Process


def heartbeats_follow_own_settings(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """A leader sends heartbeats often enough for the shortest timeout."""
    monkeypatch.setattr(liveness, "heartbeat_interval_ns", lambda state: state.heartbeat_interval_ns)
    return Process


def lease_outlives_timeout_now(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Thesis §6.4.1: a leader that has told another node to campaign no longer has a lease."""

    def is_lease_valid(state: RaftState, now_ns: int) -> bool:
        leader = state.leader
        if leader is None or state.log.last_applied < leader.term_start_index:
            return False
        return now_ns < leader.lease_end_ns

    monkeypatch.setattr(read_index, "is_lease_valid", is_lease_valid)
    return Process


def restarted_node_votes_at_once(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """A node does not vote in the first election timeout after a start: it has forgotten its promises."""
    monkeypatch.setattr(election, "_is_quiet", lambda _: False)
    return Process


def leader_heard_lately_is_given_up(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Thesis §4.2.3: a node that has heard from a leader within an election timeout does not vote."""
    monkeypatch.setattr(election, "_refuses_votes", lambda state, _: election._is_quiet(state))
    return Process


def promise_trusts_a_fast_clock(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """Thesis §6.4.1: a promise lasts longer than the leader's lease. Here it ends by any clock."""

    def has_heard_leader(state: RaftState) -> bool:
        heard_ns = state.heard_leader_ns
        return heard_ns is not None and state.now_ns - heard_ns < state.election_timeout_ns

    monkeypatch.setattr(election, "_has_heard_leader", has_heard_leader)
    return Process


def new_node_answers_before_its_term_is_durable(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """A node that would look new after a crash must not acknowledge a round."""
    monkeypatch.setattr(replication, "_round_ack_outbox", lambda state: state.outbox.messages)
    return Process


def clock_is_sampled_before_the_bytes_are_read(_: pytest.MonkeyPatch) -> type[Process]:
    """The time is read after the received bytes, because the process can be stopped in between."""

    class BrokenProcess(Process):
        def turn(self) -> Iterator[StopPoint]:
            now_ns = self.read_clock()
            yield "clock sampled"
            inputs: list[Input] = []
            yield from self.read_inputs(inputs)
            self.take_turn(inputs, now_ns)
            yield "core stepped"
            yield from self.finish_turn()

    return BrokenProcess


def busy_extends_the_lease(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """`Busy` acknowledges no round."""

    def acknowledge(state: RaftState, msg: Busy) -> None:
        liveness.on_busy_follower(state, msg)
        leader = state.leading()
        reply = HeartbeatReply(msg.term, msg.sender, msg.to, leader.round)
        read_index.on_round_ack(state, leader.progresses[msg.sender], reply)

    monkeypatch.setitem(core._HANDLERS, Busy, {**core._HANDLERS[Busy], LEADER: acknowledge})
    return Process


def busy_is_ignored(monkeypatch: pytest.MonkeyPatch) -> type[Process]:
    """A node that gets `Busy` keeps waiting for its sender."""
    monkeypatch.setitem(core._HANDLERS, Busy, core._by_role(core._ignore))
    return Process


def busy_counts_forever(_: pytest.MonkeyPatch) -> type[Process]:
    """`Busy` counts for `busy_ms_max` at most."""

    class Core(RaftCore):
        def tick(self, now_ns: int, *, stalled_ns: int = 0) -> None:
            self.set_busy_ms_max(1 << 40)
            super().tick(now_ns, stalled_ns=stalled_ns)

    return process_with(Core)
