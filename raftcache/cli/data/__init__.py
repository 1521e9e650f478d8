"""The commands that read and write keys through the Python client.

- `keys`: `get`, `put`, `del`, `cas`, `incr` and `append`.
- `ttl`: `ttl`, `touch` and `persist`.
- `scan`: `raftcache scan`.
- `ranges`: `del-range` and `random-key`.
- `transaction`: `raftcache txn`, and its JSON format.
- `watch`: `raftcache watch`.
- `lease`: `raftcache lease`.
- `lock`: `raftcache lock`, which runs a program under a distributed lock.
- `bench`: `raftcache bench`, a simple load generator.
- `latencies`: the latency histogram of `bench`.
"""
