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

What each workload checks
-------------------------
- `register`: Read, write, delete and compare-and-swap of unique values. Keys are linearizable, and the reported
  revisions and log indexes are consistent.
- `sessions`: As `register`, but writes are retried on any node until they get a response. As `register`, and each write
  takes effect once.
- `client-cache`: As `register`, with additional reads by caching clients. As `register`, including the cache hits.
- `ttl`: Reads of keys with a fixed or sliding TTL, until after they expire. No key expires early, reappears or fails to
  expire.
- `lease`: Leases with two keys are renewed, revoked or left to expire. No lease ends early, ends for only one key,
  reappears or fails to end.
- `lock`: Updates of a counter under a lock, with some holders pausing beyond their TTL. The lock has one holder at a
  time, in order of arrival. Outdated tokens are rejected, and no update is lost.
- `stale`: Writes and stale reads. Stale reads return past states, and never go backward on one node.
- `watch`: Transactions on two keys, and watches that resume on any node. Watches are ordered, unique, atomic, reliable,
  resumable and bookmarkable, as etcd defines these terms.
- `evict`: Writes to a namespace that can hold 20% of the keys, with the policy `lru`, `s3fifo` or `ttl`. No value
  reappears, the quota is respected, and every missing key was evicted.
- `counter`: Increments, retried until they get a response. Each increment counts exactly once.
- `append`: Appends to lists by compare-and-swap. Lists are linearizable, and the reported revisions are consistent.
- `redis`, `redis-sharded`: Appends through redis-py with APPEND, pipelines, MULTI, WATCH and a script, in a pinned or
  sharded database. Keys are linearizable.
- `queue`: LPUSH and RPUSH, and BLMOVE to a working list and then to `done`, including in transactions and pipelines.
  Each element is always in exactly one list, moves only when a client moves it, and stays in order.
- `pop`: LPUSH, RPUSH and BRPOP. An element is lost only if its client loses the connection.
- `groups`: XADD, XREADGROUP, XACK and XAUTOCLAIM on streams with two consumer groups. Each group receives each entry as
  new once and in order. The entry is pending until its XACK, and never afterwards. No wake-up is missed.
- `hash`: HSET, HDEL, HINCRBY and HGETALL on hashes that span many pages, and DEL, RENAME, COPY and expiry of whole
  hashes. Each field is linearizable, no read sees a partial write, and each increment counts once.
- `reads`, `reads-sharded`: GET, MGET, HGET, HMGET, EXISTS and TTL on the direct path, in a pinned or sharded database.
  Keys are linearizable.
- `database`: Reads and writes through gRPC and redis-py during administrative commands. Keys are linearizable, where a
  flush or drop counts as a delete and a backup as a read.
- `bank`: Transactions that transfer amounts between accounts in one slot. The total stays constant, and the reported
  revisions are consistent.
- `set`: Keys are added to one slot and read by scans. Every added key is present and remains so.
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
