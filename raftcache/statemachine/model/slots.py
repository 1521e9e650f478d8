"""Which slot a key lies in: Redis Cluster's rule, so that the tags people know keep working.

A slot is CRC-16/XMODEM of the key modulo 16384. If the key has a `{`, and the first `}` after the *first* `{` leaves
something between the two, only that part (the tag) is hashed: `{user1}.name` and `{user1}.mail` share a slot. A key
such as `a{}{b}` has an empty first pair of braces and is hashed whole, as in Redis.

A *pinned* namespace keeps all its keys in one slot, whatever their names, so that any of them can change atomically
together. Its number says so, and determines the slot. So the slot of a stored key is known without any metadata.

`proto/slot_vectors.json` holds test vectors for clients in other languages; the tests here read the same file.
"""

from binascii import crc_hqx
from functools import cache
from typing import Final

from raftcache.model.ids import Slot

SLOT_COUNT: Final = 16384
"""The number of hash slots, as in Redis Cluster. A bitmap of them takes 2 KiB, and they suffice for 1,000 shards."""

SlotRanges = tuple[tuple[int, int], ...]
"""Half-open ranges `[lo, hi)` of slots, ascending."""

SHARD_WIDE = Slot(-1)
"""The slot value of a command or request that concerns a whole shard rather than one slot."""

PINNED: Final = 1 << 31
"""The bit of a namespace's number which says that the namespace is pinned."""

_PINNED_STRIDE: Final = 10125
"""The distance between the slots of pinned namespaces with consecutive numbers. It is odd, so every slot can be
reached. It is near `SLOT_COUNT` divided by the golden ratio, so even a few namespaces spread evenly over the shards.
"""

_OPENING_BRACE: Final = 0x7B
_CRC_POLYNOMIAL: Final = 0x11021


def slot_of(key: bytes) -> Slot:
    """Returns the hash slot of `key`, in `[0, SLOT_COUNT)`."""
    if _OPENING_BRACE in key:  # far cheaper than `find`
        start = key.find(b"{")
        end = key.find(b"}", start + 1)
        if end > start + 1:
            key = key[start + 1 : end]
    # binascii's CRC of binhex is CRC-16/XMODEM (polynomial 0x1021, start 0, not reflected), and written in C.
    # Unwrapped: calling `Slot` would cost as much as the CRC, and this runs for every request.
    return crc_hqx(key, 0) & (SLOT_COUNT - 1)  # type: ignore[return-value]


def bytes_with_crc(crc: int) -> bytes:
    """Returns the two bytes whose CRC-16 is `crc`. It runs the CRC backwards."""
    for _ in range(16):
        crc = (crc ^ _CRC_POLYNOMIAL if crc & 1 else crc) >> 1
    return crc.to_bytes(2, "big")


@cache
def tag_of(slot: int) -> bytes:
    """Returns a hash tag, two bytes in braces, that puts any key with this prefix into `slot`."""
    for crc in range(slot, 1 << 16, SLOT_COUNT):
        tag = bytes_with_crc(crc)
        if b"}" not in tag:
            return b"{" + tag + b"}"
    raise AssertionError(f"slot {slot} has no tag")


def is_pinned(namespace: int) -> bool:
    """Returns whether the namespace with this number keeps all its keys in one slot."""
    return namespace >= PINNED


def serial_of(namespace: int) -> int:
    """Returns a namespace's number without the bit `PINNED`. It is higher for a namespace that was created later."""
    return namespace & (PINNED - 1)


def pinned_slot(namespace: int) -> Slot:
    return Slot((namespace & (SLOT_COUNT - 1)) * _PINNED_STRIDE & (SLOT_COUNT - 1))


def slot_in(namespace: int, key: bytes) -> Slot:
    """Returns the slot in which `namespace` stores `key`: its hash slot, or the only slot of a pinned namespace."""
    return slot_of(key) if namespace < PINNED else pinned_slot(namespace)


def slots_in(namespace: int, keys: list[bytes]) -> list[Slot]:
    return [slot_of(key) for key in keys] if namespace < PINNED else [pinned_slot(namespace)] * len(keys)


assert SLOT_COUNT & (SLOT_COUNT - 1) == 0, f"the mask in slot_of needs a power of two, not {SLOT_COUNT}"
