"""Works out what writes would add to a namespace, so that they can be refused before any of them is made.

`NamespaceTable` has the rules by which such a `QuotaCharge` fits into the shard's share of the quota. These functions
change no record. Those that read one raise as the methods of `KeyTable` do.
"""

from raftcache.statemachine.model.collection_records import field_times_of_root
from raftcache.statemachine.model.footprint import collection_footprint, footprint, record_footprint
from raftcache.statemachine.model.layout import data_prefix, expiry_of, lease_of
from raftcache.statemachine.model.long_keys import stored_key
from raftcache.statemachine.model.results import Failure
from raftcache.statemachine.model.ttl import Lifetime
from raftcache.statemachine.tables.keys import KeyTable
from raftcache.statemachine.tables.namespace_table import QuotaCharge


def over_quota(
    table: KeyTable,
    writes: dict[bytes, bytes | None],
    lifetimes: dict[bytes, Lifetime],
    namespace: int,
    collections: set[bytes] | None = None,
    may_overdraw: bool = False,
) -> Failure | None:
    """Returns a quota `Failure` if the namespace cannot take all `writes` together, and None if it can.

    `writes` maps keys to their new values, where None deletes. The values of the keys in `collections` are the
    roots of collections.
    """
    if namespace not in table.namespaces.limited:
        return None
    charge = QuotaCharge(may_overdraw=may_overdraw)
    failure = add_charge(table, charge, writes, lifetimes, namespace, collections)
    return failure or quota_refusal(table, namespace, charge)


def add_charge(
    table: KeyTable,
    charge: QuotaCharge,
    writes: dict[bytes, bytes | None],
    lifetimes: dict[bytes, Lifetime],
    namespace: int,
    collections: set[bytes] | None,
) -> Failure | None:
    """Adds what `writes` need to `charge`. Returns a `Failure` if one key alone exceeds the quota."""
    prefix, namespaces = data_prefix(namespace), table.namespaces
    for key, value in writes.items():
        record_key = prefix + stored_key(key)
        old = table.verified_record(record_key)
        before = 0 if old is None else record_footprint(len(key), old)
        after, is_evictable = 0, False
        if value is not None:
            is_root = collections is not None and key in collections
            after = collection_footprint(len(key), value) if is_root else footprint(len(key), len(value))
            lifetime = lifetimes[key]
            expiry_ms = lifetime.expiry_ms or _last_field_expiry(value if is_root else b"")
            is_evictable = namespaces.may_evict(namespace, expiry_ms=expiry_ms, lease=lifetime.lease)
            if is_evictable:
                charge.evictable_bytes += after
                charge.sets_evictable_value |= not is_root
        is_oversized = after > max(before, namespaces.shares[namespace].namespace.bytes_max)
        if is_oversized and (is_evictable or not charge.may_overdraw):
            return namespaces.refuse(namespace, QuotaCharge(added_bytes=after), table.clock.time_ms)
        charge.added_bytes += after - before
        charge.added_keys += int(old is None) - int(value is None)
        if old is not None and namespaces.may_evict(namespace, expiry_ms=expiry_of(old), lease=lease_of(old)):
            charge.replaced_bytes += before
            charge.replaced_keys += 1
    return None


def quota_refusal(table: KeyTable, namespace: int, charge: QuotaCharge) -> Failure | None:
    """Returns a `Failure` if the namespace has a limit that does not allow a write with this `charge`."""
    namespaces = table.namespaces
    if namespace not in namespaces.limited or namespaces.admit(namespace, charge):
        return None
    return namespaces.refuse(namespace, charge, table.clock.time_ms)


def has_quota_for_all(table: KeyTable, keys: list[bytes], values: list[bytes], namespace: int) -> bool:
    """Returns whether the namespace exists and has quota for these puts even if all are new. It reads no record."""
    if namespace not in table.namespaces.limited:
        return namespace in table.namespaces.shares
    size = 0
    for position, key in enumerate(keys):
        size += footprint(len(key), len(values[position]))
    charge = QuotaCharge(added_bytes=size, added_keys=len(keys))
    charge.evictable_bytes = size
    return table.namespaces.admit(namespace, charge)


def _last_field_expiry(root: bytes) -> int:
    """Returns the shard time at which a hash ends because all its fields have expired, or 0. `root` may be empty."""
    times = field_times_of_root(root) if root else None
    return times.shard_time_of(times.last_ms) if times is not None and times.last_ms else 0
