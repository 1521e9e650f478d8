"""Redis' names of eviction policies, which both CONFIG SET and the command line accept."""

from typing import Final

REDIS_POLICIES: Final = {
    "volatile-lru": "volatile-lru",
    "volatile-lfu": "volatile-s3fifo",
    "volatile-random": "volatile-s3fifo",
    "volatile-ttl": "ttl",
    "allkeys-lru": "lru",
    "allkeys-lfu": "s3fifo",
    "allkeys-random": "s3fifo",
    "noeviction": "none",
}
"""The policy for each `maxmemory-policy` of Redis. It evicts among the same keys, but perhaps in another order."""
