"""Decides when another shard's table proves that this shard must stop serving.

No fault of a node or a network stops a shard in this way, but these mistakes of an operator do:

    outdated    all data directories of the shard were put back to older copies
    replaced    a repair has given its number to another group, and its old nodes were started again
    duplicate   `raftkv shard init` was run on the replacement of a lost shard 1

The other table is the *witness*. It is committed, but may be of any age, and of any cluster. So a proof rests
only on facts that a sound shard logs before any other shard can know them, and on ids, which are unique.
The shard's own table must be the newest: that of a lagging follower looks outdated too.

A shard that stops takes a new id. From then on it is like a restored one, and `repair` handles it.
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
    """Return a small copy of a slot `table`, from which another shard can tell whether it is outdated.

    The copy lacks the node addresses, the ended moves and the claims of the shard list.
    """
    shards = tuple(replace(shard, nodes=()) for shard in table.shard_list.shards)
    return replace(table, shard_list=replace(table.shard_list, shards=shards, claims=()), ended=())


def find_proof(
    own: SlotTable, owned: SlotRanges, witness: SlotTable, *, has_lost_first: bool, now_ms: int
) -> Proof | None:
    """Return why a shard must stop serving, given `witness`, the slot table of another shard. Else None.

    `own` is the shard's own slot table, and `owned` are the slots that it serves. `has_lost_first` is True if
    the other shard gets no answer from its shard 1, and has reached this node at one of that shard's
    addresses.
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
                "replaced", f"was replaced by another group of nodes, as shard {witness.shard} knows"
            )
        # Only its age tells a duplicate from another cluster that has got the address of a lost shard 1.
        if has_lost_first and now_ms < own.new_until_ms:
            return Proof("duplicate", f"was initialized, although shard {witness.shard} has another shard 1")
        return None
    if id_here and not is_listed_here:
        # A repaired shard serves only after all others have logged the fence, so this one has forgotten it.
        # If neither of the two is shard 1, that is harmless: the next copy of the list has the new id.
        if is_listed_there and id_here in missed and FIRST_SHARD in (own.shard, witness.shard):
            return Proof("outdated", f"is outdated: it has forgotten the repair of shard {witness.shard}")
        return None
    if not is_listed_there and not is_listed_here:  # another cluster
        return None

    slot = _first_outdated_slot(own, owned, witness)
    move = witness.incoming
    # Unnoticed, this shard could begin an equal move, and continue a copy of other rows.
    if move and move.source == own.shard and is_listed_there and move.epoch > own.epoch_of(move.slots):
        slot = move.slots[0][0]
    if slot is None:
        return None
    # Another shard may have passed on a report that this one made before it went back.
    knower = "another shard" if witness.shard == own.shard else f"shard {witness.shard}"
    return Proof("outdated", f"is outdated: {knower} knows a later move of slot {slot}")


def _first_outdated_slot(own: SlotTable, owned: SlotRanges, witness: SlotTable) -> int | None:
    """Return a slot that proves this shard's slot table `own` outdated, or None if there is none.

    `witness` is the slot table of another shard. It may show that one of the `owned` slots, which this shard
    serves, has moved away. Or it may show that this shard received a slot, and has no record of that.
    """
    served = mask_of(owned)
    for ours, theirs in _overlapping(own.claims, witness.claims):
        first = max(ours.first, theirs.first)
        is_later = theirs.rank > ours.rank
        # An outdated source may have used an epoch a second time. Then two shards can both name themselves,
        # or each other. A third shard's side of such a tie is no proof, because no repair would change it.
        is_as_late = theirs.rank >= ours.rank and witness.shard != own.shard
        is_rival = is_as_late and theirs.owner == witness.shard
        is_passed_back = is_as_late and ours.owner == witness.shard
        if theirs.owner == own.shard and (theirs.epoch > ours.epoch or is_passed_back):
            return first
        if (is_later or is_rival) and (slot := served.find(1, first, min(ours.end, theirs.end))) >= 0:
            return slot
    return None


def _overlapping(claims: tuple[Claim, ...], others: tuple[Claim, ...]) -> Iterator[tuple[Claim, Claim]]:
    """Yield each pair of one of `claims` and one of `others` whose slot ranges overlap."""
    pos = 0
    for claim in claims:
        while pos < len(others) and others[pos].first < claim.end:
            yield claim, others[pos]
            if others[pos].end > claim.end:
                break
            pos += 1
