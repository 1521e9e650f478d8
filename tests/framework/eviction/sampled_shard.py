"""One state machine with a cache that evicts by sampling, without a node around it."""

from raftcache.shard.cache.eviction.sampling import VictimSampler
from raftcache.statemachine.indexes.eviction_policy import EvictionPolicy
from raftcache.statemachine.indexes.use_sketch import BYTES_PER_KEY, CHUNK_BYTES
from raftcache.statemachine.model.slots import slots_in
from raftcache.statemachine.tables import eviction
from raftcache.statemachine.tables.keys import NO_PAUSE
from raftcache.statemachine.tables.namespaces import NO_SPACE_LIMIT
from tests.framework.eviction.cache import CACHE, limits
from tests.framework.statemachine.shard import Shard


class SampledShard:
    """A cache of `capacity` keys, whose policy has no order."""

    def __init__(self, policy: str, capacity: int, *, sketch_bytes: int = 0) -> None:
        self.shard, self._capacity = Shard(), capacity
        self.shard.one(limits(policy, keys_max=capacity))
        self.table = self.shard.machine.table
        self._name, self._sketch_bytes = policy, sketch_bytes or BYTES_PER_KEY * capacity
        self.forget_uses()

    def forget_uses(self) -> None:
        """Replaces the policy by a new one, as a restart of all nodes does."""
        self.policy = self.table.indexes.eviction_policies[CACHE] = EvictionPolicy(
            1 + self._sketch_bytes // CHUNK_BYTES,
            is_s3fifo=self._name.endswith("s3fifo"),
            is_volatile=self._name.startswith("volatile"),
        )
        self.sampler = VictimSampler(self.table, CACHE, self.policy)

    def put(self, keys: list[bytes], value: bytes = b"v", *, ttl_ms: int = 0) -> None:
        self.table.put(keys, [value] * len(keys), ttl_ms, CACHE, slots_in(CACHE, keys), NO_PAUSE)
        if 8 * len(self.table.records.active) > self._capacity:
            self.shard.machine.flush()

    def get(self, key: bytes) -> bool:
        """Reads a key, and returns whether that was a hit."""
        entry = self.table.get(key, CACHE)
        if entry is not None:
            eviction.count_use(self.table, entry, CACHE, in_log=True)
        return entry is not None

    def victims(self, count: int) -> list[bytes]:
        """Samples until there are `count` victims, and returns them."""
        while len(self.policy.sampled_victims) < count and self.sampler.can_add_victims():
            self.sampler.step()
        return self.policy.victims(count)

    def play(self, requests: list[bytes]) -> int:
        """Reads each key, writes it if it is missed, and evicts the excess. Returns the hits."""
        hits, table = 0, self.table
        for key in requests:
            if self.get(key):
                hits += 1
                continue
            self.put([key])
            if table.usage[CACHE].keys > self._capacity:
                eviction.evict(table, self.victims(1), CACHE, table.revision, NO_SPACE_LIMIT, is_strict=True)
        return hits
