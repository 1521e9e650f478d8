"""The commands that read and write keys through the Python client.

- `keys`: `get`, `put`, `del`, `cas`, `incr` and `append`.
- `ttl`: `ttl`, `touch` and `persist`.
- `scan`: `raftcache scan`.
- `ranges`: `del-range` and `random-key`.
- `transaction`: `raftcache txn`, and its JSON format.
- `watch`: `raftcache watch`.
- `lease`: `raftcache lease`.
- `lock`: `raftcache lock`, which runs a program under a distributed lock.
- `export_import`: `raftcache export` and `raftcache import`, with keys as JSON lines.
- `redis_import`: copies the strings of a running Redis into the cluster.
- `redis_source`: reads that Redis, through redis-py.
- `bench`: `raftcache bench`, a simple load generator.
- `latencies`: the latency histogram of `bench`.
"""
