"""Workloads: what clients do while faults are injected, and which checkers judge it. `WORKLOADS` has them by name.

- `workload`: the base class, and helpers for sessions and retries.
- `judging`: the checkers for each type of object.
- `registers`: reads, writes and compare-and-swaps, also with sessions and stale reads.
- `client_cache`: registers that clients read from their own caches.
- `numbers`: counters.
- `lists`: lists that grow by compare-and-swap.
- `redis_lists`: lists that grow through the Redis port.
- `redis_collections`: Redis queues, consumer groups, hashes and point reads.
- `databases`: registers in a database that is flushed, dropped, converted and backed up.
- `sets`: sets that are read by scans.
- `bank`: transfers by transactions.
- `expiring`: keys with a TTL.
- `evicting`: a namespace that evicts.
- `leases`: leases and locks.
- `watching`: watches that resume.
"""

from faults.workloads.bank import Bank
from faults.workloads.client_cache import CachedRegisters
from faults.workloads.databases import Database
from faults.workloads.evicting import Evicting
from faults.workloads.expiring import Expiring
from faults.workloads.leases import Leases, Locks
from faults.workloads.lists import Lists
from faults.workloads.numbers import Counter
from faults.workloads.redis_collections import (
    RedisConsumerGroups,
    RedisHashes,
    RedisPointReads,
    RedisPops,
    RedisQueues,
    ShardedRedisPointReads,
)
from faults.workloads.redis_lists import RedisLists, ShardedRedisLists
from faults.workloads.registers import Registers, Sessions, StaleReads
from faults.workloads.sets import Sets
from faults.workloads.watching import Watching
from faults.workloads.workload import Workload

WORKLOADS: dict[str, type[Workload]] = {
    "register": Registers,
    "counter": Counter,
    "append": Lists,
    "bank": Bank,
    "set": Sets,
    "stale": StaleReads,
    "sessions": Sessions,
    "client-cache": CachedRegisters,
    "evict": Evicting,
    "ttl": Expiring,
    "watch": Watching,
    "lease": Leases,
    "lock": Locks,
    "redis": RedisLists,
    "redis-sharded": ShardedRedisLists,
    "queue": RedisQueues,
    "pop": RedisPops,
    "groups": RedisConsumerGroups,
    "hash": RedisHashes,
    "reads": RedisPointReads,
    "reads-sharded": ShardedRedisPointReads,
    "database": Database,
}
