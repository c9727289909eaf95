"""Keeps a node in its role while long work, such as a script, keeps it from answering.

Raft takes silence for a failure. A node that computes for seconds is silent too, so its watchdog process
sends `Busy` in its name: a leader's to all peers, a follower's to its leader. A leader that does tick sends
it itself while it works in slices or waits for a busy follower, so that the requests of followers wait too.

* A follower that gets `Busy` from its leader restarts its election timer and keeps refusing votes.
* A leader counts a follower's `Busy` in check-quorum, and nowhere else.
* Both ignore it once the sender's last other message is `busy_ms_max` old.
* A node's own long work does not count as silence of its peers.

`Busy` changes no term, vote, log, match index, commit index, round or lease. At a follower it delays a
campaign and prolongs a refusal to vote, which Raft allows at any time. At a leader it delays stepping down,
and no promise depends on that: a commit needs acknowledged entries, and a read an acknowledged round. So a
late, repeated or false `Busy` can only cost availability, for `busy_ms_max` plus an election.
"""

from __future__ import annotations

from typing import Final

from raftkv.raft.progress import Progress
from raftkv.raft.quorum import joint_value
from raftkv.raft.state import NS_PER_MS, LeaderState, RaftState
from raftkv.raft.types import NOBODY, Busy

#: A longer time between two ticks means that the process was busy or stopped.
_LATE_TICK_NS: Final = 100_000_000
#: This much of a late tick still counts, so that a leader whose ticks are all late notices a lost majority.
_COUNTED_NS: Final = 50_000_000


def stalled_ns_of(tick_gap_ns: int) -> int:
    """Return the `stalled_ns` of `RaftCore.tick`, given the time since the previous tick."""
    return tick_gap_ns - _COUNTED_NS if tick_gap_ns > _LATE_TICK_NS else 0


def shortest_timeout_ns(state: RaftState) -> int:
    """Return this node's election timeout. At a leader, return a follower's if that is shorter."""
    timeout_ms = state.config.election_timeout_ms
    for progress in state.leader.progresses.values() if state.leader is not None else ():
        if 0 < progress.election_timeout_ms < timeout_ms:
            timeout_ms = progress.election_timeout_ms
    return timeout_ms * NS_PER_MS


def heartbeat_interval_ns(state: RaftState) -> int:
    """Return the time between two heartbeats. It is shortened for a follower with a shorter timeout."""
    timeout_ns = shortest_timeout_ns(state)
    if timeout_ns < state.election_timeout_ns:
        return min(state.heartbeat_interval_ns, timeout_ns // 5)
    return state.heartbeat_interval_ns


def tick_due_ns(state: RaftState) -> int:
    """Return when the next tick is needed, or 0 if ticks must be regular.

    An idle leader skips every second heartbeat, as far as the election timeout allows: heartbeats are most of
    what an idle group costs. Any earlier tick sends the skipped one. It skips none while a follower lacks
    entries, because that one catches up by its replies.

    Ticks are regular again `_LATE_TICK_NS` before a timeout can expire. So they notice a stall that could be
    taken for silence of the peers, and an election begins exactly when its random timer expires.
    """
    log = state.log
    leader = state.leader
    if state.leader_id == NOBODY or log.commit_index < log.last_index or awaits_busy_peer(state):
        return 0
    silence_ns_max = state.election_timeout_ns - _LATE_TICK_NS
    interval_ns = heartbeat_interval_ns(state)
    skipped_ns = max(0, min(interval_ns, 2 * shortest_timeout_ns(state) // 5 - interval_ns))
    if leader is None:
        # Only until the next heartbeat is overdue, because the watchdog notices long work by a missing tick.
        return state.leader_message_ns + min((interval_ns + skipped_ns) * 5 // 4, silence_ns_max)
    if leader.transfer or state.membership.staged or state.node_id not in state.membership.voters:
        return 0
    heard = {state.node_id: state.now_ns}
    for node_id, progress in leader.progresses.items():
        if progress.leaves_at_index or progress.sent_commit < min(progress.match_index, log.commit_index):
            return 0
        if progress.match_index < log.last_index:
            skipped_ns = 0
        heard[node_id] = silent_since_ns(leader, progress)
    heartbeat_due_ns = leader.heartbeat_sent_ns + interval_ns + skipped_ns
    return min(heartbeat_due_ns, joint_value(heard, state.halves) + silence_ns_max)


def on_busy_leader(state: RaftState, msg: Busy) -> None:
    """Follower: keep waiting for the leader."""
    if msg.sender == state.leader_id and state.now_ns - state.leader_message_ns < state.busy_ns_max:
        state.heard_leader_ns = state.election_timer_ns = state.heard_busy_ns = state.now_ns


def on_busy_follower(state: RaftState, msg: Busy) -> None:
    """Leader: keep counting the follower in check-quorum."""
    leader = state.leading()
    progress = leader.progresses.get(msg.sender)
    if progress is not None and state.now_ns - _heard_ns(leader, progress) < state.busy_ns_max:
        progress.excused_ns = state.heard_busy_ns = state.now_ns


def excuse_followers(state: RaftState, stalled_ns: int) -> None:
    """Leader: subtract its own stall from each follower's silence. It sent no heartbeats in that time."""
    if not stalled_ns:
        return
    leader = state.leading()
    for progress in leader.progresses.values():
        progress.excused_ns = min(silent_since_ns(leader, progress) + stalled_ns, state.now_ns)


def is_responsive(state: RaftState, progress: Progress) -> bool:
    """True if the follower was heard within an election timeout."""
    heard_ns = progress.heard_ns
    return heard_ns is not None and state.now_ns - heard_ns < state.election_timeout_ns


def silent_since_ns(leader: LeaderState, progress: Progress) -> int:
    """Return the time from which check-quorum counts a follower's silence."""
    return max(_heard_ns(leader, progress), progress.excused_ns)


def awaits_busy_peer(state: RaftState) -> bool:
    """True if this node's leader is busy, or, at the leader, a follower that the majority needs."""
    if state.heard_busy_ns is None or state.now_ns - state.heard_busy_ns >= state.election_timeout_ns:
        return False
    leader = state.leader
    if leader is None:
        return True
    heard = {node_id: _heard_ns(leader, progress) for node_id, progress in leader.progresses.items()}
    heard[state.node_id] = state.now_ns
    return state.now_ns - joint_value(heard, state.halves) > 2 * state.heartbeat_interval_ns


def announce_busy(state: RaftState) -> None:
    """Leader: send `Busy` to all followers. Does nothing in another role."""
    if state.leader is None:
        return
    for node_id in state.leader.progresses:
        state.outbox.messages.append(Busy(state.current_term, state.node_id, node_id))


def _heard_ns(leader: LeaderState, progress: Progress) -> int:
    return leader.since_ns if progress.heard_ns is None else progress.heard_ns
