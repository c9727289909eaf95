"""Builds a node's `NodeReport`, for RAFT INFO JSON and for the other nodes."""

from __future__ import annotations

from typing import Final

from raftkv import __version__
from raftkv.server.commands.admin.cluster import role_name
from raftkv.server.commands.admin.imports import import_state
from raftkv.server.monitoring.report import ADDRESS_KINDS, MemberReport, NodeReport
from raftkv.server.resp.replies import printable
from raftkv.server.session.session import NodeView, Session
from raftkv.server.slots.rules import repair_advice

_TIMING_SETTINGS: Final = ("election_timeout_ms", "heartbeat_interval_ms", "clock_drift_percent")
#: Longer texts are cut, because the size of a report is limited.
_TEXT_CHARS_MAX: Final = 300


def node_report(node: NodeView, asking: Session | None = None) -> NodeReport:
    """Return the report for the client that is `asking`, or else for another node."""
    status = node.status() if asking is None else asking.cluster_status()
    raft = status.raft
    config = node.settings.config
    health = node.engine.health.status()
    process = node.process()
    heard = [status.myself, *status.heard_others(config.election_timeout_ms)] if status.is_leader else []
    members = [
        MemberReport(
            member.node_id,
            member.host,
            member.port,
            ports=tuple(getattr(member.ports, kind) for kind in ADDRESS_KINDS),
            suffrage=member.suffrage.value,
            is_heard=member in heard,
            is_damaged=member.is_damaged,
            has_other_data=member.has_other_data,
            snapshot_percent=None if member.snapshot is None else member.snapshot.percent,
            clock_error_ms=member.clock_error_ms,
        )
        for member in status.members
    ]
    running = import_state(node.keyspace)
    ownership = node.keyspace.ownership
    repair_reason = "" if ownership is None else ownership.repair_reason
    return NodeReport(
        node_id=status.node_id,
        cluster_id=status.cluster_id.hex(),
        shard=node.keyspace.shard_number,
        release=__version__,
        pid=process.pid,
        role=role_name(raft.role),
        term=raft.current_term,
        leader_id=raft.leader_id if status.has_leader else None,
        is_current=node.engine.group.is_current,
        commit_index=raft.commit_index,
        applied_index=raft.last_applied,
        last_index=raft.last_index,
        members=members,
        quorums=[ids for ids in (status.membership.voters, status.membership.outgoing) if ids],
        is_removed=status.is_removed,
        cluster_version=status.cluster_version,
        cluster_version_held_back_by=_shortened(status.held_back_by),
        time_lead_ms=status.time_lead_ms,
        has_lost_state=raft.has_lost_state,
        damage=_shortened(health.damage),
        disk=health.disk_state,
        disk_free_bytes=health.free_bytes,
        is_refusing_writes=health.is_refusing_writes,
        is_commit_stalled=health.is_commit_stalled,
        repair_advice=repair_advice(_shortened(repair_reason)) if repair_reason else "",
        import_source=None if running is None else _shortened(printable(running.source)),
        keys_count=sum(count.keys for count in node.keyspace.counts_by_db().values()),
        data_bytes=process.state_bytes + process.log_bytes,
        memory_bytes=process.memory_bytes,
        clients_count=node.clients_count - (asking is not None),
        clients_max=config.clients_max,
        timing={name: getattr(config, name) for name in _TIMING_SETTINGS},
        sentinel_name=config.sentinel_name,
        is_open=status.cluster_secret == "optional",
        plain_links=None if config.tls_cluster == "no" else status.plain_links_count,
    )


def _shortened(text: str) -> str:
    """Return the beginning of a text, without the surrogates that JSON can't encode."""
    return text[:_TEXT_CHARS_MAX].encode(errors="replace").decode()
