"""Computes the memory that the indexes of a replica take for its keys, from the counters in `NamespaceUsage`.

The heap cannot be measured per namespace, so each index is charged a measured constant per key, plus the key's length
if it holds the key (`benchmarks/features/key_memory.py`).
"""

from typing import Final

from raftcache.statemachine.indexes.key_queues import HANDLE_BYTES
from raftcache.statemachine.model.collection_records import PAGES
from raftcache.statemachine.tables.keys import KeyTable
from raftcache.statemachine.tables.namespaces import Eviction
from raftcache.statemachine.tables.usage import KeyTotals

KEY_BYTES: Final = 40
"""The memory of a page of a collection, or of a key without a TTL or an eviction policy."""


class KeyMemory:
    """The bytes of memory that a replica's keys take at one moment, assuming that its eviction orders are complete."""

    def __init__(self, table: KeyTable) -> None:
        self._namespaces = table.namespaces
        self._expiries = table.expiries
        self._pages = table.namespaces.usage(PAGES)
        # Pages that await garbage collection must not be charged to the remaining collections.
        self._paged_bytes = max(1, self._pages.record_bytes, sum([each.paged_bytes() for each in table.usage.values()]))

    def total(self, namespace: int) -> int:
        """Returns the memory of all keys of a namespace. Each leased key is charged as if it also had a TTL."""
        used = self._namespaces.usage(namespace)
        expiring = used.volatile.plus(used.leased)
        return self._of_records(expiring.plus(used.permanent)) + self._of_expiries(expiring) + self._of_order(namespace)

    def evictable(self, namespace: int) -> int:
        """Returns the memory of the keys that the namespace's policy may evict."""
        expiring, evictable = self._namespaces.usage(namespace).volatile, self._namespaces.evictable(namespace)
        return self._of_records(evictable) + self._of_expiries(expiring) + self._of_order(namespace)

    def keys_in(self, namespace: int, size: int) -> int:
        """Returns how many evictable keys the namespace can add with `size` more bytes of memory. If `size` is negative,
        so is the result, which is then how many it must evict.

        New keys are expected to have no pages, because one large collection says nothing about the keys that follow it.
        If they do have pages, the next count includes them.
        """
        totals, memory = self._namespaces.evictable(namespace), self.evictable(namespace)
        if size > 0:
            memory -= self._of_pages(totals)
        return size * max(1, totals.keys) // max(KEY_BYTES, memory)

    def dropped(self) -> int:
        """Returns the memory that the keys of dropped namespaces take until they are removed."""
        return sum(map(self.total, self._namespaces.dropped_with_keys()))

    def _of_records(self, totals: KeyTotals) -> int:
        return KEY_BYTES * totals.keys + self._of_pages(totals)

    def _of_pages(self, totals: KeyTotals) -> int:
        # A page does not name its namespace, so the collections that have pages share them by size.
        return KEY_BYTES * (self._pages.keys * totals.paged_bytes // self._paged_bytes)

    def _of_order(self, namespace: int) -> int:
        if self._namespaces.evicting.get(namespace) is Eviction.TTL:
            return 0
        evictable = self._namespaces.evictable(namespace)
        return HANDLE_BYTES * evictable.keys + evictable.key_bytes

    def _of_expiries(self, totals: KeyTotals) -> int:
        return self._expiries.memory_bytes(keys=totals.keys, key_bytes=totals.key_bytes)
