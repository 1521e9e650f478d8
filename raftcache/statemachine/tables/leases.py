"""The rules of leases, locks and fences: granting and expiring a lease, who holds a lock, and which tokens pass.

`model/lease_records.py` has the format of their records. `KeyTable` has what any write of a key may need: it keeps the
key lists of leases exact, and notes a lease that a write finds expired.

A leased key is absent for everybody as soon as the lease's record is expired. The log entry that ends a lease names
only the lease, not its keys.

Rules of this file:
- Each claim to a lock is a lease of its own, and the oldest live one holds the lock. Its fencing token is the revision
  in its id. A shard split must therefore carry the revision over, and a claim skips the revisions up to
  `QuotaAllocation.token_floor`, because the name of its namespace may have led to another shard before.
- A lease belongs to the user to whom it was granted. For a request that may not use it, it does not exist.
- A lock ends when its namespace is flushed, dropped or renamed. Other leases of that namespace can no longer be renewed,
  so that their holders learn that the keys are gone.
- A fence is kept for each slot and lock, because tokens from different shards are not comparable.
- Only `grant` and `expire` take revisions. All other functions change records at the revision of the calling command.
"""

from collections.abc import Iterator
from typing import Final

from xxhash import xxh3_128_digest

from raftcache.errors import Fenced, InvalidRequest, LeaseExpired
from raftcache.model.ids import Revision, Slot
from raftcache.statemachine.model.layout import data_prefix
from raftcache.statemachine.model.lease_records import (
    FENCE_TOKEN_BYTES,
    FENCE_TTL_MS,
    FENCES,
    LEASE_KEY_BYTES_MAX,
    LEASE_KEYS_MAX,
    LEASES,
    LOCKS,
    MEMBERS,
    LeasedKey,
    decode_claims,
    decode_members,
    encode_claims,
    fence_key,
    key_of,
    lock_key,
    measure_members,
    namespace_of_lock,
)
from raftcache.statemachine.model.limits import describe_key
from raftcache.statemachine.model.long_keys import stored_key
from raftcache.statemachine.model.requester import Requester
from raftcache.statemachine.model.slots import SLOT_COUNT, slot_in, tag_of
from raftcache.statemachine.model.ttl import Lifetime
from raftcache.statemachine.tables.changes import ChangeKind
from raftcache.statemachine.tables.keys import KeyTable
from raftcache.statemachine.tables.lease_terms import LEASE_TERMS, LeaseTerms

SEARCHED_LOCKS_MAX: Final = 10_000
"""The most locks that `locked_for_ms` reads. If the shard has more, it assumes that the namespace has one."""

# --- Leases -----------------------------------------------------------------------------------------------------------


def find(table: KeyTable, lease: int, requester: Requester) -> tuple[LeaseTerms, int] | None:
    """Returns the parameters of a live lease and its remaining time in milliseconds.

    Returns None if the lease is gone, is not usable by `requester`, or claims a lock that has ended with its namespace.
    """
    entry = table.get(key_of(lease), LEASES)
    if entry is None:
        return None
    terms = LEASE_TERMS.decode(entry.value)
    if terms.is_claim and table.namespaces.has_lost_name(terms.namespace, terms.namespaces_epoch):
        return None
    return (terms, entry.ttl_ms) if requester.may_use_lease_of(terms.owner) else None


def require_usable(table: KeyTable, lease: int, requester: Requester) -> LeaseTerms:
    """Returns the parameters of a lease that `requester` may renew and attach keys to.

    Raises: `LeaseExpired` if the lease is gone or not usable by `requester`, with one message for all cases.
    """
    found = find(table, lease, requester)
    if found is None or table.namespaces.has_lost_name(found[0].namespace, found[0].namespaces_epoch):
        raise LeaseExpired(
            f"lease {lease} has expired, was revoked, or was never granted to this user; nothing was changed"
        )
    return found[0]


def grant(table: KeyTable, terms: LeaseTerms) -> int:
    """Creates a lease in the slot of `terms.key`, and returns its id. A lease for a lock joins the lock's queue.

    Granting advances the shard's revision, and the new revision becomes part of the id.
    """
    terms.namespaces_epoch = table.namespaces.allocation.epoch
    if terms.is_claim:
        table.revision = Revision(max(table.revision, table.namespaces.allocation.token_floor))
    table.next_revision()
    lease = table.revision * SLOT_COUNT + slot_in(terms.namespace, terms.key)
    restart(table, lease, terms)
    if terms.is_claim:
        lock = lock_key(terms.namespace, terms.key)
        set_lock_claims(table, lock, [*lock_claims(table, lock), lease])
    return lease


def restart(table: KeyTable, lease: int, terms: LeaseTerms) -> None:
    """Stores `terms` as the parameters of `lease`, and starts its TTL at the shard's current time."""
    table.put_record(key_of(lease), LEASES, LEASE_TERMS.encode(terms), begin_lifetime(table, terms))


def begin_lifetime(table: KeyTable, terms: LeaseTerms) -> Lifetime:
    """Returns the lifetime of a lease from now. A claim to a lock extends its namespace's `locked_until_ms`."""
    expiry_ms = table.clock.time_ms + terms.ttl_ms
    if terms.is_claim and (stats := table.namespaces.stats.get(terms.namespace)) is not None:
        stats.locked_until_ms = max(stats.locked_until_ms, expiry_ms)
    return Lifetime(expiry_ms)


def expire(table: KeyTable, keys: list[bytes]) -> Iterator[None]:
    """Ends the expired leases that are stored under `keys`, each at a new revision. Yields after removing each attached
    key.

    Once `LEASE_KEYS_MAX` keys are removed, it finishes the current lease and skips the others. The leader proposes
    those again.
    """
    removed = 0
    for key in keys:
        if removed < LEASE_KEYS_MAX:
            table.next_revision()
            for _ in end_lease(table, int.from_bytes(key[-8:]), ChangeKind.EXPIRED):
                removed += 1
                yield


def end_overwritten(table: KeyTable) -> Iterator[None]:
    """Ends the expired leases whose keys the current command has overwritten, and yields after each removed key."""
    for lease in table.expired_leases:
        yield from end_lease(table, lease, ChangeKind.EXPIRED)
    table.expired_leases.clear()


def end_lease(table: KeyTable, lease: int, kind: ChangeKind) -> Iterator[None]:
    """Removes a stored lease, its place in a lock's queue and its keys at the current revision, and yields after
    each key.

    The lease's own record is removed first, so readers see all of its keys vanish at once.
    """
    key = key_of(lease)
    entry = table.stored(key, LEASES)
    assert entry is not None, f"lease {lease} ends, and is not there"
    members = decode_members(table.lease_members(lease))
    # The list goes before the keys, or each key would rewrite it.
    if members:
        table.discard(key, MEMBERS, kind)
    table.discard(key, LEASES, kind)
    terms = LEASE_TERMS.decode(entry.value)
    if terms.is_claim:
        lock = lock_key(terms.namespace, terms.key)
        set_lock_claims(table, lock, [claim for claim in lock_claims(table, lock) if claim != lease])
    for namespace, member in members:
        table.discard(member, namespace, kind)
        yield


def lease_record_keys(table: KeyTable, lease: int) -> list[bytes]:
    """Returns the keys of the records of `lease`, and of the keys that are attached to it."""
    members = [(LEASES, key_of(lease)), *decode_members(table.lease_members(lease))]
    return [data_prefix(namespace) + stored_key(key) for namespace, key in members]


def check_capacity(table: KeyTable, lease: int, joining: list[LeasedKey]) -> None:
    """Raises `InvalidRequest` if `joining` would take `lease` beyond `LEASE_KEYS_MAX` or `LEASE_KEY_BYTES_MAX`."""
    count, size = measure_members(table.lease_members(lease), joining)
    if size > LEASE_KEY_BYTES_MAX:
        raise InvalidRequest(
            f"the keys of a lease may have at most {LEASE_KEY_BYTES_MAX} bytes in total, and lease {lease} is full: "
            "grant another lease"
        )
    if count > LEASE_KEYS_MAX:
        raise InvalidRequest(
            f"a lease may have at most {LEASE_KEYS_MAX} keys, and lease {lease} is full: grant another lease"
        )


# --- Locks and fences ------------------------------------------------------------------------------------------------


def lock_claims(table: KeyTable, lock: bytes) -> list[int]:
    """Returns the leases that hold or wait for the lock with this `lock_key`, oldest first. Some may have expired."""
    entry = table.stored(lock, LOCKS)
    return [] if entry is None else decode_claims(entry.value)


def set_lock_claims(table: KeyTable, lock: bytes, leases: list[int]) -> None:
    """Stores the queue of a `lock_key`, or deletes it if `leases` is empty, and notes it in `table.changed_locks`."""
    if leases:
        table.put_record(lock, LOCKS, encode_claims(leases))
    else:
        table.discard(lock, LOCKS, ChangeKind.DELETED)
    table.changed_locks[lock] = None


def queue(table: KeyTable, lock: bytes) -> list[int]:
    """Returns the lease ids of a lock's holder and waiters, or [] if the lock is free. `lock` is its `lock_key`."""
    found = lock_claims(table, lock)
    for position, lease in enumerate(found):
        if table.is_lease_alive(lease):
            return found[position:]
    return []


def locked_for_ms(table: KeyTable, namespace: int) -> int:
    """Returns an upper bound on how long the locks of a namespace stay held without a renewal, or 0 if no lock is
    held.
    """
    remaining_ms = table.namespaces.stats[namespace].locked_until_ms - table.clock.time_ms
    if remaining_ms <= 0:
        return 0
    locks = table.records.keys(data_prefix(LOCKS), data_prefix(LOCKS + 1), SEARCHED_LOCKS_MAX)
    return remaining_ms if len(locks) == SEARCHED_LOCKS_MAX or namespace in map(namespace_of_lock, locks) else 0


def check_fence(table: KeyTable, slot: Slot, namespace: int, name: bytes, token: int) -> tuple[bytes, bytes]:
    """Checks a fencing token against the highest one that `slot` has seen for the lock `name` in `namespace`.

    Returns the key and the new value of the fence's record, for `store_fence`.

    Raises: `Fenced` if `token` is lower, or older than the namespace.
    """
    share = table.namespaces.shares.get(namespace)
    if share is not None and 0 < token <= share.namespace.token_floor:
        raise Fenced(
            f"token {token} of the lock {describe_key(name)} is from before its namespace was restored, converted or "
            "created; nothing was changed"
        )
    key = fence_key(slot, "" if share is None else share.namespace.name, name)
    number = namespace.to_bytes(4, "big")
    # A backup of release 0.3 has one fence for all namespaces, under the second key. Nothing but a restore writes it.
    fence = table.get(key, FENCES) or table.get(tag_of(slot) + xxh3_128_digest(name), FENCES)
    # Another number is that of a dropped namespace of the same name. A restored fence has none.
    if fence is not None and fence.value[FENCE_TOKEN_BYTES:] in (number, b""):
        highest = int.from_bytes(fence.value[:FENCE_TOKEN_BYTES])
        if highest > token:
            raise Fenced(
                f"the lock {describe_key(name)} has a newer holder: slot {slot} has seen token {highest}, so it "
                f"rejects token {token}; nothing was changed"
            )
    return key, token.to_bytes(FENCE_TOKEN_BYTES, "big") + number


def store_fence(table: KeyTable, key: bytes, value: bytes) -> None:
    """Stores a lock's highest fencing token, as `check_fence` returned it, so that the slot refuses lower tokens."""
    table.put_record(key, FENCES, value, Lifetime(table.clock.time_ms + FENCE_TTL_MS))
