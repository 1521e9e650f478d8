"""The parts of `make bench-details`.

- `throughput`: throughput and latency of puts, gets, batches and transactions, and the helpers that all loads share.
- `open_loop`: latency at a fixed offered rate.
- `routing`: many shards, and requests that another node forwards.
- `clients`: the Python client, compared with grpcio's stubs.
- `failures`: what clients notice when a leader is killed or stopped.
- `footprint`: memory, restart time and idle CPU time.
- `lag`: event loop lag under load.
- `soak`: latency and memory over a long time.

Each run starts a new three-node cluster of each system, one at a time, because etcd slows down as it ages. The load
generator keeps 1, 64 or 256 requests outstanding on one connection, with 100-byte values and linearizable reads. A run
fails if puts are missing afterwards, but never because it is slow.
"""
