"""Counts the hits, misses, evictions and expirations of each namespace on one node, for metrics and statistics.

Each event is counted by one node only, so the sum over all nodes is the cluster's:

- a get, by the node whose replica serves it;
- the lookups of any other Redis command, by the client's node, as INFO counts them;
- an eviction or expiration, by the node that has proposed its log entry. Replaying the log counts nothing.

The counters belong to the process and not to a replica. So they do not change when a replica is moved, rebuilt or
split, and Prometheus sees a reset only at a restart.
"""

from collections.abc import Collection
from dataclasses import dataclass


@dataclass(slots=True)
class NamespaceActivity:
    """The hits, misses, evictions and expirations of one namespace that one node has counted since it started."""

    hits: int = 0
    misses: int = 0
    evictions: int = 0
    expirations: int = 0


class ActivityCounters:
    """One node's counters of hits, misses, evictions and expirations, for each namespace."""

    def __init__(self) -> None:
        self.by_namespace: dict[int, NamespaceActivity] = {}
        """The counters of the namespaces that have been used, by namespace number."""

    def of(self, namespace: int) -> NamespaceActivity:
        """Returns the counters of the namespace with this number, which the caller may increase."""
        activity = self.by_namespace.get(namespace)
        if activity is None:
            activity = self.by_namespace[namespace] = NamespaceActivity()
        return activity

    def count_lookup(self, namespace: int, *, hit: bool) -> None:
        """Counts one read of a key in the namespace with this number, as a hit or a miss."""
        if hit:
            self.of(namespace).hits += 1
        else:
            self.of(namespace).misses += 1

    def lookups(self) -> dict[int, tuple[int, int]]:
        """Returns the hits and the misses of each namespace that has been used, by its number."""
        return {number: (each.hits, each.misses) for number, each in self.by_namespace.items()}

    def keep_only(self, namespaces: Collection[int]) -> None:
        """Forgets the counters of all namespaces but those with the given numbers."""
        self.by_namespace = {number: each for number, each in self.by_namespace.items() if number in namespaces}
