"""The checksums of the current records, kept in memory to detect the outdated ones that a lost disk write brings back.

A disk that loses a write later returns what the block held before. That may be an earlier version of the same page,
whose records all have valid checksums. So a key's record is accepted from the store only if its checksum is listed
here. A damaged replica thus stops before it serves such a record, applies an entry to it, or computes a proposal from
it. A condition in the log could not do that: a leader responds before it could hear that its followers disagree.

Invariant: a record is listed while it is in the store, and the memtable has no newer write of its key. So a key that is
written again and again costs nothing here.

Different records may have the same checksum, by chance or by a client's choice. So the table never decides whether a
record still has to be listed. Its key and its revision do.

Caveat: after a load, the records of the loaded state are listed in steps. They have just been verified, and are trusted
until their turn. At the end they must add up to the loaded state hash.
"""

from collections.abc import Callable
from typing import Final

from raftcache.errors import Corruption
from raftcache.statemachine.model.layout import TABLE_DATA, damaged_record_error, hash_of, table_end, verify_record
from raftcache.statemachine.model.records import Records

KEPT_BYTES: Final = 6
"""The bytes that are kept of each checksum. With 100 million records, one outdated record in 3 million goes undetected.
"""
BUCKET_CHECKSUMS: Final = 24
"""The mean number of checksums in a bucket. A bucket has 50 bytes of overhead, and each lookup searches one."""
EXTEND_RECORDS: Final = 256
EXTEND_BYTES: Final = 256 << 10
"""One call of `extend` stops after this many bytes of records, or after `EXTEND_RECORDS`. Either takes under 1 ms."""

_DATA_END: Final = table_end(TABLE_DATA)
_DATA: Final[int] = TABLE_DATA[0]


class RecordChecksums:
    """Detects the outdated records that a shard's store returns after a lost disk write. It holds the checksum of each
    key's current record, so a record whose checksum is missing here is outdated. It covers only `TABLE_DATA`.

    A record is *listed* once its checksum is here. After a state is loaded, `extend` lists its records in steps.

    The checksums form a multiset in a linear hash table, which grows by one bucket at a time. Python's salted `hash`
    chooses the bucket, so that no client can overfill one bucket. No result depends on that choice.
    """

    def __init__(self, *, count: int = 0, state_hash: int = 0, revision: int = 0) -> None:
        """Starts without checksums. The arguments are the loaded state's number of records, hash and revision."""
        self._cursor = TABLE_DATA if count else _DATA_END
        """The record key at which `extend` continues. All records before it are listed."""
        self._unlisted_count = count
        self._unlisted_hash = state_hash
        """The sum of the checksums of the records that `extend` has yet to list."""
        self._loaded_revision = revision
        self._buckets = [b""] * (count // BUCKET_CHECKSUMS + 1)
        self._mask: int = (1 << len(self._buckets).bit_length()) - 1
        """The bits of a hash that choose its bucket. The highest is dropped if that bucket does not exist yet."""
        self._count = 0

    @property
    def complete(self) -> bool:
        """Whether all records of the loaded state are listed, so that every outdated record is detected."""
        return self._cursor == _DATA_END

    def check(self, key: bytes, record: bytes) -> None:
        """Confirms that `record`, which the store has returned for `key`, is current.

        Raises: `Corruption`, `UnsupportedVersion`.
        """
        if key and key[0] == _DATA and not self._is_listed(record) and not self._awaits_listing(key, record):
            raise _outdated_error(key, record)

    def add(self, key: bytes, record: bytes) -> None:
        """Accounts for the checksum of `record`, which is being stored under `key`."""
        if key[0] != _DATA:
            return
        if self._awaits_listing(key, record):
            # A new TTL, or the copy of a split, keeps an old revision.
            self._count_unlisted(record, 1)
        else:
            self._list(record)

    def remove(self, key: bytes, record: bytes) -> None:
        """Notes that a key's stored record, which has passed `check`, is being replaced or deleted."""
        if self._awaits_listing(key, record):
            self._count_unlisted(record, -1)
            return
        checksum = record[-KEPT_BYTES:]
        number = self._bucket_of(checksum)
        bucket = self._buckets[number]
        at = _find(bucket, checksum)
        if at < 0:
            raise _outdated_error(key, record)
        self._buckets[number] = bucket[:at] + bucket[at + KEPT_BYTES :]
        self._count -= 1

    def extend(self, stored: Records, is_replaced: Callable[[bytes], bool]) -> None:
        """Adds the checksums of the next few records in `stored`, the loaded state. It skips a key if `is_replaced`
        says that the memtable has a newer version.

        Raises: `Corruption` if records have gone missing or become outdated since the state was loaded.
        """
        size = 0
        for count, (key, record) in enumerate(stored.scan(self._cursor, _DATA_END)):
            if not self._unlisted_count:
                break
            if count == EXTEND_RECORDS or size >= EXTEND_BYTES:
                if key <= self._cursor:
                    raise damaged_record_error(key, record, "is out of order")
                self._cursor = key
                return
            size += len(record)
            if not is_replaced(key) and self._awaits_listing(key, record):
                self._count_unlisted(record, -1)
                self._list(record)
        if self._unlisted_count or self._unlisted_hash:
            raise Corruption("the live state lacks records, or has outdated versions, since it was loaded")
        self._cursor = _DATA_END

    def _awaits_listing(self, key: bytes, record: bytes) -> bool:
        """Returns whether `extend` has yet to list the record. Raises: `Corruption`, `UnsupportedVersion`."""
        return self._unlisted_count > 0 and key >= self._cursor and verify_record(key, record) <= self._loaded_revision

    def _count_unlisted(self, record: bytes, change: int) -> None:
        """Updates the totals of the records that are not listed yet. `change` is 1 to add `record`, or -1 to remove it."""
        self._unlisted_count += change
        self._unlisted_hash += change * hash_of(record)

    def _list(self, record: bytes) -> None:
        """Adds the checksum of `record` to the table."""
        checksum = record[-KEPT_BYTES:]
        self._buckets[self._bucket_of(checksum)] += checksum
        self._count += 1
        if self._count > BUCKET_CHECKSUMS * len(self._buckets):
            self._add_bucket()

    def _is_listed(self, record: bytes) -> bool:
        """Returns whether the checksum of `record` is in the table."""
        checksum = record[-KEPT_BYTES:]
        return _find(self._buckets[self._bucket_of(checksum)], checksum) >= 0

    def _bucket_of(self, checksum: bytes) -> int:
        """Returns the number of the bucket in which `checksum` belongs."""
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
