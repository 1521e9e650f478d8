"""The rules of leases, locks and fences: granting and expiring a lease, who holds a lock, and which tokens pass.

`model/lease_records.py` has the format of their records. `KeyTable` has what any write of a key may need: it keeps the
key lists of leases exact, and ends a lease that a write finds expired.

A leased key is absent for everybody as soon as the lease's record is expired. The log entry that ends a lease names
only the lease, not its keys.

Rules of this file:
- Each claim to a lock is a lease of its own, and the oldest live one holds the lock. Its fencing token is the revision
  in its id. A shard split must therefore carry the revision over.
- A fence is kept for each slot and lock, because tokens from different shards are not comparable.
- Only `expire` takes revisions. All other functions change records at the revision of the calling command.
"""

from collections.abc import Iterator

from xxhash import xxh3_128_digest

from raftcache.errors import Fenced, InvalidRequest, LeaseExpired
from raftcache.ids import Slot
from raftcache.statemachine.model.lease_records import (
    FENCE_TTL_MS,
    FENCES,
    LEASE_KEYS_MAX,
    LEASES,
    LeasedKey,
    LeaseTerms,
    count_members,
    key_of,
    tag_of,
)
from raftcache.statemachine.model.limits import describe_key
from raftcache.statemachine.model.slots import SLOT_COUNT
from raftcache.statemachine.model.ttl import Lifetime
from raftcache.statemachine.tables.changes import ChangeKind
from raftcache.statemachine.tables.keys import KeyTable

# --- Leases -----------------------------------------------------------------------------------------------------------


def require_alive(table: KeyTable, lease: int) -> tuple[LeaseTerms, int]:
    """Returns the parameters (TTL and lock) of a live lease and its remaining time in milliseconds.

    Raises: `LeaseExpired` if it is not alive.
    """
    entry = table.get(key_of(lease), LEASES)
    if entry is None:
        raise LeaseExpired(f"lease {lease} has expired, was revoked, or was never granted; nothing was changed")
    return LeaseTerms.decode(entry.value), entry.ttl_ms


def grant(table: KeyTable, slot: Slot, terms: LeaseTerms) -> int:
    """Creates a lease in `slot`, queues it for the lock that `terms` names if there is one, and returns its id.

    The caller must have taken a new revision, which becomes part of the id.
    """
    lease = table.revision * SLOT_COUNT + slot
    table.put_record(key_of(lease), LEASES, terms.encode(), Lifetime(table.clock_ms + terms.ttl_ms))
    if terms.lock:
        table.set_lock_claims(terms.lock, [*table.lock_claims(terms.lock), lease])
    return lease


def expire(table: KeyTable, keys: list[bytes]) -> Iterator[None]:
    """Ends the expired leases that are stored under `keys`, each at a new revision, and yields after each attached key
    that it removes.

    It begins no further lease once it has removed `LEASE_KEYS_MAX` keys; the leader proposes the rest again.
    """
    removed = 0
    for key in keys:
        if removed < LEASE_KEYS_MAX:
            table.next_revision()
            for _ in table.end_lease(int.from_bytes(key[-8:]), ChangeKind.EXPIRED):
                removed += 1
                yield


def check_capacity(table: KeyTable, lease: int, joining: list[LeasedKey]) -> None:
    """Checks that `lease` is alive and can take the keys `joining`.

    Raises: `LeaseExpired`; `InvalidRequest` if it would have more than `LEASE_KEYS_MAX` keys.
    """
    require_alive(table, lease)
    if count_members(table.lease_members(lease), joining) > LEASE_KEYS_MAX:
        raise InvalidRequest(f"a lease has at most {LEASE_KEYS_MAX} keys, and lease {lease} is full: grant another one")


# --- Locks and fences ------------------------------------------------------------------------------------------------


def queue(table: KeyTable, name: bytes) -> list[int]:
    """Returns the lease ids of the lock's holder and of everybody queued behind it, or an empty list if the lock is
    free.
    """
    found = table.lock_claims(name)
    for position, lease in enumerate(found):
        if table.is_lease_alive(lease):
            return found[position:]
    return []


def check_fence(table: KeyTable, slot: Slot, name: bytes, token: int) -> bytes:
    """Checks a fencing token against the highest one that `slot` has seen for the lock `name`.

    Returns the key of the fence record, for `raise_fence`.

    Raises: `Fenced` if `token` is lower.
    """
    key = tag_of(slot) + xxh3_128_digest(name)
    fence = table.get(key, FENCES)
    if fence is not None and (highest := int.from_bytes(fence.value)) > token:
        raise Fenced(
            f"the lock {describe_key(name)} has a newer holder: slot {slot} has seen token {highest}, and refuses {token}; nothing was changed"
        )
    return key


def raise_fence(table: KeyTable, key: bytes, token: int) -> None:
    """Stores `token` in the record under `key` that holds a slot's highest fencing token for a lock, so that writes
    with lower fencing tokens are refused from now on.
    """
    table.put_record(key, FENCES, token.to_bytes(8, "big"), Lifetime(table.clock_ms + FENCE_TTL_MS))
