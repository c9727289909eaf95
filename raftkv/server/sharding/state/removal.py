"""Decides when shard 1 may remove a shard from the list.

It is not enough that the shard owns no slots: another shard with an older list could begin a move to it just
then. So a removal takes three steps, for none of which the shard itself has to be alive:

1. Shard 1 marks it as leaving. That is never undone, and a shard with this list begins no move to it.
2. Every other shard reports that it has this list, and no move to the shard. So no slot can arrive there any
   more, and the last sender of each slot that has arrived has a claim which says so.
3. If later claims name other owners for all these slots, shard 1 removes it.

The list keeps these claims. Without them, a node that has just started could name the removed shard as an
owner, and a restored shard could miss that it had received slots from it.
"""

from __future__ import annotations

from msgspec.structs import replace

from raftkv.server.core.keyspace.ownership import FIRST_SHARD
from raftkv.server.core.resp.replies import CommandError, Error
from raftkv.server.sharding.state.table import Claim, ShardList, SlotTable, newest_claims


def with_leaving(shard_list: ShardList, number: int) -> ShardList:
    """Return `shard_list` with shard `number` marked as leaving, so that no more slots move to it.

    Raises CommandError for shard 1 and for an unknown shard.
    """
    if number == FIRST_SHARD:
        raise CommandError(Error("ERR shard 1 can't be removed, because it keeps the list of shards"))
    if number in shard_list.leaving or number in shard_list.removed:
        return shard_list
    if shard_list.find(number) is None:
        raise CommandError(Error(f"ERR there is no shard {number}"))
    return replace(shard_list, revision=shard_list.revision + 1, leaving=(*shard_list.leaving, number))


def claims_without(number: int, first: SlotTable, reported: list[SlotTable]) -> tuple[Claim, ...] | str:
    """Return the owners of all slots if a leaving shard may be removed now, or else the reason why not.

    `first` is the stored table of shard 1. The `reported` tables of other shards may be of any age.
    """
    shard_list = first.shard_list
    tables = [
        table
        for table in (first, *reported)
        if table.shard != number and table.shard_list.revision == shard_list.revision
    ]
    # Two dead shards must not wait for each other. If neither can get a slot, neither can send one.
    absent = {shard.number for shard in shard_list.shards} - {table.shard for table in tables}
    if needed := absent - set(shard_list.leaving):
        return f"shard {min(needed)} has not confirmed the removal"
    for table in tables:
        if table.outgoing is not None and table.outgoing.move.target in absent:
            return f"shard {table.shard} is moving slots to shard {table.outgoing.move.target}"
    claims = newest_claims([*shard_list.claims, *(claim for table in tables for claim in table.claims)])
    if owners := absent & {claim.owner for claim in claims}:
        return f"shard {min(owners)} still owns slots"
    return claims


def without(shard_list: ShardList, number: int, claims: tuple[Claim, ...]) -> ShardList:
    """Return `shard_list` with the leaving shard `number` removed, and the slot owners `claims` recorded.

    The list is unchanged unless the shard is marked as leaving.
    """
    if number not in shard_list.leaving:
        return shard_list
    return replace(
        shard_list,
        revision=shard_list.revision + 1,
        shards=tuple(shard for shard in shard_list.shards if shard.number != number),
        leaving=tuple(each for each in shard_list.leaving if each != number),
        removed=(*shard_list.removed, number),
        claims=newest_claims([*shard_list.claims, *claims]),
    )


def removed_text(number: int) -> str:
    return f"shard {number} was removed from the cluster, and no shard gets this number again"
