"""Leases, the queues of locks, and fences. They are ordinary records in namespaces that no client can name.

    namespace   key                          value                                    expires
    LEASES      tag of the slot, lease id    TTL, name of its lock, value             with the lease
    MEMBERS     the same                     the keys that have the lease
    LOCKS       the lock's name              lease ids, in the order of arrival
    FENCES      tag of the slot, hashed name the highest token that the slot has seen  after `FENCE_TTL_MS`

Each key hashes to the slot that it belongs to. So state hash, checkpoints, snapshots and the expiry index know nothing of leases.

Rules of this file:
- a lease id is the revision that granted it, and its slot. It is never used again;
- each claim to a lock is a lease of its own, and the first living one holds the lock. Its fencing token is the revision in its id;
- a list of members is exact: `KeyTable` reports each key that changes its lease. So counting them reads none of their values;
- nothing here takes a revision: records change at the revision of the command that calls.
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
"""With small values they are removed in one step of the event loop, of a few milliseconds."""
LOCK_CLAIMS_MAX: Final = 1024
"""The holder and its waiters. Each arrival rewrites the queue, 8 KiB at most."""
LOCK_VALUE_BYTES_MAX: Final = 1024
"""Enough for an address or a name. Each keep-alive rewrites it."""
FENCE_TTL_MS: Final = 30 * 86_400_000
"""From the last guarded command. Without an end, each name that was ever locked would take space for ever."""

_LEASE: Final = Struct(">QH")
"""TTL, bytes of the lock's name."""
_SEPARATOR: Final = b"\xff\0"
_ESCAPED: Final = b"\xff\1"
"""A list has borders around its members, namespace u32 and key, in which 0xff is escaped. So it is searched without parsing."""
_CRC_POLYNOMIAL: Final = 0x11021

LeasedKey = tuple[int, bytes]
"""Namespace and key."""


@dataclass(slots=True)
class LeaseTerms:
    """What a lease was granted with."""

    ttl_ms: int
    lock: bytes = b""
    """The lock that it claims; empty: none."""
    value: bytes = b""
    """What observers of that lock see."""

    def encode(self) -> bytes:
        return _LEASE.pack(self.ttl_ms, len(self.lock)) + self.lock + self.value

    @staticmethod
    def decode(data: bytes) -> "LeaseTerms":
        ttl_ms, size = _LEASE.unpack_from(data)
        return LeaseTerms(ttl_ms, data[_LEASE.size : _LEASE.size + size], data[_LEASE.size + size :])


# --- Ids and keys ---------------------------------------------------------------------------------------------------


def slot_of_lease(lease: int) -> Slot:
    """Raises: `InvalidRequest` if it cannot be an id."""
    check_integer("lease", lease, lo=1)
    return Slot(lease % SLOT_COUNT)


def token_of(lease: int) -> int:
    """The revision that granted it."""
    return lease // SLOT_COUNT


def check_lease(lease: int, key: bytes) -> None:
    """A key must lie in the slot of its lease, if it has one. Raises: `InvalidRequest`, `CrossSlot`."""
    if lease and slot_of_lease(lease) != slot_of(key):
        raise CrossSlot(
            f"{describe_key(key)} lies in slot {slot_of(key)}, and lease {lease} in slot {slot_of_lease(lease)}: grant the lease for this "
            "key, and give all its keys a common part in braces, such as {worker1}address and {worker1}load",
            metadata={"slot": str(slot_of(key)), "other_slot": str(slot_of_lease(lease))},
        )


@cache
def tag_of(slot: int) -> bytes:
    """A prefix that puts any key into `slot`: two bytes in braces, found by running the CRC backwards."""
    for crc in range(slot, 1 << 16, SLOT_COUNT):
        number = crc
        for _ in range(16):
            number = (number ^ _CRC_POLYNOMIAL if number & 1 else number) >> 1
        tag = number.to_bytes(2, "big")
        if b"}" not in tag:
            return b"{" + tag + b"}"
    raise AssertionError(f"slot {slot} has no tag")


def key_of(lease: int) -> bytes:
    """Of its records."""
    return tag_of(lease % SLOT_COUNT) + lease.to_bytes(8, "big")


# --- Leases ---------------------------------------------------------------------------------------------------------


def is_alive(table: "KeyTable", lease: int) -> bool:
    """Whether it is granted, and neither expired nor revoked."""
    return table.get(key_of(lease), LEASES) is not None


def require_alive(table: "KeyTable", lease: int) -> tuple[LeaseTerms, int]:
    """Its terms, and the milliseconds that it has left. Raises: `LeaseExpired`."""
    entry = table.get(key_of(lease), LEASES)
    if entry is None:
        raise LeaseExpired(f"lease {lease} has expired, was revoked, or was never granted; nothing was changed")
    return LeaseTerms.decode(entry.value), entry.ttl_ms


def grant(table: "KeyTable", slot: Slot, terms: LeaseTerms) -> int:
    """Returns the id. The caller has taken a revision for it."""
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


# --- Their keys -----------------------------------------------------------------------------------------------------


def members(table: "KeyTable", lease: int) -> list[LeasedKey]:
    """The stored keys that have this lease, in order."""
    found = [item.replace(_ESCAPED, b"\xff") for item in _encoded_members(table, lease).split(_SEPARATOR)[1:-1]]
    return [(int.from_bytes(item[:4]), item[4:]) for item in sorted(found)]


def check_capacity(table: "KeyTable", lease: int, joining: list[LeasedKey]) -> None:
    """Raises: `LeaseExpired`, `InvalidRequest` if the lease would have too many keys."""
    require_alive(table, lease)
    listed = _encoded_members(table, lease)
    added = [member for member in joining if _SEPARATOR + _encode_member(member) not in listed]
    if listed.count(_SEPARATOR) - 1 + len(added) > LEASE_KEYS_MAX:
        raise InvalidRequest(f"a lease has at most {LEASE_KEYS_MAX} keys, and lease {lease} is full: grant another one")


def move_key(table: "KeyTable", member: LeasedKey, *, old: int, new: int) -> None:
    """A key has changed its lease; 0: none."""
    if old and (listed := _encoded_members(table, old)) != _SEPARATOR:
        rest = listed.replace(_SEPARATOR + _encode_member(member), _SEPARATOR)
        if rest == _SEPARATOR:
            table.discard(key_of(old), MEMBERS, ChangeKind.DELETED)
        else:
            table.put_record(key_of(old), MEMBERS, rest)
    if new:
        table.put_record(key_of(new), MEMBERS, _encoded_members(table, new) + _encode_member(member))


def _encoded_members(table: "KeyTable", lease: int) -> bytes:
    entry = table.stored(key_of(lease), MEMBERS)
    return _SEPARATOR if entry is None else entry.value


def _encode_member(member: LeasedKey) -> bytes:
    namespace, key = member
    return (namespace.to_bytes(4, "big") + key).replace(b"\xff", _ESCAPED) + _SEPARATOR


# --- Locks ----------------------------------------------------------------------------------------------------------


def claims(table: "KeyTable", name: bytes) -> list[int]:
    """The stored leases that claim a lock, oldest first."""
    entry = table.stored(name, LOCKS)
    return [] if entry is None else list(unpack(f">{len(entry.value) // 8}Q", entry.value))


def queue(table: "KeyTable", name: bytes) -> list[int]:
    """The holder of a lock, then those who came later; empty if it is free."""
    found = claims(table, name)
    for place, lease in enumerate(found):
        if is_alive(table, lease):
            return found[place:]
    return []


def _store_claims(table: "KeyTable", name: bytes, leases: list[int]) -> None:
    if leases:
        table.put_record(name, LOCKS, pack(f">{len(leases)}Q", *leases))
    else:
        table.discard(name, LOCKS, ChangeKind.DELETED)
    table.changed_locks[name] = None


def check_fence(table: "KeyTable", slot: Slot, name: bytes, token: int) -> bytes:
    """The key of the fence that `slot` keeps for a lock: tokens of different locks do not compare. Raises: `Fenced`."""
    key = tag_of(slot) + xxh3_128_digest(name)
    fence = table.get(key, FENCES)
    if fence is not None and (highest := int.from_bytes(fence.value)) > token:
        raise Fenced(
            f"the lock {describe_key(name)} has passed on: slot {slot} has seen token {highest}, and refuses {token}; nothing was changed"
        )
    return key


def raise_fence(table: "KeyTable", key: bytes, token: int) -> None:
    """From now on lower tokens do not pass."""
    table.put_record(key, FENCES, token.to_bytes(8, "big"), Lifetime(table.clock_ms + FENCE_TTL_MS))
