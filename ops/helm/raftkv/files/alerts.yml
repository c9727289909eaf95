# Prometheus alerting rules for raftkv. See docs/operate/monitoring.md#alerts for the runbook.
# Scrape each cluster as one job whose name starts with "raftkv". No rule fires during a rolling restart.
# All shards of a cluster share the job. The `shard` label is absent in unsharded clusters, and always on `up`.
groups:
  - name: raftkv
    rules:
      # A shard whose nodes are all down exports no series, but the other shards report it as unreachable.
      - alert: RaftkvNoLeader
        expr: >
          (
            max by (job, shard) (raftkv_server_has_leader)
            or max by (job, shard) (label_replace(raftkv_shard_reachable, "shard", "$1", "other", "(.*)"))
          ) == 0
          or max by (job) (up{job=~"raftkv.*"}) == 0
        # Longer than busy_ms_max, because a node cannot be scraped while it executes a long-running command.
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} is unavailable: it has no leader, or all nodes are down."

      - alert: RaftkvCommitsStalled
        expr: max by (job, shard) (raftkv_commit_stalled and raftkv_server_is_leader == 1) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} has a leader but cannot commit writes."

      - alert: RaftkvWritesRejected
        expr: raftkv_writes_rejected == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is rejecting writes because it or a majority of nodes is low on disk space."

      # Only the leader exports this metric. The range spans elections, and keeps firing after a quick resync.
      - alert: RaftkvDataMismatch
        expr: max by (job, shard, member) (max_over_time(raftkv_digest_mismatch[30m])) == 1
        labels: {severity: critical}
        annotations:
          summary: "Data on node {{ $labels.member }} of {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} is inconsistent with the other nodes."

      - alert: RaftkvClusterTimeAhead
        expr: max by (job, shard) (raftkv_cluster_time_ahead_seconds) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Cluster time in {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} is {{ $value | humanizeDuration }} ahead of wall-clock time."

      - alert: RaftkvShardNeedsRepair
        expr: max by (job, shard) (raftkv_shard_needs_repair) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Shard {{ $labels.shard }} of {{ $labels.job }} is unavailable because it is stale, or was restored or replaced."

      - alert: RaftkvSlotMigrationStuck
        expr: max by (job, shard) (raftkv_shard_release_age_seconds) > 10
        labels: {severity: critical}
        annotations:
          summary: "Shard {{ $labels.shard }} of {{ $labels.job }} released slots {{ $value | humanizeDuration }} ago, but the migration has not finished."

      - alert: RaftkvImportBlocksWrites
        expr: max by (job, shard) (raftkv_importing and raftkv_server_is_leader == 1) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} is read-only until `raftkv import` is finished or aborted."

      - alert: RaftkvNoFailureTolerance
        expr: max by (job, shard) (raftkv_failure_tolerance and raftkv_voters > 2) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} cannot tolerate another node failure."

      - alert: RaftkvDegraded
        expr: max by (job, shard) (raftkv_health) < 2
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} has been degraded for an hour. Run `raftkv status` for details."

      # A corrupt node cannot authenticate Prometheus, so the leader also reports it. The range outlasts the resync.
      - alert: RaftkvStateCorrupted
        expr: >
          max by (job, shard) (max_over_time(raftkv_member_corrupt[30m]) or max_over_time(raftkv_state_corrupt[30m])) == 1
        labels: {severity: warning}
        annotations:
          summary: "A node in {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} detected data corruption. Check its disk."

      # The timestamp is stored in the Raft log, so it survives restarts and the new member need not be scraped.
      - alert: RaftkvNodeReplaced
        expr: time() - max by (job, shard, member) (raftkv_member_replaced_timestamp_seconds > 0) < 3600
        labels: {severity: warning}
        annotations:
          summary: "A node in {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} lost its data and rejoined as node {{ $labels.member }}. Check its volume."

      - alert: RaftkvDiskSlow
        expr: raftkv_disk_slow + raftkv_disk_stalled > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk on {{ $labels.instance }} is stalled or much slower than on the other nodes."

      - alert: RaftkvConnectionsRejected
        expr: increase(redis_rejected_connections_total{job=~"raftkv.*"}[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has reached maxclients and is rejecting connections."

      - alert: RaftkvNodeDown
        expr: up{job=~"raftkv.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is down or cannot be scraped."

      - alert: RaftkvFrequentRestarts
        expr: changes(process_start_time_seconds{job=~"raftkv.*"}[30m]) >= 4
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times in 30 minutes."

      # Ignores links to nodes that are down.
      - alert: RaftkvPeerLinkDown
        expr: raftkv_network_peer_connected == 0 and on (job, shard, To) count_values by (job, shard) ("To", raftkv_node_id)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not connected to node {{ $labels.To }}, although both are up."

      # Ignores shards that have no leader or need repair.
      - alert: RaftkvShardLinkDown
        expr: >
          raftkv_shard_reachable == 0
          and on (job, other) label_replace(
            raftkv_server_has_leader == 1 and raftkv_shard_needs_repair == 0, "other", "$1", "shard", "(.*)"
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot reach shard {{ $labels.other }}, although that shard has a leader."

      # Compares against the version from 90 s ago, because nodes are scraped at different times.
      - alert: RaftkvShardSettingsStale
        expr: >
          max by (job, shard) (raftkv_shard_shared_version)
          < on (job) group_left () max by (job) (min_over_time(raftkv_shard_shared_version{shard="1"}[90s]))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Shard {{ $labels.shard }} of {{ $labels.job }} has stale users and settings."

      - alert: RaftkvReplicationLag
        expr: >
          raftkv_follower_lag_entries > 100 and deriv(raftkv_follower_lag_entries[5m]) > 0
          and raftkv_network_peer_connected == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Replication lag on node {{ $labels.To }} of {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} is {{ $value }} entries and growing."

      # Allows for one leader change per node restart.
      - alert: RaftkvFrequentLeaderChanges
        expr: >
          max by (job, shard) (increase(raftkv_server_leader_changes_seen_total[15m]))
          - sum by (job, shard) (changes(process_start_time_seconds{job=~"raftkv.*"}[15m])) >= 4
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} had at least 4 leader changes in 15 minutes."

      - alert: RaftkvDiskFillingUp
        expr: >
          (raftkv_disk_free_bytes - raftkv_disk_free_min_bytes) / raftkv_disk_size_bytes < 0.25
          and (
            raftkv_disk_free_bytes < raftkv_disk_free_min_bytes
            or predict_linear(raftkv_disk_free_bytes[6h], 24 * 3600)
              < predict_linear(raftkv_disk_free_min_bytes[6h], 24 * 3600)
          )
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is low on disk space, or will be within a day: {{ $value | humanizePercentage }} is left for writes."

      - alert: RaftkvHighFsyncLatency
        expr: histogram_quantile(0.99, rate(raftkv_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "p99 fsync latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}."

      # Request alerts use short ranges. Longer ones would merge the elections of a rolling restart into one incident.
      - alert: RaftkvHighRequestLatency
        expr: >
          histogram_quantile(0.99, sum by (job, shard, kind, le) (rate(raftkv_request_duration_seconds_bucket[2m]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "p99 latency of {{ $labels.kind }} requests in {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} is {{ $value | humanizeDuration }}."

      # A cache is normally full, so this only applies to clusters without eviction.
      - alert: RaftkvNearMaxmemory
        expr: >
          max by (job, shard) (redis_memory_used_bytes / (redis_memory_max_bytes > 0) and raftkv_eviction_enabled == 0) > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} is using {{ $value | humanizePercentage }} of maxmemory."

      - alert: RaftkvUnknownWriteOutcomes
        expr: >
          sum by (job, shard) (rate(raftkv_server_proposals_failed_total{reason="unknown"}[2m]))
          > 0.001 * sum by (job, shard) (rate(raftkv_request_duration_seconds_count{kind!="read"}[2m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "More than 0.1% of writes to {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} return -UNKNOWN."

      - alert: RaftkvClockSkew
        expr: abs(max by (job, shard, member) (raftkv_clock_offset_seconds)) > 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The clock on node {{ $labels.member }} of {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} is off by {{ $value | humanizeDuration }}."

      - alert: RaftkvCertificateExpiring
        expr: raftkv_tls_certificate_expiry_timestamp_seconds - time() < 14 * 24 * 3600
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.file }} on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."

      - alert: RaftkvReloadFailed
        expr: raftkv_config_last_reload_successful == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} failed to reload its certificates or secrets and is still using the old ones."

      # A backup from any node counts. The metric resets when a node restarts, hence the long range.
      # The second clause excludes series from removed shards and from before `shard init`.
      - alert: RaftkvBackupTooOld
        expr: >
          time() - max by (job, shard) (max_over_time(raftkv_backup_last_success_timestamp_seconds[2d])) > 24 * 3600
          and on (job, shard) max_over_time(raftkv_node_id[10m])
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} has had no successful backup in the last 24 hours."

      # The delay gives the agent time to replace a missing object, or to wait out a previous agent's lease.
      - alert: RaftkvBackupFailing
        expr: max by (job, shard) (raftkv_backup_failing) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The backup of {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} is failing. Run `raftkv status` for details."

      # Ignores partitioned nodes, which are missing the latest entries. A restarted node exports no lag until the
      # agent reports again, so this also fires if the metric has disappeared from all nodes.
      - alert: RaftkvBackupLagging
        expr: >
          min by (job, shard) (raftkv_backup_lag_seconds and on (job, instance) raftkv_server_has_leader == 1) > 60
          or (
            max by (job, shard) (last_over_time(raftkv_backup_lag_seconds[1d]))
            unless on (job, shard) raftkv_backup_lag_seconds
            and on (job, shard) raftkv_server_has_leader == 1
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Continuous backup of {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} is falling behind."

      # Compares across shards, because slots can only migrate between shards with the same cluster version.
      - alert: RaftkvMixedVersions
        expr: count by (job) (count by (job, version) (raftkv_build_info)) > 1
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "Nodes in {{ $labels.job }} have been running different versions for a day."
