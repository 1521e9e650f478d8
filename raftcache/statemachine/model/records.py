"""The interface between the state machine and its storage engine: an ordered map of bytes to bytes.

Rules of this file:
- Keys are ordered as `bytes` compare. Ranges are half-open `[lo, hi)`, and `hi=None` means no upper bound.
- A caller sees its own writes at once. Nothing is durable until the owner of the store says so.
- Nobody may write while a scan is being iterated.

`storage/lmdb/` implements `Records` with LMDB, and the simulator with a dict.
"""

from collections.abc import Iterator
from enum import IntEnum
from typing import Protocol

from raftcache.errors import NotCached


class RecordAccess(IntEnum):
    """What is about to be done with a stored record, which decides the pages that are needed."""

    GET = 0
    PUT = 1
    DELETE = 2


class Records(Protocol):
    """An ordered key-value store of bytes, in which a state machine keeps its state."""

    def get(self, key: bytes) -> bytes | None:
        """Returns the value stored under `key`, or None if there is none."""

    def put(self, key: bytes, value: bytes) -> None:
        """Writes `value` under `key`, replacing any old value. Reads see it at once, but it is not durable yet."""

    def delete(self, key: bytes) -> bool:
        """Removes `key`, and returns whether it existed."""

    def scan(self, lo: bytes, hi: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yields `(key, value)` for the keys in `[lo, hi)`, ascending."""

    def keys(self, lo: bytes, hi: bytes, most: int) -> list[bytes]:
        """Returns the first `most` keys in `[lo, hi)`, without reading their values."""
        ...

    def is_cold(self) -> bool:
        """Returns whether reads had to wait for the disk recently, so that it pays to `request` their pages first."""
        ...

    def request(self, key: bytes, access: RecordAccess) -> bool:
        """Returns whether the pages for an access to `key` are cached. If not, it starts to load some of them, and the
        caller should ask again when the node's `Prefetcher` has done so. It is a hint, and turns True in the end.
        """
        ...

    def request_range(self, lo: bytes, hi: bytes | None, most: int, bytes_max: int) -> bool:
        """Is `request` for the first `most` records in `[lo, hi)`, up to the one with which their values reach
        `bytes_max`. A `bytes_max` of 0 asks only for their keys.
        """
        ...


def require_cached(is_cached: bool) -> None:
    """Raises `NotCached` unless `is_cached`, which is the answer to a request for pages."""
    if not is_cached:
        raise NotCached("the read needs pages that are being read from the disk")
