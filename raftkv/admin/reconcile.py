"""`raftkv member set`: makes the members of a running cluster equal to a list of addresses.

Each step is chosen from the leader's current members. So the command can be interrupted and repeated, and
nodes may join or replace themselves meanwhile. No member is removed before all listed nodes vote.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from raftkv.admin.cluster import ClusterClient, MemberRow
from raftkv.admin.connection import AdminError, Refused
from raftkv.admin.members import maybe_promote, remove
from raftkv.engine.config.addresses import Member
from raftkv.engine.status import ErrorCode

_POLL_SECONDS = 0.5


@dataclass(frozen=True, slots=True)
class Plan:
    """The differences between a cluster's members and a list."""

    #: The listed nodes that are not members.
    to_add: list[Member]
    #: The listed members that do not vote yet.
    to_promote: list[MemberRow]
    #: The members that are not listed, in the order of their removal.
    to_remove: list[MemberRow]

    def addresses(self) -> dict[str, list[str]]:
        """Return the HOST:PORT of the nodes to "add", to "promote" and to "remove"."""
        return {
            "add": [each.address for each in self.to_add],
            "promote": [str(each.address) for each in self.to_promote],
            "remove": [str(each.address) for each in self.to_remove],
        }


def plan_for(rows: Sequence[MemberRow], listed: Sequence[Member], ids: Mapping[Member, int]) -> Plan:
    """Compare the members in `rows` with a list.

    `ids` has the ids with which listed nodes have answered an invitation. The cluster may know such a node
    under another name of its host.
    """
    to_add = []
    kept: dict[int, MemberRow] = {}
    for member in listed:
        found = [
            row
            for row in rows
            if row.id == ids.get(member) or row.is_at(member.host, member.port, member.peer_port)
        ]
        if found:
            # A node that replaces its former self shares the address with it, and has the higher id.
            newest = max(found, key=lambda row: row.id)
            kept[newest.id] = newest
        else:
            to_add.append(member)
    # Unreachable members go first, so that the others stay a majority. The leader goes last, so that it
    # hands over only once, and to a node that stays.
    to_remove = sorted(
        (row for row in rows if row.id not in kept),
        key=lambda row: (row.state != "unreachable", row.role == "leader"),
    )
    return Plan(to_add, [row for row in kept.values() if not row.is_voting], to_remove)


async def set_members(
    cluster: ClusterClient, listed: Sequence[Member], *, keeps_others: bool
) -> list[MemberRow]:
    """Make the listed nodes the voters, remove the others unless `keeps_others`, and return the members.

    It waits for listed nodes that do not run yet. Raises AdminError if the leader refuses a change, or after
    the deadline of `cluster`.
    """
    ids: dict[Member, int] = {}
    while True:
        rows = await cluster.members()
        plan = plan_for(rows, listed, ids)
        awaited = []
        for member in plan.to_add:
            words = (member.peer_host, str(member.port), "PEERPORT", str(member.peer_port))
            try:
                reply = await cluster.try_on_leader("RAFT", "ADD", *words)
            except Refused as refusal:
                if refusal.code != ErrorCode.NOT_JOINING:
                    raise AdminError(f"{member.address} can't be added: {refusal}") from None
                awaited.append(f"{member.address}: {refusal}")
                continue
            if isinstance(reply, int):
                ids[member] = reply
                cluster.reporter.message(f"{member.address} is node {reply}")
        for row in plan.to_promote:
            if not await maybe_promote(cluster, row):
                awaited.append(f"node {row.id} at {row.address} has not caught up")

        if plan.to_add or plan.to_promote:
            await cluster.wait("; ".join(awaited) or "the members are changing", seconds=_POLL_SECONDS)
        elif plan.to_remove and not keeps_others:
            row = plan.to_remove[0]
            await remove(cluster, row.id)
            cluster.reporter.message(f"node {row.id} at {row.address} was removed")
        else:
            return rows
