"""The index of a shard's idempotency keys. It says which segments may hold a key, so that a new key reads no record.

It takes about 30 bytes of memory for each key, however large the results are.
"""

from array import array
from bisect import bisect_left, insort
from typing import Final

from raftcache.statemachine.idempotency.records import HEAD_BYTES, HEADS_AT, KEY_ID_BYTES, segment_hash, write_count
from raftcache.statemachine.model.layout import u32_at

NEVER_MS: Final = 1 << 61
PARTITIONS: Final = 256
"""The number of hash tables. With five million keys, rebuilding one takes about 5 ms."""
_NUMBER_BITS: Final = 28
_NUMBER_MASK: Final = (1 << _NUMBER_BITS) - 1
_HASH_MASK: Final = (PARTITIONS << 32) - 1


class IndexedSegment:
    """A segment's expiry, number of writes, hash and size by user, kept in memory."""

    def __init__(self, key: bytes, number: int) -> None:
        self.key = key
        self.number = number
        """The segment's name in this replica's hash tables. It is never 0."""
        self.expiry_ms: int = int.from_bytes(key[1:])
        self.count = 0
        self.hash = 0
        self.bytes_by_user: dict[int, int] = {}


class _Partition:
    """A hash table with linear probing, in one array, so that a key costs one cache miss and no allocation. An item is
    the 32-bit fingerprint of a key id and the number of its segment, or 0 if its place is free.
    """

    def __init__(self, items: list[int]) -> None:
        self.capacity = 16 + 3 * len(items)
        self.items = array("Q", bytes(8 * self.capacity))
        self.count = 0
        for item in items:
            self.add(item)

    def add(self, item: int) -> None:
        at = (item >> _NUMBER_BITS) % self.capacity
        while self.items[at]:
            at = (at + 1) % self.capacity
        self.items[at] = item
        self.count += 1


class UsageByUser:
    """Counts stored bytes, in total and for each user who has some. Its `parent` counts them too."""

    def __init__(self) -> None:
        self.used_bytes = 0
        self.bytes_by_user: dict[int, int] = {}
        self.parent: UsageByUser | None = None

    def add_bytes(self, user: int, size: int) -> None:
        """Counts `size` more bytes for `user`, or fewer if it is negative."""
        self.used_bytes += size
        if total := self.bytes_by_user.get(user, 0) + size:
            self.bytes_by_user[user] = total
        else:
            del self.bytes_by_user[user]
        if self.parent is not None:
            self.parent.add_bytes(user, size)


class IdempotencyIndex(UsageByUser):
    """Maps key ids to segments, and counts the bytes of each user.

    Python's salted `hash` gives partition and fingerprint, so that no client can make them collide. No result depends on
    them. The items of a removed segment are dropped when their partition is next rebuilt.
    """

    def __init__(self) -> None:
        super().__init__()
        self.segments: dict[bytes, IndexedSegment] = {}
        """The segments by record key."""
        self.order: list[bytes] = []
        """The record keys of the segments, oldest first."""
        self.expiry_ms = NEVER_MS
        """The shard time at which the oldest segment expires."""
        self.hash = 0
        self._partitions: list[_Partition] = []
        self._by_number: dict[int, IndexedSegment] = {}
        self._last_number = 0

    def candidates(self, key_id: bytes) -> list[IndexedSegment]:
        """Returns the segments that probably hold `key_id`. No other segment does."""
        found: list[IndexedSegment] = []
        if self._partitions:
            hashed = hash(key_id) & _HASH_MASK
            partition, fingerprint = self._partitions[hashed % PARTITIONS], hashed // PARTITIONS
            at = fingerprint % partition.capacity
            while item := partition.items[at]:
                if item >> _NUMBER_BITS == fingerprint and item & _NUMBER_MASK in self._by_number:
                    found.append(self._by_number[item & _NUMBER_MASK])
                at = (at + 1) % partition.capacity
        return found

    def update(self, key: bytes, record: bytes) -> None:
        """Indexes a segment that is new or has grown. Its `record` needs no bodies."""
        segment = self.segments.get(key)
        if segment is None:
            number = self._last_number = self._last_number % _NUMBER_MASK + 1
            segment = self.segments[key] = self._by_number[number] = IndexedSegment(key, number)
            insort(self.order, key)
            self.expiry_ms = min(self.expiry_ms, segment.expiry_ms)
            self._partitions = self._partitions or [_Partition([]) for _ in range(PARTITIONS)]
        size, end = 0, HEADS_AT + write_count(record) * HEAD_BYTES
        for at in range(HEADS_AT + segment.count * HEAD_BYTES, end, HEAD_BYTES):
            self._add_item(record[at : at + KEY_ID_BYTES], segment.number)
            user, size = u32_at(record, at), size + u32_at(record, at + KEY_ID_BYTES)
            if at + HEAD_BYTES == end or u32_at(record, at + HEAD_BYTES) != user:
                segment.bytes_by_user[user] = segment.bytes_by_user.get(user, 0) + size
                self.add_bytes(user, size)
                size = 0
        self.hash ^= segment.hash
        segment.count, segment.hash = write_count(record), segment_hash(record)
        self.hash ^= segment.hash

    def _add_item(self, key_id: bytes, number: int) -> None:
        hashed = hash(key_id) & _HASH_MASK
        partition = self._partitions[hashed % PARTITIONS]
        partition.add(hashed // PARTITIONS << _NUMBER_BITS | number)
        if 3 * partition.count > 2 * partition.capacity:
            live = [item for item in partition.items if item and item & _NUMBER_MASK in self._by_number]
            self._partitions[hashed % PARTITIONS] = _Partition(live)

    def remove(self, key: bytes) -> None:
        """Forgets the segment with this record key."""
        segment = self.segments.pop(key)
        del self.order[bisect_left(self.order, key)]
        del self._by_number[segment.number]
        self.hash ^= segment.hash
        for user, size in segment.bytes_by_user.items():
            self.add_bytes(user, -size)
        if self.order:
            self.expiry_ms = self.segments[self.order[0]].expiry_ms
        else:
            self.expiry_ms, self._partitions = NEVER_MS, []
