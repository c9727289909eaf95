"""Does the work of `raftkv shard repair`: finds all shards, and sends them the repair steps.

`server.sharding.state.repair` decides on these steps.

It keeps no state, so it can be interrupted and run again.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from msgspec import json, structs

from raftkv.admin.cluster import ClusterClient
from raftkv.admin.connection import (
    Address,
    AdminError,
    ConnectionBroken,
    NodeUnavailable,
    PasswordRefused,
)
from raftkv.server.core.keyspace.ownership import SlotRanges, minus
from raftkv.server.sharding.state import repair
from raftkv.server.sharding.state.repair import Fence, RepairRefused, Settle, Survey
from raftkv.server.sharding.state.shared import SharedCopy
from raftkv.server.sharding.state.table import ListedShard, Proof, count_slots, slots_text

_RANGES_SHOWN_MAX: Final = 12


@dataclass(frozen=True, slots=True)
class Effect:
    """What the repair does to a restored or stopped shard."""

    number: int
    #: It serves these with the keys that it has.
    kept: SlotRanges
    #: It has keys of these, and deletes them, because the slots have another owner by now.
    given_away: SlotRanges
    #: It serves these without the keys that the cluster had in them.
    lost: SlotRanges
    #: True if its backup was made during `raftkv import`.
    is_importing: bool
    #: Why it has stopped. None if it has not, and so took no writes beside another owner.
    proof: Proof | None

    def losses(self) -> Iterator[str]:
        """Yield a sentence for each loss that the operator must accept."""
        shard = f"shard {self.number}"
        if self.lost:
            yield f"{shard} lacks the keys of {_text_of(self.lost)}, which belong to it"
        if self.proof and self.given_away:
            yield f"{shard} may have taken writes beside the owner of {_text_of(self.given_away)}"
        if self.proof and self.proof.kind == "replaced":
            yield f"{shard} lacks the writes of the group that had replaced it"

    def lines(self) -> Iterator[str]:
        cause = self.proof.text if self.proof else "was restored, recovered or replaced"
        yield f"shard {self.number} {cause}"
        yield f"  it keeps {_text_of(self.kept)}"
        if self.proof and self.proof.kind == "replaced":
            yield "  it takes the place of that group, and LOSES THE WRITES that the group took"
        if self.given_away and self.proof:
            yield f"  it DELETES ITS KEYS, with any writes as a second owner, of {_text_of(self.given_away)}"
        elif self.given_away:
            yield f"  it has given away, and deletes its old keys of, {_text_of(self.given_away)}"
        if self.lost:
            yield f"  it has LOST ALL KEYS of {_text_of(self.lost)}"
        if self.lost and self.proof and self.proof.kind == "duplicate":
            yield "  in these slots it keeps only the keys that were written to these nodes"
        if self.is_importing:
            yield "  its data is from the middle of an import, so its clients can only read"
            yield "  continue that import, or keep the data as it is with `raftkv import finish --force`"


def _text_of(slots: SlotRanges) -> str:
    rest = ",..." * (len(slots) > _RANGES_SHOWN_MAX)
    count = count_slots(slots)
    return (
        f"{count} slot{'s' * (count > 1)}: {slots_text(slots[:_RANGES_SHOWN_MAX])}{rest}"
        if slots
        else "no slots"
    )


def effects_of(surveys: Sequence[Survey]) -> list[Effect]:
    restored = [each for each in surveys if each.is_restored]
    claims = repair.new_claims(surveys) if restored else ()
    effects = []
    for each in restored:
        owned = repair.slots_of(claims, each.group.number)
        complete = repair.complete_slots(each.table, each.owned)
        is_duplicate = each.table.stop_kind == "duplicate" and len(surveys) > 1
        lost = owned if is_duplicate else minus(owned, complete)
        kept = minus(owned, lost)
        proof = each.table.stop.proof if each.table.stop else None
        given_away = minus(complete, owned)
        effects.append(Effect(each.group.number, kept, given_away, lost, each.is_importing, proof))
    return effects


class Repair:
    """One run of the command."""

    def __init__(self, cluster: ClusterClient, others: Sequence[Address]) -> None:
        """`others` are nodes of more shards than that of `cluster.node`."""
        self._cluster = cluster
        self._named = [cluster.node, *others]
        #: By number: the shards that were found.
        self._leaders: dict[int, ClusterClient] = {}
        #: By number: the addresses that have led to them. Those that the members announce may differ.
        self._addresses: dict[int, list[Address]] = {}

    async def survey(self) -> list[Survey]:
        """Return a survey of each shard. Raises AdminError, also if the shards can't be repaired."""
        found: dict[int, Survey] = {}
        for number, leader in self._leaders.items():
            found[number] = await _survey(leader)
        while self._named:
            await self._add([self._named.pop()], found)
        while listed := _next_to_ask(repair.classified(list(found.values()))):
            is_tls = self._cluster.tls is not None
            nodes = [Address(node.host, node.port_for(is_tls=is_tls)) for node in listed.nodes]
            try:
                await self._add(nodes, found)
            except AdminError as failure:
                if _has_answered(failure):
                    raise AdminError(
                        f"shard {listed.number} can't be asked: {failure}\nAll shards must accept the same"
                        " user and password. If the shard has new addresses, name one of them"
                    ) from None
                self._cluster.reporter.message(
                    f"shard {listed.number} is not at its last addresses: {failure}"
                )
            if listed.number not in found:
                break
        surveys = repair.classified(list(found.values()))
        try:
            repair.new_list(surveys)
        except RepairRefused as refusal:
            raise AdminError(str(refusal)) from None
        return surveys

    async def _add(self, nodes: list[Address], found: dict[int, Survey]) -> None:
        """Survey the shard that has these nodes."""
        leader = await self._connect(nodes)
        survey = await _survey(leader)
        number = survey.group.number
        if found.setdefault(number, survey).group.cluster_id != survey.group.cluster_id:
            raise AdminError(f"two groups of nodes claim to be shard {number}; name only the one that stays")
        self._leaders[number] = leader
        self._addresses[number] = nodes

    async def _connect(self, nodes: list[Address]) -> ClusterClient:
        cluster = self._cluster
        cluster.close()  # a pooled connection would hide that its login is no longer valid
        failures = []
        for node in nodes:
            # An empty group knows only the default user.
            for user in dict.fromkeys((cluster.login.user, "default")):
                leader = cluster.for_nodes([node], login=replace(cluster.login, user=user))
                try:
                    await leader.members()
                except NodeUnavailable as failure:
                    failures.append(failure)
                    if not isinstance(failure, PasswordRefused):
                        break
                else:
                    return leader
        raise next(filter(_has_answered, failures), failures[0])

    async def run(self, surveys: list[Survey], *, accepts_loss: bool) -> list[Effect]:
        """Repair the surveyed shards, and return what was done to them. Raises AdminError."""
        done = {}
        while steps := repair.next_steps(surveys):
            effects = {effect.number: effect for effect in effects_of(surveys)}
            losses = [text for effect in effects.values() for text in effect.losses()]
            if losses and not accepts_loss:
                advice = "Bring back newer data of the shard, or add --accept-loss to give up these keys"
                raise AdminError("\n".join([*losses, advice]))
            source = repair.shared_source(surveys)
            shared = None
            if source is not None and isinstance(steps[0][1], Settle):
                reply = await self._leaders[source].on_leader("RAFT", "SHARD", "SHARED")
                shared = json.decode(reply, type=SharedCopy)
            for number, step in steps:
                if isinstance(step, Fence):
                    self._cluster.reporter.message(
                        f"shard {number}: refusing the old nodes of the restored shards"
                    )
                    request = json.encode(step)
                else:
                    self._cluster.reporter.message(f"shard {number}: taking its slots")
                    request = json.encode(structs.replace(step, shared=shared))
                    done[number] = effects[number]  # now, because the reply may be lost
                if not await self._send(number, request):
                    await self._cluster.pause(f"shard {number} does not confirm its step")
                    break
            surveys = await self.survey()
        return list(done.values())

    async def _send(self, number: int, step: bytes) -> bool:
        """Send a step once. Return False if it was outdated, or if its outcome is unknown.

        A shard that takes the users of the others may close the connection, and need another login.
        """
        leader = self._leaders[number]
        members = await leader.members()
        reply = await leader.try_on_leader("RAFT", "SHARD", "REPAIR", step)
        addresses = [*self._addresses[number], *(member.address for member in members)]
        self._leaders[number] = await self._connect(addresses)
        return bool(reply == 1)


def _has_answered(failure: AdminError) -> bool:
    """True if a server runs at the address, but refuses this program."""
    return isinstance(failure, NodeUnavailable) and not isinstance(failure, ConnectionBroken)


def _next_to_ask(surveys: list[Survey]) -> ListedShard | None:
    """Return the next shard to survey, and its addresses. None if no other shard may be asked.

    A shard that was restored onto new addresses may be part of a copy. Its list then leads to the original,
    which must not be disturbed. So only a list that has the addresses of its own shard counts.
    """
    trusted = []
    for each in surveys:
        listed = each.table.shard_list.find(each.group.number)
        before = {(node.host, node.port) for node in listed.nodes} if listed else set()
        if not each.is_restored or before & {(node.host, node.port) for node in each.group.nodes}:
            trusted.append(each)
    numbers = {each.group.number for each in surveys}
    return next((shard for shard in repair.known_shards(trusted).shards if shard.number not in numbers), None)


async def _survey(leader: ClusterClient) -> Survey:
    return json.decode(await leader.on_leader("RAFT", "SHARD", "SURVEY"), type=Survey)
