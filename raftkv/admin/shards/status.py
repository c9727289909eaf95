"""Asks the nodes of all shards for their state, and shows it, for `raftkv status` and `raftkv shard list`.

Unlike the commands that change shards, it waits for no leader: a shard without one is reported as down.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

from msgspec import json
from rich.table import Table

from raftkv.admin.connection import Address, AdminError, Login, NodeUnavailable, ask_once, encode_request
from raftkv.admin.status import ANSWER_SECONDS_MAX, ask_cluster, ask_group
from raftkv.engine.config.addresses import parse_address
from raftkv.server.core.checks import NO_TABLE, NOT_SHARDED, TABLE_DAMAGED, repair_reason_in
from raftkv.server.monitoring.overview import Overview, judge_shard, overview_of
from raftkv.server.monitoring.verdict import GroupStatus, NodeSummary
from raftkv.server.sharding.state.table import slots_text
from raftkv.server.sharding.state.views import ClusterView, ShardState

_STYLES = {"ok": "", "degraded": "yellow", "failed": "red"}


class NotSharded(AdminError):
    """The node has no slot table, or one that does not count before a repair."""

    def __init__(self, error_text: str) -> None:
        super().__init__(error_text.removeprefix("ERR "))
        #: "" if it has no table.
        self.repair_reason = repair_reason_in(error_text)


async def ask_overview(address: Address, own: GroupStatus | None = None, *, login: Login) -> Overview:
    """Ask the node at `address` for the shards, then ask all their nodes. Raises AdminError.

    `own` is the status of that node's shard, if the caller has it already.
    """
    ask = partial(_ask_state, login=login)
    own = own or await ask_cluster(address, login=login)

    def address_of(node: NodeSummary) -> Address:
        host, port, _ = parse_address(node.address, for_clients=True)
        return Address(host, port, address.tls)

    # A damaged node has no slot table.
    sound = [node for node in own.nodes if node.role and not node.damage]
    view = await ask(address_of(sound[0]) if sound and any(node.damage for node in own.nodes) else address)
    groups = {view.own_number: own}
    answers = {}

    async def ask_shard(shard: ShardState) -> None:
        if shard.number not in groups:
            addresses = [Address(*node, address.tls) for node in shard.nodes]
            reports, refusals = await ask_group(addresses, login=login, tls=address.tls)
            groups[shard.number] = judge_shard(shard, reports, refusals)
        group = groups[shard.number]
        if group.serves_reads:
            leader = next(node for node in group.nodes if node.id == group.leader)
            with suppress(AdminError):  # only the progress of its move is missing then
                answers[shard.number] = await ask(address_of(leader))

    await asyncio.gather(*map(ask_shard, view.shards))
    return overview_of(view, groups, answers)


async def _ask_state(address: Address, *, login: Login) -> ClusterView:
    request = encode_request("RAFT", "SHARDS")
    (reply,) = await ask_once(address, request, login=login, seconds_max=ANSWER_SECONDS_MAX)
    if isinstance(reply, str):
        return json.decode(reply, type=ClusterView)
    if str(reply) in (NOT_SHARDED.text, NO_TABLE.text, TABLE_DAMAGED.text) or repair_reason_in(str(reply)):
        raise NotSharded(str(reply))
    raise NodeUnavailable(str(address), f"does not list the shards: {reply}")


def table_of_shards(overview: Overview) -> Table:
    table = Table("shard", "health", box=None, pad_edge=False)
    table.add_column("leader", no_wrap=True)
    for column in ("voters", "survives", "keys", "size", "slots"):
        table.add_column(column, justify="right", no_wrap=True)
    table.add_column("ranges", overflow="fold")
    for row in overview.shards:
        table.add_row(
            str(row.shard),
            row.health,
            row.leader or "-",
            "-" if row.answering_count is None else f"{row.answering_count} of {row.voters_count}",
            "-" if row.health == "failed" else str(row.survivable_failures),
            "-" if row.keys is None else f"{row.keys:,}",
            "-" if row.bytes is None else f"{row.bytes / (1 << 20):,.1f} MB",
            str(row.slots_count),
            " ".join(slots_text(((first, last + 1),)) for first, last in row.slots),
            style=_STYLES[row.health],
        )
    return table
