"""Asks the leaders of all shards for their state, and shows it, for `raftkv status` and `raftkv shard list`.

Unlike the commands that change shards, it waits for no leader: a shard without one is reported as down.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from msgspec import json
from msgspec.structs import replace
from rich.console import Console
from rich.table import Table

from raftkv.cli.client import Address, CliFailure, NodeUnavailable, ask_once, encode_request
from raftkv.cli.status import ANSWER_SECONDS_MAX
from raftkv.server.commands.admin.shard import NO_LEADER, ClusterView, ShardState
from raftkv.server.shards.overview import Overview, overview_of
from raftkv.server.slots.handover import NOT_SHARDED
from raftkv.server.slots.rules import NO_TABLE, repair_advice, repair_reason_in
from raftkv.server.slots.table import slots_text

_STYLES = {"ok": "", "degraded": "yellow", "failed": "red"}


class NotSharded(CliFailure):
    """The node has no slot table, or one that does not count before a repair."""

    def __init__(self, error_text: str) -> None:
        super().__init__(error_text.removeprefix("ERR "))
        #: "" if it has no table.
        self.repair_reason = repair_reason_in(error_text)


async def ask_overview(address: Address, *, password: str, user: str) -> Overview:
    """Ask the node at `address` for the shards, then ask each of them. Raises CliFailure."""
    ask = partial(_ask_state, password=password, user=user)
    view = await ask(address)
    found = await asyncio.gather(*(_ask_shard(shard, address, ask) for shard in view.shards))
    shards = []
    answers = {}
    for shard, answer in zip(view.shards, found, strict=True):
        if isinstance(answer, ClusterView):
            answers[shard.number] = answer
        shards.append(replace(shard, failure=answer) if isinstance(answer, str) else shard)
    return overview_of(replace(view, shards=shards), answers)


async def _ask_state(address: Address, *, password: str, user: str) -> ClusterView:
    request = encode_request("RAFT", "SHARDS")
    (reply,) = await ask_once(address, request, password=password, user=user, seconds_max=ANSWER_SECONDS_MAX)
    if isinstance(reply, str):
        return json.decode(reply, type=ClusterView)
    if str(reply) in (NOT_SHARDED.text, NO_TABLE.text) or repair_reason_in(str(reply)):
        raise NotSharded(str(reply))
    raise NodeUnavailable(str(address), f"does not list the shards: {reply}")


async def _ask_shard(
    shard: ShardState, first: Address, ask: Callable[[Address], Awaitable[ClusterView]]
) -> ClusterView | str:
    """Ask a shard's leader, usually the map's master. Return its answer, or the reason for the failure."""
    addresses = [Address(*node, first.tls) for node in shard.nodes]
    failures = []
    for group in (addresses[:1], addresses[1:]):
        for answer in await asyncio.gather(*map(ask, group), return_exceptions=True):
            if isinstance(answer, NotSharded) and answer.repair_reason:
                return f"it {repair_advice(answer.repair_reason)}"
            if isinstance(answer, CliFailure):
                failures.append(str(answer))
            elif isinstance(answer, BaseException):
                raise answer
            elif answer.own_number != shard.number:
                failures.append(f"a node of shard {answer.own_number} has its address")
            elif answer.is_leader:
                return answer
    if len(failures) == len(addresses):
        return f"none of its nodes answers; {failures[0]}"
    return f"{NO_LEADER}; {len(addresses) - len(failures)} of its {len(addresses)} nodes can be asked"


def show_shards(console: Console, overview: Overview) -> None:
    """Print a table of the shards, and a line for each problem and each move."""
    table = Table("shard", "health", box=None, pad_edge=False)
    table.add_column("leader", no_wrap=True)
    for column in ("voters", "keys", "size", "slots"):
        table.add_column(column, justify="right", no_wrap=True)
    table.add_column("ranges", overflow="fold")
    for row in overview.shards:
        table.add_row(
            str(row.shard),
            row.health,
            row.leader or "-",
            "-" if row.answering_count is None else f"{row.answering_count} of {row.voters_count}",
            "-" if row.keys is None else f"{row.keys:,}",
            "-" if row.bytes is None else f"{row.bytes / (1 << 20):,.1f} MB",
            str(row.slots_count),
            " ".join(slots_text(((first, last + 1),)) for first, last in row.slots),
            style=_STYLES[row.health],
        )
    console.print(table)
    if lines := [*overview.problems, *overview.moves]:
        console.print("", *lines, sep="\n", soft_wrap=True)
