"""The features of the cache that seeds use beside plain keys. Each seed has some of them.

The invariants:

- TTL: no key expires early, reappears, or is read after its deadline.
- Quotas: the shares of the shards never exceed the quota.
- Eviction: replicas evict the same keys, a key that is rewritten after its selection survives, a shortage does not
  empty the cache, and counters match a recount.
- Watches: a watcher misses no change.
- Leases and locks: no lease expires early, and fencing tokens identify a single lock holder.
"""

import random
from dataclasses import replace

from tests.simulation.faults.plan import FIRST_FRESH_SEED, Plan, draw_plan, splitting
from tests.simulation.workloads.all_shards.backups import BackupWorkload
from tests.simulation.workloads.all_shards.flushes import FlushWorkload
from tests.simulation.workloads.all_shards.namespaces import NamespaceWorkload
from tests.simulation.workloads.all_shards.ranges import RangeWorkload
from tests.simulation.workloads.client_cache.readers import CacheReaders
from tests.simulation.workloads.client_cache.writers import CacheWriters
from tests.simulation.workloads.database_pipelines import TwoDatabasesWorkload
from tests.simulation.workloads.eviction import EvictionWorkload
from tests.simulation.workloads.expiry import ExpiryWorkload
from tests.simulation.workloads.expiry_index import ExpiryIndexWorkload
from tests.simulation.workloads.feature import Feature
from tests.simulation.workloads.idempotency import IdempotencyWorkload
from tests.simulation.workloads.jobs import JobWorkload
from tests.simulation.workloads.leases import LeaseWorkload, LockWorkload
from tests.simulation.workloads.quotas import QuotaWorkload
from tests.simulation.workloads.redis_collections import (
    FieldWorkload,
    GroupWorkload,
    HashWorkload,
    PointReadWorkload,
    PopWorkload,
    QueueWorkload,
)
from tests.simulation.workloads.replica_count import ReplicaCountWorkload
from tests.simulation.workloads.senders import SenderWorkload
from tests.simulation.workloads.small_disks.caches import BacklogWorkload, LargeValueWorkload
from tests.simulation.workloads.small_disks.large_calls import LargeCallWorkload
from tests.simulation.workloads.splits import SplitWorkload
from tests.simulation.workloads.watches import WatchWorkload

FEATURES: dict[str, type[Feature]] = {
    "quota": QuotaWorkload,
    "evict": EvictionWorkload,
    "ttl": ExpiryWorkload,
    "watch": WatchWorkload,
    "lease": LeaseWorkload,
    "lock": LockWorkload,
}
FIRST_SEED = 1040
"""The lowest seed that runs feature workloads. Tests name lower seeds, and those stay short."""
SHARE = 0.4
REDIS_FEATURES: dict[str, type[Feature]] = {
    "queue": QueueWorkload,
    "pop": PopWorkload,
    "groups": GroupWorkload,
    "hash": HashWorkload,
    "field": FieldWorkload,
    "reads": PointReadWorkload,
}
"""The workloads that need the Redis server. A seed draws at most one, because each doubles its CPU time."""
ALL_SHARDS_FEATURES: dict[str, type[Feature]] = {
    "backup": BackupWorkload,
    "flush": FlushWorkload,
    "namespace": NamespaceWorkload,
    "range": RangeWorkload,
}
"""The workloads whose calls involve all shards. Seeds with splits draw them, and some others."""
SMALL_DISK_FEATURES: dict[str, type[Feature]] = {
    "large calls": LargeCallWorkload,
    "backlog": BacklogWorkload,
    "large values": LargeValueWorkload,
}
"""The workloads that fill small disks. Each plan with such disks names one."""


def features_of(plan: Plan) -> list[type[Feature]]:
    """Returns the feature workloads of a plan. Each is drawn independently, so adding one does not change the
    others.
    """
    if plan.idempotency_ttl_ms:
        return [*features_of(replace(plan, idempotency_ttl_ms=0)), IdempotencyWorkload]
    if plan.has_sender:
        return [*features_of(replace(plan, has_sender=False)), SenderWorkload]
    if plan.caching_clients:
        return [*features_of(replace(plan, caching_clients=0)), CacheReaders, CacheWriters]
    if plan.calls_all_shards:
        return [*features_of(replace(plan, calls_all_shards=False)), *_draw(ALL_SHARDS_FEATURES, plan.seed)]
    if plan.split_every_ms:
        return [*features_of(replace(plan, split_every_ms=0)), SplitWorkload]
    if plan.planner:
        operator = ReplicaCountWorkload if plan.changes_replica_count else JobWorkload
        return [operator, *features_of(replace(plan, planner=False))[-1:]]
    if plan.features is not None:
        named = FEATURES | REDIS_FEATURES | ALL_SHARDS_FEATURES | SMALL_DISK_FEATURES
        return [
            (named | {"expiry index": ExpiryIndexWorkload, "databases": TwoDatabasesWorkload})[name]
            for name in plan.features
        ]
    drawn = _draw(FEATURES, plan.seed)
    redis = random.Random(f"redis feature {plan.seed}")
    if plan.seed >= FIRST_FRESH_SEED and redis.random() < SHARE:
        drawn += _draw({"databases": TwoDatabasesWorkload}, plan.seed)
        drawn.append(redis.choice([*[QueueWorkload, HashWorkload, GroupWorkload] * 2, PopWorkload, FieldWorkload]))
    elif plan.seed >= FIRST_FRESH_SEED and redis.random() < SHARE / 2:
        drawn.append(PointReadWorkload)
    return drawn if plan.seed >= FIRST_SEED else []


def _draw(features: dict[str, type[Feature]], seed: int) -> list[type[Feature]]:
    return [kind for name, kind in features.items() if random.Random(f"{name} {seed}").random() < SHARE]


def splitting_with(seed: int, *features: str) -> Plan:
    """Returns the seed's plan with many splits, and with exactly these other features."""
    return replace(splitting(seed), features=features)


def plan_with(seed: int, *features: str) -> Plan:
    """Returns the seed's plan with exactly these features, and only one other client."""
    plan = draw_plan(seed)
    return replace(plan, features=features, clients=1, counters=0, pipelines=0)
