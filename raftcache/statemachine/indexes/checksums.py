"""The checksums of the current records, kept in memory to detect the outdated ones that a lost disk write brings back.

A disk that loses a write later returns what the block held before. That may be an earlier version of the same page,
whose records all have valid checksums. So a key's record is accepted from the store only if its checksum is listed
here. A damaged replica thus stops before it serves such a record, applies an entry to it, or computes a proposal from
it. A condition in the log could not do that: a leader responds before it could hear that its followers disagree.

Invariant: a record is listed while it is in the store, and the memtable has no newer write of its key. So a key that is
written again and again costs nothing here.
"""

from typing import Final

from raftcache.errors import Corruption
from raftcache.statemachine.indexes.packed_keys import untracked
from raftcache.statemachine.model.layout import TABLE_DATA, damaged_record_error, verify_record

KEPT_BYTES: Final = 6
"""The bytes kept of each checksum. With 100 million records, one outdated record in 3 million goes undetected."""
BUCKET_CHECKSUMS: Final = 24
"""The mean number of checksums in a bucket. A bucket has 50 bytes of overhead, and each lookup searches one."""

_DATA: Final[int] = TABLE_DATA[0]


class RecordChecksums:
    """Detects the outdated records that a shard's store returns after a lost disk write. It holds the checksum of each
    key's current record, so a record whose checksum is missing here is outdated. It covers only `TABLE_DATA`.

    A record is *listed* once its checksum is here.

    The checksums form a multiset in a linear hash table, which grows by one bucket at a time. Python's salted `hash`
    chooses the bucket, so that no client can overfill one bucket. No result depends on that choice.
    """

    def __init__(self, count: int = 0) -> None:
        """Starts without checksums, and with the buckets for `count` records."""
        self._buckets: list[bytes] = untracked([b""] * (count // BUCKET_CHECKSUMS + 1))
        self._mask: int = (1 << len(self._buckets).bit_length()) - 1
        """The bits of a hash that choose its bucket. The highest is dropped if that bucket does not exist yet."""
        self._count = 0

    def check(self, key: bytes, record: bytes) -> None:
        """Confirms that the store's `record` for `key` is current. Raises: `Corruption`, `UnsupportedVersion`."""
        if key and key[0] == _DATA and not self._is_listed(record):
            raise _outdated_error(key, record)

    def add(self, key: bytes, record: bytes) -> None:
        """Lists `record`, which is stored under `key`."""
        if key[0] != _DATA:
            return
        checksum = record[-KEPT_BYTES:]
        self._buckets[self._bucket_of(checksum)] += checksum
        self._count += 1
        if self._count > BUCKET_CHECKSUMS * len(self._buckets):
            self._add_bucket()

    def remove(self, key: bytes, record: bytes) -> None:
        """Notes that a key's stored record, which has passed `check`, is being replaced or deleted."""
        checksum = record[-KEPT_BYTES:]
        number = self._bucket_of(checksum)
        bucket = self._buckets[number]
        at = _find(bucket, checksum)
        if at < 0:
            raise _outdated_error(key, record)
        self._buckets[number] = bucket[:at] + bucket[at + KEPT_BYTES :]
        self._count -= 1

    def _is_listed(self, record: bytes) -> bool:
        checksum = record[-KEPT_BYTES:]
        return _find(self._buckets[self._bucket_of(checksum)], checksum) >= 0

    def _bucket_of(self, checksum: bytes) -> int:
        number = hash(checksum) & self._mask
        return number if number < len(self._buckets) else number & (self._mask >> 1)

    def _add_bucket(self) -> None:
        """Grows the hash table by splitting one bucket in two."""
        buckets = self._buckets
        if len(buckets) > self._mask:
            self._mask = 2 * self._mask + 1
        number = len(buckets) & (self._mask >> 1)
        shared, buckets[number] = buckets[number], b""
        buckets.append(b"")
        for at in range(0, len(shared), KEPT_BYTES):
            checksum = shared[at : at + KEPT_BYTES]
            buckets[self._bucket_of(checksum)] += checksum


def _outdated_error(key: bytes, record: bytes) -> Corruption:
    """Returns the error for an intact but outdated record. Raises: `Corruption` if it is damaged instead."""
    verify_record(key, record)
    return damaged_record_error(key, record, "is an outdated version: the disk has lost a write")


def _find(bucket: bytes, checksum: bytes) -> int:
    """Returns the offset of `checksum` in `bucket`, or -1. A match across two checksums does not count."""
    at = bucket.find(checksum)
    while at > 0 and at % KEPT_BYTES:
        at = bucket.find(checksum, at + 1)
    return at
