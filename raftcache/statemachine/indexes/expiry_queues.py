"""The expiry index of one namespace: three priority queues of `(shard time, stored key)`, in memory and in the store.

    add ──► buffer (memory, sorted) ──spill: the latest entries──► segments (table T, sorted by their first time)
    soonest ◄──┘        ▲──────────────load: the first segment──────────┘

A *segment* is a record that packs about one page of sorted entries, under the key

    T namespace(u32) kind(u8) first time(u64) serial number(u64)

A spill only writes new records, so a write never reads the index, and its cost does not depend on how its TTL compares
with others. The segments of different spills may overlap in time. Loading merges them in the buffer, and the next spill
writes segments that overlap less, as in an external merge sort.

A rebuild starts a new *generation* of segments, which is told from the old one by the serial numbers. Both are read
until the new one is complete, and the old one is then deleted.
"""

from typing import Final

from raftcache.errors import Corruption
from raftcache.statemachine.indexes.memtable import Memtable
from raftcache.statemachine.indexes.packed_keys import SEPARATOR
from raftcache.statemachine.indexes.scored_keys import NO_SCORE, ScoredKeySet, score_of
from raftcache.statemachine.model.footprint import PAGE_BYTES, PAGE_HEAD_BYTES
from raftcache.statemachine.model.layout import HASH_BYTES, TABLE_EXPIRY, is_sealed, seal

VOLATILE: Final = 0
"""The kind of queue for keys with a TTL of their own and without a lease. Only these may be evicted."""
PROTECTED: Final = 1
"""The kind of queue for the other keys that expire: those with a lease, and hashes that only end with their last field."""
FIELDS: Final = 2
"""The kind of queue for hashes whose fields have TTLs, by the expiry of their first field."""
KINDS: Final = (VOLATILE, PROTECTED, FIELDS)
NEVER: Final = NO_SCORE
"""A shard time after every expiry."""

SEGMENT_BYTES: Final[int] = PAGE_BYTES - PAGE_HEAD_BYTES - HASH_BYTES - 1
"""The most bytes of entries in a segment, with which its record fills one page of the store."""
SWEPT_SEGMENTS: Final = 128
"""The number of segments that one step checks for their generation."""
_VERSION: Final = b"\1"
_TIME_AT: Final = 6
_SERIAL_AT: Final = 14


class ExpiryQueue:
    """The entries of one kind in one namespace."""

    def __init__(self) -> None:
        self.buffer = ScoredKeySet()
        self.stored_count = 0
        """The number of entries in the segments of the current generation."""
        self.stored_ms = NEVER
        """No segment begins before this shard time. It is `NEVER` if there are none."""
        self.first_key = b""
        """No segment has a lower record key. Searching from here skips the tombstones of loaded segments."""

    @property
    def count(self) -> int:
        """The number of entries, without those in an old generation."""
        return self.buffer.count + self.stored_count

    def first_ms(self) -> int:
        """Returns a shard time before which the queue has no entry. It reads nothing."""
        return min(self.buffer.score_min(), self.stored_ms)


class NamespaceExpiries:
    """The queues of one namespace, and the progress of rebuilding them."""

    def __init__(self, records: Memtable, namespace: int) -> None:
        self.queues = [ExpiryQueue() for _ in KINDS]
        self.is_complete = True
        """Whether every key with a TTL has an entry, no later than its expiry."""
        self.damage = ""
        """What was found to be wrong with the queues, until a rebuild has begun."""
        self.next_key: bytes | None = None
        """The stored key at which a rebuild continues to read the records, or None if it has none to read."""
        self.read_keys = 0
        """The number of records that the rebuild has read."""
        self.rebuild_revision = NEVER
        """Keys that were created after this revision have an entry in the current generation, so a rebuild skips them."""
        self.next_serial = 0
        """The serial number of the next segment that is written."""
        self.first_serial = 0
        """The serial number with which the current generation begins."""
        self.sweep_key = b""
        """The record key at which the deletion of the old generation continues. It is empty if there is none."""
        self._records = records
        self._prefix = TABLE_EXPIRY + namespace.to_bytes(4, "big")

    def first_ms(self) -> int:
        return min([queue.first_ms() for queue in self.queues])

    def set_damaged(self, damage: str) -> None:
        self.damage, self.is_complete = damage, False

    def begin_rebuild(self, revision: int) -> None:
        """Starts a new generation, to which the buffers' entries belong."""
        self.damage, self.next_key, self.read_keys, self.first_serial = "", b"", 0, self.next_serial
        self.rebuild_revision = revision
        for queue in self.queues:
            queue.stored_count = 0

    def begin_sweep(self) -> None:
        """Makes `sweep` start at the namespace's first segment."""
        self.sweep_key = self._prefix

    def spill(self, kind: int, count: int) -> None:
        """Moves the latest `count` entries of a buffer into new segments."""
        entries = self.queues[kind].buffer.pop_last_items(count)
        begin = size = 0
        for position, entry in enumerate(entries):
            if size + len(entry) > SEGMENT_BYTES:
                self._write_segment(kind, entries[begin:position])
                begin, size = position, 0
            size += len(entry) + 1
        if entries:
            self._write_segment(kind, entries[begin:])

    def _write_segment(self, kind: int, entries: list[bytes]) -> None:
        queue, first_ms = self.queues[kind], score_of(entries[0])
        key = self._key_of(kind, first_ms) + self.next_serial.to_bytes(8, "big")
        self._records.set(key, seal(key, _VERSION + SEPARATOR.join(entries)))
        self.next_serial += 1
        queue.stored_count += len(entries)
        if first_ms < queue.stored_ms:
            queue.stored_ms, queue.first_key = first_ms, key

    def load(self, kind: int) -> None:
        """Moves the first segment of a queue into its buffer. A damaged segment is dropped, and sets `damage`.

        Raises: `NotCached`, before it has any effect; `Corruption` if the store's tree is damaged.
        """
        queue, records = self.queues[kind], self._records
        lo = self._first_key(kind)
        keys = records.keys(lo, self._key_of(kind + 1, 0), 2)
        if keys:
            key = keys.pop(0)
            segment = records.get(key)
            if segment is None or key < lo or (keys and keys[0] <= key):
                raise Corruption(f"the segment {key!r} of the expiry index is out of order in the live state")
            records.set(key, None)
            self._unpack(queue, key, segment)
        queue.first_key = keys[0] if keys else b""
        queue.stored_ms = min(NEVER - 1, int.from_bytes(keys[0][_TIME_AT:_SERIAL_AT], "big")) if keys else NEVER
        if queue.stored_count < 0 or (queue.stored_count and not keys):
            self.set_damaged(self.damage or "a segment is missing, or an outdated one has come back")

    def request_segments(self, kind: int, count: int) -> None:
        """Requests the pages of the first `count` segments of a queue."""
        self._records.request_range(self._first_key(kind), self._key_of(kind + 1, 0), count, count * PAGE_BYTES)

    def _unpack(self, queue: ExpiryQueue, key: bytes, segment: bytes) -> None:
        if not (segment.startswith(_VERSION) and is_sealed(key, segment)):
            self.set_damaged("a segment fails its checksum")
            return
        entries = segment[len(_VERSION) : -HASH_BYTES].split(SEPARATOR)
        for entry in entries:
            queue.buffer.add_item(entry)
        if self._is_current(key):
            queue.stored_count -= len(entries)

    def sweep(self) -> None:
        """Deletes the next segments of the old generation. Raises: `NotCached`, before it has any effect."""
        keys = self._records.keys(self.sweep_key, self._prefix + b"\xff\xff", SWEPT_SEGMENTS)
        for key in keys:
            if not self._is_current(key):
                self._records.set(key, None)
        self.sweep_key = max(self.sweep_key, keys[-1]) + b"\0" if len(keys) == SWEPT_SEGMENTS else b""
        for queue in self.queues:
            if not (self.sweep_key or queue.stored_count):
                queue.stored_ms, queue.first_key = NEVER, b""

    def _is_current(self, key: bytes) -> bool:
        return self.first_serial <= int.from_bytes(key[_SERIAL_AT:], "big") < self.next_serial

    def _first_key(self, kind: int) -> bytes:
        return self.queues[kind].first_key or self._key_of(kind, self.queues[kind].stored_ms)

    def _key_of(self, kind: int, time_ms: int) -> bytes:
        return self._prefix + bytes([kind]) + time_ms.to_bytes(8, "big")
