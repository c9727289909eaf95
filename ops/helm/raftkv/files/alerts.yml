# Alerts for raftkv. docs/operate/monitoring.md says what to do about each one.
# Each cluster must be one job, whose name begins with "raftkv". No rule fires during a rolling restart.
# All shards of a cluster are in the same job. The label `shard` is missing without shards, and `up` never has it.
groups:
  - name: raftkv
    rules:
      # A shard whose nodes are all down has no series. The other shards then report that they can't reach it.
      - alert: RaftkvNoLeader
        expr: >
          (
            max by (job, shard) (raftkv_server_has_leader)
            or max by (job, shard) (label_replace(raftkv_shard_reachable, "shard", "$1", "other", "(.*)"))
          ) == 0
          or max by (job) (up{job=~"raftkv.*"}) == 0
        # Longer than busy_ms_max, because a node that runs a long command answers no scrape.
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} does not serve: no node knows a leader, or none answers."

      - alert: RaftkvNothingCommitted
        expr: max by (job, shard) (raftkv_commit_stalled and raftkv_server_is_leader == 1) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} has a leader, but commits no writes."

      - alert: RaftkvWritesRefused
        expr: raftkv_writes_refused == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses writes: it or a majority is short of disk space."

      # Only the leader has this metric. The range bridges elections, and keeps a quick repair visible.
      - alert: RaftkvDigestMismatch
        expr: max by (job, shard, member) (max_over_time(raftkv_digest_mismatch[30m])) == 1
        labels: {severity: critical}
        annotations:
          summary: "The data of node {{ $labels.member }} of {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} differs from the others."

      - alert: RaftkvTimeAhead
        expr: max by (job, shard) (raftkv_time_lead_seconds) > 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The time of {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} is {{ $value | humanizeDuration }} ahead of its clocks."

      - alert: RaftkvShardNeedsRepair
        expr: max by (job, shard) (raftkv_shard_needs_repair) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Shard {{ $labels.shard }} of {{ $labels.job }} is restored, outdated or replaced, and serves nothing."

      - alert: RaftkvReleaseStuck
        expr: max by (job, shard) (raftkv_shard_release_age_seconds) > 10
        labels: {severity: critical}
        annotations:
          summary: "Shard {{ $labels.shard }} of {{ $labels.job }} released slots {{ $value | humanizeDuration }} ago, and their move has not ended."

      - alert: RaftkvImportBlocksWrites
        expr: max by (job, shard) (raftkv_importing and raftkv_server_is_leader == 1) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} is read-only until `raftkv import` is finished or aborted."

      - alert: RaftkvNoFailureToSpare
        expr: max by (job, shard) (raftkv_survivable_failures and raftkv_voters > 2) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} would not survive one more failure."

      - alert: RaftkvDegraded
        expr: max by (job, shard) (raftkv_health) < 2
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} has had a problem for an hour. `raftkv status` names it."

      # A damaged node can't check the login of Prometheus, so the leader reports it too. The range outlasts the healing.
      - alert: RaftkvStateCorrupted
        expr: >
          max by (job, shard) (max_over_time(raftkv_member_corrupt[30m]) or max_over_time(raftkv_state_corrupt[30m])) == 1
        labels: {severity: warning}
        annotations:
          summary: "A node of {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} has found damage in its state. Check its disk."

      # The time is in the Raft log, so it survives restarts, and the new member need not be scraped.
      - alert: RaftkvNodeReplaced
        expr: time() - max by (job, shard, member) (raftkv_member_replaced_timestamp_seconds > 0) < 3600
        labels: {severity: warning}
        annotations:
          summary: "A node of {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} lost its data, and rejoined as node {{ $labels.member }}. Check its volume."

      - alert: RaftkvDiskSlow
        expr: raftkv_disk_slow + raftkv_disk_stalled > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} hangs, or is far slower than those of the other nodes."

      - alert: RaftkvClientsRefused
        expr: increase(redis_rejected_connections_total{job=~"raftkv.*"}[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has reached maxclients, and refuses connections."

      - alert: RaftkvNodeDown
        expr: up{job=~"raftkv.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer Prometheus."

      - alert: RaftkvNodeRestartsOften
        expr: changes(process_start_time_seconds{job=~"raftkv.*"}[30m]) >= 4
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has restarted {{ $value }} times in 30 minutes."

      # Only links to nodes that are up.
      - alert: RaftkvPeerLinkDown
        expr: raftkv_network_peer_connected == 0 and on (job, shard, To) count_values by (job, shard) ("To", raftkv_node_id)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not connected to node {{ $labels.To }}, although both run."

      # Only shards that have a leader, and need no repair.
      - alert: RaftkvShardLinkDown
        expr: >
          raftkv_shard_reachable == 0
          and on (job, other) label_replace(
            raftkv_server_has_leader == 1 and raftkv_shard_needs_repair == 0, "other", "$1", "shard", "(.*)"
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} can't reach shard {{ $labels.other }}, although that has a leader."

      # The comparison is with the version of 90 s ago, because the nodes are scraped at different moments.
      - alert: RaftkvSharedRowsLag
        expr: >
          max by (job, shard) (raftkv_shard_shared_version)
          < on (job) group_left () max by (job) (min_over_time(raftkv_shard_shared_version{shard="1"}[90s]))
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Shard {{ $labels.shard }} of {{ $labels.job }} lacks the newest users and settings."

      - alert: RaftkvFollowerBehind
        expr: >
          raftkv_follower_lag_entries > 100 and deriv(raftkv_follower_lag_entries[5m]) > 0
          and raftkv_network_peer_connected == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.To }} of {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} lacks {{ $value }} entries, and the number grows."

      # Each restart of a node may cause one change.
      - alert: RaftkvLeaderChangesOften
        expr: >
          max by (job, shard) (increase(raftkv_server_leader_changes_seen_total[15m]))
          - sum by (job, shard) (changes(process_start_time_seconds{job=~"raftkv.*"}[15m])) >= 4
        labels: {severity: warning}
        annotations:
          summary: "The leader of {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} has changed at least 4 times in 15 minutes."

      - alert: RaftkvDiskFullSoon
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
          summary: "The disk of {{ $labels.instance }} is short of space, or will be within a day: {{ $value | humanizePercentage }} is left for writes."

      - alert: RaftkvFsyncSlow
        expr: histogram_quantile(0.99, rate(raftkv_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "1 % of the fsyncs of {{ $labels.instance }} take over {{ $value | humanizeDuration }}."

      # The ranges of these two are short. Longer ones would join the elections of a rolling restart into one fault.
      - alert: RaftkvRequestsSlow
        expr: >
          histogram_quantile(0.99, sum by (job, shard, kind, le) (rate(raftkv_request_duration_seconds_bucket[2m]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "1 % of the {{ $labels.kind }} requests of {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} take over {{ $value | humanizeDuration }}."

      # A cache is always full, so only clusters without eviction count.
      - alert: RaftkvMaxmemorySoon
        expr: >
          max by (job, shard) (redis_memory_used_bytes / (redis_memory_max_bytes > 0) and raftkv_eviction_enabled == 0) > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The data of {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} takes {{ $value | humanizePercentage }} of maxmemory."

      - alert: RaftkvOutcomesUnknown
        expr: >
          sum by (job, shard) (rate(raftkv_server_proposals_failed_total{reason="unknown"}[2m]))
          > 0.001 * sum by (job, shard) (rate(raftkv_request_duration_seconds_count{kind!="read"}[2m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Over 0.1 % of the writes of {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} end with -UNKNOWN."

      - alert: RaftkvClockWrong
        expr: abs(max by (job, shard, member) (raftkv_clock_error_seconds)) > 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The clock of node {{ $labels.member }} of {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} is off by {{ $value | humanizeDuration }}."

      - alert: RaftkvCertificateExpires
        expr: raftkv_tls_certificate_expiry_timestamp_seconds - time() < 14 * 24 * 3600
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.file }} on {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."

      - alert: RaftkvReloadFailed
        expr: raftkv_config_last_reload_successful == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} can't read its certificates or secrets again, and keeps the old ones."

      # A backup of any node counts. A node forgets its last backup when it restarts, so the range keeps it.
      # The range also has the series of removed shards, and those from before `shard init`. These do not count.
      - alert: RaftkvBackupTooOld
        expr: >
          time() - max by (job, shard) (max_over_time(raftkv_backup_last_success_timestamp_seconds[2d])) > 24 * 3600
          and on (job, shard) max_over_time(raftkv_node_id[10m])
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "No backup of {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} was completed in the last day."

      # The delay lets the agent replace a missing object, or wait for the lease of a predecessor.
      - alert: RaftkvBackupBroken
        expr: max by (job, shard) (raftkv_backup_broken) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The backup of {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} is broken. `raftkv status` shows why."

      # A node that is cut off does not know the newest entries. A node that restarts has no lag until the agent
      # reports again, so a lag that has vanished from all nodes counts too.
      - alert: RaftkvBackupLags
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
          summary: "The archive of {{ $labels.job }}{{ with $labels.shard }} (shard {{ . }}){{ end }} lacks the newest writes."

      # Across shards, because slots only move between shards with the same cluster version.
      - alert: RaftkvMixedVersions
        expr: count by (job) (count by (job, version) (raftkv_build_info)) > 1
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "The nodes of {{ $labels.job }} have run different releases for a day."
