"""Finds the slot at which a shard's records, its bytes or its recent requests divide most evenly.

The state machine counts the records and bytes of each slot, so no data is read. The requests are sampled at every
replica (`SlotSampler`), because followers serve reads too, and the leader adds up the samples.

Caveat: a replica's samples cover between one and two periods, so one replica's requests may weigh up to twice as much
as another's.
"""

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Callable, Mapping
from itertools import accumulate
from typing import Final

from msgspec import Struct

from raftcache.errors import RaftCacheError
from raftcache.model.ids import NodeId, ShardId, Slot
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.rpc.declaration import Rpc

PERIOD_TICKS: Final = 300
"""The length of one period of sampling the load on a shard's slots: 30 s with the default tick."""
SAMPLES_MIN: Final = 32
"""The fewest samples by which a shard is split by load. It takes about 1,000 operations to collect them."""
KEY_BYTES: Final = 48
"""The bytes that are assumed for a record's key and for its entry in a page of the database."""


class SplitPoint(Struct, frozen=True):
    """The slot at which a shard's records, bytes or requests divide most evenly, and how evenly that is."""

    at: Slot
    """The first slot of the upper half. For a shard with only one slot, which cannot be split, it is that slot."""
    lower_percent: int
    """The percentage of the records, bytes or requests that belong to the slots below `at`."""
    top_slot: Slot
    """The slot with the most records, bytes or requests."""
    top_slot_percent: int
    """The percentage of the records, bytes or requests that belong to `top_slot`, or 0 if there are no records."""


class SplitPoints(Struct, frozen=True):
    """The best points at which to split the shard with the slots `[lo, hi)`: by record count, by load and by size."""

    lo: Slot
    hi: Slot
    records: int
    """The number of the shard's records, which include the pages of collections."""
    state_bytes: int
    by_keys: SplitPoint
    by_load: SplitPoint | None
    """The point that halves the requests of the last 30 to 60 s, or None if there were too few to tell."""
    by_size: SplitPoint


SPLIT_POINTS: Final = Rpc(101, ShardId, SplitPoints | None, timeout_ms=2000)
"""Returns where a shard is best split, or None if the receiver does not lead it, or if it serves no slots."""
SLOT_SAMPLES: Final = Rpc(109, ShardId, dict[int, int], timeout_ms=500)
"""Returns the number of sampled operations in each slot at the receiver's replica of a shard."""


def halve(weights: Mapping[int, int], *, lo: int, hi: int) -> SplitPoint:
    """Returns the point that splits the slots `[lo, hi)` into two parts of nearly equal weight. `weights` maps each
    slot to its weight. In a tie, it prefers equal numbers of slots.
    """
    by_slot = [weights.get(slot, 0) for slot in range(lo, hi)]
    below = [0, *accumulate(by_slot)]  # `below[n]` is the weight of the first n slots.
    total, top, count = below[-1], max(by_slot), hi - lo
    best = 0
    if count > 1:
        # The best points have the last weight below half, or the first one from half on.
        crossing = bisect_left(below, total / 2, 1, count - 1)
        candidates = [
            min(max(count // 2, bisect_left(below, weight, 1, count)), bisect_right(below, weight, 1, count) - 1)
            for weight in (below[max(1, crossing - 1)], below[crossing])
        ]
        best = min(candidates, key=lambda lower: (abs(2 * below[lower] - total), abs(2 * lower - count)))
    return SplitPoint(
        at=Slot(lo + best),
        lower_percent=round(100 * (below[best] / total if total else best / count)),
        top_slot=Slot(lo + by_slot.index(top)),
        top_slot_percent=round(100 * top / max(1, total)),
    )


class SplitPointFinder:
    """Tells other nodes where the shards that this node leads are best split. There is one per node."""

    def __init__(self, env: Env, registry: ReplicaRegistry) -> None:
        self._rpc = env.rpc
        self._registry = registry

    def end_period(self) -> None:
        """Makes each local replica start a new period of sampling the load on its slots. Call it every `PERIOD_TICKS`."""
        for replica in self._registry.replicas.values():
            replica.slot_sampler.end_period()

    def on_samples_request(self, shard: ShardId) -> dict[int, int]:
        """Serves `SLOT_SAMPLES`: returns the number of sampled operations in each slot at the local replica, if any."""
        replica = self._registry.local(shard)
        return {} if replica is None else replica.slot_sampler.samples()

    def on_points_request(self, _: NodeId, shard: ShardId, respond: Callable[[SplitPoints | None], None]) -> None:
        """Serves `SPLIT_POINTS`. The load is estimated from the samples of the replicas that respond."""

        def on_samples(outcomes: dict[NodeId, dict[int, int] | RaftCacheError]) -> None:
            samples: Counter[int] = Counter()
            for outcome in outcomes.values():
                if not isinstance(outcome, RaftCacheError):
                    samples.update(outcome)
            respond(self._split_points(shard, samples))

        listed = self._registry.metadata.shards.get(shard)
        if listed is None:
            respond(None)
        else:
            self._rpc.call_all([placed.node for placed in listed.replicas], SLOT_SAMPLES, shard, on_samples)

    def _split_points(self, shard: ShardId, samples: Counter[int]) -> SplitPoints | None:
        """Returns the split points of the shard, or None unless this node leads it and it serves slots."""
        replica = self._registry.local(shard)
        machine = replica.machine if replica is not None and replica.is_leader and replica.is_open else None
        if replica is None or machine is None or shard not in self._registry.owners:
            return None
        ((lo, hi),) = self._registry.owners[shard]
        return SplitPoints(
            lo=Slot(lo),
            hi=Slot(hi),
            records=machine.record_count,
            state_bytes=replica.space.state_bytes,
            by_keys=halve(machine.table.hashes.counts(), lo=lo, hi=hi),
            by_load=halve(samples, lo=lo, hi=hi) if samples.total() >= SAMPLES_MIN else None,
            by_size=halve(machine.table.hashes.sizes(KEY_BYTES), lo=lo, hi=hi),
        )
