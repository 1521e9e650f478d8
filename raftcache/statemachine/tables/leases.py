"""Leases, lock queues and fences. They are ordinary records in reserved namespaces that clients cannot name.

    namespace   key                       value                                       expires
    LEASES      slot tag, lease id        TTL, name of its lock, value                with the lease
    MEMBERS     slot tag, lease id        the keys that are attached to the lease
    LOCKS       the lock's name           lease ids, in order of arrival
    FENCES      slot tag, hashed name     the highest token that the slot has seen    after `FENCE_TTL_MS`

Each of these keys hashes to the slot that it belongs to. So the state hash, checkpoints, snapshots and the expiry index
need no code for leases. A leased key is absent for everybody as soon as the lease's record is expired. The log entry
that ends a lease names only the lease, not its keys.

Rules of this file:
- A lease id consists of the revision that granted it and its slot. It is never reused.
- Each claim to a lock is a lease of its own, and the oldest live one holds the lock. Its fencing token is the revision
  in its id. A shard split must therefore carry the revision over.
- A fence is kept for each slot and lock, because tokens from different shards are not comparable.
- A lease's key list is exact, because `KeyTable` reports each key that changes its lease. So counting the keys reads no
  values.
- Only `expire` takes revisions. All other functions change records at the revision of the calling command.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from struct import Struct, pack, unpack
from typing import TYPE_CHECKING, Final

from xxhash import xxh3_128_digest

from raftcache.errors import CrossSlot, Fenced, InvalidRequest, LeaseExpired
from raftcache.ids import Slot
from raftcache.statemachine.model.limits import check_integer, describe_key
from raftcache.statemachine.model.slots import SLOT_COUNT, slot_of
from raftcache.statemachine.model.ttl import Lifetime
from raftcache.statemachine.tables.changes import ChangeKind

if TYPE_CHECKING:
    from raftcache.statemachine.tables.keys import KeyTable

LEASES: Final = 2
MEMBERS: Final = 3
LOCKS: Final = 4
FENCES: Final = 5

LEASE_KEYS_MAX: Final = 256
"""The most keys of one lease. With small values, removing that many blocks the event loop for a few milliseconds."""
LOCK_CLAIMS_MAX: Final = 1024
"""The most claims to one lock, counting the holder and the waiters.

Each new claim rewrites the queue of at most 8 KiB.
"""
LOCK_VALUE_BYTES_MAX: Final = 1024
"""The largest value of a lock claim, enough for an address or a name. Each keep-alive rewrites the value."""
FENCE_TTL_MS: Final = 30 * 86_400_000
"""How long a slot remembers a lock's highest token after the last guarded command.

Otherwise old locks would take space for ever.
"""

_LEASE: Final = Struct(">QH")
"""The head of encoded `LeaseTerms`: the TTL in milliseconds, and the length of the lock's name."""
_SEPARATOR: Final = b"\xff\0"
_ESCAPED: Final = b"\xff\1"
"""The escape sequence for the byte 0xff in a lease's key list.

Each item (namespace u32 and key) is escaped and enclosed in `_SEPARATOR`, so the list can be searched without parsing
it.
"""
_CRC_POLYNOMIAL: Final = 0x11021

LeasedKey = tuple[int, bytes]
"""A key that is attached to a lease, as `(namespace, key)`."""


@dataclass(slots=True)
class LeaseTerms:
    """The parameters that a lease was granted with: its TTL and, for a lock claim, the lock's name and value."""

    ttl_ms: int
    lock: bytes = b""
    """The name of the lock that the lease claims, or empty for a plain lease."""
    value: bytes = b""
    """The value that observers of the lock see while this lease holds it."""

    def encode(self) -> bytes:
        return _LEASE.pack(self.ttl_ms, len(self.lock)) + self.lock + self.value

    @staticmethod
    def decode(data: bytes) -> "LeaseTerms":
        ttl_ms, size = _LEASE.unpack_from(data)
        return LeaseTerms(ttl_ms, data[_LEASE.size : _LEASE.size + size], data[_LEASE.size + size :])


# --- Ids and keys ---------------------------------------------------------------------------------------------------


def slot_of_lease(lease: int) -> Slot:
    """Returns the slot that is encoded in a lease id. Raises: `InvalidRequest` if the number cannot be a lease id."""
    check_integer("lease", lease, lo=1)
    return Slot(lease % SLOT_COUNT)


def token_of(lease: int) -> int:
    """Returns the fencing token of a lease, which is the revision that granted it."""
    return lease // SLOT_COUNT


def check_lease(lease: int, key: bytes) -> None:
    """Checks that `key` lies in the same slot as `lease`, unless `lease` is 0.

    Raises: `InvalidRequest`, `CrossSlot`.
    """
    if lease and slot_of_lease(lease) != slot_of(key):
        raise CrossSlot(
            f"{describe_key(key)} lies in slot {slot_of(key)}, and lease {lease} in slot {slot_of_lease(lease)}: grant the lease for this "
            "key, and give all its keys a common part in braces, such as {worker1}address and {worker1}load",
            metadata={"slot": str(slot_of(key)), "other_slot": str(slot_of_lease(lease))},
        )


@cache
def tag_of(slot: int) -> bytes:
    """Returns a hash tag, two bytes in braces, that puts any key with this prefix into `slot`.

    It runs the CRC backwards.
    """
    for crc in range(slot, 1 << 16, SLOT_COUNT):
        number = crc
        for _ in range(16):
            number = (number ^ _CRC_POLYNOMIAL if number & 1 else number) >> 1
        tag = number.to_bytes(2, "big")
        if b"}" not in tag:
            return b"{" + tag + b"}"
    raise AssertionError(f"slot {slot} has no tag")


def key_of(lease: int) -> bytes:
    """Returns the key under which a lease's terms and its key list are stored. The key hashes to the lease's slot."""
    return tag_of(lease % SLOT_COUNT) + lease.to_bytes(8, "big")


# --- Leases ---------------------------------------------------------------------------------------------------------


def is_alive(table: "KeyTable", lease: int) -> bool:
    """Returns whether `lease` was granted and has neither expired nor been revoked."""
    return table.get(key_of(lease), LEASES) is not None


def require_alive(table: "KeyTable", lease: int) -> tuple[LeaseTerms, int]:
    """Returns the terms of a live lease and its remaining time in milliseconds.

    Raises: `LeaseExpired` if it is not alive.
    """
    entry = table.get(key_of(lease), LEASES)
    if entry is None:
        raise LeaseExpired(f"lease {lease} has expired, was revoked, or was never granted; nothing was changed")
    return LeaseTerms.decode(entry.value), entry.ttl_ms


def grant(table: "KeyTable", slot: Slot, terms: LeaseTerms) -> int:
    """Creates a lease in `slot`, queues it for its lock if it claims one, and returns its id.

    The caller must have taken a new revision, which becomes part of the id.
    """
    lease = table.revision * SLOT_COUNT + slot
    table.put_record(key_of(lease), LEASES, terms.encode(), Lifetime(table.clock_ms + terms.ttl_ms))
    if terms.lock:
        _store_claims(table, terms.lock, [*claims(table, terms.lock), lease])
    return lease


def end(table: "KeyTable", lease: int, kind: ChangeKind) -> Iterator[None]:
    """Removes a stored lease, its claim and its keys, and yields after each key.

    The lease goes first. So from the first yield on, readers miss all of its keys.
    """
    key = key_of(lease)
    entry = table.stored(key, LEASES)
    assert entry is not None, f"lease {lease} ends, and is not there"
    listed = members(table, lease)
    # The list goes before the keys, or each key would rewrite it.
    if listed:
        table.discard(key, MEMBERS, kind)
    table.discard(key, LEASES, kind)
    if lock := LeaseTerms.decode(entry.value).lock:
        _store_claims(table, lock, [claim for claim in claims(table, lock) if claim != lease])
    for namespace, member in listed:
        table.discard(member, namespace, kind)
        yield


def expire(table: "KeyTable", keys: list[bytes]) -> Iterator[None]:
    """Ends the expired leases with these keys, at a revision each, and yields as `end` does.

    It begins no further lease after `LEASE_KEYS_MAX` members; the leader asks again.
    """
    removed = 0
    for key in keys:
        if removed < LEASE_KEYS_MAX:
            table.next_revision()
            for _ in end(table, int.from_bytes(key[-8:]), ChangeKind.EXPIRED):
                removed += 1
                yield


# --- The keys of a lease ----------------------------------------------------------------------------------------------


def members(table: "KeyTable", lease: int) -> list[LeasedKey]:
    """Returns the stored keys that are attached to `lease`, as sorted `(namespace, key)` pairs."""
    found = [item.replace(_ESCAPED, b"\xff") for item in _encoded_members(table, lease).split(_SEPARATOR)[1:-1]]
    return [(int.from_bytes(item[:4]), item[4:]) for item in sorted(found)]


def check_capacity(table: "KeyTable", lease: int, joining: list[LeasedKey]) -> None:
    """Checks that `lease` is alive and can take the keys `joining`.

    Raises: `LeaseExpired`; `InvalidRequest` if it would have more than `LEASE_KEYS_MAX` keys.
    """
    require_alive(table, lease)
    listed = _encoded_members(table, lease)
    added = [member for member in joining if _SEPARATOR + _encode_member(member) not in listed]
    if listed.count(_SEPARATOR) - 1 + len(added) > LEASE_KEYS_MAX:
        raise InvalidRequest(f"a lease has at most {LEASE_KEYS_MAX} keys, and lease {lease} is full: grant another one")


def move_key(table: "KeyTable", member: LeasedKey, *, old: int, new: int) -> None:
    """Moves a key from the key list of the lease `old` to that of the lease `new`. An id of 0 means no lease."""
    if old and (listed := _encoded_members(table, old)) != _SEPARATOR:
        rest = listed.replace(_SEPARATOR + _encode_member(member), _SEPARATOR)
        if rest == _SEPARATOR:
            table.discard(key_of(old), MEMBERS, ChangeKind.DELETED)
        else:
            table.put_record(key_of(old), MEMBERS, rest)
    if new:
        table.put_record(key_of(new), MEMBERS, _encoded_members(table, new) + _encode_member(member))


def _encoded_members(table: "KeyTable", lease: int) -> bytes:
    """Returns the encoded key list of `lease`. An empty list is a single separator."""
    entry = table.stored(key_of(lease), MEMBERS)
    return _SEPARATOR if entry is None else entry.value


def _encode_member(member: LeasedKey) -> bytes:
    """Encodes one key for a lease's key list, including the separator after it."""
    namespace, key = member
    return (namespace.to_bytes(4, "big") + key).replace(b"\xff", _ESCAPED) + _SEPARATOR


# --- Locks ----------------------------------------------------------------------------------------------------------


def claims(table: "KeyTable", name: bytes) -> list[int]:
    """Returns the ids of all stored leases that claim the lock `name`, oldest first. Some may have expired."""
    entry = table.stored(name, LOCKS)
    return [] if entry is None else list(unpack(f">{len(entry.value) // 8}Q", entry.value))


def queue(table: "KeyTable", name: bytes) -> list[int]:
    """Returns the lease ids of the lock's holder and of all later claims, or an empty list if the lock is free."""
    found = claims(table, name)
    for place, lease in enumerate(found):
        if is_alive(table, lease):
            return found[place:]
    return []


def _store_claims(table: "KeyTable", name: bytes, leases: list[int]) -> None:
    """Stores the queue of the lock `name`, or deletes it if it is empty, and marks the lock as changed."""
    if leases:
        table.put_record(name, LOCKS, pack(f">{len(leases)}Q", *leases))
    else:
        table.discard(name, LOCKS, ChangeKind.DELETED)
    table.changed_locks[name] = None


def check_fence(table: "KeyTable", slot: Slot, name: bytes, token: int) -> bytes:
    """Checks a fencing token against the highest one that `slot` has seen for the lock `name`.

    Returns the key of the fence record, for `raise_fence`.

    Raises: `Fenced` if `token` is lower.
    """
    key = tag_of(slot) + xxh3_128_digest(name)
    fence = table.get(key, FENCES)
    if fence is not None and (highest := int.from_bytes(fence.value)) > token:
        raise Fenced(
            f"the lock {describe_key(name)} has passed on: slot {slot} has seen token {highest}, and refuses {token}; nothing was changed"
        )
    return key


def raise_fence(table: "KeyTable", key: bytes, token: int) -> None:
    """Stores `token` in the fence record under `key`, so that writes with lower fencing tokens are refused from now
    on.
    """
    table.put_record(key, FENCES, token.to_bytes(8, "big"), Lifetime(table.clock_ms + FENCE_TTL_MS))
