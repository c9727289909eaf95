"""Decides when a node may stop without costing its group the majority.

A node that is to stop *drains*: it asks the leader for a *grant*, and goes on voting and serving meanwhile.
The leader gives a grant only if the available voters without a grant remain a majority. Grants are part of
the membership in the log, so every later leader knows them, and they end with the removal of their node.

Otherwise only the node itself ends its grant: when it has restarted and caught up, or when it has not been
stopped for a minute. So no clock of another node decides whether a node may still stop.

Each attempt to drain has a random token, and each request names the token that it replaces. Without tokens,
a late request could end a newer grant:

1. Node 2 restarts, and asks twice to end its grant. The first request is delayed.
2. Node 2 drains again, and gets a grant.
3. The delayed request ends that grant. Node 3 gets one, and both nodes stop.

If all running voters drain, the whole group is being shut down. Then all of them get a grant in one entry.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Annotated, Final

import msgspec

from raftkv.engine.config.addresses import name_nodes
from raftkv.engine.health.leadership import Leadership
from raftkv.engine.health.reports import Priority
from raftkv.engine.membership.address_book import AddressBook
from raftkv.engine.membership.admission import Admission
from raftkv.engine.transport.handshake import DRAIN, decode_struct, printable_reason
from raftkv.raft.membership import NO_PERMIT, TOKEN_MAX, ChangeRefused, SetDrainPermits
from raftkv.raft.types import NOBODY, NotLeader, ProposalDropped, ProtocolError

log = logging.getLogger(__name__)

_SECOND_NS: Final = 1_000_000_000
#: How long a node keeps its grant after it has said that it may stop.
PERMIT_SECONDS: Final = 60
#: After this time without a leader, there is no majority to protect.
LEADERLESS_SECONDS: Final = 30
#: A poll, or a request to the leader, counts for this long unless it is repeated.
_REQUEST_NS: Final = 3 * _SECOND_NS

_Token = Annotated[int, msgspec.Meta(ge=NO_PERMIT, le=TOKEN_MAX)]


class PermitRequest(msgspec.Struct, array_like=True):
    """A member's request to the leader to give it a grant, or to end its grant."""

    cluster_id: bytes
    node_id: int
    #: The token of the member's current grant, or NO_PERMIT. The leader ignores a request with another one.
    old_token: _Token
    #: NO_PERMIT ends the grant.
    new_token: _Token


class PermitResponse(msgspec.Struct, array_like=True):
    """The answer to a `PermitRequest`."""

    #: The token of the member's committed grant, or NO_PERMIT.
    token: _Token
    #: Why the request is still pending. Meaningless once `token` is the requested one.
    reason: str


@dataclass(frozen=True, slots=True)
class DrainState:
    """Whether a draining node may stop now, and why or why not."""

    may_stop: bool
    reason: str


@dataclass(slots=True)
class _Attempt:
    """One attempt of this node to get a grant."""

    token: int
    #: The leader's last answer. A node whose disk is full can't learn of its grant from its own log.
    answer: PermitResponse
    #: True once `Drain.poll` has said that the node may stop.
    is_complete: bool = False


class Drain:
    """Gets and ends the grants of one node. While that node leads, it also decides on those of the others."""

    def __init__(
        self, admission: Admission, address_book: AddressBook, leadership: Leadership, random: Random
    ) -> None:
        self._leadership = leadership
        self._admission = admission
        self._address_book = address_book
        self._random = random
        self._group = admission.group
        self._links = admission.links
        self._node_id = address_book.node_id
        self._links.register_handler(DRAIN, self.on_request)
        #: None unless this node drains.
        self._attempt: _Attempt | None = None
        #: When this node stops draining, unless it is polled again.
        self._expiry_ns = 0
        self._is_asking = False
        self._had_leader_ns = self._group.clock.now_ns()
        #: Until when the last transfer of leadership may still complete.
        self._transfer_end_ns = 0
        #: At the leader, by node id: the last request of each draining member, and when it arrived.
        self._requests: dict[int, tuple[PermitRequest, int]] = {}

    # -- the node that drains ---------------------------------------------------------------

    def poll(self) -> DrainState:
        """Begin or continue to drain this node. Call this at least once a second until it may stop.

        The node must then stop within `PERMIT_SECONDS`. A call after that asks for a new grant.
        """
        core = self._group.core
        now_ns = self._group.clock.now_ns()
        if reason := self._why_no_permit_is_needed(now_ns):
            return DrainState(may_stop=True, reason=reason)

        committed_token = core.committed_membership.drain_permit_of(self._node_id)
        attempt = self._attempt
        if attempt is None or attempt.is_complete:
            answer = PermitResponse(committed_token, "the leader has not answered yet")
            attempt = self._attempt = _Attempt(self._random.randint(1, TOKEN_MAX), answer)
            log.info("draining: asking the leader whether this node may stop", extra={"event": "drain"})
        self._expiry_ns = max(self._expiry_ns, now_ns + _REQUEST_NS)
        if attempt.token not in (committed_token, attempt.answer.token):
            self._ask_leader(attempt.answer.token, attempt.token)
            reason = "no leader is known" if core.leader_id == NOBODY else attempt.answer.reason
            return DrainState(may_stop=False, reason=reason)

        self._transfer_leadership(now_ns)
        if core.leader_id in (NOBODY, self._node_id) and now_ns < self._transfer_end_ns:
            return DrainState(may_stop=False, reason="leadership is being handed over")
        attempt.is_complete = True
        self._expiry_ns = now_ns + PERMIT_SECONDS * _SECOND_NS
        log.info("drained: this node may stop within %d s", PERMIT_SECONDS, extra={"event": "drain"})
        return DrainState(may_stop=True, reason=f"the leader has granted that for {PERMIT_SECONDS} s")

    def on_second(self) -> None:
        """Tell the leader that this node still drains, or end a grant that it no longer needs."""
        core = self._group.core
        now_ns = self._group.clock.now_ns()
        if core.leader_id != NOBODY:
            self._had_leader_ns = now_ns
        if self._attempt is not None and now_ns >= self._expiry_ns:
            self._attempt = None
            log.info("this node was not stopped, and no longer drains", extra={"event": "drain"})
        if self._attempt is not None:
            self._ask_leader(self._attempt.answer.token, self._attempt.token)
        elif (token := core.membership.drain_permit_of(self._node_id)) and self._group.is_current:
            self._ask_leader(token, NO_PERMIT)

    def _why_no_permit_is_needed(self, now_ns: int) -> str:
        """Return why waiting would protect no majority. Return "" if this node needs a grant."""
        core = self._group.core
        if self._node_id not in self._voting_ids():
            return "it has no vote"
        if len(core.membership.voter_ids) < 3:
            return "a group of fewer than three voters can never spare one"
        if core.leader_id == NOBODY and now_ns - self._had_leader_ns >= LEADERLESS_SECONDS * _SECOND_NS:
            return f"it has had no leader for {LEADERLESS_SECONDS} s"
        return ""

    def _voting_ids(self) -> frozenset[int]:
        """Return the voters, and the learners that may become voters at any moment."""
        membership = self._group.core.membership
        return membership.voter_ids | {each.node_id for each in membership.staged}

    def _transfer_leadership(self, now_ns: int) -> None:
        """If this node leads, transfer leadership to a voter that stays, if one can take it."""
        core = self._group.core
        staying = core.peers - core.membership.drained_ids
        if now_ns >= self._transfer_end_ns and self._leadership.transfer_to_successor(staying):
            self._transfer_end_ns = now_ns + 2 * core.election_timeout_ns

    def _ask_leader(self, old_token: int, new_token: int) -> None:
        leader_id = self._group.leader_id
        request = PermitRequest(self._admission.cluster_id, self._node_id, old_token, new_token)
        address = self._address_book.peer_addresses(frozenset((leader_id,))).get(leader_id)
        if self._group.is_leader:
            answer = self._answer(request)
            if self._attempt is not None:
                self._attempt.answer = answer
        elif leader_id != NOBODY and address is not None and not self._is_asking:
            self._is_asking = True
            on_answer = partial(self._on_answer, self._attempt)
            self._links.send_request(address, DRAIN, msgspec.msgpack.encode(request), on_answer)

    def _on_answer(self, attempt: _Attempt | None, payload: bytes | str) -> None:
        self._is_asking = False
        if attempt is None:
            return
        if isinstance(payload, str):
            attempt.answer.reason = printable_reason(f"the leader does not answer: {payload}")
            return
        try:
            answer = decode_struct(PermitResponse, payload)
        except ProtocolError as error:
            answer = PermitResponse(attempt.answer.token, f"the leader's answer is invalid: {error}")
        attempt.answer = PermitResponse(answer.token, printable_reason(answer.reason))

    # -- the leader -------------------------------------------------------------------------

    def on_request(self, body: bytes) -> bytes:
        """Answer an encoded `PermitRequest`. Raises ProtocolError."""
        request = decode_struct(PermitRequest, body)
        if request.cluster_id != self._admission.cluster_id:
            raise ProtocolError("request for a grant from a node outside of this cluster")
        return msgspec.msgpack.encode(self._answer(request))

    def _answer(self, request: PermitRequest) -> PermitResponse:
        reason = self._decide(request) or "the grant is being written to the log"
        return PermitResponse(self._group.core.committed_membership.drain_permit_of(request.node_id), reason)

    def _decide(self, request: PermitRequest) -> str:
        """Write the requested change to the log if that is possible. Return what prevents it, or ""."""
        group = self._group
        membership = group.core.membership
        if not group.is_leader:
            return "the leader is changing"
        if request.node_id not in membership.member_ids:
            return f"node {request.node_id} is not a member"
        now_ns = group.clock.now_ns()
        self._requests[request.node_id] = request, now_ns
        self._requests = {
            node_id: (each, arrived_ns)
            for node_id, (each, arrived_ns) in self._requests.items()
            if each.new_token != NO_PERMIT and now_ns - arrived_ns < _REQUEST_NS
        }
        if not self._is_pending(request):
            return ""

        accepted = [request]
        if request.new_token != NO_PERMIT and (reason := self._why_quorum_needs(request.node_id)):
            if not self._running_ids() <= self._requests.keys():
                return reason
            accepted = [each for each, _ in self._requests.values() if self._is_pending(each)]
        try:
            group.change_membership(
                SetDrainPermits(tuple((each.node_id, each.new_token) for each in accepted))
            )
        except (ChangeRefused, NotLeader, ProposalDropped) as refusal:
            return str(refusal)
        return ""

    def _is_pending(self, request: PermitRequest) -> bool:
        """True if the request is neither outdated nor in the log already."""
        token = self._group.core.membership.drain_permit_of(request.node_id)
        return token == request.old_token and token != request.new_token

    def _why_quorum_needs(self, node_id: int) -> str:
        """Return why the majority needs this member. Return "" if it can be spared."""
        core = self._group.core
        membership = core.membership
        # A voter with a fault still counts if the draining member's fault is as bad. Otherwise, when all
        # disks are full, no node could stop to get a larger one.
        peers = core.status(self._group.clock.now_ns()).peers
        priorities = {peer.node_id: peer.priority for peer in peers}
        priority_min = min(priorities.get(node_id, core.priority), Priority.STARVED)
        healthy = [
            each for each in priorities if priorities[each] >= priority_min and core.has_caught_up(each)
        ]
        available = {self._node_id, *filter(self._links.is_connected, healthy)}
        others = membership.voter_ids - {node_id}
        drained = others & membership.drained_ids
        missing = others - drained - available
        if node_id not in membership.voter_ids or membership.has_majority_without(
            {node_id, *drained, *missing}
        ):
            return ""
        reasons = [f"the majority needs node {node_id}"]
        if drained:
            reasons.append(f"drained and not back yet: {name_nodes(drained)}")
        if missing:
            reasons.append(f"down, behind or unhealthy: {name_nodes(missing)}")
        return "; ".join(reasons)

    def _running_ids(self) -> set[int]:
        """Return this node and the connected voters. A busy node is silent, but stays connected."""
        return {self._node_id, *filter(self._links.is_connected, self._voting_ids())}
