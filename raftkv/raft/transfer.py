"""Transfers leadership to a chosen follower (thesis §3.10).

The leader refuses proposals, waits until the target has caught up, and sends it a TimeoutNow. The target
campaigns at once, without a pre-vote, and the voters don't reject it for having a live leader. If there is no
new leader after an election timeout, the old one continues.

After its first TimeoutNow the leader never uses a lease again in its term: the message may arrive late.

Each follower reports its `Handicap`. A leader with a handicap hands over to a follower with a smaller one, as
soon as that follower has caught up. Handicaps are totally ordered, so nodes with equal or different faults
never take turns.

A handicap below FULL_DISK is *mild*: the leader still serves, so it tries to hand over only rarely. From
NO_PROGRESS on, a handicap is *severe*: the node campaigns only if no other node wins. It must still campaign,
because it may be the only one with the newest entries. It then leads just long enough to pass them on.
"""

from __future__ import annotations

from typing import Final

from raftkv.raft.liveness import is_active
from raftkv.raft.progress import REPLICATE, Progress
from raftkv.raft.state import RaftState, Transfer
from raftkv.raft.types import LEADER, NOBODY, Handicap, NotLeader, TimeoutNow, TransferRequest

#: Election timeouts between two attempts of a leader that still serves. Each attempt makes writes wait.
_MILD_PAUSE_TIMEOUTS: Final = 20


def transfer_leadership(state: RaftState, to: int) -> None:
    """Start a transfer, replacing any earlier one. Raises NotLeader, ValueError."""
    if state.role is not LEADER:
        raise NotLeader(state.leader_id)
    if to == state.node_id or to not in state.membership.voters:
        raise ValueError(f"leadership can only be transferred to another voter, not to node {to}")
    leader = state.leading()
    leader.transfer = Transfer(to, deadline_ns=state.now_ns + state.election_timeout_ns)
    maybe_send_timeout_now(state)


def request_leadership(state: RaftState) -> None:
    """Ask the leader to transfer leadership to this node. Raises NotLeader(NOBODY) if none is known."""
    if state.leader_id == NOBODY:
        raise NotLeader(NOBODY)
    if state.role is not LEADER and state.accepts_transfer:
        request = TransferRequest(state.current_term, state.node_id, state.leader_id)
        state.outbox.messages.append(request)


def on_transfer_request(state: RaftState, msg: TransferRequest) -> None:
    """Leader: transfer leadership to the sender, unless another transfer is in progress."""
    if state.leading().transfer is None and msg.sender in state.membership.voters:
        transfer_leadership(state, msg.sender)


def maybe_send_timeout_now(state: RaftState) -> None:
    """Tell the target to campaign if it has the whole log."""
    leader = state.leading()
    transfer = leader.transfer
    if transfer is None:
        return
    target = leader.progresses[transfer.to]
    if target.match_index < state.log.last_index or target.refuses_transfer:
        return
    leader.has_sent_timeout_now = True
    state.outbox.messages.append(TimeoutNow(state.current_term, state.node_id, transfer.to))


def on_leader_tick(state: RaftState) -> None:
    """Abandon a transfer that is overdue or refused. Start one if a follower would be a better leader."""
    leader = state.leading()
    if (transfer := leader.transfer) is not None:
        is_refused = leader.progresses[transfer.to].refuses_transfer
        if is_refused or state.now_ns >= transfer.deadline_ns:
            leader.transfer = None
    is_paused = state.handicap < Handicap.FULL_DISK and state.now_ns < state.next_mild_transfer_ns
    if not state.handicap or is_paused:
        return
    hand_over(state, [each for each in active_voters(state) if _is_better(state, each)])
    if leader.transfer is not None:
        state.next_mild_transfer_ns = state.now_ns + _MILD_PAUSE_TIMEOUTS * state.election_timeout_ns


def active_voters(state: RaftState) -> list[Progress]:
    """Leader: return the followers that respond, and that vote in the newest membership."""
    return [
        progress
        for progress in state.leading().progresses.values()
        if progress.node_id in state.membership.voters and is_active(state, progress)
    ]


def _is_better(state: RaftState, progress: Progress) -> bool:
    """True if the follower is known to have a smaller handicap than its leader, and has caught up.

    Under load a distant follower never has all committed entries, so entries in flight count too.
    """
    if progress.handicap is None or progress.handicap >= state.handicap:
        return False
    if state.handicap < Handicap.FULL_DISK and progress.node_id in state.membership.granted_ids:
        return False  # it is about to stop
    sent_index = progress.next_index - 1 if progress.state is REPLICATE else progress.match_index
    return progress.match_index >= state.leading().term_start_index and sent_index >= state.log.commit_index


def hand_over(state: RaftState, candidates: list[Progress]) -> None:
    """Transfer leadership to the best of these followers, unless the last attempt is too recent.

    A node that didn't take over may be unable to, so the next attempt asks another one. Clients are served in
    the pause between attempts.
    """
    leader = state.leading()
    if not candidates or leader.transfer is not None or state.now_ns < leader.next_successor_ns:
        return
    asked = leader.successors_asked
    if all(progress.node_id in asked for progress in candidates):
        asked.clear()
    chosen = min(
        candidates,
        key=lambda each: (each.node_id in asked, each.handicap or 0, -each.match_index, each.node_id),
    )
    asked.add(chosen.node_id)
    leader.next_successor_ns = state.now_ns + 2 * state.election_timeout_ns
    transfer_leadership(state, chosen.node_id)
