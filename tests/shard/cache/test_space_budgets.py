"""The arithmetic of space limits."""

import pytest

from raftcache.model.ids import ShardId
from raftcache.shard.cache.space_budgets import SHORTAGE_NS, CacheHolding, DelayedBudget, PageOverhead, divide_budget


@pytest.mark.parametrize(
    ("held", "others", "limits"),
    [
        ([(1, 1, 1500), (2, 1, 1000)], 0, [800, 800]),
        ([(1, 1, 1500), (2, 1, 200)], 0, [1400, 1400]),
        ([(1, 1, 900), (1, 3, 900), (2, 1, 900)], 0, [200, 600, 800]),
        ([(1, 1, 2000), (1, 1, 0)], 0, [1600, 1600]),
        ([(1, 1, 1500)], 1000, [600]),
        ([(1, 1, 1500)], 2000, [100]),
    ],
    ids=["equal", "unused part", "by slots", "one tag", "others first", "a sixteenth stays"],
)
def test_caches_share_what_other_keys_leave(held: list[tuple[int, int, int]], others: int, limits: list[int]) -> None:
    """A budget of 1,600 bytes is divided fairly among holdings of `(namespace, slots, bytes)`."""
    holdings = [CacheHolding(ShardId(at), slots, number, size) for at, (number, slots, size) in enumerate(held)]
    growth = divide_budget(1600, holdings, used=others + sum(each.evictable_bytes for each in holdings))
    assert limits == [each.evictable_bytes + growth[each.shard, each.namespace] for each in holdings]


def test_a_budget_falls_slowly_and_rises_at_once() -> None:
    """A shortage stops growth, takes an eighth for each period that it lasts, and is forgotten when it ends."""
    budget = DelayedBudget()
    steps = [(900, 0), (650, 0), (650, 0.9), (650, 1), (650, 1.9), (650, 2), (900, 2), (650, 5)]
    budgets = [budget.update(measured, used=800, now_ns=int(at * SHORTAGE_NS)) for measured, at in steps]
    assert [900, 800, 800, 700, 700, 650, 900, 800] == budgets


def test_overhead_rises_again_after_repacking() -> None:
    """New keys split the packed pages, which must count before they have reached their former peak."""
    overhead = PageOverhead(0)
    steps = [(1500, 1000), (1100, 1000), (1200, 1000)]
    assert [500, 100, 200] == [overhead.update(page_bytes=pages, footprint_bytes=size) for pages, size in steps]


def test_only_new_pages_raise_the_overhead() -> None:
    """Evictions that free no pages do not call for more evictions, but pages that grow under churn do."""
    overhead = PageOverhead(0)
    steps = [(1100, 1000), (1100, 500), (1110, 500), (520, 500)]
    assert [100, 100, 140, 20] == [overhead.update(page_bytes=pages, footprint_bytes=size) for pages, size in steps]
