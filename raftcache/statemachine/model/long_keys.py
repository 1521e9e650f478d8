"""How a key that is too long for the storage engine is stored.

A key of up to `PLAIN_KEY_BYTES_MAX` bytes is its own *stored key*. A longer one is *folded*:

    its first PLAIN_KEY_BYTES_MAX bytes | 160 bits of its SHA-256, in hex | 2 bytes that put it into the key's slot

Its record holds the whole key. Clients, their commands in the log, results and changes have whole keys. Indexes in
memory, and the commands with which a leader expires, renews, evicts or purges keys, have stored keys.

Rules of this file:
- A folded key is longer than any key that is stored as it is. So a client that sends a folded key names another key,
  which is folded in turn. For the same reason a stored key must never be passed where a whole key is expected.
- The hash is cryptographic, because strangers may choose keys, such as URLs.
- Scans follow the order of stored keys. It is the order of the keys, except among long keys that agree in their first
  `PLAIN_KEY_BYTES_MAX` bytes. Sorting those would mean reading all of them for each page.
"""

from binascii import crc_hqx
from functools import lru_cache
from hashlib import sha256
from typing import Final

from raftcache.statemachine.model.slots import SLOT_COUNT, bytes_with_crc, slot_of

PLAIN_KEY_BYTES_MAX: Final = 448
"""The length of the longest key that is stored unshortened. This number is part of the storage format."""
_DIGEST_CHARACTERS: Final = 40
FOLDED_KEY_BYTES: Final = PLAIN_KEY_BYTES_MAX + _DIGEST_CHARACTERS + 2
"""The length of the shortened form under which a key longer than `PLAIN_KEY_BYTES_MAX` is stored."""
_FOLDS_CACHED: Final = 64
"""The size of the LRU cache that maps long keys to their stored keys.

This many keys of the maximum length fit into a transaction of 4 MiB. A write needs its stored key several times, and
computing it takes about 6 ms for each MiB.
"""


def stored_key(key: bytes) -> bytes:
    """Returns the form under which `key` is stored, which has the same slot. A short key is unchanged, and a long key
    is shortened to a prefix and a hash.
    """
    return key if len(key) <= PLAIN_KEY_BYTES_MAX else _fold(key)


def scan_order(key: bytes) -> bytes:
    """Returns a sort key that compares with other stored keys as `stored_key(key)` does, but is quicker to compute."""
    if len(key) <= PLAIN_KEY_BYTES_MAX:
        return key
    return key[:PLAIN_KEY_BYTES_MAX] + sha256(key).hexdigest()[:_DIGEST_CHARACTERS].encode()


def stored_range(lo: bytes, hi: bytes | None) -> tuple[bytes, bytes | None]:
    """Converts the range `[lo, hi)` of clients' keys to the smallest range of stored keys that covers it. None means no
    upper bound.

    If a bound is longer than `PLAIN_KEY_BYTES_MAX`, the result also covers all other keys that share that many leading
    bytes with the bound.
    """
    if hi is not None and len(hi) > PLAIN_KEY_BYTES_MAX:
        hi = hi[:PLAIN_KEY_BYTES_MAX] + b"\xff"
    return lo[:PLAIN_KEY_BYTES_MAX], hi


@lru_cache(maxsize=_FOLDS_CACHED)
def _fold(key: bytes) -> bytes:
    """Returns the shortened form under which a key longer than `PLAIN_KEY_BYTES_MAX` is stored."""
    # A `{tag}` within the first bytes decides both slots. Otherwise the stored key is hashed whole, provided that the
    # added bytes close no brace.
    head = scan_order(key)
    crc_so_far = crc_hqx(head, 0).to_bytes(2, "big")
    for crc in range(slot_of(key), 1 << 16, SLOT_COUNT):
        wanted = bytes_with_crc(crc)
        slot_suffix = bytes([wanted[0] ^ crc_so_far[0], wanted[1] ^ crc_so_far[1]])
        if b"}" not in slot_suffix:
            return head + slot_suffix
    raise AssertionError(f"no two bytes put {head!r} into slot {slot_of(key)}")
