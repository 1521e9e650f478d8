"""The benchmark behind `make bench` and `make bench-collections`: raftcache as its users call it, beside etcd and Valkey.

- `workloads`: the list of what is measured.
- `sampler`: takes samples of several systems in alternation, and saves or profiles them.
- `shard_size`: the cost of a put as one shard grows, and a start after a crash.
- `redis_port`: GET, SET and a Lua script, beside Valkey.
- `redis_collections`: commands on hot and on large collections, and pinned beside sharded databases.
- `consumer_groups`: XREADGROUP and XACK beside BLMOVE and LREM, with few and many pending entries, beside Valkey.
- `job_queues`: Celery and RQ beside Valkey, also while leaders are killed.
- `grpc_port`: puts and gets, beside etcd.
- `network`: both ports with the delays of production, and the round trips of Redis commands.
- `python_client`: the CPU time of `Client.get`, beside redis-py.
- `failover`: the time from the death of a leader to the next write.
- `results`: the result file.
- `scorecard`: the targets, and whether the results meet them.

Each part starts new clusters, and the order of the systems is reversed from one run to the next.

- In the mixed workloads, separate clients send the SETs, at one ninth of the most recent GET rate.
- The part `delayed` slows down the network with a relay, and syncs with a seccomp filter (`measure/delay.c`). The CPU
  time of these helpers is not charged to any system. Valkey's clients send each WAIT together with their next write,
  because valkey-benchmark would otherwise exclude it from the latency.
"""
