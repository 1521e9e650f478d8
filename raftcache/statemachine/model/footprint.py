"""How many bytes a key counts for in its namespace's quota: an estimate of the space that it takes in LMDB's pages.

Quotas decide state, so the number must be equal on every replica, and cannot be read from the storage engine. It
depends only on the lengths of key and value, so giving a key a TTL never needs quota. The constants are part of the
format.
"""

from typing import Final

from raftcache.statemachine.model.layout import (
    COLLECTION,
    DATA_PREFIX_BYTES,
    HASH_BYTES,
    KEY_LENGTH_BYTES,
    LONG_KEY,
    RECORD_BYTES_MIN,
    long_key_bytes,
    value_offset,
)
from raftcache.statemachine.model.long_keys import FOLDED_KEY_BYTES, PLAIN_KEY_BYTES_MAX

PAGE_BYTES: Final = 4096
PAGE_HEAD_BYTES: Final = 16
NODE_BYTES: Final = 10 + DATA_PREFIX_BYTES
"""The bytes that each key takes in a B-tree leaf page in addition to its own length."""
RECORD_BYTES: Final = RECORD_BYTES_MIN + 8
"""The overhead of a record in bytes, beyond the value that it holds: the mean of records with and without a TTL."""
SMALL_NODE_BYTES: Final = 255
"""The maximum size of a small LMDB node, which is a key with its record. Sixteen of this size fill a leaf page."""
INLINE_BYTES_MAX: Final = 2040
"""The largest key and record together that LMDB keeps in a leaf. A larger record gets whole pages of its own."""


def footprint(key_bytes: int, value_bytes: int) -> int:
    """Returns the bytes that a key and value of these lengths count for in a quota."""
    node, record = NODE_BYTES + key_bytes, RECORD_BYTES + value_bytes
    if key_bytes > PLAIN_KEY_BYTES_MAX:
        node, record = NODE_BYTES + FOLDED_KEY_BYTES, record + KEY_LENGTH_BYTES + key_bytes
    if node + record <= INLINE_BYTES_MAX:
        return _part_of_leaf(node + record)
    return _part_of_leaf(node + 8) + (PAGE_HEAD_BYTES + record + PAGE_BYTES - 1) // PAGE_BYTES * PAGE_BYTES


def record_footprint(key_bytes: int, record: bytes) -> int:
    """Returns the bytes that a key counts for in a quota, given its length and its record."""
    if not record[1]:
        return footprint(key_bytes, len(record) - RECORD_BYTES_MIN)
    at = value_offset(record)
    if record[1] & LONG_KEY:
        key_bytes = long_key_bytes(record)
    if record[1] & COLLECTION:
        return collection_footprint(key_bytes, record[at : at + 9])
    return footprint(key_bytes, len(record) - at - HASH_BYTES)


def collection_footprint(key_bytes: int, root: bytes) -> int:
    """Returns the quota bytes of a key that holds the collection with this root, including all its pages."""
    return footprint(key_bytes, 0) + int.from_bytes(root[1:9], "big")


def node_footprint(node_bytes: int) -> int:
    """Returns the bytes that one encoded node of a collection's tree counts for in a quota.

    Merging two nodes never raises their total, so removing elements never needs more quota.
    """
    return 120 + node_bytes + min(node_bytes, PAGE_BYTES) // 2


def records_per_leaf(record_key_bytes: int, record_bytes: int) -> int:
    """Returns how many records with a key and a body of these lengths fit into one of LMDB's leaf pages of 4 KiB.

    It is less than 2 for a record so large that it gets pages of its own.
    """
    return (PAGE_BYTES - PAGE_HEAD_BYTES) // (NODE_BYTES - DATA_PREFIX_BYTES + record_key_bytes + record_bytes)


def _part_of_leaf(size: int) -> int:
    """Estimates the bytes that an item of `size` bytes takes in a B-tree leaf page, with its share of the unused space.

    Leaves that split in halves are about two thirds full (Yao 1978: ln 2). For large items, the estimate depends on how
    many whole ones fit in a page.
    """
    if size <= SMALL_NODE_BYTES:
        return size * 3 >> 1
    fit = (PAGE_BYTES - PAGE_HEAD_BYTES) // size
    return 30 * PAGE_BYTES // (20 * fit + 3)
