"""Scenarios in which a node could vote twice in a term, or be alone in a higher term."""

from __future__ import annotations

from raftkv.raft.types import Message, RequestVote, RequestVoteReply
from tests.simulation.raft.node import Node
from tests.simulation.raft.process import Transfer
from tests.simulation.raft.recovery import require_recovery
from tests.simulation.raft.stage import ELECTION_TIMEOUT_MS, Stage
from tests.support.clock import MILLISECOND


def _is_real_request(message: Message) -> bool:
    return isinstance(message, RequestVote) and not message.is_pre_vote


def voter_forgets_its_vote(stage: Stage) -> None:
    """Two nodes campaign in term 1.

    The voter votes for one, crashes, and then gets the request of the other.
    """
    first, second, voter = stage.nodes
    requests = campaign_unheard(stage, first, second, voter)
    voter.receive(requests[first.node_id])
    stage.run_ms(5)
    voter.crash()
    voter.start()
    stage.run_ms(ELECTION_TIMEOUT_MS + 20)  # until it votes again
    voter.receive(requests[second.node_id])
    stage.run_ms(5)


def campaign_unheard(stage: Stage, first: Node, second: Node, voter: Node) -> dict[int, Message]:
    """Let two nodes campaign. Return their undelivered requests to the voter, by candidate."""
    requests: dict[int, Message] = {}

    def hold_requests(message: Message) -> bool:
        """Let only pre-votes through."""
        if _is_real_request(message) and message.to == voter.node_id:
            requests[message.sender] = message
        return isinstance(message, RequestVote | RequestVoteReply) and message.is_pre_vote

    stage.network.lets_through = hold_requests
    stage.let_time_out(first)
    stage.let_time_out(second)
    stage.wait_until(lambda: len(requests) == 2, "both campaign")
    stage.network.lets_through = lambda _: False
    return requests


def candidate_forgets_its_vote(stage: Stage) -> None:
    """A candidate crashes before its own vote is synced.

    Another node then requests its vote in the same term.
    """
    candidate, rival, _ = stage.nodes
    candidate.fsync_slowness = 1_000
    stage.network.lets_through = lambda message: (
        message.sender != candidate.node_id or not _is_real_request(message)
    )
    stage.let_time_out(candidate)
    is_reached = stage.run_until(
        lambda: candidate.core is not None and candidate.core.current_term == 1, within_ms=ELECTION_TIMEOUT_MS
    )
    assert is_reached, "it campaigns"
    candidate.crash(kept_count=0)
    candidate.fsync_slowness = 1
    candidate.start()
    stage.let_time_out(rival)
    stage.run_ms(100)


def transfer_leaves_its_target_alone(stage: Stage) -> None:
    """The target of a transfer campaigns, but its requests are lost, so it has a higher term than the leader.

    It can't follow the leader because of its old term. The others ignore its requests while they hear from
    the leader.
    """
    leader = stage.elect()
    target = stage.others(leader)[0]
    stage.network.lets_through = lambda message: not _is_real_request(message)
    leader.receive(Transfer(target.node_id))
    is_alone = stage.run_until(
        lambda: target.core is not None and target.core.current_term == 2, within_ms=ELECTION_TIMEOUT_MS
    )
    assert is_alone, "the target campaigns"
    stage.run_ms(5)
    stage.network.lets_through = lambda _: True
    require_recovery(stage)


def disks_are_slower_than_election_timeouts(stage: Stage) -> None:
    """Every fsync takes three election timeouts on all nodes except the last, as on a busy network disk."""
    for node in stage.nodes[:-1] or stage.nodes:
        node.fsync_base_ns = 3 * ELECTION_TIMEOUT_MS * MILLISECOND
    stage.require(stage.is_served, "no leader on slow disks", within_ms=30 * ELECTION_TIMEOUT_MS)
