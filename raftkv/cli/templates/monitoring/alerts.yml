# Prometheus alerting rules for raftkv. After a change, run `make reference`, which lists them in
# docs/operate/monitoring.md#alerts. `runbook` is a page of the manual.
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
          description: "There is no leader, or all nodes are down."
          action: "Restore quorum."
          runbook: docs/operate/troubleshooting.md#no-leader

      - alert: RaftkvCommitsStalled
        expr: max by (job, shard) (raftkv_commit_stalled and raftkv_server_is_leader == 1) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} has a leader but cannot commit writes."
          description: "The leader cannot commit writes."
          action: "Check the disks and network."
          runbook: docs/operate/troubleshooting.md#high-latency-and-stalls

      - alert: RaftkvWritesRejected
        expr: raftkv_writes_rejected == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is rejecting writes because it or a majority of nodes is low on disk space."
          description: "Disk space is too low to accept writes."
          action: "Free up space."
          runbook: docs/operate/troubleshooting.md#low-disk-space

      # Only the leader exports this metric. The range spans elections, and keeps firing after a quick resync.
      - alert: RaftkvDataMismatch
        expr: max by (job, shard, member) (max_over_time(raftkv_digest_mismatch[30m])) == 1
        labels: {severity: critical}
        annotations:
          summary: "Data on node {{ $labels.member }} of {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} is inconsistent with the other nodes."
          description: "A data mismatch between replicas was detected in the last 30 minutes."
          action: "Confirm that the node resyncs."
          runbook: docs/operate/corruption.md#inconsistent-data

      - alert: RaftkvClusterTimeAhead
        expr: max by (job, shard) (raftkv_cluster_time_ahead_seconds) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Cluster time in {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} is {{ $value | humanizeDuration }} ahead of wall-clock time."
          description: "The cluster's time is ahead of the system clocks, so keys may expire early."
          action: "Reset cluster time."
          runbook: docs/operate/troubleshooting.md#cluster-time-is-ahead

      - alert: RaftkvShardNeedsRepair
        expr: max by (job, shard) (raftkv_shard_needs_repair) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Shard {{ $labels.shard }} of {{ $labels.job }} is unavailable because it is stale, or was restored or replaced."
          description: "A restored, recovered, stale or replaced shard is unavailable."
          action: "Repair the shard."
          runbook: docs/operate/disaster-recovery.md#recover-a-sharded-cluster

      - alert: RaftkvSlotMigrationStuck
        expr: max by (job, shard) (raftkv_shard_release_age_seconds) > 10
        labels: {severity: critical}
        annotations:
          summary: "Shard {{ $labels.shard }} of {{ $labels.job }} released slots {{ $value | humanizeDuration }} ago, but the migration has not finished."
          description: "Migrating slots are unavailable."
          action: "Check the target shard."
          runbook: docs/operate/troubleshooting.md#slot-migration-is-stuck

      - alert: RaftkvImportBlocksWrites
        expr: max by (job, shard) (raftkv_importing and raftkv_server_is_leader == 1) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} is read-only until `raftkv import` is finished or aborted."
          description: "An import is keeping the cluster read-only."
          action: "Resume, finish or abort the import."
          runbook: docs/operate/import.md

      - alert: RaftkvNoFailureTolerance
        expr: max by (job, shard) (raftkv_failure_tolerance and raftkv_voters > 2) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} cannot tolerate another node failure."
          description: "One more failure would cause an outage."
          action: "Fix or replace the failed nodes before restarting any others."

      - alert: RaftkvDegraded
        expr: max by (job, shard) (raftkv_health) < 2
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} has been degraded for an hour. Run `raftkv status` for details."
          description: "A health problem has persisted for an hour."
          action: "Run `raftkv status`."

      # A corrupt node cannot authenticate Prometheus, so the leader also reports it. The range outlasts the resync.
      - alert: RaftkvStateCorrupted
        expr: >
          max by (job, shard) (max_over_time(raftkv_member_corrupt[30m]) or max_over_time(raftkv_state_corrupt[30m])) == 1
        labels: {severity: warning}
        annotations:
          summary: "A node in {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} detected data corruption. Check its disk."
          description: "A node detected corruption."
          action: "Check its disk."
          runbook: docs/operate/corruption.md

      # The timestamp is stored in the Raft log, so it survives restarts and the new member need not be scraped.
      - alert: RaftkvNodeReplaced
        expr: time() - max by (job, shard, member) (raftkv_member_replaced_timestamp_seconds > 0) < 3600
        labels: {severity: warning}
        annotations:
          summary: "A node in {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} lost its data and rejoined as node {{ $labels.member }}. Check its volume."
          description: "A node rejoined because its data was missing, corrupt or stale."
          action: "Check the disk, and confirm with `findmnt -T` that the data volume is mounted. If the volume is not mounted, stop the node before you mount it."

      - alert: RaftkvDiskSlow
        expr: raftkv_disk_slow + raftkv_disk_stalled > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk on {{ $labels.instance }} is stalled or much slower than on the other nodes."
          description: "A disk is stalled or much slower than its peers."
          action: "Check or replace the disk."

      - alert: RaftkvConnectionsRejected
        expr: increase(redis_rejected_connections_total{job=~"raftkv.*"}[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has reached maxclients and is rejecting connections."
          description: "A node reached its connection limit."
          action: "Raise `maxclients` and the open file limit, or look for leaks with `CLIENT LIST`."

      - alert: RaftkvNodeDown
        expr: up{job=~"raftkv.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is down or cannot be scraped."
          description: "Prometheus cannot scrape a node."
          action: "Check the node's log, the firewall and the scrape credentials."

      - alert: RaftkvFrequentRestarts
        expr: changes(process_start_time_seconds{job=~"raftkv.*"}[30m]) >= 4
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times in 30 minutes."
          description: "A node restarted four times in 30 minutes."
          action: "Check its log, and look for OOM kills."

      # Ignores links to nodes that are down.
      - alert: RaftkvPeerLinkDown
        expr: raftkv_network_peer_connected == 0 and on (job, shard, To) count_values by (job, shard) ("To", raftkv_node_id)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not connected to node {{ $labels.To }}, although both are up."
          description: "Two running nodes cannot connect."
          action: "Check the firewall, cluster secret and certificates."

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
          description: "A node cannot reach another shard."
          action: "Check connectivity."
          runbook: docs/operate/troubleshooting.md#shards-cannot-reach-each-other

      # Compares against the version from 90 s ago, because nodes are scraped at different times.
      - alert: RaftkvShardSettingsStale
        expr: >
          max by (job, shard) (raftkv_shard_shared_version)
          < on (job) group_left () max by (job) (min_over_time(raftkv_shard_shared_version{shard="1"}[90s]))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Shard {{ $labels.shard }} of {{ $labels.job }} has stale users and settings."
          description: "A shard has stale users or settings, and may accept revoked passwords."
          action: "Check its connection to shard 1."
          runbook: docs/operate/troubleshooting.md#stale-users-or-settings

      - alert: RaftkvReplicationLag
        expr: >
          raftkv_follower_lag_entries > 100 and deriv(raftkv_follower_lag_entries[5m]) > 0
          and raftkv_network_peer_connected == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Replication lag on node {{ $labels.To }} of {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} is {{ $value }} entries and growing."
          description: "A follower keeps falling behind."
          action: "Check its disk, CPU and network."
          runbook: docs/operate/troubleshooting.md#replication-lag

      # Allows for one leader change per node restart.
      - alert: RaftkvFrequentLeaderChanges
        expr: >
          max by (job, shard) (increase(raftkv_server_leader_changes_seen_total[15m]))
          - sum by (job, shard) (changes(process_start_time_seconds{job=~"raftkv.*"}[15m])) >= 4
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} had at least 4 leader changes in 15 minutes."
          description: "The leader changed four times in 15 minutes."
          action: "Compare the nodes' logs."
          runbook: docs/operate/troubleshooting.md#frequent-leader-changes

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
          description: "A node is low on disk space, or will be within a day."
          action: "Expand the disk or delete keys."

      - alert: RaftkvHighFsyncLatency
        expr: histogram_quantile(0.99, rate(raftkv_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "p99 fsync latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}."
          description: "p99 fsync latency exceeds 500 ms."
          action: "Check the disk. If the node is the leader, run `raftkv transfer-leader`."

      # Request alerts use short ranges. Longer ones would merge the elections of a rolling restart into one incident.
      - alert: RaftkvHighRequestLatency
        expr: >
          histogram_quantile(0.99, sum by (job, shard, kind, le) (rate(raftkv_request_duration_seconds_bucket[2m]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "p99 latency of {{ $labels.kind }} requests in {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} is {{ $value | humanizeDuration }}."
          description: "p99 request latency exceeds 250 ms."
          action: "Find the bottleneck."
          runbook: docs/operate/troubleshooting.md#high-latency-and-stalls

      # A cache is normally full, so this only applies to clusters without eviction.
      - alert: RaftkvNearMaxmemory
        expr: >
          max by (job, shard) (redis_memory_used_bytes / (redis_memory_max_bytes > 0) and raftkv_eviction_enabled == 0) > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} is using {{ $value | humanizePercentage }} of maxmemory."
          description: "The dataset exceeds 90% of `maxmemory`, and eviction is disabled."
          action: "Raise the limit or delete keys."

      - alert: RaftkvUnknownWriteOutcomes
        expr: >
          sum by (job, shard) (rate(raftkv_server_proposals_failed_total{reason="unknown"}[2m]))
          > 0.001 * sum by (job, shard) (rate(raftkv_request_duration_seconds_count{kind!="read"}[2m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "More than 0.1% of writes to {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} return -UNKNOWN."
          description: "More than 0.1% of writes return `-UNKNOWN`."
          action: "Check follower disks and the network."

      - alert: RaftkvClockSkew
        expr: abs(max by (job, shard, member) (raftkv_clock_offset_seconds)) > 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The clock on node {{ $labels.member }} of {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} is off by {{ $value | humanizeDuration }}."
          description: "A clock is off by more than a second."
          action: "Check NTP."
          runbook: docs/operate/troubleshooting.md#clock-skew

      - alert: RaftkvCertificateExpiring
        expr: raftkv_tls_certificate_expiry_timestamp_seconds - time() < 14 * 24 * 3600
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.file }} on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          description: "A certificate expires within 14 days."
          action: "Renew it."

      - alert: RaftkvReloadFailed
        expr: raftkv_config_last_reload_successful == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} failed to reload its certificates or secrets and is still using the old ones."
          description: "Certificates or secrets failed to reload."
          action: "Fix the file named in the log before restarting the node."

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
          description: "No snapshot has been archived for 26 hours."
          action: "Check the backup agent's log. If the agent's `--snapshot-every` exceeds a day, raise the threshold of this rule."

      # The delay gives the agent time to replace a missing object, or to wait out a previous agent's lease.
      - alert: RaftkvBackupFailing
        expr: max by (job, shard) (raftkv_backup_failing) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The backup of {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} is failing. Run `raftkv status` for details."
          description: "The backup agent cannot use its archive, or keeps failing for another reason."
          action: "Run `raftkv status` to see the error."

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
          description: "The backup agent is down or more than a minute behind."
          action: "Check its log. If you stopped the agent deliberately, silence the alert for two days."

      # The lag is unknown while the copy is incomplete, so one alert covers both: an export that alternates
      # between them must not restart the timer.
      - alert: RaftkvExportLagging
        expr: >
          min by (job, target) (raftkv_export_lag_seconds and on (job, instance) raftkv_server_has_leader == 1) > 60
          or max by (job, target) (raftkv_export_whole and on (job, instance) raftkv_server_has_leader == 1) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The live export of {{ $labels.job }} to {{ $labels.target }} is incomplete or falling behind."
          description: "The target server of a live export has an incomplete copy, or is more than a minute behind."
          action: "Check the log of `raftkv export --follow`, and restart the command if it has stopped. If you abandoned the export, drop its change feed with `RAFT FEED DROP`. `raftkv status` shows the feed's name."

      - alert: RaftkvFeedDelayed
        expr: >
          min by (job, shard, feed) (raftkv_feed_outbox_age_seconds and on (job, instance) raftkv_server_has_leader == 1) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Events of {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} do not reach the feed {{ $labels.feed }}."
          description: "A shard has been unable to deliver events to a change feed for more than a minute. The oldest events are lost once the backlog exceeds the feed's `MAXBYTES`."
          action: "Check with `raftkv status` that all shards are up, and that the shard that owns the feed's key accepts writes."

      # Compares across shards, because slots can only migrate between shards with the same cluster version.
      - alert: RaftkvMixedVersions
        expr: count by (job) (count by (job, version) (raftkv_build_info)) > 1
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "Nodes in {{ $labels.job }} have been running different versions for a day."
          description: "Nodes have run different releases for a day."
          action: "Finish the upgrade."
          runbook: docs/operate/rolling-upgrades.md
