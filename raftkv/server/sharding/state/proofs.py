"""Decides whether another shard's slot table proves that this shard must stop serving requests.

Node and network failures never stop a shard this way. Only these operator errors do:

    stale       all data directories of the shard were rolled back to older copies
    replaced    a repair assigned the shard number to another group, and the old nodes were restarted
    duplicate   `raftkv shard init` was run on the replacement for a lost shard 1

The peer's table is committed, but may be arbitrarily old or from another cluster. A proof therefore relies
only on unique ids, and on facts that a healthy shard logs before any other shard can observe them. The
shard's own table must be the latest one, because a lagging follower's table also looks stale.

A shard that stops gets a new id. From then on, `repair` treats it like a restored shard.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from raftkv.server.core.keyspace.ownership import FIRST_SHARD, SlotRanges, mask_of
from raftkv.server.sharding.state.table import Claim, Proof, SlotTable

#: For this long after `raftkv shard init`, a shard 1 without other shards can be stopped as a duplicate.
NEW_MS: Final = 24 * 3_600_000


def as_witness(table: SlotTable) -> SlotTable:
    """Return a compact copy of a slot `table`, which another shard can use to check whether it is stale.

    The copy omits the node addresses, the ended migrations and the shard list's claims.
    """
    shards = tuple(replace(shard, nodes=()) for shard in table.shard_list.shards)
    return replace(table, shard_list=replace(table.shard_list, shards=shards, claims=()), ended=())


def find_proof(
    own: SlotTable, owned: SlotRanges, witness: SlotTable, *, has_lost_first: bool, now_ms: int
) -> Proof | None:
    """Return why a shard must stop, given `witness`, another shard's slot table. None if it can continue.

    `own` is the shard's own slot table, and `owned` are the slots that it serves. `has_lost_first` is True if
    the peer gets no response from its shard 1, and reached this node at one of that shard's addresses.
    """
    # The ids that each list has for the other shard's number.
    id_there = witness.shard_list.id_of(own.shard)
    id_here = own.shard_list.id_of(witness.shard)
    is_listed_there = id_there == own.cluster_id
    is_listed_here = id_here == witness.cluster_id
    is_replaced = any(each.cluster_id == witness.cluster_id for each in own.shard_list.replaced)
    if witness.shard in own.shard_list.removed or (is_replaced and not is_listed_here):
        return None

    missed = {each.cluster_id for each in set(witness.shard_list.replaced) - set(own.shard_list.replaced)}
    if id_there and not is_listed_there:
        if own.cluster_id in missed:
            return Proof(
                "replaced", f"was replaced by another Raft group, according to shard {witness.shard}"
            )
        # Only its age distinguishes a duplicate from another cluster that reuses a lost shard 1's address.
        if has_lost_first and now_ms < own.new_until_ms:
            return Proof("duplicate", f"is a duplicate: shard {witness.shard} already has another shard 1")
        return None
    if id_here and not is_listed_here:
        # A repaired shard resumes only after all shards have logged the fence, so this shard lost that entry.
        # If neither shard is shard 1, this is harmless: the next copy of the list has the new id.
        if is_listed_there and id_here in missed and FIRST_SHARD in (own.shard, witness.shard):
            return Proof("stale", f"is stale: it has no record of the repair of shard {witness.shard}")
        return None
    if not is_listed_there and not is_listed_here:  # another cluster
        return None

    slot = _first_outdated_slot(own, owned, witness)
    move = witness.incoming
    # Without this check, this shard could start an identical migration and resume a copy of different rows.
    if move and move.source == own.shard and is_listed_there and move.epoch > own.epoch_of(move.slots):
        slot = move.slots[0][0]
    if slot is None:
        return None
    # Another shard may have relayed a report that this shard created before it was rolled back.
    knower = "another shard" if witness.shard == own.shard else f"shard {witness.shard}"
    return Proof("stale", f"is stale: {knower} has recorded a later migration of slot {slot}")


def _first_outdated_slot(own: SlotTable, owned: SlotRanges, witness: SlotTable) -> int | None:
    """Return a slot that proves this shard's slot table `own` stale, or None if there is none.

    `witness` is another shard's slot table. It may show that one of the `owned` slots, which this shard
    serves, has migrated away, or that this shard received a slot and has no record of it.
    """
    served = mask_of(owned)
    for ours, theirs in _overlapping(own.claims, witness.claims):
        first = max(ours.first, theirs.first)
        is_later = theirs.rank > ours.rank
        # A stale source may have reused an epoch, so two shards can both claim a slot, or assign it to each
        # other. A third shard's view of such a tie is not proof, because no repair would change it.
        is_as_late = theirs.rank >= ours.rank and witness.shard != own.shard
        is_rival = is_as_late and theirs.owner == witness.shard
        is_passed_back = is_as_late and ours.owner == witness.shard
        if theirs.owner == own.shard and (theirs.epoch > ours.epoch or is_passed_back):
            return first
        if (is_later or is_rival) and (slot := served.find(1, first, min(ours.end, theirs.end))) >= 0:
            return slot
    return None


def _overlapping(claims: tuple[Claim, ...], others: tuple[Claim, ...]) -> Iterator[tuple[Claim, Claim]]:
    """Yield each (claim, other) pair from `claims` and `others` whose slot ranges overlap."""
    pos = 0
    for claim in claims:
        while pos < len(others) and others[pos].first < claim.end:
            yield claim, others[pos]
            if others[pos].end > claim.end:
                break
            pos += 1
