"""Splices describe how a page of a collection has changed, so that the log need not carry the whole page.

A *splice* replaces a range of the old bytes. It is encoded as its offset, the number of bytes that it removes and the
number that it inserts (u32 each), followed by the inserted bytes. The splices of one page ascend and do not overlap.

The checksum of the old bytes precedes them. So a replica refuses splices that a leader has computed from another page
than its own, and the consistency check then replaces the state of the minority.
"""

from struct import Struct
from typing import Final

from xxhash import xxh32_digest

from raftcache.errors import InvalidRequest

_SPLICE: Final = Struct(">III")
_SPLICE_BYTES: Final = 12
_CHECKSUM_BYTES: Final = 4

_HEAD_BYTES: Final = 3
"""A page begins with its count of elements. That changes with every insertion, and so gets a splice of its own."""
_COMPARED_BYTES_MAX: Final = 64 << 10
"""The most bytes that are compared at once. Comparing copies them, and larger copies need fresh memory."""


def splices_between(old: bytes, new: bytes) -> bytes:
    """Returns the encoded splices that turn `old` into `new`. They are short if the two differ in one place."""
    shorter = min(len(old), len(new))
    if shorter <= _HEAD_BYTES + 2 * _SPLICE_BYTES:
        return xxh32_digest(old) + _SPLICE.pack(0, len(old), len(new)) + new
    head = b"" if new.startswith(old[:_HEAD_BYTES]) else _SPLICE.pack(0, _HEAD_BYTES, _HEAD_BYTES) + new[:_HEAD_BYTES]
    start = common_prefix_bytes(old, new, _HEAD_BYTES)
    kept = _common_suffix_bytes(old, new, shorter - start)
    inserted = new[start : len(new) - kept]
    return xxh32_digest(old) + head + _SPLICE.pack(start, len(old) - kept - start, len(inserted)) + inserted


def apply_splices(old: bytes, splices: bytes) -> bytes:
    """Returns `old` with `splices` applied. Raises: `InvalidRequest` if they are malformed or for other bytes."""
    parts: list[bytes] = []
    copied, at = 0, _CHECKSUM_BYTES
    while at + _SPLICE_BYTES <= len(splices):
        offset, removed, inserted = _SPLICE.unpack_from(splices, at)
        if offset < copied or offset + removed > len(old):
            break
        at += _SPLICE_BYTES + inserted
        parts += (old[copied:offset], splices[at - inserted : at])
        copied = offset + removed
    if at != len(splices) or not splices.startswith(xxh32_digest(old)):
        raise InvalidRequest("the change of a collection does not fit its stored page; nothing was changed")
    parts.append(old[copied:])
    # Joining would copy a new page once more.
    return b"".join(parts) if old or len(parts) != 3 else parts[1]


def common_prefix_bytes(one: bytes, other: bytes, lo: int = 0) -> int:
    """Returns the length of the longest byte string with which both begin. The first `lo` bytes count as equal."""
    hi = min(len(one), len(other))
    while lo < hi:
        middle = min((lo + hi + 1) >> 1, lo + _COMPARED_BYTES_MAX)
        if one[lo:middle] == other[lo:middle]:
            lo = middle
        else:
            hi = middle - 1
    return lo


def _common_suffix_bytes(one: bytes, other: bytes, most: int) -> int:
    """Returns the length of the longest byte string, of at most `most` bytes, with which both `one` and `other` end."""
    lo, hi = 0, most
    while lo < hi:
        middle = min((lo + hi + 1) >> 1, lo + _COMPARED_BYTES_MAX)
        if one[len(one) - middle : len(one) - lo] == other[len(other) - middle : len(other) - lo]:
            lo = middle
        else:
            hi = middle - 1
    return lo
