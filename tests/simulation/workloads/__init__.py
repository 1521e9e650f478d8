"""The clients and operators that use the simulated cluster.

Workloads that any seed may run:
- `clients`: gets, puts and stale reads, recorded for the linearizability check.
- `counters`: increments that are retried under a session, and must count exactly once.
- `pipelines`: several commands in flight under one session.
- `idempotency`: writes that are repeated with idempotency keys.
- `database_pipelines`: Redis pipelines that alternate between two databases.
- `operator`: joins nodes, moves replicas and transfers leaderships.

Workloads for one feature, each with its own invariants:
- `feature`: their base class.
- `features`: their list, and the choice among them for a seed.
- `eviction`: a small namespace that evicts.
- `expiry`: keys with a TTL.
- `expiry_index`: keys with a TTL, while the stored expiry index is damaged.
- `leases`: leases and locks.
- `quotas`: namespaces with a limit on keys.
- `redis_collections`: queues, consumer groups and hashes, through the Redis server.
- `watches`: watchers that stall and resume.
- `jobs`: the balancer, jobs, and a lost node.
- `senders`: a client at one node, to which its leader moves.
- `replica_count`: the same, while the replica count changes.
- `splits`: shards that are split, and clients with old shard maps.
- `client_cache`: caching clients, and writers of the keys that they cache.
- `small_disks`: clients that fill the disks, and then delete everything.
- `all_shards`: backups, flushes, counts and range deletes, which meet those splits.
"""
