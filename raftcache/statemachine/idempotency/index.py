"""The index of a shard's idempotency keys. It says which segments may hold a key, so that a new key reads no record.

It takes about 20 bytes of memory for each key, however large the results are.
"""

from bisect import bisect_left, insort
from struct import Struct
from typing import Final

from raftcache.statemachine.idempotency.records import HEAD_BYTES, HEADS_AT, KEY_ID_BYTES, segment_hash, u32_at
from raftcache.statemachine.indexes.packed_keys import untracked

NEVER_MS: Final = 1 << 61
BUCKETS: Final = 1 << 14
"""The number of hash buckets. With a million keys, each has 60 items."""
_FINGERPRINT: Final = Struct(">I").pack
_ITEM_BYTES: Final = 13
"""The size of a bucket's item: the fingerprint of a key id, and the record key of its segment."""


class IndexedSegment:
    """What the index knows of one segment."""

    def __init__(self, key: bytes) -> None:
        self.expiry_ms: int = int.from_bytes(key[1:])
        self.count = 0
        self.hash = 0
        self.bytes_by_user: dict[int, int] = {}


class IdempotencyIndex:
    """Maps key ids to segments, and counts the bytes of each user.

    Python's salted `hash` gives bucket and fingerprint, so that no client can make them collide. No result depends on
    them. The items of a removed segment are dropped when their bucket next grows.
    """

    def __init__(self) -> None:
        self.segments: dict[bytes, IndexedSegment] = {}
        """The segments by record key."""
        self.order: list[bytes] = []
        """The record keys of the segments, oldest first."""
        self.expiry_ms = NEVER_MS
        """The shard time at which the oldest segment expires."""
        self.hash = 0
        self.used_bytes = 0
        self.bytes_by_user: dict[int, int] = {}
        self._buckets: list[bytes] = []

    def candidates(self, key_id: bytes) -> list[bytes]:
        """Returns the record keys of the segments that probably hold `key_id`. No other segment does."""
        found: list[bytes] = []
        if self._buckets:
            hashed = hash(key_id)
            bucket, fingerprint = self._buckets[hashed & (BUCKETS - 1)], _FINGERPRINT(hashed >> 16 & 0xFFFF_FFFF)
            at = bucket.find(fingerprint)
            while at >= 0:
                if (key := bucket[at + 4 : at + _ITEM_BYTES]) in self.segments:
                    found.append(key)
                at = bucket.find(fingerprint, at + 1)
        return found

    def update(self, key: bytes, record: bytes) -> None:
        """Indexes a segment that is new or has grown. Its `record` needs no bodies."""
        segment = self.segments.get(key)
        if segment is None:
            segment = self.segments[key] = IndexedSegment(key)
            insort(self.order, key)
            self.expiry_ms = min(self.expiry_ms, segment.expiry_ms)
            self._buckets = self._buckets or untracked([b""] * BUCKETS)
        for position in range(segment.count, record[1]):
            at = HEADS_AT + position * HEAD_BYTES
            self._add_item(record[at : at + KEY_ID_BYTES], key)
            user, size = u32_at(record, at), u32_at(record, at + KEY_ID_BYTES)
            segment.bytes_by_user[user] = segment.bytes_by_user.get(user, 0) + size
            self.bytes_by_user[user] = self.bytes_by_user.get(user, 0) + size
            self.used_bytes += size
        self.hash ^= segment.hash
        segment.count, segment.hash = record[1], segment_hash(record)
        self.hash ^= segment.hash

    def _add_item(self, key_id: bytes, key: bytes) -> None:
        hashed = hash(key_id)
        bucket, live_at = self._buckets[hashed & (BUCKETS - 1)], 0
        while live_at < len(bucket) and bucket[live_at + 4 : live_at + _ITEM_BYTES] not in self.segments:
            live_at += _ITEM_BYTES
        item: bytes = _FINGERPRINT(hashed >> 16 & 0xFFFF_FFFF) + key
        self._buckets[hashed & (BUCKETS - 1)] = (bucket[live_at:] if live_at else bucket) + item

    def remove(self, key: bytes) -> None:
        """Forgets the segment with this record key."""
        segment = self.segments.pop(key)
        del self.order[bisect_left(self.order, key)]
        self.hash ^= segment.hash
        for user, size in segment.bytes_by_user.items():
            self.used_bytes -= size
            self.bytes_by_user[user] -= size
            if not self.bytes_by_user[user]:
                del self.bytes_by_user[user]
        if self.order:
            self.expiry_ms = self.segments[self.order[0]].expiry_ms
        else:
            self.expiry_ms, self._buckets = NEVER_MS, []
