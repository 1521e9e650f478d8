"""The records of leases, lock queues and fences. They are ordinary keys in namespaces that clients cannot name.

    namespace   key                                value                                       expires
    LEASES      slot tag, lease id                 its `LeaseTerms`                            with the lease
    MEMBERS     slot tag, lease id                 the keys that are attached to the lease
    LOCKS       slot tag, namespace, hashed name   lease ids, in order of arrival
    FENCES      slot tag, hashed names             the highest token that the slot has seen    after `FENCE_TTL_MS`

Each of these keys hashes to the slot that it belongs to. So the state hash, checkpoints, snapshots and the expiry index
need no code for leases.

A lease id consists of the revision that granted it and its slot. It is never reused.
"""

from hashlib import blake2b
from struct import pack, unpack
from typing import Final

from raftcache.errors import CrossSlot
from raftcache.model.ids import Slot
from raftcache.statemachine.model.limits import check_integer, describe_key
from raftcache.statemachine.model.slots import SLOT_COUNT, slot_in, tag_of

LEASES: Final = 2
MEMBERS: Final = 3
LOCKS: Final = 4
FENCES: Final = 5

LEASE_KEYS_MAX: Final = 256
"""The most keys of one lease. With small values, removing that many blocks the event loop for a few milliseconds."""
LEASE_KEY_BYTES_MAX: Final = 256 << 10
"""The most bytes in the encoded list of a lease's keys. It is limited because adding a key rewrites the whole list.
With short keys, `LEASE_KEYS_MAX` is reached first.
"""
LOCK_CLAIMS_MAX: Final = 1024
"""The most claims to one lock, counting holder and waiters. Each new claim rewrites the queue of at most 8 KiB."""
LOCK_VALUE_BYTES_MAX: Final = 1024
"""The largest value of a lock claim, enough for an address or a name. Each keep-alive rewrites the value."""
FENCE_TTL_MS: Final = 30 * 86_400_000
"""How long a slot remembers a lock's highest token after its last use, so that old locks free their space."""
FENCE_TOKEN_BYTES: Final = 8
"""The length of the token that begins a fence's value. The number of the lock's namespace may follow it."""

_NAME_HASH_BYTES: Final = 20
"""The length of a lock name's hash in a record's key. The hash must be cryptographic, so that no user can choose a name
that collides with somebody else's lock.
"""
_SEPARATOR: Final = b"\xff\0"
_ESCAPED: Final = b"\xff\1"
"""The escape sequence for the byte 0xff in a lease's key list.

Each item (namespace u32 and key) is escaped and enclosed in `_SEPARATOR`, so the list can be searched without parsing
it.
"""
NO_MEMBERS: Final = _SEPARATOR
"""The encoded key list of a lease without keys."""

LeasedKey = tuple[int, bytes]
"""A key that is attached to a lease, as `(namespace, key)`."""


def slot_of_lease(lease: int) -> Slot:
    """Returns the slot that is encoded in a lease id. Raises: `InvalidRequest` if the number cannot be a lease id."""
    check_integer("lease", lease, lo=1)
    return Slot(lease % SLOT_COUNT)


def token_of(lease: int) -> int:
    """Returns the fencing token of a lease, which is the revision that granted it."""
    return lease // SLOT_COUNT


def check_lease(lease: int, namespace: int, key: bytes) -> None:
    """Checks that `key` lies in the slot of `lease`. A `lease` of 0 passes. Raises: `InvalidRequest`, `CrossSlot`."""
    if lease and slot_of_lease(lease) != (slot := slot_in(namespace, key)):
        raise CrossSlot(
            f"{describe_key(key)} is in slot {slot}, but lease {lease} is in slot {slot_of_lease(lease)}: grant the "
            "lease for this key, and give all its keys the same hash tag (a common part in braces), such as "
            "{worker1}address and {worker1}load",
            metadata={"slot": str(slot), "other_slot": str(slot_of_lease(lease))},
        )


def key_of(lease: int) -> bytes:
    """Returns the key of a lease's records in `LEASES` and `MEMBERS`."""
    return tag_of(lease % SLOT_COUNT) + lease.to_bytes(8, "big")


def lock_key(namespace: int, name: bytes) -> bytes:
    """Returns the key of a lock's queue in `LOCKS`. It hashes to the slot of `name`."""
    return (
        tag_of(slot_in(namespace, name))
        + namespace.to_bytes(4, "big")
        + blake2b(name, digest_size=_NAME_HASH_BYTES).digest()
    )


def namespace_of_lock(key: bytes) -> int:
    """Returns the namespace number in a key that `lock_key` has made. Any prefix before that key is ignored."""
    return int.from_bytes(key[-_NAME_HASH_BYTES - 4 : -_NAME_HASH_BYTES], "big")


def fence_key(slot: Slot, namespace_name: str, name: bytes) -> bytes:
    """Returns the key under which `slot` stores the highest fencing token of the lock `name`. The key is derived from
    the namespace's name rather than its number, because restoring a backup changes the number.
    """
    return tag_of(slot) + blake2b(namespace_name.encode() + b"/" + name, digest_size=_NAME_HASH_BYTES).digest()


def decode_members(listed: bytes) -> list[LeasedKey]:
    """Decodes a lease's key list into sorted `(namespace, key)` pairs."""
    found = [item.replace(_ESCAPED, b"\xff") for item in listed.split(_SEPARATOR)[1:-1]]
    return [(int.from_bytes(item[:4]), item[4:]) for item in sorted(found)]


def measure_members(listed: bytes, joining: list[LeasedKey]) -> tuple[int, int]:
    """Returns the key count and the bytes of the union of a lease's encoded list `listed` and the keys `joining`."""
    added = [item for item in map(_encode_member, joining) if _SEPARATOR + item not in listed]
    return listed.count(_SEPARATOR) - 1 + len(added), len(listed) + sum(map(len, added))


def with_member(listed: bytes, member: LeasedKey) -> bytes:
    """Returns `listed`, the encoded list of a lease's keys, with `member` appended. `member` must be new to the list."""
    return listed + _encode_member(member)


def without_member(listed: bytes, member: LeasedKey) -> bytes:
    return listed.replace(_SEPARATOR + _encode_member(member), _SEPARATOR)


def encode_claims(leases: list[int]) -> bytes:
    """Encodes a lock's queue for storage: the ids of the leases that hold or wait for the lock, oldest first."""
    return pack(f">{len(leases)}Q", *leases)


def decode_claims(data: bytes) -> list[int]:
    """Decodes a lock's stored queue into the ids of the leases that hold or wait for the lock, oldest first."""
    return list(unpack(f">{len(data) // 8}Q", data))


def _encode_member(member: LeasedKey) -> bytes:
    """Encodes one key for a lease's key list, including the separator after it."""
    namespace, key = member
    return (namespace.to_bytes(4, "big") + key).replace(b"\xff", _ESCAPED) + _SEPARATOR
