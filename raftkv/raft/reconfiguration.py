"""Changes the members of a running group (Raft §6, thesis §4).

A membership takes effect when it is appended, on the leader and on followers, and is undone if the log is
truncated before it. A change of the voters takes two entries: a joint membership and, once that is committed,
the new membership alone. Rules beyond the paper:

* A change starts only when the previous one is complete and this leader has committed an entry of its term.
  The thesis's single-server changes need the latter: otherwise two leaders could each commit with majorities
  that don't overlap. Joint changes are safe without it.
* A change is refused if the reachable nodes are no majority of the new voters. Nodes with a grant to stop
  don't count.
* A staged learner becomes a voter automatically once it has nearly caught up.
* A leader that isn't among the new voters transfers its leadership once the joint membership is committed.
  The next leader appends the final membership, so only a remaining member completes a change.
* A removed member is sent entries until it knows of its removal, or for a limited time.

`replication` calls this module when the log or the commit index changes.
"""

from __future__ import annotations

from collections.abc import Iterable

from raftkv.raft.liveness import is_responsive
from raftkv.raft.log import RaftLog
from raftkv.raft.membership import (
    ChangeDeferred,
    ChangeRefused,
    Membership,
    MembershipChange,
    NotCaughtUp,
    PromoteLearner,
    changed,
    decode_membership,
    encode_membership,
    leave_joint,
)
from raftkv.raft.progress import REPLICATE, Progress
from raftkv.raft.state import LeaderState, MembershipAt, RaftState, new_progress
from raftkv.raft.transfer import choose_successor, transfer_leadership
from raftkv.raft.types import LEADER, MEMBERSHIP, Entry, EntryId, NotLeader, ProposalDropped

#: Number of election timeouts for which a removed node is told of its removal.
_REMOVAL_NOTICE_TIMEOUTS = 10
_READ_BYTES_MAX = 1 << 20


# --- any node -----------------------------------------------------------------------------------


def find_memberships(log: RaftLog, base: Membership) -> list[MembershipAt]:
    """Return `base`, the state machine's membership, and all later ones in the log."""
    memberships = [MembershipAt(0, base)]
    first = log.last_applied + 1
    while first <= log.last_index:
        entries = log.entries(first, log.last_index + 1, _READ_BYTES_MAX)
        memberships += memberships_in(entries)
        first = entries[-1].index + 1
    return memberships


def memberships_in(entries: Iterable[Entry]) -> list[MembershipAt]:
    """Return the memberships among these entries. Raises ProtocolError."""
    return [
        MembershipAt(entry.index, decode_membership(entry.payload))
        for entry in entries
        if entry.kind is MEMBERSHIP
    ]


def on_appended(state: RaftState, first_index: int, brought: list[MembershipAt]) -> None:
    """Follower: note that the log was replaced from `first_index` on, by entries with these memberships."""
    known = state.memberships
    if known[-1].index < first_index and not brought:
        return
    state.memberships = [at for at in known if at.index < first_index] + brought
    forget_superseded(state)
    state.adopt_newest_membership()


def on_restored(state: RaftState, index: int, membership: Membership) -> None:
    """Note that a snapshot has replaced the log: its membership replaces all known ones."""
    state.memberships = [MembershipAt(index, membership)]
    state.adopt_newest_membership()


def forget_superseded(state: RaftState) -> None:
    """Drop memberships that can't come back into force because a later one is committed."""
    memberships = state.memberships
    while len(memberships) > 1 and memberships[1].index <= state.log.commit_index:
        del memberships[0]


def committed_membership(state: RaftState) -> Membership:
    """Return the newest membership known to be committed."""
    forget_superseded(state)
    return state.memberships[0].membership


def may_campaign(state: RaftState) -> bool:
    """True if this node may become leader.

    Voters may. So may a voter whose removal isn't known to be committed, because it can be the only one with
    a sufficiently long log:

    1. Node 1 leads the voters {1, 2} and appends the membership {1}. Only node 2 has synced it.
    2. Node 1 restarts without it. It still needs node 2's vote, and doesn't get it: node 2's log is longer.
    3. So node 2 must be elected, with node 1's vote. It then transfers leadership to node 1.
    """
    node_id = state.node_id
    if node_id in state.membership.voter_ids:
        return True
    forget_superseded(state)
    return any(node_id in at.membership.voter_ids for at in state.memberships[:-1])


def is_removed(state: RaftState) -> bool:
    """True if this node was a member and its removal is committed."""
    membership = committed_membership(state)
    return state.node_id <= membership.newest_id and state.node_id not in membership.member_ids


# --- leader -------------------------------------------------------------------------------------


def change_membership(state: RaftState, change: MembershipChange) -> EntryId:
    """Start a change and return the id of its entry. Raises NotLeader, ProposalDropped, ChangeRefused."""
    if state.role is not LEADER:
        raise NotLeader(state.leader_id)
    leader = state.leading()
    if leader.transfer is not None:
        raise ProposalDropped(f"leadership is being transferred to node {leader.transfer.to}")
    if not _may_start_change(state, leader):
        raise ChangeDeferred("another membership change is in progress")
    membership = changed(state.membership, change)
    if isinstance(change, PromoteLearner) and not has_caught_up(state, leader.progresses[change.node_id]):
        raise NotCaughtUp(f"node {change.node_id} has not caught up")
    if membership.is_joint:
        _check_majority_is_active(state, leader, membership)
    return _append(state, leader, membership)


def on_committed(state: RaftState) -> None:
    """Leader: take the next step of a change after the commit index has moved."""
    forget_superseded(state)
    if not state.membership.is_joint and state.node_id in state.membership.voters:
        return
    leader = state.leading()
    if state.memberships[-1].index > state.log.commit_index:
        return
    if state.node_id not in state.membership.voters:
        _transfer_to_successor(state, leader)
    elif state.membership.is_joint:
        _append(state, leader, leave_joint(state.membership))


def on_leader_tick(state: RaftState) -> None:
    """Leader: promote staged learners, leave if this node was removed, and drop removed followers."""
    leader = state.leading()
    progresses = leader.progresses
    for node_id in [each.node_id for each in progresses.values() if each.has_left(state.now_ns)]:
        del progresses[node_id]
    if state.memberships[-1].index > state.log.commit_index:
        return
    if state.node_id not in state.membership.voters:
        _transfer_to_successor(state, leader)
    elif state.membership.staged:
        _maybe_promote(state, leader)


def _transfer_to_successor(state: RaftState, leader: LeaderState) -> None:
    """Transfer leadership to a remaining voter. Clients are served in the pause between two attempts."""
    is_due = leader.transfer is None and state.now_ns >= leader.next_successor_ns
    if is_due and (successor := choose_successor(state, state.membership.voters)):
        leader.next_successor_ns = state.now_ns + 2 * state.election_timeout_ns
        transfer_leadership(state, successor)


def _may_start_change(state: RaftState, leader: LeaderState) -> bool:
    """True if the last change is complete and this leader may start another."""
    commit_index = state.log.commit_index
    return (
        not state.membership.is_joint
        and state.memberships[-1].index <= commit_index
        and leader.term_start_index <= commit_index
    )


def _append(state: RaftState, leader: LeaderState, membership: Membership) -> EntryId:
    """Append a membership and put it into force."""
    progresses = leader.progresses
    for node_id in sorted(membership.member_ids - {state.node_id} - progresses.keys()):
        # Create it before appending the entry. The new member then lacks that entry, and is probed even if
        # nothing else is proposed.
        progresses[node_id] = new_progress(state, node_id)
    entry = state.append_own(MEMBERSHIP, encode_membership(membership))
    state.memberships.append(MembershipAt(entry.index, membership))
    state.adopt_newest_membership()
    for progress in progresses.values():
        if progress.leaves_at_index == 0 and progress.node_id not in membership.member_ids:
            progress.leaves_at_index = entry.index
            progress.leaves_by_ns = state.now_ns + _REMOVAL_NOTICE_TIMEOUTS * state.election_timeout_ns
    return EntryId(entry.term, entry.index)


def _check_majority_is_active(state: RaftState, leader: LeaderState, membership: Membership) -> None:
    """Raise ChangeRefused if no majority of the new voters is reachable.

    Raise ChangeDeferred if that majority needs a node that has a grant to stop.
    """
    voters = membership.voters
    silent = [
        voter
        for voter in voters
        if voter != state.node_id and not is_responsive(state, leader.progresses[voter])
    ]
    if 2 * (len(voters) - len(silent)) <= len(voters):
        raise ChangeRefused(
            f"no majority of the new voters {_names(voters)}: {_names(silent)} can't be reached"
        )
    stopping = membership.drained_ids.intersection(voters)
    if 2 * len(stopping.union(silent)) >= len(voters):
        raise ChangeDeferred(
            f"no majority of the new voters {_names(voters)}: {_names(sorted(stopping))} may stop at any time"
        )


def has_caught_up(state: RaftState, progress: Progress) -> bool:
    """True if the follower responds, and has nearly all committed entries."""
    lag = state.log.commit_index - progress.match_index
    return (
        progress.state is REPLICATE
        and lag <= state.config.promotion_lag_entries_max
        and is_responsive(state, progress)
    )


def _maybe_promote(state: RaftState, leader: LeaderState) -> None:
    for staged in state.membership.staged:
        if has_caught_up(state, leader.progresses[staged.node_id]):
            try:
                change_membership(state, PromoteLearner(staged.node_id))
            except (ChangeRefused, ProposalDropped):
                continue
            return


def _names(node_ids: Iterable[int]) -> str:
    return ", ".join(str(node_id) for node_id in node_ids)
