"""Checks that a run has exercised the client cache. Whether its reads are right is for `check_register` to say."""

from collections.abc import Sequence

from faults.checkers.verdict import Verdict, ok, unknown
from faults.history import Op

HITS_MIN = 100
RECALLS_MIN = 5
"""Ten seconds without faults of nodes have about 1,000 hits and 100 recalls."""


def check_cache_use(history: Sequence[Op]) -> Verdict:
    """Returns unknown unless clients have answered enough reads from their caches, and writes have recalled enough
    of their copies.
    """
    hits, recalls = count_cache_use(history)
    found = f"{hits:,} reads were cache hits, and {recalls:,} copies were recalled"
    if hits < HITS_MIN or recalls < RECALLS_MIN:
        return unknown("cache use", f"{found}; a run needs {HITS_MIN} and {RECALLS_MIN}")
    return ok("cache use", found, hits=hits, recalls=recalls)


def count_cache_use(history: Sequence[Op]) -> tuple[int, int]:
    """Returns how many reads were answered from the memory of clients, and how many of their copies were recalled."""
    hits = sum(op.extra.get("cache") == "hit" for op in history)
    return hits, sum(int(str(op.extra.get("recalls", 0))) for op in history)
