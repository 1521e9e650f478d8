---
# Made by `make docs` from alerts.py. How to use it: docs/operating/monitoring.md.
groups:
  - name: raftcache
    rules:
      - alert: RaftcacheNoLeader
        expr: >-
          raftcache_node_shards_without_leader > raftcache_node_replicas_stopped or
          raftcache_cluster_shards_without_quorum > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Shards have no leader and serve no requests."
          runbook_url: docs/operating/quorum-lost.md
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
          runbook_url: docs/operating/troubleshooting.md
      - alert: RaftcacheDiskFull
        expr: >-
          raftcache_node_disk_full > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The disk is full, and the node refuses writes."
          runbook_url: docs/operating/disk-full.md
      - alert: RaftcacheMemoryFull
        expr: >-
          raftcache_node_memory_full > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The memory is full, and the node refuses writes."
          runbook_url: docs/operating/troubleshooting.md#memory-is-full
      - alert: RaftcacheShardFull
        expr: >-
          raftcache_node_replicas_full > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "A shard is full and refuses writes."
          runbook_url: docs/operating/troubleshooting.md#a-shard-is-full
      - alert: RaftcacheReplicaBroken
        expr: >-
          raftcache_node_replicas_stopped + raftcache_node_replicas_log_incomplete > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "A replica has stopped, or still lacks log entries that damage destroyed."
          runbook_url: docs/operating/corruption.md
      - alert: RaftcacheReplicaWithoutState
        expr: >-
          raftcache_node_replicas_verifying + raftcache_node_replicas_state_lost > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "A replica is still verifying its state, or still waits for a snapshot."
          runbook_url: docs/operating/corruption.md#a-replica-has-no-state
      - alert: RaftcacheNodeDown
        expr: >-
          up{job=~".*raftcache.*"} == 0
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "Prometheus cannot reach the node."
          runbook_url: docs/operating/node-lost.md
      - alert: RaftcachePeerUnreachable
        expr: >-
          count without (peer) (raftcache_peer_connected == 0 and rate(raftcache_peer_send_failures_total[5m]) > 0)
        for: 6m
        labels:
          severity: warning
        annotations:
          summary: "The node cannot deliver its messages to another node."
          runbook_url: docs/operating/node-lost.md
      - alert: RaftcacheUnderReplicated
        expr: >-
          max by (job) (raftcache_cluster_shards_under_replicated) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "Shards have fewer reachable replicas than the cluster's replica count."
          runbook_url: docs/operating/replica-count.md#shards-have-too-few-replicas
      - alert: RaftcacheDiskFillsUp
        expr: >-
          predict_linear(raftcache_node_disk_free_bytes[1h], 4 * 3600) < 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "At the pace of the last hour, the disk is full within four hours."
          runbook_url: docs/operating/disk-full.md
      - alert: RaftcacheDiskSlow
        expr: >-
          histogram_quantile(0.99, rate(raftcache_wal_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The p99 of fsync is above 100 ms."
          runbook_url: docs/operating/slow-disk.md
      - alert: RaftcacheLoopLags
        expr: >-
          histogram_quantile(0.99, rate(raftcache_eventloop_lag_seconds_bucket[5m])) > 0.05
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The node lacks CPU time: the p99 of its event loop's lag is above 50 ms."
          runbook_url: docs/operating/hot-shard.md
      - alert: RaftcacheOverloaded
        expr: >-
          rate(raftcache_rpc_overloaded_total[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The node refuses requests because too many are in flight."
          runbook_url: docs/operating/troubleshooting.md#too-much-load
      - alert: RaftcacheLeadersFlap
        expr: >-
          sum without (event) (increase(raftcache_events_total{event=~"leader_changed"}[10m])) > 6 * sum without (role)
          (raftcache_node_replicas)
        for: 20m
        labels:
          severity: warning
        annotations:
          summary: "The average shard keeps changing its leader."
          runbook_url: docs/operating/slow-disk.md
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
          runbook_url: docs/operating/corruption.md
      - alert: RaftcacheCertificateExpires
        expr: >-
          min without (port) (raftcache_certificate_expiry_timestamp_seconds) - time() < 14 * 86400
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A certificate expires within 14 days."
          runbook_url: docs/operating/certificates.md
      - alert: RaftcacheBackupOverdue
        expr: >-
          (max by (job) (raftcache_backup_deadline_timestamp_seconds) > 0) < time()
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The last good backup is too old for its schedule."
          runbook_url: docs/operating/backup.md
      - alert: RaftcacheChangeStuck
        expr: >-
          max by (job) (raftcache_jobs_stalled) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A change of the cluster makes no progress."
          runbook_url: docs/operating/stuck-change.md
