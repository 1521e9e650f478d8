"""The keys of a shard that expire, soonest first. It tells the leader what to remove, and decides nothing.

The index lives in memory only, on every replica: about 65 bytes and the key for each key with a TTL. On disk it would cost each
put two more records. After a state is loaded it is collected from the records, a few at a time (`extend`). Until then expired keys
are hidden like any others, and removed later.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from typing import Final

from raftcache.statemachine.model.layout import data_prefix, decode_record
from raftcache.statemachine.model.records import Records

SCORE_BYTES: Final = 8
BLOCK_ITEMS_MAX: Final = 512
"""An insertion moves half as many pointers: 50 ns."""
EXTEND_RECORDS: Final = 512
EXTEND_BYTES: Final = 2 << 20
"""Of one `extend`; either takes about a millisecond."""


class ScoredKeySet:
    """Of one namespace: a sorted set of *marks*, each an expiry and a key in one string of bytes."""

    def __init__(self) -> None:
        self._blocks: list[list[bytes]] = [[]]
        self._borders: list[bytes] = []
        """Invariant: block `n` holds the marks in `[_borders[n - 1], _borders[n])`. Only a sole block may be empty."""

    def count(self) -> int:
        """Adds up all blocks."""
        return sum(map(len, self._blocks))

    def has(self, expiry_ms: int, key: bytes) -> bool:
        """Whether the key is there, with this expiry."""
        item = expiry_ms.to_bytes(SCORE_BYTES, "big") + key
        block = self._blocks[bisect_right(self._borders, item)]
        at = bisect_left(block, item)
        return at < len(block) and block[at] == item

    def add(self, expiry_ms: int, key: bytes) -> None:
        """Does nothing if it is there."""
        item = expiry_ms.to_bytes(SCORE_BYTES, "big") + key
        number = len(self._borders)
        if number and item < self._borders[-1]:  # With one TTL for all keys it belongs to the last block.
            number = bisect_right(self._borders, item)
        block = self._blocks[number]
        at = bisect_left(block, item)
        if at == len(block) or block[at] != item:
            block.insert(at, item)
            if len(block) > BLOCK_ITEMS_MAX:
                half = len(block) // 2
                self._blocks[number : number + 1] = [block[:half], block[half:]]
                self._borders.insert(number, block[half])

    def discard(self, expiry_ms: int, key: bytes) -> None:
        """Does nothing if it is not there."""
        item = expiry_ms.to_bytes(SCORE_BYTES, "big") + key
        number = bisect_right(self._borders, item)
        block = self._blocks[number]
        at = bisect_left(block, item)
        if at < len(block) and block[at] == item:
            del block[at]
            if not block and self._borders:
                del self._blocks[number]
                del self._borders[max(0, number - 1)]

    def since(self, expiry_ms: int) -> Iterator[tuple[int, bytes]]:
        """Expiries and keys, from `expiry_ms` on."""
        begin = expiry_ms.to_bytes(SCORE_BYTES, "big")
        for number in range(bisect_right(self._borders, begin), len(self._blocks)):
            block = self._blocks[number]
            for item in block[bisect_left(block, begin) :]:
                yield int.from_bytes(item[:SCORE_BYTES], "big"), item[SCORE_BYTES:]

    def first(self, through_ms: int, most: int) -> list[bytes]:
        """The first `most` keys that expire at `through_ms` or before."""
        end = (through_ms + 1).to_bytes(SCORE_BYTES, "big")
        keys: list[bytes] = []
        for block in self._blocks:
            count = min(bisect_left(block, end), most - len(keys))
            keys += [item[SCORE_BYTES:] for item in block[:count]]
            if count < len(block):
                break
        return keys


class ExpiryIndex:
    """See the module. `KeyTable` keeps it up to date."""

    def __init__(self, records: Records, namespaces: list[int]) -> None:
        """`namespaces`: those whose records have keys that expire, in the order in which to collect them."""
        self._records = records
        self._orders: dict[int, ScoredKeySet] = {}
        self._unindexed = [(namespace, data_prefix(namespace)) for namespace in namespaces]
        """What `extend` has still to read: namespaces, each from a record key on."""
        self.leased: dict[tuple[int, bytes], int] = {}
        """Maps (namespace, key) to the expiry in milliseconds of shard time, for each key that has both a TTL and a lease."""
        self.added = 0
        """Keys that got a TTL and had none, since the state was loaded. Removal must keep up with them."""

    def of(self, namespace: int) -> ScoredKeySet:
        """The keys of one namespace."""
        order = self._orders.get(namespace)
        if order is None:
            order = self._orders[namespace] = ScoredKeySet()
        return order

    def forget(self, namespace: int) -> None:
        """The namespace is dropped and empty."""
        self._orders.pop(namespace, None)

    def count(self, namespace: int) -> int:
        """Their number."""
        return self._orders[namespace].count() if namespace in self._orders else 0

    def evictable(self, namespace: int, through_ms: int, most: int) -> list[bytes]:
        """`ScoredKeySet.first` of the keys without a lease."""
        asked = most
        while True:
            found = self.of(namespace).first(through_ms, asked)
            keys = [key for key in found if (namespace, key) not in self.leased] if self.leased else found
            if len(keys) >= most or len(found) < asked:
                return keys[:most]
            asked *= 4

    def namespaces_due(self, now_ms: int) -> list[int]:
        """The namespaces with keys that expire at `now_ms` or before."""
        return [namespace for namespace, order in self._orders.items() if order.first(now_ms, 1)]

    @property
    def complete(self) -> bool:
        """Whether `extend` is done."""
        return not self._unindexed

    def extend(self) -> None:
        """Collects the next records. Raises: `Corruption`."""
        namespace, begin = self._unindexed[0]
        order, size = self.of(namespace), 0
        for count, (record_key, record) in enumerate(self._records.scan(begin, data_prefix(namespace + 1))):
            if count == EXTEND_RECORDS or size >= EXTEND_BYTES:
                self._unindexed[0] = namespace, record_key
                return
            size += len(record)
            entry = decode_record(record_key, record)
            if entry.expiry_ms:
                order.add(entry.expiry_ms, entry.key)
                if entry.lease:
                    self.leased[namespace, entry.key] = entry.expiry_ms
        del self._unindexed[0]
