"""Eviction at one replica: which keys the policy of a namespace may choose, and the removal of the chosen ones.

Only `evict` changes replicated state, so it must not depend on the policy's ranking, in which replicas may differ. The
leader chooses the victims in `shard/cache/eviction/`.
"""

from raftcache.model.ids import Revision
from raftcache.statemachine.indexes.eviction_policy import EvictionPolicy
from raftcache.statemachine.indexes.expiry_queues import VOLATILE
from raftcache.statemachine.model.footprint import record_footprint
from raftcache.statemachine.model.layout import data_prefix, expiry_of, lease_of, mod_revision_of, own_expiry_of
from raftcache.statemachine.model.limits import MAINTENANCE_RECORD_BYTES_MAX
from raftcache.statemachine.model.long_keys import stored_key
from raftcache.statemachine.model.results import KeyEntry
from raftcache.statemachine.tables.changes import ChangeKind
from raftcache.statemachine.tables.keys import KeyTable


def is_tracked_by(policy: EvictionPolicy, entry: KeyEntry) -> bool:
    """Returns whether the key may be evicted by this policy."""
    return policy.tracks(expiry_ms=entry.expiry_ms, lease=entry.lease)


def count_use(table: KeyTable, entry: KeyEntry, namespace: int, *, in_log: bool) -> None:
    """Tells the namespace's eviction policy that `entry` was read.

    `in_log` says that a logged command read it, so every replica sees the read. Otherwise the key is also added to
    `LocalIndexes.hits`, to be sent to the other replicas.
    """
    policy = table.indexes.eviction_policies.get(namespace)
    if policy is not None and is_tracked_by(policy, entry):
        key = stored_key(entry.key)
        policy.on_use(key)
        if not in_log:
            table.indexes.hits.setdefault(namespace, []).append(key)


def policy_for_victims(table: KeyTable, namespace: int) -> EvictionPolicy | None:
    """Returns the namespace's eviction policy, unless it has none or the settings now protect other keys. The next
    tick replaces such a policy.
    """
    policy = table.indexes.eviction_policies.get(namespace)
    return policy if policy is not None and policy.is_volatile == (namespace in table.namespaces.volatile) else None


def evictable_keys_max(table: KeyTable, namespace: int) -> int:
    """Returns at least the number of keys that the leader may choose as victims. The counters include the hashes
    that have only field TTLs, and the expiry index has stale entries until searches have corrected them.
    """
    count, expiries = table.namespaces.evictable(namespace).keys, table.indexes.expiries
    is_exact = namespace not in table.namespaces.volatile or not table.namespaces.usage(namespace).expiring_hashes.keys
    if is_exact or not expiries.is_complete(namespace):
        return count
    return min(count, expiries.of(namespace).queues[VOLATILE].count)


def evict(
    table: KeyTable, keys: list[bytes], namespace: int, chosen_at: Revision, space: tuple[int, int], *, is_strict: bool
) -> None:
    """Evicts the stored `keys` in order, at one revision, until the namespace fits its `NamespaceTable.limits`.

    It skips a key that was written after the revision `chosen_at`, or that the policy may not evict. Only if
    it `is_strict` does it spare a hash whose fields all have TTLs, but which has none itself.
    It stops after `MAINTENANCE_RECORD_BYTES_MAX` bytes of records.
    """
    prefix, revision = data_prefix(namespace), Revision(table.revision + 1)
    share, used = table.namespaces.shares[namespace], table.namespaces.usage(namespace)
    bytes_max, keys_max = table.namespaces.limits(namespace, space)
    read_bytes = 0
    for key in keys:
        fits = used.keys <= keys_max and used.record_bytes <= bytes_max
        if fits or read_bytes >= MAINTENANCE_RECORD_BYTES_MAX:
            return
        record_key = prefix + key
        old = table.verified_record(record_key)
        if old is None:
            continue
        read_bytes += len(old)
        expiry_ms = expiry_of(old)
        if mod_revision_of(old) <= chosen_at and table.namespaces.may_evict(
            namespace, expiry_ms=own_expiry_of(old) if is_strict else expiry_ms, lease=lease_of(old)
        ):
            table.revision = revision
            kind = ChangeKind.EXPIRED if 0 < expiry_ms <= table.clock.time_ms else ChangeKind.EVICTED
            table.remove(kind, namespace, key, record_key, old)
            size = record_footprint(len(key), old)
            table.namespaces.demand[namespace].record_victim(size)
            if size > share.bytes_max or not share.keys_max:
                # Quota shares follow usage, and a key above the share is evicted too soon to count. So record its
                # demand.
                table.namespaces.demand[namespace].record_demand(size=size, keys=1, now_ms=table.clock.time_ms)
