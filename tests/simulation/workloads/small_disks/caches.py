"""A database that evicts keys with a TTL, and also holds permanent keys of a very different size.

evicted without need    keys were evicted although a recount shows that the cache fits
space recovery          a cache whose permanent keys fit does not accept new keys
"""

from functools import partial

from raftcache.model.ids import Index
from raftcache.shard.cache.space_budgets import CACHE_PARTS
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.footprint import footprint
from raftcache.statemachine.tables.changes import ChangeKind, ChangeList
from tests.simulation.workloads.all_shards.sequential import Steps
from tests.simulation.workloads.small_disks.recovery import BATCH_BYTES, SmallDiskWorkload

TTL_SECONDS = 1 << 24


class VolatileCacheWorkload(SmallDiskWorkload):
    """Checks each eviction against the sizes of the values that the client has written. It needs a single shard."""

    def start(self) -> None:
        self._sizes: dict[bytes, int] = {}
        self._followed: set[StateMachine] = set()
        self.world.checker.on_applied.append(self._follow)
        super().start()

    def fitting_bytes(self) -> int:
        """Returns a size of the keys with a TTL that certainly fits."""
        raise NotImplementedError

    def cache(self, count: int, value_bytes: int) -> Steps:
        """Writes new keys with a TTL, and retries until they are accepted."""
        if not self._sizes:
            yield from self.retry(("SET", self.new_key(), b""), ("CONFIG", "SET", "maxmemory-policy", "volatile-ttl"))
        keys = [self.new_key() for _ in range(count)]
        self._sizes |= {key: footprint(len(key), value_bytes) for key in keys}
        yield from self.retry(*[("SET", key, bytes(value_bytes), "EX", TTL_SECONDS) for key in keys])

    def _follow(self, machine: StateMachine) -> None:
        if machine not in self._followed:
            self._followed.add(machine)
            machine.subscribe(partial(self._on_changes, machine))

    def _on_changes(self, machine: StateMachine, index: Index, changes: ChangeList) -> None:
        evicted = [each for each in changes if each.kind is ChangeKind.EVICTED and each.key in self._sizes]
        if not evicted or self.is_deleting:
            return
        self.world.checker.count("small disks: evictions")
        left = sum(size for key, size in self._sizes.items() if machine.table.stored(key, evicted[0].namespace))
        if left + self._sizes[evicted[-1].key] <= self.fitting_bytes():
            self.world.fail(
                "evicted without need", f"entry {index} leaves {left} bytes with a TTL, but {self.fitting_bytes()} fit"
            )


class BacklogWorkload(VolatileCacheWorkload):
    """A few small sessions, beside a list that grows until the disks are full."""

    random_stream = "Backlog"

    def fitting_bytes(self) -> int:
        # The budget for keys is at least a third of the room, and caches keep their part whatever other keys take.
        return self.room_bytes // 3 // CACHE_PARTS

    def load(self) -> Steps:
        yield from self.cache(200, 100)
        backlog, job = self.new_key(), bytes(self.random.choice([2_000, 16_000]))
        while not self.world.healed:
            yield from self.call(("RPUSH", backlog, *[job] * (BATCH_BYTES // len(job))))


class LargeValueWorkload(VolatileCacheWorkload):
    """Large cached values that would fill the disks twice, beside many tiny permanent keys."""

    random_stream = "Large values"

    def fitting_bytes(self) -> int:
        return self.room_bytes // 8

    def load(self) -> Steps:
        yield from self.fill(2 * BATCH_BYTES, [1])
        for _ in range(2 * self.room_bytes // BATCH_BYTES):
            count = self.random.choice([1, 4, 12])
            yield from self.cache(count, BATCH_BYTES // count)
