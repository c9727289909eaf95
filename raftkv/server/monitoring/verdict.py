"""Judges one Raft group by the reports of its nodes: does it serve, and how many failures does it survive?

`raftkv status`, `raftkv up`, /v1/status, the console and the metrics all call `judge`. They only differ in
how they fetch the reports. `overview` combines the verdicts on several groups.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, field, replace
from typing import Final, Literal

from raftkv.engine.config.addresses import join_address, name_nodes
from raftkv.engine.status import NON_MEMBER, SKEW_MS_MAX
from raftkv.server.monitoring.report import ADDRESS_KINDS, MemberReport, NodeReport

Health = Literal["ok", "degraded", "failed"]
#: Why a running node refuses new clients, or the login of the client that asks for its report.
Refusal = Literal["maxclients", "password", "loading"]

REFUSAL_TEXTS: Final[Mapping[str | None, str]] = {
    "maxclients": "has reached maxclients, and refuses new connections",
    "password": "refuses the password",
    "loading": "can't check the login yet",
}
DISK_TEXTS: Final[Mapping[str | None, str]] = {
    "low": "is short of disk space",
    "stalled": "has a disk that does not respond",
    "slow": "has a far slower disk than the others",
}
REFUSAL_MARKS: Final = {"maxclients": "at maxclients", "password": "password refused", "loading": "loading"}
#: A node that has not applied this many committed entries is a problem.
_LAG_MAX: Final = 1000
#: An archive that lags by more gets a note. It does not change the health, because clients are not affected.
_BACKUP_LAG_MS_MAX: Final = 60_000
#: The fields that are copied from a `NodeReport` into its `NodeSummary`.
_REPEATED: Final = (
    *("role", "term", "commit_index", "applied_index", "last_index", "pid", "release", "is_open"),
    *("plain_links", "disk", "disk_free_bytes", "keys_count", "data_bytes", "memory_bytes", "clients_count"),
    "is_commit_stalled",
)


@dataclass(frozen=True, slots=True)
class NodeSummary:
    """The status of one node, as `raftkv status` lists it.

    The fields are the keys of its JSON object. Unknown values are None.
    """

    id: int
    address: str
    #: The node's role and faults in a few words.
    state: str = "unreachable"
    #: True if the node answers, even if only to refuse the connection or the login.
    reachable: bool = False
    refusal: Refusal | None = None
    #: "voter", "learner", "staged" (a learner that will vote), "outgoing" or "removed".
    suffrage: str | None = None
    #: Number of entries that the leader has committed, and this node has not applied.
    lag: int | None = None
    #: True if the node answers the status request, but has no contact with the leader.
    is_cut_off: bool = False
    #: Why the node's state is damaged. None if it is not.
    corruption: str | None = None

    # See `MemberReport`.
    zone: str | None = None
    has_other_data: bool = False
    snapshot_percent: int | None = None
    clock_error_ms: int | None = None

    # See `NodeReport`.
    role: str | None = None
    term: int | None = None
    commit_index: int | None = None
    applied_index: int | None = None
    last_index: int | None = None
    is_commit_stalled: bool = False
    disk: str | None = None
    disk_free_bytes: int | None = None
    keys_count: int | None = None
    data_bytes: int | None = None
    memory_bytes: int | None = None
    clients_count: int | None = None
    pid: int | None = None
    release: str | None = None
    is_open: bool | None = None
    plain_links: int | None = None


@dataclass(frozen=True, slots=True)
class GroupStatus:
    """The health of one Raft group and its nodes. The fields are the keys of its JSON object.

    The defaults describe a group of which no node has given a report.
    """

    verdict: str = "does not serve: none of its nodes answers"
    #: Why the group serves no reads. "" if it does.
    outage: str = "none of its nodes answers"
    #: Why the shard waits for `raftkv shard repair`, as in `NodeReport`. "" if it does not.
    repair_advice: str = ""
    health: Health = "failed"
    #: True unless the health is "failed".
    is_serving: bool = False
    #: True if the group serves reads, even while full disks or an import stop the writes.
    serves_reads: bool = False
    #: How many more nodes may fail, whichever they are, without stopping reads or writes.
    survivable_failures: int = 0
    #: Sentences such as "node 2 does not answer". Notes are advice, and don't change the health.
    problems: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    cluster_id: str | None = None
    #: 0 in a cluster without shards.
    shard: int = 0
    #: The highest term of all members, and the leader of that term.
    term: int | None = None
    leader: int | None = None
    voters: list[int] = field(default_factory=list)
    #: Number of voters that answer.
    answering_count: int = 0
    cluster_version: int | None = None
    cluster_version_held_back_by: str = ""
    #: The members' HOST:PORT for applications, by key of `ADDRESS_KINDS`.
    addresses: dict[str, list[str]] = field(default_factory=dict)
    #: The master name for Sentinel clients. None if no member has a port for them.
    sentinel_name: str | None = None
    #: The age of the latest restore point. None without `raftkv backup --follow`, or if that has a failure.
    backup_lag_ms: int | None = None
    backup_failure: str | None = None
    #: Ordered by id.
    nodes: list[NodeSummary] = field(default_factory=list)


def judge(answers: Sequence[NodeReport], refusals: Mapping[str, Refusal]) -> GroupStatus:
    """Return the health of a Raft group, given the reports of its nodes in `answers`.

    The first report decides which group is meant. Reports with another cluster id are ignored.

    `refusals` has the nodes that run but gave no report, by their HOST:PORT for clients.
    """
    if not answers:
        reasons = [f"{address} {REFUSAL_TEXTS[refusal]}" for address, refusal in refusals.items()]
        return down_status(reasons[0]) if reasons else GroupStatus()
    reports = {each.node_id: each for each in answers if each.cluster_id == answers[0].cluster_id}
    newest = max(reports.values(), key=_authority)
    if not any(newest.quorums):
        return down_status(f"node {newest.node_id} waits for its data; ask another node")
    # A removed node may still run, and believe that it is a member.
    members = {each.node_id: each.myself for each in reports.values()}
    members |= {each.node_id: each for each in newest.members}
    nodes = [_summary_of(members[each], reports.get(each), newest, refusals) for each in sorted(members)]

    voters = sorted({node_id for quorum in newest.quorums for node_id in quorum})
    answering = {node.id for node in nodes if node.reachable}
    answering_count = len(answering.intersection(voters))
    count = f"{answering_count} of {len(voters)} {'voter' if len(voters) == 1 else 'voters'}"
    count += " answers" if answering_count == 1 else " answer"
    # The leader may reach voters that the caller does not reach.
    heard = {each.node_id for each in newest.members if each.is_heard}
    is_read_only = newest.is_refusing_writes or newest.import_source is not None
    outage = ""
    if _spare_votes(newest, answering | heard) < 0:
        outage = count
    elif newest.repair_advice:
        outage = f"it {newest.repair_advice}"
    elif blocker := _blocker(newest, nodes):
        outage = f"{blocker}; {count}"
    serves_reads = not outage
    if outage:
        verdict = f"does not serve: {outage}"
    else:
        verdict = f"serves only reads: {count}" if is_read_only else f"serves: {count}"
    is_serving = serves_reads and not is_read_only
    # An import does not reduce the fault tolerance, so it must not trigger the alert for that.
    can_commit = serves_reads and not newest.is_refusing_writes

    problems = [f"node {node.id} {text}" for node in nodes for _, text in _faults_of(node)]
    if newest.time_lead_ms > SKEW_MS_MAX:
        problems.append(f"the cluster's time is {newest.time_lead_ms / 1000:.0f} s ahead of the clocks")
    if newest.import_source is not None:
        problems.append(f"clients can't write until the import of {newest.import_source} has ended")
    addresses = _addresses_in(newest)
    notes = _list_notes(reports, voters) + _zone_notes(newest, voters) + _timing_notes(reports)
    # The copier may not reach all nodes, and a node that is cut off does not know the newest entries.
    informed = max(
        reports.values(),
        key=lambda each: (each.archived_index, bool(each.backup_failure), each.applied_index),
    )
    lag_ms = None if informed.backup_failure else informed.backup_lag_ms
    if informed.backup_failure:
        notes.append(f"the backup is broken: {informed.backup_failure}")
    if lag_ms is not None and lag_ms > _BACKUP_LAG_MS_MAX:
        notes.append("the backup does not keep up; read the log of `raftkv backup --follow`")
    return GroupStatus(
        verdict=verdict,
        outage=outage,
        repair_advice=next(filter(None, (each.repair_advice for each in reports.values())), ""),
        health="failed" if not is_serving else "degraded" if problems else "ok",
        is_serving=is_serving,
        serves_reads=serves_reads,
        survivable_failures=_survivable_failures(newest, nodes) if can_commit else 0,
        problems=problems,
        notes=notes,
        cluster_id=newest.cluster_id,
        shard=max(each.shard for each in reports.values()),  # a damaged node may not know it
        term=newest.term,
        leader=newest.leader_id,
        voters=voters,
        answering_count=answering_count,
        cluster_version=newest.cluster_version,
        cluster_version_held_back_by=newest.cluster_version_held_back_by,
        addresses=addresses,
        sentinel_name=newest.sentinel_name if addresses.keys() & {"sentinel", "tls_sentinel"} else None,
        backup_lag_ms=lag_ms,
        backup_failure=informed.backup_failure,
        nodes=nodes,
    )


def down_status(outage: str) -> GroupStatus:
    """Return the status of a group of which nothing is known but the reason why it is down."""
    return GroupStatus(f"does not serve: {outage}", outage)


def _authority(report: NodeReport) -> tuple[int, ...]:
    """Return a sort key for choosing the node report with the most reliable view of the Raft group.

    The leader of the newest term ranks highest.
    """
    return (
        report.term,
        report.role == "leader",
        report.leader_id is not None,
        report.is_current,
        not report.is_refusing_writes,  # a follower also refuses writes if only its own disk is full
        report.commit_index,
        report.node_id,
    )


def _blocker(newest: NodeReport, nodes: list[NodeSummary]) -> str:
    """Return why a group serves nothing although a majority of it runs. Return "" if it serves."""
    leader = next((node for node in nodes if node.id == newest.leader_id), None)
    voting = [node for node in nodes if node.suffrage in ("voter", "outgoing")]
    if all(node.corruption for node in voting if node.reachable):
        return "no voter with a sound state answers"
    if leader is None or leader.role not in ("leader", None):
        return "no leader is elected"
    if not leader.reachable:
        return f"the leader, node {leader.id}, does not answer"
    # If the leader has refused the caller, `newest` is a follower, which is current only if the leader works.
    if newest.is_commit_stalled:
        return f"the leader, node {leader.id}, commits nothing"
    return "" if newest.is_current else f"the leader, node {leader.id}, is not ready"


def _spare_votes(newest: NodeReport, present: Set[int]) -> int:
    """Return how many of the nodes `present` may fail while a majority of the voters remains.

    The voters are those in the report `newest`. The result is negative if there is no majority now.
    """
    spares = (len(present & set(quorum)) - len(quorum) // 2 - 1 for quorum in newest.quorums)
    return min(spares, default=-1)


def _survivable_failures(newest: NodeReport, nodes: list[NodeSummary]) -> int:
    """Return how many more nodes may fail, whichever they are, with reads and writes still being served.

    Two things must remain: a majority of voters that store entries, and one voter with sound data to lead
    them. A damaged voter only counts for the majority. Learners count for neither.
    """
    storing = [
        node
        for node in nodes
        if node.reachable and not (node.is_cut_off or node.is_commit_stalled)
        if node.disk not in ("low", "stalled")
    ]
    sound_count = sum(
        node.suffrage == "voter" and not (node.corruption or node.has_other_data) for node in storing
    )
    return max(0, min(_spare_votes(newest, {node.id for node in storing}), sound_count - 1))


def _summary_of(
    member: MemberReport, report: NodeReport | None, newest: NodeReport, refusals: Mapping[str, Refusal]
) -> NodeSummary:
    address = join_address(member.host, member.port)
    is_member = member in newest.members and member.suffrage != NON_MEMBER.value
    node = NodeSummary(
        member.node_id,
        address,
        reachable=address in refusals,
        refusal=refusals.get(address),
        suffrage=member.suffrage if is_member else "removed",
        corruption="see its log for the reason" if member.is_corrupt else None,
        zone=member.zone or None,
        has_other_data=member.has_other_data,
        snapshot_percent=member.snapshot_percent,
        clock_error_ms=member.clock_error_ms,
    )
    if report is not None:
        node = replace(
            node,
            reachable=True,
            refusal="maxclients" if report.clients_count >= report.clients_max else None,
            corruption=report.corruption or None,
            # The node may have answered later than the leader, and then be ahead of the leader's answer.
            lag=max(0, newest.commit_index - report.applied_index) if newest.leader_id else None,
            **{name: getattr(report, name) for name in _REPEATED},
        )
    if newest.role == "leader":
        is_cut_off = node.reachable and not member.is_heard
    else:
        is_cut_off = report is not None and newest.leader_id is not None and report.leader_id is None
    node = replace(node, is_cut_off=is_cut_off)

    role = node.role or ("leader" if node.reachable and node.id == newest.leader_id else "")
    words = [role if node.suffrage in ("voter", "removed") else member.suffrage]
    words += [mark for mark, _ in _faults_of(node)]
    if node.id in newest.drained_ids:
        words.append("drained")
    if node.snapshot_percent is not None:
        words.append(f"snapshot {node.snapshot_percent} %")
    return replace(node, state=", ".join(filter(None, words)) if is_member else "removed")


def _faults_of(node: NodeSummary) -> list[tuple[str, str]]:
    """Return each fault of `node` as a short label and a phrase: ("unreachable", "does not answer")."""
    if node.suffrage == "removed":
        return [("removed", "is not a member")]
    if not node.reachable:
        return [("unreachable", "does not answer")]
    faults = []
    if node.corruption:
        text = f"is damaged, and serves nothing until a sound leader has healed it: {node.corruption}"
        faults.append(("CORRUPT", text))
    elif node.has_other_data:
        faults.append(("DATA DIFFER", "has other data than the majority"))
    if node.is_cut_off:
        faults.append(("cut off", "has no contact with the leader"))
    elif node.is_commit_stalled:
        faults.append(("no commits", "waits for entries that are not being committed"))
    if node.lag is not None and node.lag > _LAG_MAX and not node.corruption:
        faults.append(("behind", f"is {node.lag} entries behind"))
    if node.disk in DISK_TEXTS:
        faults.append((f"disk {node.disk}", DISK_TEXTS[node.disk]))
    if node.clock_error_ms is not None and abs(node.clock_error_ms) > SKEW_MS_MAX:
        faults.append((f"clock {node.clock_error_ms / 1000:+.0f} s", "has a wrong clock"))
    if node.refusal is not None:
        faults.append((REFUSAL_MARKS[node.refusal], REFUSAL_TEXTS[node.refusal]))
    return faults


def _zone_notes(newest: NodeReport, voters: list[int]) -> list[str]:
    """Name each availability zone whose loss would cost the majority, if the voters are in several zones."""
    ids_by_zone: dict[str, list[int]] = {}
    for member in newest.members:
        if member.zone and member.node_id in voters:
            ids_by_zone.setdefault(member.zone, []).append(member.node_id)
    return [
        f"losing zone {zone} with {name_nodes(ids)} would cost the majority; spread voters over more zones"
        for zone, ids in sorted(ids_by_zone.items())
        if len(ids_by_zone) > 1 and _spare_votes(newest, set(voters) - set(ids)) < 0
    ]


def _list_notes(reports: Mapping[int, NodeReport], voters: list[int]) -> list[str]:
    """Return a warning if the setting `members` of some nodes lacks a voter."""
    lacking = {
        node_id: unlisted
        for node_id, report in reports.items()
        if (unlisted := set(report.unlisted_voters).intersection(voters))
    }
    if not lacking:
        return []
    return [
        f"`members` on {name_nodes(lacking)} lacks {name_nodes(set().union(*lacking.values()))}:"
        " list all voters, or the listed nodes can form a second cluster if they all lose their data"
    ]


def _timing_notes(reports: Mapping[int, NodeReport]) -> list[str]:
    ids_by_setting: dict[str, dict[int, list[int]]] = {}
    for node_id, report in reports.items():
        for name, value in report.timing.items():
            ids_by_setting.setdefault(name, {}).setdefault(value, []).append(node_id)
    notes = []
    for name, ids_by_value in ids_by_setting.items():
        if len(ids_by_value) > 1:
            values = "; ".join(f"{value} on {name_nodes(ids)}" for value, ids in sorted(ids_by_value.items()))
            notes.append(f"the nodes differ in {name}, which is safe: {values}")
    return notes


def _addresses_in(report: NodeReport) -> dict[str, list[str]]:
    """Return the HOST:PORT addresses at which applications reach the members, grouped by kind of port.

    Members that are down are included if they have connected since the reporting node started.
    """
    members = [each for each in report.members if each.suffrage != NON_MEMBER.value]
    addresses = {
        kind: [join_address(each.host, each.ports[pos]) for each in members if each.ports[pos]]
        for pos, kind in enumerate(ADDRESS_KINDS)
    }
    return {kind: listed for kind, listed in addresses.items() if listed}
