"""Judges the health of all shards, for `raftkv status`, `raftkv shard list`, /v1/status and the console."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from raftkv.engine.config.addresses import join_address
from raftkv.server.commands.admin.shard import ClusterView, ShardState
from raftkv.server.keyspace.slots import SLOT_COUNT
from raftkv.server.slots.rules import INIT_OR_REPAIR, repair_advice
from raftkv.server.slots.table import FIRST_SHARD, SharedVersion, count_slots, slots_text


@dataclass(frozen=True, slots=True)
class ShardSummary:
    """One row of the table of shards. The fields are the keys of its JSON object."""

    shard: int
    health: Literal["ok", "degraded", "failed"]
    #: "ok", or else its problems and its part in moves.
    state: str
    #: The first and the last slot of each range.
    slots: list[tuple[int, int]]
    slots_count: int
    #: Addresses for clients. A shard that has failed has no leader.
    leader: str | None
    nodes: list[str]
    #: The URL of a node's console. None if its nodes have no HTTP port.
    console: str | None
    voters_count: int
    #: These three are None if it has failed.
    answering_count: int | None
    keys: int | None
    bytes: int | None


@dataclass(frozen=True, slots=True)
class Overview:
    #: True if all shards are up, and each slot belongs to one of them.
    is_serving: bool
    verdict: str
    #: Sentences such as "shard 2 has no leader".
    problems: list[str]
    moves: list[str]
    shards: list[ShardSummary]


def overview_of(view: ClusterView, answers: Mapping[int, ClusterView]) -> Overview:
    """Judge the shards in one node's `view`. `answers` are those of leaders by shard, and take precedence."""
    states = [_newest_state(each, answers) for each in view.shards]
    newest = next((each.shared for each in states if each.number == FIRST_SHARD), None)
    problems = []
    moves = []
    rows = []
    for seen, shard in zip(view.shards, states, strict=True):
        faults = _faults_of(shard, newest)
        if seen.failure and not shard.failure and shard.number != view.own_number:
            faults.append(f"serves clients, but shard {view.own_number} can't reach it: {seen.failure}")
        sending = _sending(shard, answers.get(shard.number))
        if (awaited := answers.get(FIRST_SHARD, view).leaving.get(shard.number)) is not None:
            sending.append(f"is being removed: {awaited}")
        problems += [f"shard {shard.number} {text}" for text in faults]
        moves += [f"shard {shard.number} {text}" for text in sending]
        rows.append(_summary_of(shard, faults, sending))

    if view.own is None:
        problems.append(f"shard {view.own_number} was removed; stop its nodes")
    # Leaders answer at different moments, so only the map of one node can show a gap.
    unlisted_count = SLOT_COUNT - sum(count_slots(each.slots) for each in view.shards)
    if unlisted_count:
        problems.append(f"{unlisted_count} slots belong to no shard that this node knows")
    failed = [str(row.shard) for row in rows if row.health == "failed"]
    up_count = len(rows) - len(failed)
    count = f"{up_count} of {len(rows)} {'shard' if len(rows) == 1 else 'shards'}"
    count += " is up" if up_count == 1 else " are up"
    if unlisted_count:
        verdict = (
            f"does not serve: shard {view.own_number} is not in the list of shards; read its leader's log"
        )
    elif failed:
        verdict = (
            f"does not serve in {'shard' if len(failed) == 1 else 'shards'} {', '.join(failed)}: {count}"
        )
    else:
        verdict = f"serves: {count}"
    return Overview(not failed and not unlisted_count, verdict, problems, moves, rows)


def without_table(number: int, *, repair_reason: str) -> Overview:
    """Return the overview of a node that has no slot table yet, or whose shard waits for its repair."""
    advice = INIT_OR_REPAIR if number == FIRST_SHARD else "its leader will make one"
    verdict = f"does not serve: shard {number} has no slot table yet; {advice}"
    if repair_reason:
        verdict = f"does not serve: shard {number} {repair_advice(repair_reason)}"
    return Overview(is_serving=False, verdict=verdict, problems=[], moves=[], shards=[])


def _newest_state(shard: ShardState, answers: Mapping[int, ClusterView]) -> ShardState:
    answer = answers.get(shard.number)
    return shard if answer is None or answer.own is None else answer.own


def _faults_of(shard: ShardState, newest: SharedVersion | None) -> list[str]:
    if shard.failure:
        return [f"is down: {shard.failure}"]
    faults = []
    if shard.answering_count < shard.voters_count:
        faults.append(f"has only {shard.answering_count} of {shard.voters_count} voters that answer")
    if newest is not None and not (shard.shared and shard.shared.includes(newest)):
        faults.append("lacks the newest users and settings")
    return faults


def _sending(shard: ShardState, answer: ClusterView | None) -> list[str]:
    """Describe a shard's outgoing move, if it has one. Only its leader knows the progress."""
    if shard.outgoing is None:
        return []
    move = shard.outgoing.move
    verb = "has released" if shard.outgoing.is_released else "sends"
    text = f"{verb} the slots {slots_text(move.slots)} to shard {move.target}"
    if answer is not None:
        text += f": {answer.obstacle or f'{answer.sent_rows_count:,} rows sent'}"
    return [text]


def _summary_of(shard: ShardState, faults: list[str], sending: list[str]) -> ShardSummary:
    doings = [*faults, *sending]
    if shard.incoming is not None:
        doings.append(
            f"receives the slots {slots_text(shard.incoming.slots)} from shard {shard.incoming.source}"
        )
    nodes = [join_address(*node) for node in shard.nodes]
    is_up = not shard.failure
    return ShardSummary(
        shard=shard.number,
        health="failed" if not is_up else "degraded" if faults else "ok",
        state="; ".join(doings) or "ok",
        slots=[(first, end - 1) for first, end in shard.slots],
        slots_count=count_slots(shard.slots),
        leader=nodes[0] if is_up else None,
        nodes=nodes,
        console=shard.http_url or None,
        voters_count=shard.voters_count,
        answering_count=shard.answering_count if is_up else None,
        keys=shard.keys_count if is_up else None,
        bytes=shard.size_bytes if is_up else None,
    )
