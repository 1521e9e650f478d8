"""How many bytes a key counts for in its namespace: an estimate of what it takes in the pages of the live state.

Quotas decide state, so the number must be the same on every replica, and cannot be read from the storage engine. It depends on the
lengths of key and value only: giving a key a TTL never needs room. The constants are part of the format.
"""

from typing import Final

from raftcache.statemachine.model.layout import DATA_PREFIX_BYTES, HAS_LIFETIME, RECORD_BYTES_MIN, SLIDING

PAGE_BYTES: Final = 4096
PAGE_HEAD_BYTES: Final = 16
NODE_BYTES: Final = 10 + DATA_PREFIX_BYTES
"""Beside each key in a leaf page."""
RECORD_BYTES: Final = RECORD_BYTES_MIN + 8
"""Beside each value; halfway between a record with a TTL and one without."""
SMALL_NODE_BYTES: Final = 255
"""Sixteen fill a leaf."""
INLINE_BYTES_MAX: Final = 2040
"""A larger record gets whole pages of its own."""


def footprint(key_bytes: int, value_bytes: int) -> int:
    """What a key with its value counts for."""
    node, record = NODE_BYTES + key_bytes, RECORD_BYTES + value_bytes
    if node + record <= INLINE_BYTES_MAX:
        return _part_of_leaf(node + record)
    return _part_of_leaf(node + 8) + (PAGE_HEAD_BYTES + record + PAGE_BYTES - 1) // PAGE_BYTES * PAGE_BYTES


def record_footprint(key_bytes: int, record: bytes) -> int:
    """The same of a stored key."""
    flags = record[1]
    lifetime_bytes = (16 if flags & HAS_LIFETIME else 0) + (8 if flags & SLIDING else 0)
    return footprint(key_bytes, len(record) - RECORD_BYTES_MIN - lifetime_bytes)


def _part_of_leaf(size: int) -> int:
    """Leaves that split in halves are about two thirds full (Yao 1978: ln 2). Of large nodes it matters how many fit."""
    if size <= SMALL_NODE_BYTES:
        return size * 3 >> 1
    fit = (PAGE_BYTES - PAGE_HEAD_BYTES) // size
    return 30 * PAGE_BYTES // (20 * fit + 3)
