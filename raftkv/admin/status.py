"""Shows the status of a running cluster, for `raftkv status` and `raftkv up`.

It sends RAFT INFO JSON to all nodes, and lets `verdict` judge the reports. A node that does not answer in
time is reported as unreachable. Earlier answers are never used instead.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from ssl import SSLContext

import msgspec
from rich.table import Table

from raftkv.admin.connection import (
    Address,
    Login,
    NodeUnavailable,
    NotMemberYet,
    PasswordRefused,
    TooManyClients,
    UsersNotLoaded,
    ask_once,
)
from raftkv.engine.config.addresses import name_nodes
from raftkv.server.monitoring.report import ADDRESS_KINDS, NodeReport
from raftkv.server.monitoring.verdict import (
    DISK_TEXTS,
    REFUSAL_TEXTS,
    GroupStatus,
    NodeSummary,
    Refusal,
    judge,
)

#: Longest wait for a node's reply.
ANSWER_SECONDS_MAX = 2.0

_REFUSALS: dict[type[BaseException], Refusal] = {
    TooManyClients: "maxclients",
    PasswordRefused: "password",
    UsersNotLoaded: "loading",
}


async def ask_cluster(address: Address, *, login: Login) -> GroupStatus:
    """Ask the node at `address`, and then the other members. Raises NodeUnavailable if the first one fails.

    All nodes are asked with the same `login`.
    """
    first = await ask_node(address, login=login)
    waits: list[str] = []
    status = judge(*await ask_group([], login=login, tls=address.tls, first=first, on_waiting=waits.append))
    return replace(status, problems=status.problems + sorted(waits))


async def ask_group(
    addresses: Iterable[Address],
    *,
    login: Login,
    tls: SSLContext | None = None,
    first: NodeReport | None = None,
    on_waiting: Callable[[str], None] = lambda _text: None,
) -> tuple[list[NodeReport], dict[str, Refusal]]:
    """Ask these nodes of one group, and then all members that they or the `first` report name.

    Return the arguments for `judge`. `on_waiting` gets a sentence for each node that is not a member yet.
    """
    reports = [] if first is None else [first]
    refusals: dict[str, Refusal] = {}
    asked: set[Address] = set()
    pending = list(addresses)
    while True:
        questions = (ask_node(address, login=login) for address in pending)
        replies = await asyncio.gather(*questions, return_exceptions=True)
        for address, reply in zip(pending, replies, strict=True):
            if isinstance(reply, NodeReport):
                reports.append(reply)
            elif type(reply) in _REFUSALS:
                refusals[str(address)] = _REFUSALS[type(reply)]
            elif isinstance(reply, NotMemberYet):
                on_waiting(str(reply))
            elif not isinstance(reply, NodeUnavailable):
                raise reply
        asked.update(pending)
        of_group = {each.node_id: each for each in reports if each.cluster_id == reports[0].cluster_id}
        members = [each for report in of_group.values() for each in report.members]
        named = {Address(each.host, each.port, tls) for each in members if each.node_id not in of_group}
        pending = sorted(named - asked, key=str)
        if not pending:
            return reports, refusals


async def ask_node(address: Address, *, login: Login, seconds_max: float | None = None) -> NodeReport:
    """Ask one node for its report. Raises NodeUnavailable."""
    seconds_max = seconds_max or ANSWER_SECONDS_MAX
    (reply,) = await ask_once(address, b"RAFT INFO JSON\r\n", login=login, seconds_max=seconds_max)
    try:
        return msgspec.json.decode(str(reply), type=NodeReport)
    except msgspec.DecodeError as failure:
        reason = reply if isinstance(reply, Exception) else failure
        raise NodeUnavailable(str(address), f"is not a raftkv node or is not ready: {reason}") from None


_STYLES = {"leader": "bold green", "follower": "", "candidate": "yellow", None: "red"}


def headline(status: GroupStatus) -> str:
    """Return the cluster's id, term, leader and version in one line."""
    leader = "no leader" if status.leader is None else f"leader {status.leader}"
    cluster_version = f"cluster version {shown(status.cluster_version)}"
    if status.cluster_version_held_back_by:
        cluster_version += f", held back by {status.cluster_version_held_back_by}"
    name = f"cluster {status.cluster_id or 'unknown'}"
    if status.shard:
        name = f"shard {status.shard}   {name}"
    return f"{name}   term {shown(status.term)}   {leader}   {cluster_version}"


def releases(status: GroupStatus) -> str:
    """Return the raftkv versions of the nodes that answer, and who runs which if they differ."""
    by_release: dict[str, list[int]] = {}
    for node in status.nodes:
        if node.release:
            by_release.setdefault(node.release, []).append(node.id)
    if len(by_release) == 1:
        return f"raftkv {next(iter(by_release))}"
    return "; ".join(f"raftkv {release} on {name_nodes(ids)}" for release, ids in by_release.items())


def table_of(status: GroupStatus, *, notes: Mapping[int, str]) -> Table:
    """Return a table with one row per node. `notes` are texts by node, such as how its process ended."""
    title = headline(status)
    table = Table(
        title=title, title_justify="left", title_style="", box=None, pad_edge=False, min_width=len(title)
    )
    for column in ("node", "address", "role"):
        table.add_column(column)
    for column in ("term", "commit", "applied", "last", "lag", "pid"):
        table.add_column(column, justify="right")
    if notes:
        table.add_column("")
    for node in status.nodes:
        indexes = (node.commit_index, node.applied_index, node.last_index, node.lag)
        cells = [str(node.id), node.address, _role_of(node), *map(shown, (node.term, *indexes, node.pid))]
        if notes:
            cells.append(notes.get(node.id, ""))
        table.add_row(*cells, style=_STYLES.get(node.role, ""))
    return table


def address_lines(status: GroupStatus) -> list[str]:
    """Return a line for each kind of address that applications can use, except for those in `table_of`."""
    width = max((len(ADDRESS_KINDS[kind]) for kind in status.addresses), default=0)
    lines: list[str] = []
    for kind, addresses in status.addresses.items():
        master = f", master name {status.sentinel_name}" if kind.endswith("sentinel") else ""
        lines.append(f"{ADDRESS_KINDS[kind]:{width}}  {' '.join(addresses)}{master}")
    return lines


def usage_table_of(status: GroupStatus) -> Table:
    """Return a table with the keys, data, memory and clients of each node."""
    table = Table("node", box=None, pad_edge=False)
    for column in ("keys", "data on disk", "memory", "clients"):
        table.add_column(column, justify="right")
    for node in status.nodes:
        sizes = (
            "-" if size is None else f"{size / (1 << 20):,.1f} MB"
            for size in (node.data_bytes, node.memory_bytes)
        )
        table.add_row(str(node.id), shown(node.keys_count), *sizes, shown(node.clients_count))
    return table


def _role_of(node: NodeSummary) -> str:
    words = [node.state]
    if node.is_open:
        words.append("accepts nodes without cluster_secret")
    if node.plain_links is not None:
        words.append(f"{node.plain_links} links without TLS" if node.plain_links else "TLS")
    return ", ".join(words)


def changes(before: GroupStatus | None, now: GroupStatus) -> list[str]:
    """Return a line for each change between two statuses, except for changed indexes."""
    lines: list[str] = []
    earlier = {} if before is None else {node.id: node for node in before.nodes}
    for node in now.nodes:
        former = earlier.get(node.id)
        if node.damage and not (former is not None and former.damage):
            lines.append(f"node {node.id} is damaged: {node.damage}")
        if former is not None and (former.reachable, former.refusal) == (node.reachable, node.refusal):
            if node.disk not in (former.disk, None):
                lines.append(f"node {node.id} {DISK_TEXTS.get(node.disk, 'has a working disk again')}")
            if node.suffrage == "removed" != former.suffrage:
                lines.append(f"node {node.id} was removed from the cluster")
            continue
        if node.refusal:
            lines.append(f"node {node.id} {REFUSAL_TEXTS[node.refusal]}")
        elif node.reachable:
            role = "removed node" if node.suffrage == "removed" else node.role
            lines.append(f"node {node.id} answers at {node.address} as {role}, term {node.term}")
        elif former is not None:
            lines.append(f"node {node.id} does not answer")
    if now.leader is not None and (before is None or (before.leader, before.term) != (now.leader, now.term)):
        lines.append(f"node {now.leader} is the leader of term {now.term}")
    if any(node.refusal and now.leader in (None, node.id) for node in now.nodes):
        return lines  # that node may be a working leader
    if before is not None and before.leader is not None and now.leader is None:
        lines.append("no leader")
    if now.serves_reads and not (before is not None and before.serves_reads):
        lines.append("the cluster is ready")
    elif before is not None and before.serves_reads and not now.serves_reads:
        lines.append("the cluster can't serve requests")
    return lines


def shown(number: int | None) -> str:
    """Return the text for a cell of a table."""
    return "-" if number is None else str(number)
