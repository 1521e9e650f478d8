"""Counts the keys and bytes of each namespace in a shard."""

from dataclasses import dataclass

from raftcache.statemachine.model.footprint import record_footprint
from raftcache.statemachine.model.layout import (
    DATA_PREFIX_BYTES,
    TABLE_DATA,
    TABLE_META,
    expiry_of,
    namespace_of,
    table_end,
)
from raftcache.statemachine.model.records import Records


@dataclass(slots=True)
class NamespaceUsage:
    """The keys and bytes that one namespace holds in one shard. Expired keys count until they are removed."""

    keys: int = 0
    record_bytes: int = 0
    """The bytes that the keys count for in the quota: the sum of their `footprint`."""
    expiring: int = 0
    """The number of keys with a TTL."""

    def add(self, record_key: bytes, record: bytes) -> None:
        """Counts one more key, given its verified `record` and the key under which the store holds it."""
        self.keys += 1
        self.record_bytes += record_footprint(len(record_key) - DATA_PREFIX_BYTES, record)
        if expiry_of(record):
            self.expiring += 1


def count_usage(records: Records) -> dict[int, NamespaceUsage]:
    """Computes the usage of every namespace by reading all key records, which must have been verified."""
    usage: dict[int, NamespaceUsage] = {}
    prefix, used = TABLE_META, NamespaceUsage()
    for record_key, record in records.scan(TABLE_DATA, table_end(TABLE_DATA)):
        if not record_key.startswith(prefix):
            prefix, used = record_key[:DATA_PREFIX_BYTES], usage.setdefault(namespace_of(record_key), NamespaceUsage())
        used.add(record_key, record)
    return usage
