"""The commands that read and write keys through the Python client.

- `keys`: `get`, `put`, `del` and `incr`.
- `ttl`: `raftcache ttl`.
- `scan`: `raftcache scan`.
- `ranges`: deletes a range of keys, for `del`.
- `transaction`: `raftcache txn`, and its JSON format.
- `watch`: `raftcache watch`.
- `lease`: `raftcache lease`.
- `lock`: `raftcache lock`, which runs a program under a distributed lock.
- `lock_supervisor`: the process that ends that program if the command is killed.
- `bench`: `raftcache debug bench`, a simple load generator.
- `latencies`: the latency histogram of `bench`.
"""
