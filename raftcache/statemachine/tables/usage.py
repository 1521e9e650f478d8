"""Counts the keys and bytes of each namespace in a shard.

Which keys a policy may evict depends on their lifetime, and one list can be larger than all other keys together. So
permanent, volatile and leased keys are counted separately. Every counter is a sum over the records, and therefore equal
on all replicas.
"""

from dataclasses import dataclass, field

from raftcache.statemachine.model.collection_records import last_page_number_of, root_head_of
from raftcache.statemachine.model.footprint import record_footprint
from raftcache.statemachine.model.layout import (
    COLLECTION,
    DATA_PREFIX_BYTES,
    RECORD_BYTES_MIN,
    TABLE_DATA,
    TABLE_META,
    expiry_of,
    field_times_of,
    lease_of,
    namespace_of,
    table_end,
)
from raftcache.statemachine.model.records import Records

UsageBreakdown = dict[int, list[list[int]]]
"""The `NamespaceUsage.breakdown` of each namespace, by its number."""


@dataclass(slots=True)
class KeyTotals:
    """The number and the sizes of a group of keys."""

    keys: int = 0
    record_bytes: int = 0
    """The sum of their `footprint`."""
    key_bytes: int = 0
    """The total length of the stored keys, which the indexes hold in memory."""
    paged_bytes: int = 0
    """The part of `record_bytes` that belongs to collections with pages."""

    def plus(self, other: "KeyTotals") -> "KeyTotals":
        return KeyTotals(
            self.keys + other.keys,
            self.record_bytes + other.record_bytes,
            self.key_bytes + other.key_bytes,
            self.paged_bytes + other.paged_bytes,
        )


@dataclass(slots=True)
class NamespaceUsage:
    """The keys and bytes that one namespace holds in one shard. Expired keys count until they are removed."""

    keys: int = 0
    record_bytes: int = 0
    """The bytes that the keys count for in the quota: the sum of their `footprint`."""
    expiring: int = 0
    """The number of keys with a TTL."""
    # `ShardUsage` stores the fields above. The following ones are stored with the Merkle tree, and otherwise recounted.
    permanent: KeyTotals = field(default_factory=KeyTotals)
    """The keys with neither a TTL nor a lease."""
    volatile: KeyTotals = field(default_factory=KeyTotals)
    """The keys with a TTL and without a lease."""
    leased: KeyTotals = field(default_factory=KeyTotals)
    expiring_hashes: KeyTotals = field(default_factory=KeyTotals)
    """The hashes whose fields have TTLs, which are also in one of the three groups above. Only their number is counted."""

    def add(self, record_key: bytes, record: bytes) -> None:
        """Counts one more key, given its verified `record` and the key under which the store holds it."""
        self.count(len(record_key) - DATA_PREFIX_BYTES, record, 1, expiry_of(record), lease_of(record))

    def count(self, key_bytes: int, record: bytes, sign: int, expiry_ms: int, lease: int) -> None:
        """Adds a key to the counters if `sign` is 1, or subtracts it if `sign` is -1."""
        size = sign * record_footprint(key_bytes, record)
        self.keys += sign
        self.record_bytes += size
        if expiry_ms:
            self.expiring += sign
        group = self.leased if lease else self.volatile if expiry_ms else self.permanent
        group.keys += sign
        group.record_bytes += size
        group.key_bytes += sign * key_bytes
        if record[1] & COLLECTION:
            if last_page_number_of(root_head_of(record)):
                group.paged_bytes += size
            if field_times_of(record) is not None:
                self.expiring_hashes.keys += sign

    def paged_bytes(self) -> int:
        return self.permanent.paged_bytes + self.volatile.paged_bytes + self.leased.paged_bytes

    def breakdown(self) -> list[list[int]]:
        """Returns the `KeyTotals` of the groups as plain numbers, for storing or sending them."""
        return [
            [of.keys, of.record_bytes, of.key_bytes, of.paged_bytes]
            for of in (self.permanent, self.volatile, self.leased, self.expiring_hashes)
        ]

    def set_breakdown(self, rows: list[list[int]]) -> None:
        groups = [KeyTotals(row[0], row[1], row[2], row[3]) for row in rows]
        self.permanent, self.volatile, self.leased, self.expiring_hashes = groups


def breakdown_of(usage: dict[int, NamespaceUsage]) -> UsageBreakdown:
    """Returns the breakdown of each namespace that has keys."""
    return {number: used.breakdown() for number, used in sorted(usage.items()) if used.keys}


def count_usage(records: Records) -> dict[int, NamespaceUsage]:
    """Computes the usage of every namespace by reading all key records. It does not verify them."""
    usage: dict[int, NamespaceUsage] = {}
    prefix, used = TABLE_META, NamespaceUsage()
    for record_key, record in records.scan(TABLE_DATA, table_end(TABLE_DATA)):
        if not record_key.startswith(prefix):
            prefix, used = record_key[:DATA_PREFIX_BYTES], usage.setdefault(namespace_of(record_key), NamespaceUsage())
        if len(record) >= RECORD_BYTES_MIN:  # A shorter one is damaged, which its reader finds out.
            used.add(record_key, record)
    return usage
