"""Keeps the eviction policies of all replicas on a node within one memory budget.

    the budget ──► sketches: `BYTES_PER_KEY` for each key, up to 3/4 of the budget ──► orders: what is left

A namespace whose order does not fit is evicted by sampling. The size of an order follows from the counters of its
namespace, so a replica with too many keys never begins one, and reads no key to find that out.

Rules of this file:
- a policy is created only when its replica has caught up, because replayed entries would look like recent use;
- the largest order is dropped first, so that one huge cache leaves the small ones their exact policies;
- a dropped order comes back only if a quarter of the budget then stays free, because filling it reads all its keys;
- each node decides for itself. The replicas of a shard may differ, and its current leader's method counts;
- sketches are resized, and dropped orders are freed, in steps.
"""

from typing import Final

from raftcache.shard.cache.eviction.warmup import EvictionWarmup
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica
from raftcache.statemachine.indexes.eviction_policy import EvictionPolicy
from raftcache.statemachine.indexes.key_queues import HANDLE_BYTES, KeyQueues
from raftcache.statemachine.indexes.use_sketch import BYTES_PER_KEY, CHUNK_BYTES, UseSketch
from raftcache.statemachine.tables.keys import KeyTable
from raftcache.statemachine.tables.namespaces import Eviction

DIVIDE_EVERY_TICKS: Final = 10
"""The budget is divided once a second, so the orders can exceed it by the keys that clients create in that time."""
GROWN_CHUNKS_PER_TICK: Final = 1024
SHRUNK_CHUNKS_PER_TICK: Final = 16
FREED_KEYS_PER_TICK: Final = 200_000
"""Each of these three amounts takes about a millisecond."""
SHORTAGE_PARTS: Final = 16
"""A shortage of memory leaves the orders 1/16 of the budget, because dropping the small ones would not help."""

_S3FIFO: Final = (Eviction.S3FIFO, Eviction.VOLATILE_S3FIFO)


class _SizedPolicy:
    """One policy on this node, with the place where it is used and its present size."""

    def __init__(self, replica: Replica, table: KeyTable, namespace: int, policy: EvictionPolicy) -> None:
        self.replica = replica
        self.table = table
        self.namespace = namespace
        self.policy = policy
        evictable = table.namespaces.evictable(namespace)
        self.keys = evictable.keys
        self.peak_keys = 0 if policy.order is None else policy.order.queues.peak_count
        self.order_bytes = HANDLE_BYTES * max(self.keys, self.peak_keys) + evictable.key_bytes
        """The memory of its order when that is complete. An order does not shrink when keys are removed."""


class EvictionBudget:
    """Creates and drops the eviction policies of this node's replicas, and decides which of them have an order."""

    def __init__(self, env: Env, registry: ReplicaRegistry, warmup: EvictionWarmup) -> None:
        self._env = env
        self._registry = registry
        self._warmup = warmup
        self._created: list[_SizedPolicy] = []
        """The new policies. Each has an empty order, which the next division of the budget confirms or drops."""
        self._resizing: list[tuple[UseSketch, int]] = []
        """The sketches that have yet to reach their size, each with that size."""
        self._dropped: list[KeyQueues] = []
        """The queues of dropped orders that are not freed yet."""

    def sync_policies(self, replica: Replica, table: KeyTable) -> None:
        """Creates and drops the replica's policies, so that they match the settings of its namespaces. `tick` must
        follow.
        """
        namespaces, policies = table.namespaces, table.indexes.eviction_policies
        wanted = {
            number: (eviction in _S3FIFO, number in namespaces.volatile)
            for number, eviction in namespaces.evicting.items()
            if eviction is not Eviction.TTL
        }
        for number, policy in list(policies.items()):
            if wanted.get(number) != (policy.is_s3fifo, policy.is_volatile):
                self._drop_order(policies.pop(number))
        is_caught_up = replica.is_clock_synced or replica.staleness.caught_up_ns is not None
        for number, (is_s3fifo, is_volatile) in wanted.items():
            if number not in policies and is_caught_up and replica.is_open:
                policy = policies[number] = EvictionPolicy(is_s3fifo=is_s3fifo, is_volatile=is_volatile)
                policy.begin_order()
                self._created.append(_SizedPolicy(replica, table, number, policy))

    def tick(self) -> None:
        """Divides the budget if that is due, and takes a step of resizing and freeing."""
        if self._created or self._env.timers.is_due(DIVIDE_EVERY_TICKS):
            self._divide()
        self._resize_sketches()
        keys_left = FREED_KEYS_PER_TICK
        while self._dropped and keys_left > 0:
            keys_left -= self._dropped[-1].free_some(keys_left)
            if keys_left > 0:
                self._dropped.pop()

    def _divide(self) -> None:
        sized_policies = [
            _SizedPolicy(replica, replica.machine.table, number, policy)
            for replica in self._registry.replicas.values()
            if replica.machine is not None and not replica.stopped
            for number, policy in replica.machine.table.indexes.eviction_policies.items()
        ]
        created, self._created = self._created, []
        sketch_bytes = self._size_sketches(sized_policies, {each.policy for each in created})
        self._choose_orders(sized_policies, self._budget_for_orders(sized_policies, sketch_bytes))
        for each in created:
            self._warmup.begin(each.replica, each.table, each.namespace)

    def _size_sketches(self, sized_policies: list[_SizedPolicy], created: set[EvictionPolicy]) -> int:
        """Gives each sketch a size in proportion to its keys, and returns the bytes of all sketches."""
        wanted = [BYTES_PER_KEY * each.keys for each in sized_policies]
        total = max(1, sum(wanted))
        granted = min(total, self._env.settings.eviction_bytes_max * 3 // 4)
        self._resizing, chunks = [], 0
        for each, size_bytes in zip(sized_policies, wanted, strict=True):
            policy, size = each.policy, 1 + size_bytes * granted // total // CHUNK_BYTES
            if policy in created:
                policy.sketch = UseSketch(size, counts_uses=policy.is_s3fifo)
            elif not size <= policy.sketch.size <= size + size // 4:
                self._resizing.append((policy.sketch, size))
            chunks += max(size, policy.sketch.size)
        return chunks * CHUNK_BYTES

    def _budget_for_orders(self, sized_policies: list[_SizedPolicy], sketch_bytes: int) -> int:
        """Returns what the sketches leave of the budget. It is less if the node would otherwise soon reject writes."""
        env, budget = self._env, self._env.settings.eviction_bytes_max
        spare = env.memory_free() - env.settings.memory_reserve_bytes * 5 // 4
        # An order that is still being filled has not taken all its memory yet.
        taken = sum([each.order_bytes * each.peak_keys // max(1, each.keys, each.peak_keys) for each in sized_policies])
        return max(0, min(budget - sketch_bytes, max(taken + spare, budget // SHORTAGE_PARTS)))

    def _choose_orders(self, sized_policies: list[_SizedPolicy], budget: int) -> None:
        """Drops the largest orders until the others fit into `budget`, or begins the smallest ones that are missing."""
        sized_policies = sorted(sized_policies, key=lambda each: each.order_bytes)
        used = sum([each.order_bytes for each in sized_policies if each.policy.order is not None])
        for each in reversed(sized_policies):
            if used > budget and each.policy.order is not None:
                used -= each.order_bytes
                self._drop_order(each.policy)
                self._log(each, "eviction_sampling_started")
        for each in sized_policies:
            if each.policy.order is None and each.replica.is_open and used + each.order_bytes < budget * 3 // 4:
                used += each.order_bytes
                each.policy.begin_order()
                self._warmup.begin(each.replica, each.table, each.namespace)
                self._log(each, "eviction_sampling_ended")

    def _drop_order(self, policy: EvictionPolicy) -> None:
        if policy.order is not None:
            self._dropped.append(policy.order.queues)
            policy.order = None

    def _log(self, sized: _SizedPolicy, event: str) -> None:
        name = sized.table.namespaces.names.get(sized.namespace, "")
        self._env.observer.event(event, namespace=name, shard=sized.replica.shard, keys=sized.keys)

    def _resize_sketches(self) -> None:
        growths, shrinks = GROWN_CHUNKS_PER_TICK, SHRUNK_CHUNKS_PER_TICK
        for sketch, size in self._resizing:
            while sketch.size < size and growths:
                sketch.grow()
                growths -= 1
            while sketch.size > size and shrinks:
                sketch.shrink()
                shrinks -= 1
