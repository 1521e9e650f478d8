"""Support for the tests and the benchmark of `raftcache import --follow`.

- `sources`: real Redis and Valkey servers, and a proxy whose connections can be cut.
- `nodes`: real nodes to copy into.
- `fake_destination`: records what a follower writes, without a cluster.
- `follower`: the command as a process, and a comparison of two servers that shares no code with it.
- `export`: starts `export --follow`.
- `random_writes`: random forms of every write command, and threads that send writes.
"""
