"""The expiry index: a shard's keys with a TTL, soonest first. It tells the leader what to remove, and decides no state.

The index lives in memory on every replica, and takes about 12 bytes plus the stored key for each key with a TTL. On
disk it would cost each put two more records.
"""

from raftcache.statemachine.indexes.scored_keys import ScoredKeySet
from raftcache.statemachine.model.ttl import FieldTimes


class ExpiryIndex:
    """A shard's keys with a TTL, by namespace and ordered by expiry. `KeyTable` updates it with every write."""

    def __init__(self) -> None:
        self._orders: dict[int, ScoredKeySet] = {}
        self.leased: dict[tuple[int, bytes], int] = {}
        """The expiry, in shard time, of each `(namespace, key)` that has both a TTL and a lease."""
        self.hashes: dict[int, ScoredKeySet] = {}
        """The hashes whose fields have TTLs, by namespace and scored by their first field's expiry. No set is empty."""
        self.added = 0
        """The number of keys that have gained a TTL since the state was loaded. Expired keys must be removed as fast as
        this number grows.
        """
        self.added_fields = 0
        """The same number for the fields of hashes."""

    def of(self, namespace: int) -> ScoredKeySet:
        """Returns the keys with a TTL in `namespace`, scored by expiry. The set is created if it is missing."""
        order = self._orders.get(namespace)
        if order is None:
            order = self._orders[namespace] = ScoredKeySet()
        return order

    def update_hash(self, namespace: int, key: bytes, *, old: FieldTimes | None, new: FieldTimes | None) -> None:
        """Notes that the `FieldTimes` of a key have changed."""
        order = self.hashes.get(namespace)
        if order is None:
            order = self.hashes[namespace] = ScoredKeySet()
        if old is not None:
            order.discard(old.shard_time_of(old.first_ms), key)
        if new is not None:
            order.add(new.shard_time_of(new.first_ms), key)
            self.added_fields += max(0, new.count - (0 if old is None else old.count))
        if not order.count:
            del self.hashes[namespace]

    def has_fields_due(self, now_ms: int) -> bool:
        """Returns whether a hash has a field whose expiry is at or before the shard time `now_ms`."""
        return any(order.first(now_ms, 1) for order in self.hashes.values())

    def forget(self, namespace: int) -> None:
        """Frees the index of a namespace that was dropped and has no keys left."""
        self._orders.pop(namespace, None)

    def count(self, namespace: int) -> int:
        """Returns the number of keys with a TTL in `namespace`."""
        return self._orders[namespace].count if namespace in self._orders else 0

    def evictable(self, namespace: int, through_ms: int, most: int) -> list[bytes]:
        """Returns up to `most` keys of `namespace` that have no lease and expire by `through_ms`, soonest first."""
        asked = most
        while True:
            found = self.of(namespace).first(through_ms, asked)
            keys = [key for key in found if (namespace, key) not in self.leased] if self.leased else found
            if len(keys) >= most or len(found) < asked:
                return keys[:most]
            asked *= 4

    def namespaces_due(self, now_ms: int) -> list[int]:
        """Returns the namespaces that have keys whose expiry is at or before the shard time `now_ms`."""
        return [namespace for namespace, order in self._orders.items() if order.first(now_ms, 1)]
