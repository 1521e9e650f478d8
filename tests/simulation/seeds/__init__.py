"""Tests that run chosen seeds of the simulator. Most also check that a deliberate bug of the zoo is caught.

- `test_simulation`: ordinary seeds, determinism, shrinking, and the history checker.
- `test_regressions`: bugs that the simulator once found.
- `test_checkpoints`: checkpoints under crashes, and damaged states.
- `test_client_cache`: clients that answer reads from their own memory.
- `test_damage`: disks that damage their files.
- `test_eviction`: namespaces that evict.
- `test_expiry`: keys with a TTL.
- `test_follower_reads`: linearizable reads at followers.
- `test_jobs`: the balancer and jobs.
- `test_leases`: leases and locks.
- `test_quiescence`: groups that quiesce.
- `test_quotas`: namespaces with quotas.
- `test_redis_collections`: Redis queues and hashes.
- `test_splits`: shards that are split.
- `test_watches`: watchers.
"""
