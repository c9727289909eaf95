"""Plans which slots `raftkv shard rebalance` and `raftkv shard remove` move.

A plan depends only on the current slot owners. Replanning after a partial run reaches the same slot counts
and never moves a slot twice.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from heapq import heapify, heapreplace

from raftkv.server.core.keyspace.ownership import SlotRanges, minus, union
from raftkv.server.core.keyspace.slots import SLOT_COUNT
from raftkv.server.sharding.state.table import count_slots


@dataclass(frozen=True, slots=True)
class PlannedMove:
    source: int
    target: int
    slots: SlotRanges


def plan_rebalance(owned: Mapping[int, SlotRanges], weights: Mapping[int, float]) -> list[PlannedMove]:
    """Plan the fewest slot moves that give each shard its weighted share. Requires a positive weight."""
    return _moves_to(owned, _filled(dict.fromkeys(owned, 0), owned, weights))


def plan_drain(
    owned: Mapping[int, SlotRanges], weights: Mapping[int, float], number: int
) -> list[PlannedMove]:
    """Plan the moves that empty shard `number`, favoring shards with the fewest slots for their weight."""
    counts = {each: count_slots(slots) for each, slots in owned.items()}
    return _moves_to(owned, _filled({**counts, number: 0}, owned, {**weights, number: 0}))


def _filled(
    counts: dict[int, int], owned: Mapping[int, SlotRanges], weights: Mapping[int, float]
) -> dict[int, int]:
    """Add the unassigned slots to the per-shard `counts`, by weight. Ties are broken to minimize moves."""
    present = {number: count_slots(slots) for number, slots in owned.items()}

    def rank(number: int) -> tuple[float, bool, int]:
        return (counts[number] + 0.5) / weights[number], counts[number] >= present[number], number

    heap = [rank(number) for number in counts if weights[number]]
    heapify(heap)
    for _ in range(SLOT_COUNT - sum(counts.values())):
        *_, number = heap[0]
        counts[number] += 1
        heapreplace(heap, rank(number))
    return counts


def _moves_to(owned: Mapping[int, SlotRanges], counts: Mapping[int, int]) -> list[PlannedMove]:
    """Plan the moves that give each shard the slot count in `counts`, keeping fragmentation low."""
    owned = dict(owned)
    moves: list[PlannedMove] = []
    while True:
        surplus = {number: count_slots(slots) - counts[number] for number, slots in owned.items()}
        pairs = [
            (source, target)
            for source in owned
            if surplus[source] > 0
            for target in owned
            if surplus[target] < 0
        ]
        if not pairs:
            return moves
        # Moving slots to the owner of an adjacent range avoids creating a new range.
        source, target = next((pair for pair in pairs if _touch(owned[pair[0]], owned[pair[1]])), pairs[0])
        slots = _take(owned[source], min(surplus[source], -surplus[target]), owned[target])
        moves.append(PlannedMove(source, target, slots))
        owned[source] = minus(owned[source], slots)
        owned[target] = union(owned[target], slots)


def _touch(slots: SlotRanges, others: SlotRanges) -> bool:
    bounds = {bound for each in others for bound in each}
    return any(first in bounds or end in bounds for first, end in slots)


def _take(slots: SlotRanges, count: int, neighbors: SlotRanges) -> SlotRanges:
    """Choose `count` of `slots`, preferring ranges adjacent to `neighbors`, and then the shortest ranges."""
    ends = {end for _, end in neighbors}
    taken = []
    for first, end in sorted(slots, key=lambda each: (not _touch((each,), neighbors), each[1] - each[0])):
        length = min(count, end - first)
        taken.append((first, first + length) if first in ends else (end - length, end))
        count -= length
    return union(taken)
