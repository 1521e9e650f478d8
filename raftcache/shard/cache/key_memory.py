"""Computes the memory that the indexes of a replica take for its keys, from the counters in `NamespaceUsage`.

Only a replica whose Merkle tree or expiry index is not stored yet takes such memory: below feature level 2, and until
its conversion has ended. Eviction policies do not count here, because they have a budget of their own.

While the cluster may go back to release 0.5.0, a cache must stay small enough for that release. Its keys are then
charged what they take there, which is more, and includes the eviction order.

The heap cannot be measured per namespace, so each index is charged a measured constant per key, plus the key's length
if it holds the key (`benchmarks/features/key_memory.py`).
"""

from typing import Final

from raftcache.statemachine.indexes.key_queues import HANDLE_BYTES
from raftcache.statemachine.model.collection_records import PAGES
from raftcache.statemachine.tables.keys import KeyTable
from raftcache.statemachine.tables.namespaces import Eviction
from raftcache.statemachine.tables.usage import KeyTotals

KEY_BYTES: Final = 20
"""The memory of a key, or of a page of a collection, in a Merkle tree that is not stored."""
PREVIOUS_KEY_BYTES: Final = 40
"""The memory of a key without a TTL or an eviction policy, or of a page of a collection, in release 0.5.0."""


class KeyMemory:
    """The bytes of memory that a replica's keys take at one moment."""

    def __init__(self, table: KeyTable, *, may_go_back: bool = False) -> None:
        self._namespaces = table.namespaces
        self._expiries = table.indexes.expiries
        self._may_go_back = may_go_back
        self._key_bytes = PREVIOUS_KEY_BYTES if may_go_back else 0 if table.records.tree.is_stored else KEY_BYTES
        self.grows_with_keys = self._key_bytes + self._of_expiries(KeyTotals(keys=1)) > 0
        """Whether more keys can take more memory."""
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
        return self._key_bytes * totals.keys + self._of_pages(totals)

    def _of_pages(self, totals: KeyTotals) -> int:
        # A page does not name its namespace, so the collections that have pages share them by size.
        return self._key_bytes * (self._pages.keys * totals.paged_bytes // self._paged_bytes)

    def _of_order(self, namespace: int) -> int:
        if not self._may_go_back or self._namespaces.evicting.get(namespace) is Eviction.TTL:
            return 0
        evictable = self._namespaces.evictable(namespace)
        return HANDLE_BYTES * evictable.keys + evictable.key_bytes

    def _of_expiries(self, totals: KeyTotals) -> int:
        return self._expiries.memory_bytes(keys=totals.keys, key_bytes=totals.key_bytes)
