"""The parts of `make bench-details`.

- `throughput`: throughput and latency of puts, gets, batches and transactions, and the helpers that all loads share.
- `open_loop`: latency at a fixed offered rate.
- `routing`: many shards, and requests that another node forwards.
- `clients`: the Python client, compared with grpcio's stubs.
- `failures`: what clients notice when a leader is killed or stopped.
- `footprint`: memory, restart time and idle CPU time.
- `lag`: event loop lag under load.
- `soak`: latency and memory over a long time.
"""
