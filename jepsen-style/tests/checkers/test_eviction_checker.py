"""The checker of eviction, on histories that are wrong in one way each."""

import pytest

from faults.checkers.eviction import check_eviction
from faults.history import Op


@pytest.mark.parametrize(
    ("reads", "keys", "evictions", "reason"),
    [
        ([2, None], 2, 1, "none came back"),
        ([2, None, 2], 2, 1, "evicted value came back"),
        ([1], 2, 1, "overwritten value came back"),
        ([9], 2, 1, "nobody had written"),
        ([None], 2, 0, "3 keys were created, 0 evicted"),
        ([2], 3, 0, "beyond the limit"),
        ([None], 0, 3, "without need"),
    ],
)
def test_each_broken_promise_is_named(reads: list[int | None], keys: int, evictions: int, reason: str) -> None:
    """Three keys in a cache of two. The first is written twice, and then read."""
    steps = [(key, "write_cached", value, value != 2) for value, key in enumerate("aabc", 1)]
    steps += [("a", "read", None, found) for found in reads]
    steps += [("default", "usage", None, {"keys": keys, "keys_max": 2, "evictions": evictions})]
    verdict = check_eviction([Op(0, *step, 10 * at, 10 * at + 5, "ok") for at, step in enumerate(steps)])
    assert (True, reason == "none came back") == (reason in verdict.reason, verdict.ok)
