"""Expiry: `Expire` removes expired keys, and `Renew` restarts sliding TTLs. A shard's leader proposes both.

An expired key is already absent for all readers and writers, so `Expire` only frees its space. The leader finds such
keys in `indexes/expiry.py`.
"""

from dataclasses import dataclass

from raftcache.formats.struct_format import U32
from raftcache.model.ids import Term
from raftcache.statemachine.model.layout import DEFAULT_NAMESPACE, data_prefix
from raftcache.statemachine.model.lease_records import LEASE_KEYS_MAX, LEASES, MEMBERS
from raftcache.statemachine.model.ttl import lifetime_after_use
from raftcache.statemachine.operations.internal.maintenance import MaintenanceOperation
from raftcache.statemachine.tables import leases
from raftcache.statemachine.tables.keys import KeyTable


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
                    found += table.lease_record_keys(int.from_bytes(key[-8:]))
        return found

    def execute(self, table: KeyTable) -> None:
        """Removes the expired keys. Expired leases are left to `table.pending_work`, which the state machine runs next."""
        if self.namespace == LEASES:
            keys = table.limit_by_record_bytes(self.keys, LEASES)
            table.pending_work = leases.expire(table, [key for key in keys if table.is_expired(key, LEASES)])
        else:
            table.expire(self.keys, self.namespace)


@dataclass(slots=True)
class Renew(MaintenanceOperation):
    """Restarts the sliding TTL of each of `keys`. It skips keys that have expired or have no sliding TTL."""

    term: Term
    keys: list[bytes]
    namespace: U32 = DEFAULT_NAMESPACE

    def execute(self, table: KeyTable) -> None:
        for key in table.limit_by_record_bytes(self.keys, self.namespace):
            entry = table.get_by_stored_key(key, self.namespace)
            if entry is not None and entry.sliding_ms and table.if_alive(entry) is not None:
                table.set_lifetime(entry.key, self.namespace, lifetime_after_use(entry, table.clock.time_ms))
