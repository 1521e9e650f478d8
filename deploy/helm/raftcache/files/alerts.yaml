---
# Made by `make docs` from alerts.py. How to use it: docs/how-to/operations/monitoring.md.
groups:
  - name: raftcache
    rules:
      - alert: RaftcacheNoLeader
        expr: >-
          raftcache_node_shards_without_leader > raftcache_node_replicas_stopped or sum without (kind)
          (raftcache_cluster_shards_without_quorum) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Shards have no leader and serve no requests."
          description: "`raftcache help quorum-lost` says what to do."
          runbook_path: docs/how-to/troubleshooting/quorum-lost.html
      - alert: RaftcacheRequestsFail
        expr: >-
          sum without (method, code)
          (rate(raftcache_rpc_handled_total{code=~"UNAVAILABLE|UNKNOWN|INTERNAL|DATA_LOSS"}[5m])) > 0.05 * sum without
          (method, code) (rate(raftcache_rpc_handled_total{code=~".+"}[5m]))
        for: 6m
        labels:
          severity: critical
        annotations:
          summary: "More than 5 % of the calls fail."
          description: "`raftcache help troubleshooting` says what to do."
          runbook_path: docs/how-to/troubleshooting/troubleshooting.html
      - alert: RaftcacheDiskFull
        expr: >-
          raftcache_node_disk_full > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The disk is full, and the node refuses writes."
          description: "`raftcache help disk-full` says what to do."
          runbook_path: docs/how-to/troubleshooting/disk-full.html
      - alert: RaftcacheMemoryFull
        expr: >-
          raftcache_node_memory_full > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The memory is full, and the node refuses writes."
          description: "`raftcache help troubleshooting` says what to do."
          runbook_path: docs/how-to/troubleshooting/troubleshooting.html#memory-is-full
      - alert: RaftcacheShardFull
        expr: >-
          raftcache_node_replicas_full > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "A shard is full and refuses writes."
          description: "`raftcache help troubleshooting` says what to do."
          runbook_path: docs/how-to/troubleshooting/troubleshooting.html#a-shard-is-full
      - alert: RaftcacheReplicaBroken
        expr: >-
          raftcache_node_replicas_stopped + raftcache_node_replicas_log_incomplete > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "A replica has stopped, or still lacks log entries that damage destroyed."
          description: "`raftcache help corruption` says what to do."
          runbook_path: docs/how-to/troubleshooting/corruption.html
      - alert: RaftcacheReplicaWithoutState
        expr: >-
          raftcache_node_replicas_verifying + raftcache_node_replicas_state_lost > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "A replica is still verifying its state, or still waits for a snapshot."
          description: "`raftcache help corruption` says what to do."
          runbook_path: docs/how-to/troubleshooting/corruption.html#a-replica-has-no-usable-database
      - alert: RaftcacheNodeDown
        expr: >-
          up{job=~".*raftcache.*"} == 0
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "Prometheus cannot reach the node."
          description: "`raftcache help membership` says what to do."
          runbook_path: docs/how-to/operations/membership.html#a-node-is-lost
      - alert: RaftcachePeerUnreachable
        expr: >-
          count without (peer) (raftcache_peer_connected == 0 and rate(raftcache_peer_send_failures_total[5m]) > 0)
        for: 6m
        labels:
          severity: warning
        annotations:
          summary: "The node cannot deliver its messages to another node."
          description: "`raftcache help membership` says what to do."
          runbook_path: docs/how-to/operations/membership.html#a-node-is-lost
      - alert: RaftcacheUnderReplicated
        expr: >-
          max by (job) (raftcache_cluster_shards_under_replicated) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Shards have fewer reachable, caught-up replicas than the cluster's replica count."
          description: "`raftcache help membership` says what to do."
          runbook_path: docs/how-to/operations/membership.html#shards-have-too-few-replicas
      - alert: RaftcacheDiskShort
        expr: >-
          raftcache_node_disk_lacking_bytes > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "The disk is running out of room to split or compact a shard."
          description: "`raftcache help disk-full` says what to do."
          runbook_path: docs/how-to/troubleshooting/disk-full.html#disk-space-is-running-low
      - alert: RaftcacheDiskFillsUp
        expr: >-
          predict_linear(raftcache_node_disk_free_bytes[1h], 4 * 3600) < 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "At the pace of the last hour, the disk is full within four hours."
          description: "`raftcache help disk-full` says what to do."
          runbook_path: docs/how-to/troubleshooting/disk-full.html
      - alert: RaftcacheDiskSlow
        expr: >-
          histogram_quantile(0.99, rate(raftcache_wal_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The p99 of fsync is above 100 ms."
          description: "`raftcache help slow-requests` says what to do."
          runbook_path: docs/how-to/troubleshooting/slow-requests.html#a-disk-is-slow
      - alert: RaftcacheLoopLags
        expr: >-
          histogram_quantile(0.99, rate(raftcache_eventloop_lag_seconds_bucket[5m])) > 0.05
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The node lacks CPU time: the p99 of its event loop's lag is above 50 ms."
          description: "`raftcache help slow-requests` says what to do."
          runbook_path: docs/how-to/troubleshooting/slow-requests.html#a-shard-is-hot
      - alert: RaftcacheOverloaded
        expr: >-
          rate(raftcache_rpc_overloaded_total[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The node refuses requests because too many are in flight."
          description: "`raftcache help troubleshooting` says what to do."
          runbook_path: docs/how-to/troubleshooting/troubleshooting.html#a-node-is-overloaded
      - alert: RaftcacheLeadersFlap
        expr: >-
          sum without (event) (increase(raftcache_events_total{event=~"leader_changed"}[10m])) > 6 * (1 + sum without
          (role) (raftcache_node_replicas))
        for: 20m
        labels:
          severity: warning
        annotations:
          summary: "The average shard keeps changing its leader."
          description: "`raftcache help slow-requests` says what to do."
          runbook_path: docs/how-to/troubleshooting/slow-requests.html#a-disk-is-slow
      - alert: RaftcacheDamageFound
        expr: >-
          sum without (event) (increase(raftcache_events_total{event=~"damage_found|log_damaged|replicas_differ"}[1h]) >
          0 or (raftcache_events_total{event=~"damage_found|log_damaged|replicas_differ"} > 0 and ignoring (event)
          time() - process_start_time_seconds < 3600))
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "The node has found damaged or differing data in the last hour."
          description: "`raftcache help corruption` says what to do."
          runbook_path: docs/how-to/troubleshooting/corruption.html
      - alert: RaftcacheCertificateExpires
        expr: >-
          min without (port) (raftcache_certificate_expiry_timestamp_seconds) - time() < 14 * 86400
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A certificate expires within 14 days."
          description: "`raftcache help tls` says what to do."
          runbook_path: docs/how-to/operations/tls.html#renew-certificates
      - alert: RaftcacheBackupOverdue
        expr: >-
          (max by (job) (raftcache_backup_deadline_timestamp_seconds) > 0) < time()
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The last good backup is too old for its schedule."
          description: "`raftcache help backup` says what to do."
          runbook_path: docs/how-to/operations/backup.html#when-a-backup-is-overdue
      - alert: RaftcacheBackupUnconfigured
        expr: >-
          min by (job) (raftcache_backup_unconfigured) > 0
        for: 45m
        labels:
          severity: warning
        annotations:
          summary: "No backup scheduler has ever signed in. If you want none, run: raftcache backup expect never"
          description: "`raftcache help backup` says what to do."
          runbook_path: docs/how-to/operations/backup.html#when-a-backup-is-overdue
      - alert: RaftcacheBackupsUndeleted
        expr: >-
          max by (job) (raftcache_backups_undeleted) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Old backups cannot be deleted, so their store will fill up."
          description: "`raftcache help backup` says what to do."
          runbook_path: docs/how-to/operations/backup.html#which-backups-are-kept
      - alert: RaftcacheChangeStuck
        expr: >-
          max by (job) (raftcache_jobs_stalled) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A change of the cluster makes no progress."
          description: "`raftcache help membership` says what to do."
          runbook_path: docs/how-to/operations/membership.html#a-change-is-stuck
