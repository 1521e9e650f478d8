"""The arithmetic of space limits: how much of its disk a node gives to keys, and how its caches share that.

A *cache* is a namespace with an eviction policy, and a *holding* is what one replica stores of one cache. A *budget* is
what all keys together may take of a resource. Keys that cannot be evicted come first, and the holdings share the rest.

Invariant: an eviction never lowers a budget, and never makes the remaining keys count for more. Files do not shrink,
so a node that evicted until it measured more free space would evict everything.
"""

from dataclasses import dataclass
from typing import Final

from raftcache.clock import NS_PER_SECOND
from raftcache.model.ids import ShardId
from raftcache.shard.state.headroom import record_room_bytes
from raftcache.statemachine.tables.namespaces import UNLIMITED

SHORTAGE_NS: Final = 600 * NS_PER_SECOND
"""How long a shortage must last before it costs keys. A snapshot of 10 GiB usually arrives in less time."""
CACHE_PARTS: Final = 16
"""Caches keep 1/16 of a budget whatever other keys take, because a cache that drops each key at once looks broken."""
OVERHEAD_GAIN: Final = 4
"""The most bytes that `PageOverhead` rises for each byte of new pages. Pages that are only half as full as expected
then exceed their budget by an eighth.
"""


@dataclass(slots=True)
class CacheHolding:
    """What the evictable keys of one holding take of a resource."""

    shard: ShardId
    slots: int
    namespace: int
    evictable_bytes: int


def divide_budget(budget: int, holdings: list[CacheHolding], *, used: int) -> dict[tuple[ShardId, int], int]:
    """Returns by how many bytes each holding may grow, or must shrink, by shard and namespace. `used` is what all keys
    take. Caches have equal weights, and the shards of one cache are weighted by their slots.
    """
    caches: dict[int, list[CacheHolding]] = {}
    for holding in holdings:
        caches.setdefault(holding.namespace, []).append(holding)
    sizes = [(sum([each.evictable_bytes for each in parts]), 1) for parts in caches.values()]
    for_caches = max(budget - used + sum([size for size, _ in sizes]), budget // CACHE_PARTS)
    per_cache = _fair_share(for_caches, sizes)
    growth: dict[tuple[ShardId, int], int] = {}
    for parts in caches.values():
        per_slot = _fair_share(per_cache, [(each.evictable_bytes, each.slots) for each in parts])
        growth |= {(each.shard, each.namespace): int(per_slot * each.slots) - each.evictable_bytes for each in parts}
    return growth


def _fair_share(total: float, users: list[tuple[int, int]]) -> float:
    """Returns the limit for each unit of weight under max-min fairness. `users` holds `(size, weight)`. What the small
    ones leave goes to the large ones, until they grow into it.
    """
    weights = sum([weight for _, weight in users])
    for size, weight in sorted(users, key=lambda user: user[0] / user[1])[:-1]:
        if size * weights < total * weight:
            total, weights = total - size, weights - weight
    return total / max(1, weights)


def disk_budget(space_bytes: int, *, largest_file_bytes: int) -> int:
    """Returns the budget for records, if the databases together may take `space_bytes`.

    A copy of the largest file must still fit, because only a compaction gives its free pages to another shard. Two
    thirds keep the disk less than 80 % full.
    """
    copy_bytes = min(largest_file_bytes, space_bytes // 2)
    return min(record_room_bytes(space_bytes - copy_bytes), space_bytes * 2 // 3)


class DelayedBudget:
    """Follows a measured budget, but is slow to fall below what is stored. So a shortage stops growth at once, and
    then takes an eighth for each `SHORTAGE_NS` that it lasts.
    """

    def __init__(self) -> None:
        self._budget = UNLIMITED
        self._short_since_ns: int | None = None

    def update(self, measured: int, *, used: int, now_ns: int, lasting: int = 0) -> int:
        """Returns the budget from now on. Keys within `lasting`, which is known to come back, are never given up."""
        held = min(self._budget, used)
        if measured >= held:
            self._budget, self._short_since_ns = measured, None
        elif self._short_since_ns is None:
            self._budget, self._short_since_ns = held, now_ns
        elif now_ns - self._short_since_ns >= SHORTAGE_NS:
            self._budget, self._short_since_ns = max(measured, held * 7 // 8, min(held, lasting)), now_ns
        return self._budget


class PageOverhead:
    """Estimates what a database's pages take beyond the `footprint` of its keys. Removing scattered keys frees few
    pages, so the estimate rises only while the pages reach a new peak. Repacking lowers the estimate and the peak alike,
    because new keys soon split the packed pages again.
    """

    def __init__(self, page_bytes: int) -> None:
        self._bytes, self._peak_bytes = 0, page_bytes

    def update(self, *, page_bytes: int, footprint_bytes: int, lowest_bytes: int = 0) -> int:
        """Returns the new estimate in bytes. `lowest_bytes` is negative if the footprint may exceed the pages."""
        before, grown = self._bytes, max(0, page_bytes - self._peak_bytes)
        self._bytes = max(lowest_bytes, min(page_bytes - footprint_bytes, before + OVERHEAD_GAIN * grown))
        self._peak_bytes = max(page_bytes, self._peak_bytes - max(0, before - self._bytes))
        return self._bytes
