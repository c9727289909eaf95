"""Renders a node's metrics in the Prometheus text format. `METRICS` also generates docs/reference/metrics.md.

Metrics with a Redis equivalent use redis_exporter's names. Raft metrics follow etcd, with a raftkv prefix.

A scrape runs on the event loop, so no metric may iterate over all clients, keys or files. Counters are
cumulative since process start, and are not affected by CONFIG RESETSTAT.
"""

import resource
import time
from collections.abc import Callable
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, Final, Literal

import prometheus_client

from raftkv import __version__
from raftkv.engine.storage.errors import is_corruption
from raftkv.engine.system import open_files_count, resident_bytes
from raftkv.server.core.config.settings import REDIS_VERSION
from raftkv.server.core.keyspace.selection import EVERYTHING
from raftkv.server.core.stats import BOUNDS_NS, Histogram
from raftkv.server.feeds.status import shown_name
from raftkv.server.feeds.watch import watchers_of
from raftkv.server.monitoring.health import GroupStatus
from raftkv.server.monitoring.probe import NodeProbe
from raftkv.server.scripting.stored_scripts import scripts_info
from raftkv.server.search.catalog import all_states
from raftkv.server.sharding.state.table import count_slots, shared_version

_BOUNDS: Final = (*(f"{bound_ns / 1e9:g}" for bound_ns in BOUNDS_NS), "+Inf")
_HEALTH_VALUES: Final = {"failed": 0, "degraded": 1, "ok": 2}
#: Error prefixes that indicate a server-side failure of a valid request.
_FAILURES: Final = ("UNKNOWN", "TRYAGAIN", "CLUSTERDOWN", "LOADING", "MISCONF")


class Scrape:
    """The node state from which one /metrics response is rendered, read once and shared by all metrics."""

    def __init__(self, probe: NodeProbe, group_status: GroupStatus | None) -> None:
        self.probe = probe
        self.group_status = group_status
        self.status = probe.node.status()
        self.raft = self.status.raft
        self.others = [member for member in self.status.members if member.node_id != self.status.node_id]
        self.heard = self.status.responsive_peers(probe.node.settings.config.election_timeout_ms)
        #: The other members if this node is the leader, otherwise empty.
        self.followers = self.others if self.status.is_leader else []
        self.health = probe.engine.health.status()
        self.clients = probe.clients
        self.context = probe.clients.context
        self.keyspace = probe.node.keyspace
        self.key_counts = probe.node.keyspace.counts_by_db()
        self.scripts = scripts_info(probe.node.keyspace.rows)
        self.feeds = {shown_name(each.rule.key): each for each in probe.feeds()}
        self.export_lags_ms = probe.export_lags_ms()
        self.indexes = {(db, shown_name(index.name)): state for db, index, state in all_states(self.keyspace)}
        self.watchers = watchers_of(probe.node)
        self.durations = probe.statistics.durations
        self.shards = probe.shards
        self.table = probe.shards.map.own_table


MetricValue = float | Histogram | dict[Any, Any] | None


@dataclass(frozen=True, slots=True)
class Metric:
    """The declaration of one Prometheus metric, with the function that reads its value."""

    name: str
    kind: Literal["counter", "gauge", "histogram"]
    help: str
    #: Returns the value, or None to omit it. For a metric with labels, returns a dict keyed by label value,
    #: or by a tuple of label values if there are several labels.
    read: Callable[[Scrape], MetricValue]
    labels: tuple[str, ...] = ()


def _requests(scrape: Scrape) -> dict[str, Histogram]:
    durations = scrape.durations
    return {"read": durations.read, "write": durations.write, "forwarded": durations.forwarded}


def _corrupt_members(scrape: Scrape) -> dict[int, bool]:
    nodes = scrape.group_status.nodes if scrape.group_status else []
    return {node.id: is_corruption(node.corruption) for node in nodes}


def _served_slots_count(scrape: Scrape) -> int:
    ownership = scrape.keyspace.ownership
    return 0 if ownership is None else count_slots(ownership.ranges)


def _migrating_slots_count(scrape: Scrape) -> int:
    table = scrape.table
    return 0 if table is None or table.outgoing is None else count_slots(table.outgoing.move.slots)


def _shared_version(scrape: Scrape) -> int | None:
    if scrape.shards.is_restored:  # its version is not comparable with other shards' versions
        return None
    version = shared_version(scrape.keyspace, scrape.table)
    return -1 if version is None else version.number


#: Metrics under this heading are only exported by sharded clusters.
_SHARDS: Final = "Shards"

#: All metrics, grouped by their heading in the documentation.
METRICS: Final = {
    "Health": (
        Metric(
            "raftkv_health", "gauge",
            "Cluster health (2 = ok, 1 = degraded, 0 = failed). Reported only by the leader.",
            lambda s: _HEALTH_VALUES[s.group_status.health] if s.group_status else None,
        ),
        Metric(
            "raftkv_failure_tolerance", "gauge",
            "Number of additional node failures the cluster can tolerate. Reported only by the leader.",
            lambda s: None if s.group_status is None else s.group_status.failure_tolerance,
        ),
    ),
    "Node": (
        Metric(
            "raftkv_build_info", "gauge",
            "The raftkv version and highest supported cluster version, as labels. The value is always 1.",
            lambda s: {(__version__, s.status.myself.cluster_version): 1}, ("version", "cluster_version"),
        ),
        Metric("raftkv_node_id", "gauge", "The ID of this node.", lambda s: s.status.node_id),
        Metric("raftkv_cluster_version", "gauge", "The current cluster version.",
               lambda s: s.status.cluster_version),
        Metric(
            "raftkv_state_corrupt", "gauge",
            "Whether this node's data files are corrupt. Returns to 0 once the node has verified them, or"
            " has replaced them with a snapshot from the leader.",
            lambda s: is_corruption(s.health.corruption),
        ),
        Metric("redis_up", "gauge", "Whether the node is up. The value is always 1.", lambda _: 1),
        Metric(
            "redis_instance_info", "gauge",
            "Information about this node. The role label is master on the leader and slave on other nodes.",
            lambda s: {("master" if s.status.is_leader else "slave", REDIS_VERSION): 1},
            ("role", "redis_version"),
        ),
        Metric(
            "raftkv_event_loop_lag_seconds", "histogram",
            "Event loop lag in seconds, sampled every 10 ms under load.",
            lambda s: s.durations.loop_lag,
        ),
        Metric(
            "raftkv_lease_trusted", "gauge",
            "Whether this node's clock is stable enough for a leader lease. Without a lease, reads must ask"
            " a quorum.",
            lambda s: s.health.is_clock_trusted,
        ),
        Metric(
            "raftkv_clock_offset_seconds", "gauge",
            "Seconds by which the member's clock is ahead of the majority's clocks (negative if behind)."
            " Reported only by the leader.",
            lambda s: {
                each.node_id: each.clock_error_ms / 1000
                for each in s.status.members if each.clock_error_ms is not None
            },
            ("member",),
        ),
        Metric(
            "raftkv_cluster_time_ahead_seconds", "gauge",
            "Number of seconds that cluster time is ahead of most system clocks. Always 0 on followers.",
            lambda s: s.status.time_lead_ms / 1000,
        ),
        Metric(
            "raftkv_tls_certificate_expiry_timestamp_seconds", "gauge",
            "Earliest expiry of the certificates in the file, as a Unix time.",
            lambda s: s.probe.secrets.certificates.expiries if s.probe.secrets else None, ("file",),
        ),
        Metric(
            "raftkv_config_last_reload_successful", "gauge",
            "Whether the last reload of certificates and secrets succeeded.",
            lambda s: not s.probe.secrets.has_reload_failed if s.probe.secrets else None,
        ),
    ),
    "Clients": (
        Metric(
            "raftkv_request_duration_seconds", "histogram",
            "Request latency in seconds. The kind is read, write, or forwarded for a write that this node"
            " passed to the leader.",
            _requests, ("kind",),
        ),
        Metric(
            "raftkv_server_proposals_failed_total", "counter",
            "Total number of requests that failed with UNKNOWN, TRYAGAIN, CLUSTERDOWN, LOADING or MISCONF."
            " The reason is that error code in lowercase.",
            lambda s: {prefix.lower(): s.context.traffic.errors[prefix] for prefix in _FAILURES}, ("reason",),
        ),
        Metric(
            "redis_commands_processed_total", "counter",
            "Total number of client commands processed by this node.",
            lambda s: sum(s.context.counts.calls.values()),
        ),
        Metric(
            "redis_commands_total", "counter", "Total number of client calls to this node, by command.",
            lambda s: s.context.counts.calls, ("cmd",),
        ),
        Metric(
            "redis_errors_total", "counter", "Total number of error replies, by error prefix.",
            lambda s: s.context.traffic.errors, ("err",),
        ),
        Metric(
            "redis_connected_clients", "gauge",
            "Number of client connections.", lambda s: s.clients.connected_count,
        ),
        Metric(
            "raftkv_clients_waiting_for_memory", "gauge",
            "Number of clients waiting for buffer memory.", lambda s: s.context.budget.waiting_count,
        ),
        Metric(
            "redis_config_maxclients", "gauge",
            "Maximum number of client connections.", lambda s: s.context.config.maxclients,
        ),
        Metric(
            "redis_connections_received_total", "counter",
            "Total number of connections accepted.", lambda s: s.clients.accepted_count,
        ),
        Metric(
            "redis_rejected_connections_total", "counter",
            "Total number of connections rejected because of `maxclients`.",
            lambda s: s.clients.rejected_count,
        ),
        Metric(
            "raftkv_auth_failures_total", "counter", "Total number of failed authentication attempts.",
            lambda s: s.probe.node.users.denials["auth"],
        ),
        Metric(
            "redis_net_input_bytes_total", "counter",
            "Total number of bytes received from clients.", lambda s: s.clients.totals.input_bytes,
        ),
        Metric(
            "redis_net_output_bytes_total", "counter",
            "Total number of bytes sent to clients.", lambda s: s.clients.totals.output_bytes,
        ),
    ),
    "Raft": (
        Metric(
            "raftkv_server_has_leader", "gauge",
            "Whether this node has a leader.", lambda s: s.status.has_leader,
        ),
        Metric(
            "raftkv_server_is_leader", "gauge", "Whether this node is the leader.",
            lambda s: s.status.is_leader
        ),
        Metric(
            "raftkv_server_leader_changes_seen_total", "counter",
            "Total number of leader changes seen by this node, including the initial leader.",
            lambda s: s.probe.engine.group.transitions.leaders_count,
        ),
        Metric(
            "raftkv_outages_total", "counter",
            "Total number of times that this node recovered from being frozen, cut off from the other"
            " nodes, or otherwise unavailable.",
            lambda s: s.context.outages.count,
        ),
        Metric(
            "raftkv_commit_stalled", "gauge",
            "Whether writes have not reached a quorum for several seconds, according to the leader.",
            lambda s: s.health.is_commit_stalled,
        ),
        Metric("raftkv_term", "gauge", "The current Raft term.", lambda s: s.raft.current_term),
        Metric(
            "raftkv_voters", "gauge", "Number of voting members.",
            lambda s: sum(member.is_voter for member in s.status.members),
        ),
        Metric(
            "raftkv_voters_active", "gauge",
            "Number of voters that this node heard from within the election timeout, including itself."
            " Accurate only on the leader.",
            lambda s: sum(member.is_voter for member in (s.status.myself, *s.heard)),
        ),
        Metric(
            "raftkv_network_peer_connected", "gauge", "Whether this node is connected to the member.",
            lambda s: {member.node_id: member.is_reachable for member in s.others}, ("To",),
        ),
        Metric(
            "raftkv_follower_lag_entries", "gauge",
            "Replication lag of the member, in committed entries. Reported only by the leader.",
            lambda s: {each.node_id: max(0, s.raft.commit_index - each.match_index) for each in s.followers},
            ("To",),
        ),
        Metric(
            "raftkv_digest_mismatch", "gauge",
            "Whether the member's data is inconsistent with the majority. Reported only by the leader.",
            lambda s: {each.node_id: each.is_inconsistent for each in s.status.members if s.status.is_leader},
            ("member",),
        ),
        Metric(
            "raftkv_digest_last_pass_timestamp_seconds", "gauge",
            "Unix time of the last full consistency check, or 0 if none has completed.",
            lambda s: s.status.comparison.last_pass_ms // 1000,
        ),
        Metric(
            "raftkv_digest_verified", "gauge",
            "Whether the member passed the last full consistency check.",
            lambda s: {m.node_id: m.node_id in s.status.comparison.verified for m in s.status.members},
            ("member",),
        ),
        Metric(
            "raftkv_member_replaced_timestamp_seconds", "gauge",
            "Unix time of the member's automatic rejoin after data loss, or 0. Reported by all nodes.",
            lambda s: {each.node_id: each.replaced_ms // 1000 for each in s.status.members},
            ("member",),
        ),
        Metric(
            "raftkv_member_corrupt", "gauge",
            "Whether the member's data files are corrupt. Reported only by the leader.",
            _corrupt_members, ("member",),
        ),
        Metric(
            "raftkv_commit_duration_seconds", "histogram",
            "Latency from proposing an entry to committing it. Recorded on the leader.",
            lambda s: s.durations.commit,
        ),
        Metric(
            "raftkv_apply_duration_seconds", "histogram",
            "Time spent applying committed entries per event loop iteration.",
            lambda s: s.durations.apply,
        ),
    ),
    "Data and disk": (
        Metric(
            "redis_db_keys", "gauge", "Number of keys in each non-empty database.",
            lambda s: {f"db{db}": count.keys for db, count in s.key_counts.items()}, ("db",),
        ),
        Metric(
            "redis_db_keys_expiring", "gauge", "Number of keys with a TTL.",
            lambda s: {f"db{db}": count.expiring for db, count in s.key_counts.items()}, ("db",),
        ),
        Metric(
            "redis_memory_used_bytes", "gauge", "Dataset size in bytes, as counted against `maxmemory`.",
            lambda s: sum(count.size_bytes for count in s.key_counts.values()),
        ),
        Metric(
            "redis_memory_max_bytes", "gauge", "The `maxmemory` setting, or 0 if there is no limit.",
            lambda s: s.probe.node.settings.config.maxmemory,
        ),
        Metric(
            "raftkv_eviction_enabled", "gauge", "Whether `maxmemory-policy` allows eviction.",
            lambda s: s.probe.node.settings.config.maxmemory_policy != "noeviction",
        ),
        Metric(
            "redis_evicted_keys_total", "counter", "Total number of keys evicted to stay within `maxmemory`.",
            lambda s: s.probe.executor.evicted_count,
        ),
        Metric(
            "redis_number_of_cached_scripts", "gauge", "Number of cached scripts.", lambda s: s.scripts.count
        ),
        Metric(
            "redis_memory_used_scripts_bytes", "gauge",
            "Size of the cached Lua scripts on disk.", lambda s: s.scripts.text_bytes,
        ),
        Metric(
            "redis_evicted_scripts_total", "counter",
            "Total number of EVAL scripts evicted from the script cache since the last SCRIPT FLUSH.",
            lambda s: s.scripts.evicted_count,
        ),
        Metric(
            "raftkv_disk_wal_fsync_duration_seconds", "histogram",
            "Latency of Raft log fsync calls.", lambda s: s.durations.fsync,
        ),
        Metric(
            "raftkv_disk_size_bytes", "gauge",
            "Total size of the data volume in bytes.", lambda s: s.probe.engine.disks.space.disk_bytes,
        ),
        Metric(
            "raftkv_disk_free_bytes", "gauge", "Free space on the data volume in bytes.",
            lambda s: s.health.free_bytes
        ),
        Metric(
            "raftkv_disk_free_min_bytes", "gauge",
            "Free space in bytes below which this node is low on disk space. It grows with the dataset.",
            lambda s: s.health.free_bytes_min,
        ),
        Metric(
            "raftkv_writes_rejected", "gauge",
            "Whether writes that add data are rejected because of low disk space.",
            lambda s: s.health.is_refusing_writes,
        ),
        Metric(
            "raftkv_disk_stalled", "gauge",
            "Whether an fsync on this node is taking longer than `disk_stall_ms`, or recently did.",
            lambda s: s.health.is_disk_stalled,
        ),
        Metric(
            "raftkv_disk_slow", "gauge",
            "Whether this node's fsyncs are consistently much slower than those of most other nodes.",
            lambda s: s.health.is_disk_slow,
        ),
        Metric(
            "raftkv_importing", "gauge",
            "Whether an import is blocking all client writes.", lambda s: s.keyspace.held is EVERYTHING,
        ),
        Metric(
            "raftkv_backup_last_success_timestamp_seconds", "gauge",
            "Unix time of the last successful backup from this node, or 0 if there was none since the node"
            " started.",
            lambda s: s.probe.backups.completed_s,
        ),
        Metric(
            "raftkv_backup_failing", "gauge",
            "Whether the backup agent reports a failure: it cannot write to the archive, cannot delete old"
            " backups, or the latest data cannot be restored from the archive.",
            lambda s: s.probe.engine.retention.holds.failure is not None,
        ),
        Metric(
            "raftkv_backup_lag_seconds", "gauge",
            "Age of the latest point in time that the backup archive can restore. 0 if the archive has all"
            " writes and that point is at most 30 seconds old. Only exported with continuous backup.",
            lambda s: None if (lag_ms := s.probe.backup_lag_ms()) is None else lag_ms / 1000,
        ),
    ),
    "Change feeds": (
        Metric(
            "raftkv_feed_events", "gauge", "Number of events that a feed retains.",
            lambda s: {name: feed.length for name, feed in s.feeds.items() if feed.is_home}, ("feed",),
        ),
        Metric(
            "raftkv_feed_size_bytes", "gauge", "Size of a feed's stream, including its consumer groups.",
            lambda s: {name: feed.size_bytes for name, feed in s.feeds.items() if feed.is_home}, ("feed",),
        ),
        Metric(
            "raftkv_feed_watchers", "gauge", "Number of clients that wait in RAFT WATCH on this node.",
            lambda s: {name: s.watchers.heads.clients_count(feed.rule.key) for name, feed in s.feeds.items()},
            ("feed",),
        ),
        Metric(
            "raftkv_feed_watch_resets_total", "counter",
            "Number of times that a RAFT WATCH client of this node had to list its keys again.",
            lambda s: {name: s.watchers.resets[feed.rule.key] for name, feed in s.feeds.items()}, ("feed",),
        ),
        Metric(
            "raftkv_feed_lag_events", "gauge",
            "Number of retained events that a feed's slowest consumer group has not read. Only exported for"
            " a feed that has a group.",
            lambda s: {name: feed.lag for name, feed in s.feeds.items() if feed.slowest_group is not None},
            ("feed",),
        ),
        Metric(
            "raftkv_feed_outbox_bytes", "gauge",
            "Size of the events that this shard has yet to send to the shard that stores the feed's stream.",
            lambda s: {name: feed.outbox_bytes for name, feed in s.feeds.items()}, ("feed",),
        ),
        Metric(
            "raftkv_feed_outbox_age_seconds", "gauge",
            "Age of the oldest event that this shard has yet to deliver to the feed's stream, or 0 if there"
            " is none.",
            lambda s: {name: feed.outbox_age_ms / 1000 for name, feed in s.feeds.items()}, ("feed",),
        ),
    ),
    "Live exports": (
        Metric(
            "raftkv_export_whole", "gauge",
            "Whether `raftkv export --follow` last reported its copy on the target server as whole: equal"
            " to raftkv's data at one instant, with no transaction partly applied.",
            lambda s: {name: lag_ms is not None for name, lag_ms in s.export_lags_ms.items()}, ("target",),
        ),
        Metric(
            "raftkv_export_lag_seconds", "gauge",
            "Age of the oldest change that the target server lacks. Only exported while"
            " `raftkv_export_whole` is 1.",
            lambda s: {name: ms / 1000 for name, ms in s.export_lags_ms.items() if ms is not None},
            ("target",),
        ),
    ),
    "Search": (
        Metric(
            "raftkv_search_documents", "gauge", "Number of keys in an index.",
            lambda s: {name: state.documents_count for name, state in s.indexes.items()}, ("db", "index"),
        ),
        Metric(
            "raftkv_search_backfill_ratio", "gauge",
            "Progress of indexing the existing keys, from 0 to 1. Queries are slow until it is 1.",
            lambda s: {name: state.indexed_ratio for name, state in s.indexes.items()}, ("db", "index"),
        ),
        Metric(
            "raftkv_search_upgrade_pending", "gauge",
            "Whether the index comes from 0.2.0, and the leader has not finished indexing its texts again.",
            lambda s: {name: state.upgrade_cursor is not None for name, state in s.indexes.items()},
            ("db", "index"),
        ),
        Metric(
            "raftkv_search_failed_keys", "gauge",
            "Number of times that a key could not be indexed. FT.INFO shows the last such key, and why.",
            lambda s: {name: each.failures_count + each.too_large_count for name, each in s.indexes.items()},
            ("db", "index"),
        ),
        Metric(
            "raftkv_search_vector_cache_misses_total", "counter",
            "Total number of vector blocks that queries read from disk because they were not cached. A"
            " block has up to 1,024 vectors.",
            lambda s: s.keyspace.cache.derived.misses_count,
        ),
    ),
    _SHARDS: (
        Metric("raftkv_shard_slots", "gauge", "Number of slots served by this shard.", _served_slots_count),
        Metric(
            "raftkv_shard_needs_repair", "gauge",
            "Whether this shard is down until you run `raftkv shard repair`, for example after a restore.",
            lambda s: s.shards.is_restored,
        ),
        Metric(
            "raftkv_shard_reachable", "gauge",
            "Whether the shard with the number in `other` is reachable and has a leader.",
            lambda s: {number: not s.shards.failure_of(number) for number in s.shards.map.others()},
            ("other",),
        ),
        Metric(
            "raftkv_shard_shared_version", "gauge",
            "Version of this shard's copy of the users and cluster-wide settings, or -1 if it has no copy"
            " yet. The copy is stale while its version is lower than that of shard 1.",
            _shared_version,
        ),
        Metric(
            "raftkv_shard_migrating_slots", "gauge",
            "Number of slots being migrated from this shard.", _migrating_slots_count,
        ),
        Metric(
            "raftkv_shard_migrated_rows_total", "counter",
            "Total number of RocksDB rows that this node, as the leader, migrated to other shards. A key"
            " can have many rows.",
            lambda s: s.shards.sent_rows_count,
        ),
        Metric(
            "raftkv_shard_migrations_total", "counter",
            "Total number of finished slot migrations from this shard, by outcome (moved or cancelled)."
            " Reported by all nodes.",
            lambda s: s.shards.move_stats.ended_counts, ("outcome",),
        ),
        Metric(
            "raftkv_shard_release_age_seconds", "gauge",
            "Seconds since this shard stopped serving the slots that it is migrating to another shard. 0 if"
            " it still serves them, or if no migration is running.",
            lambda s: s.shards.move_stats.release_age_ns / 1e9,
        ),
    ),
    "Process": (
        Metric(
            "process_cpu_seconds_total", "counter", "Total CPU time used by the process, in seconds.",
            lambda _: time.process_time(),
        ),
        Metric(
            "process_resident_memory_bytes", "gauge", "Resident memory of the process, in bytes.",
            lambda _: resident_bytes(),
        ),
        Metric(
            "process_open_fds", "gauge",
            "Number of open file descriptors. Requires Linux 6.2 or later.", lambda _: open_files_count(),
        ),
        Metric(
            "process_max_fds", "gauge",
            "Limit on the number of open file descriptors.",
            lambda _: resource.getrlimit(resource.RLIMIT_NOFILE)[0],
        ),
        Metric(
            "process_start_time_seconds", "gauge",
            "Unix time at which the node started.", lambda s: s.status.started_ms / 1000,
        ),
    ),
}  # fmt: skip


def render_metrics(probe: NodeProbe, group_status: GroupStatus | None = None) -> bytes:
    """Return the /metrics response body in the Prometheus text format, version 0.0.4.

    `group_status` is the health of the node's Raft group, and is only passed on the leader.
    """
    scrape = Scrape(probe, group_status)
    shard = probe.shards.number
    metrics = [each for heading, group in METRICS.items() if shard or heading != _SHARDS for each in group]
    return render_values([(metric, metric.read(scrape)) for metric in metrics], shard)


def render_values(values: list[tuple[Metric, MetricValue]], shard: int = 0) -> bytes:
    """Return the text for metrics and their current values. A `shard` other than 0 is added as a label."""
    families = []
    for metric, found in values:
        # The library appends "_total" to a counter's name.
        name = metric.name.removesuffix("_total") if metric.kind == "counter" else metric.name
        family = prometheus_client.Metric(name, metric.help, metric.kind)
        families.append(family)
        for key, value in found.items() if isinstance(found, dict) else [((), found)]:
            if value is None:
                continue
            labels = {"shard": str(shard)} if shard else {}
            for label, part in zip(metric.labels, key if isinstance(key, tuple) else (key,), strict=True):
                # A file name may hold surrogates, which the library could not encode.
                labels[label] = (
                    part if isinstance(part, bytes) else str(part).encode(errors="replace")
                ).decode()
            if isinstance(value, Histogram):
                counts = value.cumulated()
                for bound, count in zip(_BOUNDS, counts, strict=True):
                    family.add_sample(f"{name}_bucket", labels | {"le": bound}, count)
                family.add_sample(f"{name}_sum", labels, value.total_ns / 1e9)
                family.add_sample(f"{name}_count", labels, counts[-1])
            else:
                family.add_sample(metric.name, labels, value)
    # Whole numbers have no ".0", as in the pages of etcd and redis_exporter.
    return prometheus_client.generate_latest(SimpleNamespace(collect=lambda: families)).replace(
        b".0\n", b"\n"
    )
