"""Expiry: `Expire` removes expired keys, and `Renew` restarts sliding TTLs. A shard's leader proposes both.

An expired key is already absent for all readers and writers, so `Expire` only frees its space. The leader finds such
keys in `indexes/expiry.py`.
"""

from dataclasses import dataclass

from raftcache.formats.struct_format import U32
from raftcache.model.ids import Term
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE, data_prefix, decode_record
from raftcache.statemachine.model.lease_records import LEASE_KEYS_MAX, LEASES, MEMBERS
from raftcache.statemachine.model.limits import MAINTENANCE_RECORD_BYTES_MAX
from raftcache.statemachine.model.ttl import lifetime_after_use
from raftcache.statemachine.operations.internal.maintenance import MaintenanceOperation
from raftcache.statemachine.tables import leases
from raftcache.statemachine.tables.changes import ChangeKind
from raftcache.statemachine.tables.keys import RECORD_WORK_BYTES, KeyTable


@dataclass(slots=True)
class Expire(MaintenanceOperation):
    """Removes those of `keys` that have expired, all in one revision. In the namespace `LEASES` the keys stand for
    leases, and each lease ends in a revision of its own.
    """

    term: Term
    keys: list[bytes]
    namespace: U32 = DEFAULT_NAMESPACE

    def lookups(self, table: KeyTable) -> list[bytes]:
        found = [data_prefix(self.namespace) + key for key in self.keys]
        if self.namespace == LEASES:
            table.records.require([data_prefix(MEMBERS) + key for key in self.keys])
            for key in self.keys:
                if len(found) < 2 * len(self.keys) + LEASE_KEYS_MAX:
                    found += leases.lease_record_keys(table, int.from_bytes(key[-8:]))
        return found

    def execute(self, table: KeyTable) -> None:
        """Removes the expired keys. Expired leases are left to `table.pending_work`, which the state machine runs next."""
        if self.namespace == LEASES:
            keys = limit_by_record_bytes(table, self.keys, LEASES)
            table.pending_work = leases.expire(table, [key for key in keys if _is_expired(table, key, LEASES)])
        else:
            remove_expired(table, self.keys, self.namespace)


@dataclass(slots=True)
class Renew(MaintenanceOperation):
    """Restarts the sliding TTL of each of `keys`. It skips keys that have expired or have no sliding TTL."""

    term: Term
    keys: list[bytes]
    namespace: U32 = DEFAULT_NAMESPACE

    def execute(self, table: KeyTable) -> None:
        for key in limit_by_record_bytes(table, self.keys, self.namespace):
            entry = table.get_by_stored_key(key, self.namespace)
            if entry is not None and entry.sliding_ms and table.if_alive(entry) is not None:
                table.set_lifetime(entry.key, self.namespace, lifetime_after_use(entry, table.clock.time_ms))


def remove_expired(table: KeyTable, keys: list[bytes], namespace: int) -> None:
    """Removes those of the stored `keys` that have expired, at one new revision, and reads each record only once.
    It must stop at the same key as `limit_by_record_bytes`, or a log of release 0.5.0 would replay to another state.
    """
    prefix, size = data_prefix(namespace), 0
    expired: list[tuple[bytes, bytes]] = []
    for key in dict.fromkeys(keys):
        if size >= MAINTENANCE_RECORD_BYTES_MAX:
            break
        record = table.records.get(prefix + key)
        table.work_bytes += RECORD_WORK_BYTES
        if record is not None:
            size += len(record)
            if table.if_alive(decode_record(prefix + key, record)) is None:
                expired.append((key, record))
    table.work_bytes += size
    if expired:
        table.next_revision()
    for key, record in expired:
        table.remove(ChangeKind.EXPIRED, namespace, key, prefix + key, record)


def _is_expired(table: KeyTable, key: bytes, namespace: int) -> bool:
    """Returns whether the stored key `key` is expired and its record has not been removed yet."""
    entry = table.get_by_stored_key(key, namespace)
    return entry is not None and table.if_alive(entry) is None


def limit_by_record_bytes(table: KeyTable, keys: list[bytes], namespace: int) -> list[bytes]:
    """Returns as many of the stored `keys` as one command may expire or renew, in order and without
    duplicates. It stops once their records add up to `MAINTENANCE_RECORD_BYTES_MAX` or more.
    """
    prefix, size = data_prefix(namespace), 0
    first: list[bytes] = []
    for key in dict.fromkeys(keys):
        if size >= MAINTENANCE_RECORD_BYTES_MAX:
            break
        size += len(table.records.get(prefix + key) or b"")
        first.append(key)
    return first
