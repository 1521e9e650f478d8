"""Programs that each measure one feature.

- `access_control`: what signed-in clients cost, and how fast many of them sign in.
- `ageing`: whether memory and files stop growing under hours of churn.
- `background_refresh`: how many waits `@cached(refresh="background")` saves, and how many runs it adds.
- `background_work`: a client's latency while all kinds of background work run, on the nodes of `busy_node`.
- `capacity`: the costs from which a cluster is sized.
- `client_cache`: how fast reads from a client's own memory are, and what writers pay.
- `cores`: the gain from several node processes on each host.
- `flush_refill`: how fast flushed keys are removed, and how full the disk gets during a refill.
- `hit_ratios`: the hit ratios of the eviction policies.
- `idempotency_keys`: what an idempotency key adds to a put.
- `key_memory`: the memory that a key takes, with and without a TTL and an eviction policy.
- `migration`: how fast a Valkey is copied and followed, and how long the switch takes.
- `idle_shards`: the cost of many idle shards.
"""
