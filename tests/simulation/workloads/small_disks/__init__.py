"""Workloads that fill small disks through the Redis server, and then delete everything.

- `recovery`: their base class, which checks that the cluster becomes writable again.
- `large_calls`: scattered deletes and overwrites of thousands of keys.
- `caches`: keys that may be evicted, beside keys of a very different size that may not.
"""
