"""Programs that measure and profile CPU time.

- `pairs`: compares two source trees, or two variants of a load, to within a few per cent.
- `spread_puts`: compares two source trees on puts over many shards.
- `deadlines`: what a deadline that differs in every call costs a node.
- `profiles`: shows with `perf` where the CPU time of each load goes.
- `request_costs`: the longest event-loop stall and the peak memory under the costliest requests.
- `redis_costs`: the Redis commands among those requests.
- `slices`: the CPU time of each slice of a memtable flush.
- `slot_keys`: four ways to find the keys of one slot.
"""
