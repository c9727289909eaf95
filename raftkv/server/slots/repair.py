"""Decides who owns each slot, from tables that were not all read at one moment."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import NamedTuple

from raftkv.server.keyspace.ownership import SlotRanges, merged
from raftkv.server.keyspace.slots import SLOT_COUNT
from raftkv.server.slots.table import FIRST_SHARD, Claim, SlotTable


class _Known(NamedTuple):
    """A claim for one slot. A later one has a higher `(epoch, has_arrived)`."""

    epoch: int
    has_arrived: bool
    owner: int


def _newest(claims: Iterable[Claim]) -> list[_Known]:
    """Return the latest claim for each slot. Among equals, the last one counts."""
    by_slot = [_Known(-1, has_arrived=False, owner=FIRST_SHARD)] * SLOT_COUNT
    for claim in sorted(claims, key=lambda claim: (claim.epoch, claim.has_arrived)):
        known = _Known(claim.epoch, claim.has_arrived, claim.owner)
        by_slot[claim.first : claim.end] = [known] * (claim.end - claim.first)
    return by_slot


def _claims_of(by_slot: list[_Known]) -> tuple[Claim, ...]:
    claims = []
    first = 0
    for known, alike in groupby(by_slot):
        claims.append(Claim(first, first + len(list(alike)), known.epoch, known.owner, known.has_arrived))
        first = claims[-1].end
    return tuple(claims)


def _slots_of(claims: Iterable[Claim], owner: int) -> SlotRanges:
    return merged((claim.first, claim.end) for claim in claims if claim.owner == owner)


def complete_slots(table: SlotTable, owned: SlotRanges) -> SlotRanges:
    """Return the slots of which a shard has all rows. A source keeps them until its move has ended."""
    return merged((*owned, *(table.outgoing.move.slots if table.outgoing else ())))


def slots_by_newest_owner(tables: Sequence[SlotTable]) -> dict[int, SlotRanges]:
    """Return the slots that the latest claims give to each shard, even to one whose table is missing."""
    claims = _claims_of(_newest(claim for table in tables for claim in table.claims))
    numbers = {table.shard for table in tables} | {claim.owner for claim in claims}
    return {number: _slots_of(claims, number) for number in sorted(numbers)}
