"""Shows the status of a running cluster, for `raftkv status` and `raftkv up`.

It sends INFO, CLUSTER INFO and CLUSTER NODES to all nodes. A node that does not answer in time is reported as
unreachable. Earlier answers are never used instead.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace

import hiredis
from rich.table import Table

from raftkv.cli.client import Address, NodeUnavailable, PasswordRefused, ask_once, info_fields
from raftkv.engine.config.addresses import name_nodes
from raftkv.engine.status import SKEW_MS_MAX

#: Longest wait for all of a node's replies.
ANSWER_SECONDS_MAX = 2.0

#: Inline requests, in the order in which `_answer_of` reads the replies.
_QUESTIONS = (
    b"INFO server clients memory persistence keyspace\r\n",
    b"INFO raft\r\n",
    b"CLUSTER INFO\r\n",
    b"CLUSTER NODES\r\n",
)
_KEY_COUNT = re.compile(r"^db\d+:keys=(\d+)", re.MULTILINE)
#: The fields of `ClientPorts` with their names for people, in the order in which they are shown.
_ADDRESS_KINDS = {
    "standalone": "standalone",
    "tls_standalone": "standalone, TLS",
    "sentinel": "Sentinel",
    "tls_sentinel": "Sentinel, TLS",
    "tls": "cluster, TLS",
}
_CLOCK_ERROR = re.compile(r"(\d+)=(-?\d+)")
_NODE_FIELD = re.compile(r"raft_node(\d+)")


@dataclass(frozen=True, slots=True)
class NodeSummary:
    """The status of one node. Fields are None if they are unknown because the node did not answer."""

    id: int
    address: str
    #: "leader", "follower" or "candidate".
    role: str | None = None
    term: int | None = None
    commit_index: int | None = None
    applied_index: int | None = None
    last_index: int | None = None
    #: True if it answers, even if it refuses the password.
    reachable: bool = False
    pid: int | None = None
    #: "ok", "short" of space or "stalled".
    disk: str | None = None
    #: From the leader: "voter", "learner", "staged" (a learner that will vote), "outgoing" or "removed". A
    #: removed node may also report that itself.
    suffrage: str | None = None
    #: From the leader: number of entries that it does not have yet.
    behind: int | None = None
    #: From the leader: progress of the snapshot that it is receiving, if any.
    snapshot_percent: int | None = None
    #: Its raftkv version.
    release: str | None = None
    #: True if it has a cluster_secret but also accepts nodes without it.
    is_open: bool | None = None
    #: Number of its connections to and from other nodes that have no TLS. None if `tls_cluster` is off.
    plain_links: int | None = None
    #: True if the leader has found that its data differ from the majority's.
    has_other_data: bool = False
    #: True if it has lost writes that it acknowledged, and therefore does not vote.
    has_lost_state: bool = False
    #: From the leader: how far its clock is ahead of those of the majority.
    clock_error_ms: int | None = None
    #: Number of keys in all databases.
    keys_count: int | None = None
    #: Size of its state and its log on disk.
    data_bytes: int | None = None
    #: Resident memory of its process.
    memory_bytes: int | None = None
    #: Number of client connections, including the one that asks.
    clients_count: int | None = None

    @property
    def is_refusing(self) -> bool:
        """True if it refuses the password."""
        return self.reachable and self.role is None


@dataclass(frozen=True, slots=True)
class NodeAnswer:
    """One node's replies about itself and its cluster."""

    #: Without what only the leader knows.
    node: NodeSummary
    cluster_id: str
    #: None if it knows no leader.
    leader_id: int | None
    #: True if it reports cluster_state:ok, for which it must be in contact with a leader.
    is_serving: bool
    #: True if it is not a member any more, according to its own log.
    is_removed: bool
    #: The current cluster version, and a text about the nodes that keep it from rising, "" if there are none.
    cluster_version: int
    cluster_version_held_back_by: str
    #: If it leads: the members whose data differ from the majority's.
    differing: frozenset[int]
    #: If it leads: `NodeSummary.clock_error_ms` by id, and `ClusterStatus.time_lead_ms`.
    clock_errors_ms: Mapping[int, int]
    time_lead_ms: int
    #: The addresses of all members by id, including its own.
    members: Mapping[int, Address]
    #: The ids of the members that vote, according to its own log.
    voters: tuple[int, ...]
    #: If it leads: `suffrage`, `behind` and `snapshot_percent` of the other members by id.
    suffrages: Mapping[int, tuple[str, int | None, int | None]]
    #: As in `ClusterStatus`.
    addresses: Mapping[str, list[str]]
    sentinel_name: str | None
    import_source: str | None = None
    shard: int = 0


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """The status of a cluster, combined from the answers of its nodes."""

    cluster_id: str | None
    #: The highest term of all nodes.
    term: int | None
    #: The leader of that term, if there is one.
    leader: int | None
    #: True if the leader reports that it serves clients.
    is_serving: bool
    #: Ordered by id.
    nodes: tuple[NodeSummary, ...]
    #: As in `NodeAnswer`; see docs/operate/members.md.
    cluster_version: int | None = None
    cluster_version_held_back_by: str = ""
    #: According to the node with the highest term.
    voters: tuple[int, ...] = ()
    #: The members' HOST:PORT for applications, by key of `_ADDRESS_KINDS`, according to the same node.
    addresses: Mapping[str, list[str]] = field(default_factory=dict)
    #: The master name for Sentinel clients. None if no member has a port for them.
    sentinel_name: str | None = None
    #: From the leader: how far the cluster's time is ahead of the clocks of the majority.
    time_lead_ms: int = 0
    #: What `raftkv import` reads, according to the node with the highest term. None without an import.
    import_source: str | None = None
    #: The number of the shard that these nodes form. 0 in a cluster without shards.
    shard: int = 0

    @property
    def verdict(self) -> str:
        """In words: whether the cluster serves clients, and how many voters answer."""
        reachable = {node.id for node in self.nodes if node.reachable and not node.has_lost_state}
        count = len(reachable.intersection(self.voters))
        voters = "voter" if len(self.voters) == 1 else "voters"
        answering = f"{count} of {len(self.voters)} {voters} {'answers' if count == 1 else 'answer'}"
        if lost := [node.id for node in self.nodes if node.has_lost_state and node.suffrage != "removed"]:
            answering += f"; {name_nodes(lost)} lost acknowledged writes and must be replaced"
        if self.time_lead_ms > SKEW_MS_MAX:
            answering += f"; the cluster's time is {self.time_lead_ms / 1000:.0f} s ahead of the clocks"
        if self.import_source is not None:
            answering += f"; clients can't write until the import of {self.import_source} has ended"
        if self.is_serving:
            return f"serves: {answering}"
        if 2 * count <= len(self.voters):
            return f"does not serve: {answering}"
        if self.leader is None or self.leader in reachable:
            return f"does not serve: no leader, although {answering}"
        return f"does not serve: the leader, node {self.leader}, does not answer; {answering}"

    def as_json(self) -> dict[str, object]:
        """Return the object that `raftkv status --json` prints."""
        nodes = [asdict(node) for node in self.nodes]
        fields = asdict(self) | {"nodes": nodes, "voters": list(self.voters), "verdict": self.verdict}
        if not self.shard:
            del fields["shard"]
        return fields


async def ask_cluster(address: Address, *, password: str = "", user: str = "default") -> ClusterStatus:
    """Ask the node at `address` for the members, then ask all of them. Raises NodeUnavailable.

    All nodes have the same `password`. "" means that none was given.
    """
    first = await ask_node(address, password=password, user=user)
    others = {node_id: member for node_id, member in first.members.items() if node_id != first.node.id}
    answers = await ask_members(others, password=password, user=user)
    return assemble({**others, first.node.id: address}, {**answers, first.node.id: first})


async def ask_members(
    members: Mapping[int, Address], *, password: str = "", user: str = "default"
) -> dict[int, NodeAnswer | None]:
    """Ask all members concurrently. Return the answers by id, None for a node that refuses the password.

    Nodes that do not answer are missing, as are answers from an address that now belongs to another node.
    """
    questions = (ask_node(address, password=password, user=user) for address in members.values())
    replies = await asyncio.gather(*questions, return_exceptions=True)
    answers: dict[int, NodeAnswer | None] = {}
    for node_id, reply in zip(members, replies, strict=True):
        if isinstance(reply, PasswordRefused):
            answers[node_id] = None
        elif isinstance(reply, NodeAnswer):
            if reply.node.id == node_id:
                answers[node_id] = reply
        elif not isinstance(reply, NodeUnavailable):
            raise reply
    return answers


def assemble(members: Mapping[int, Address], answers: Mapping[int, NodeAnswer | None]) -> ClusterStatus:
    """Combine the answers. The node with the highest term determines the leader."""
    newest = max(
        filter(None, answers.values()),
        key=lambda each: (each.node.term or 0, each.node.role == "leader", each.leader_id is not None),
        default=None,
    )
    leader = None if newest is None else newest.leader_id
    leading = None if leader is None else answers.get(leader)
    nodes = tuple(_row(node_id, members[node_id], answers, leading) for node_id in sorted(members))
    if newest is None:
        return ClusterStatus(None, None, None, is_serving=False, nodes=nodes)
    is_serving = leading is not None and leading.node.role == "leader" and leading.is_serving
    if leader is not None and leading is None and (leader not in members or leader in answers):
        # The leader refuses the password, or was not asked: `raftkv up` only asks the nodes that it runs.
        is_serving = newest.is_serving
    return ClusterStatus(
        cluster_id=newest.cluster_id,
        term=newest.node.term,
        leader=leader,
        is_serving=is_serving,
        nodes=nodes,
        cluster_version=newest.cluster_version,
        cluster_version_held_back_by=newest.cluster_version_held_back_by,
        voters=newest.voters,
        addresses=newest.addresses,
        sentinel_name=newest.sentinel_name,
        time_lead_ms=newest.time_lead_ms,
        import_source=newest.import_source,
        shard=newest.shard,
    )


async def ask_node(address: Address, *, password: str = "", user: str = "default") -> NodeAnswer:
    """Ask one node about itself. Raises NodeUnavailable."""
    replies = await ask_once(
        address, *_QUESTIONS, password=password, user=user, seconds_max=ANSWER_SECONDS_MAX
    )
    if "redis_mode:standalone" in str(replies[0]) and "raftkv_version:" in str(replies[0]):
        raise NodeUnavailable(str(address), "is a standalone port: ask the node's port for cluster clients")
    try:
        return _answer_of(address, *map(_text, replies))
    except (KeyError, ValueError) as lack:
        raise NodeUnavailable(str(address), f"is not a raftkv node or is not ready: {lack}") from None


def _row(
    node_id: int, address: Address, answers: Mapping[int, NodeAnswer | None], leading: NodeAnswer | None
) -> NodeSummary:
    answer = answers.get(node_id)
    node = NodeSummary(node_id, str(address), reachable=node_id in answers) if answer is None else answer.node
    suffrage = None
    behind = None
    snapshot_percent = None
    if (answer is not None and answer.is_removed) or (leading is not None and node_id not in leading.members):
        suffrage = "removed"
    elif leading is not None:
        suffrage, behind, snapshot_percent = leading.suffrages.get(node_id, ("voter", None, None))
    return replace(
        node,
        suffrage=suffrage,
        behind=behind,
        snapshot_percent=snapshot_percent,
        has_other_data=leading is not None and node_id in leading.differing,
        clock_error_ms=None if leading is None else leading.clock_errors_ms.get(node_id),
    )


def _answer_of(
    address: Address, server_text: str, raft_text: str, cluster_text: str, nodes_text: str
) -> NodeAnswer:
    """Parse the replies to `_QUESTIONS`. Raises KeyError or ValueError if they are not a raftkv node's."""
    server = info_fields(server_text)
    raft = info_fields(raft_text)
    cluster = info_fields(cluster_text)
    if "raft_node_id" not in raft:
        raise ValueError("INFO has no raft section")
    node = NodeSummary(
        id=int(raft["raft_node_id"]),
        address=str(address),
        role=raft["raft_role"],
        term=int(raft["raft_current_term"]),
        commit_index=int(raft["raft_commit_index"]),
        applied_index=int(raft["raft_last_applied_index"]),
        last_index=int(raft["raft_current_index"]),
        reachable=True,
        pid=int(server["process_id"]),
        disk=raft.get("raft_disk", "ok"),
        release=server.get("raftkv_version", ""),
        is_open=raft.get("raft_cluster_secret") == "optional",
        plain_links=None if raft.get("raft_tls_cluster", "no") == "no" else int(raft["raft_plain_links"]),
        has_lost_state=raft.get("raft_state") == "lost",
        keys_count=sum(map(int, _KEY_COUNT.findall(server_text))),
        data_bytes=int(server["state_size_bytes"]) + int(server["log_size_bytes"]),
        memory_bytes=int(server["used_memory_rss"]),
        clients_count=int(server["connected_clients"]),
    )
    # Lines raft_node<id>:...,addr=..,port=.., with role=, lag= and snapshot_percent= from the leader.
    others = {
        int(found[1]): dict(part.partition("=")[::2] for part in value.split(","))
        for name, value in raft.items()
        if (found := _NODE_FIELD.fullmatch(name))
    }
    members = {
        node_id: Address(parts["addr"], int(parts["port"]), address.tls) for node_id, parts in others.items()
    }
    return NodeAnswer(
        node=node,
        cluster_id=raft["raft_cluster_id"],
        leader_id=max(0, int(raft["raft_leader_id"])) or None,
        is_serving=cluster.get("cluster_state") == "ok",
        is_removed=raft.get("raft_state") == "removed",
        cluster_version=int(raft.get("raft_cluster_version", 1)),
        cluster_version_held_back_by=raft.get("raft_cluster_version_held_back_by", ""),
        differing=frozenset(map(int, filter(None, raft.get("raft_differing_nodes", "").split(",")))),
        clock_errors_ms={
            int(node_id): int(error_ms)
            for node_id, error_ms in _CLOCK_ERROR.findall(raft.get("raft_clock_errors_ms", ""))
        },
        time_lead_ms=int(raft.get("raft_time_lead_ms", 0)),
        members={**members, node.id: _own_address(nodes_text, address)},
        voters=tuple(map(int, filter(None, raft["raft_voters"].split(",")))),
        suffrages={
            node_id: (
                parts.get("role", "voter"),
                int(parts["lag"]) if "lag" in parts else None,
                int(parts["snapshot_percent"]) if "snapshot_percent" in parts else None,
            )
            for node_id, parts in others.items()
        },
        addresses={
            kind: listed.split(",")
            for kind in _ADDRESS_KINDS
            if (listed := raft.get(f"raft_{kind}_addresses"))
        },
        sentinel_name=raft.get("raft_sentinel_name"),
        import_source=raft.get("raft_import_source"),
        shard=int(raft.get("raft_shard", 0)),
    )


def _text(reply: object) -> str:
    if isinstance(reply, hiredis.ReplyError):
        raise ValueError(str(reply))
    if not isinstance(reply, str):
        raise ValueError("the reply is not a text")
    return reply


def _own_address(nodes_text: str, asked: Address) -> Address:
    """Return the address in the `myself` line (redis CLUSTER NODES), or `asked` if it has no host."""
    for line in nodes_text.splitlines():
        _, address, flags, *_ = line.split(" ")
        if "myself" in flags.split(","):
            host, _, port = address.partition("@")[0].rpartition(":")
            return Address(host, int(port), asked.tls) if host else asked
    return asked


_STYLES = {"leader": "bold green", "follower": "", "candidate": "yellow", None: "red"}


def headline(status: ClusterStatus) -> str:
    """Return the cluster's id, term, leader and version in one line."""
    leader = "no leader" if status.leader is None else f"leader {status.leader}"
    cluster_version = f"cluster version {shown(status.cluster_version)}"
    if status.cluster_version_held_back_by:
        cluster_version += f", held back by {status.cluster_version_held_back_by}"
    name = f"cluster {status.cluster_id or 'unknown'}"
    if status.shard:
        name = f"shard {status.shard}   {name}"
    return f"{name}   term {shown(status.term)}   {leader}   {cluster_version}"


def releases(status: ClusterStatus) -> str:
    """Return the raftkv versions of the nodes that answer, and who runs which if they differ."""
    by_release: dict[str, list[int]] = {}
    for node in status.nodes:
        if node.release:
            by_release.setdefault(node.release, []).append(node.id)
    if len(by_release) == 1:
        return f"raftkv {next(iter(by_release))}"
    return "; ".join(f"raftkv {release} on {name_nodes(ids)}" for release, ids in by_release.items())


def table_of(status: ClusterStatus, *, notes: Mapping[int, str]) -> Table:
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
        indexes = (node.commit_index, node.applied_index, node.last_index, lag_of(node, status))
        cells = [str(node.id), node.address, _role_of(node), *map(shown, (node.term, *indexes, node.pid))]
        if notes:
            cells.append(notes.get(node.id, ""))
        table.add_row(*cells, style=_STYLES.get(node.role, ""))
    return table


def address_lines(status: ClusterStatus) -> list[str]:
    """Return a line for each kind of address that applications can use, except for those in `table_of`."""
    width = max((len(_ADDRESS_KINDS[kind]) for kind in status.addresses), default=0)
    lines: list[str] = []
    for kind, addresses in status.addresses.items():
        master = f", master name {status.sentinel_name}" if kind.endswith("sentinel") else ""
        lines.append(f"{_ADDRESS_KINDS[kind]:{width}}  {' '.join(addresses)}{master}")
    return lines


def usage_table_of(status: ClusterStatus) -> Table:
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
    if node.role is None:
        return "password refused" if node.is_refusing else "unreachable"
    if node.has_lost_state and node.suffrage != "removed":
        return "STATE LOST"
    words = [node.role if node.suffrage in ("voter", None) else str(node.suffrage)]
    if node.snapshot_percent is not None:
        words.append(f"snapshot {node.snapshot_percent} %")
    elif node.behind:
        words.append(f"{node.behind} entries behind")
    if node.disk not in ("ok", None):
        words.append(f"disk {node.disk}")
    if node.has_other_data:
        words.append("DATA DIFFER")
    if node.clock_error_ms is not None and abs(node.clock_error_ms) > SKEW_MS_MAX:
        words.append(f"clock {node.clock_error_ms / 1000:+.0f} s")
    if node.is_open:
        words.append("accepts nodes without cluster_secret")
    if node.plain_links is not None:
        words.append(f"{node.plain_links} links without TLS" if node.plain_links else "TLS")
    return ", ".join(words)


def lag_of(node: NodeSummary, status: ClusterStatus) -> int | None:
    """Return how many of the entries that the leader has committed the node has not applied yet."""
    leader = next((each for each in status.nodes if each.id == status.leader), None)
    if leader is None or leader.commit_index is None or node.applied_index is None:
        return None
    # The node may have answered later than the leader, and then be ahead of the leader's answer.
    return max(0, leader.commit_index - node.applied_index)


def changes(before: ClusterStatus | None, now: ClusterStatus) -> list[str]:
    """Return a line for each change between two statuses, except for changed indexes."""
    lines: list[str] = []
    earlier = {} if before is None else {node.id: node for node in before.nodes}
    for node in now.nodes:
        former = earlier.get(node.id)
        if former is not None and (former.reachable, former.is_refusing) == (
            node.reachable,
            node.is_refusing,
        ):
            if node.disk not in (former.disk, None):
                words = {"short": "is short of disk space", "stalled": "has a disk that does not respond"}
                lines.append(f"node {node.id} {words.get(str(node.disk), 'has a working disk again')}")
            if node.suffrage == "removed" != former.suffrage:
                lines.append(f"node {node.id} was removed from the cluster")
            continue
        if node.is_refusing:
            lines.append(f"node {node.id} refuses the password")
        elif node.reachable:
            role = "removed node" if node.suffrage == "removed" else node.role
            lines.append(f"node {node.id} answers at {node.address} as {role}, term {node.term}")
        elif former is not None:
            lines.append(f"node {node.id} does not answer")
    if now.leader is not None and (before is None or (before.leader, before.term) != (now.leader, now.term)):
        lines.append(f"node {now.leader} is the leader of term {now.term}")
    if any(node.is_refusing and now.leader in (None, node.id) for node in now.nodes):
        return lines  # that node may be a working leader
    if before is not None and before.leader is not None and now.leader is None:
        lines.append("no leader")
    if now.is_serving and not (before is not None and before.is_serving):
        lines.append("the cluster is ready")
    elif before is not None and before.is_serving and not now.is_serving:
        lines.append("the cluster can't serve requests")
    return lines


def shown(number: int | None) -> str:
    """Return the text for a cell of a table."""
    return "-" if number is None else str(number)
