"""Programs that measure CPU time.

- `pairs`: compares two source trees, or two variants of a load, to within a few per cent.
- `request_costs`: the longest event-loop stall and the peak memory under the costliest requests.
- `redis_costs`: the Redis commands among those requests.
- `expiry_index`: the cost of writes with a TTL and of expiry, with the index in memory and stored.
- `slot_keys`: four ways to find the keys of one slot.
"""
