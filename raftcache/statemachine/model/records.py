"""The interface between the state machine and its storage engine: an ordered map of bytes to bytes.

Rules of this file:
- Keys are ordered as `bytes` compare. Ranges are half-open `[lo, hi)`, and `hi=None` means no upper bound.
- A caller sees its own writes at once. Nothing is durable until the owner of the store says so.
- Nobody may write while a scan is being iterated.

`storage/lmdb/` implements `Records` with LMDB, and the simulator with a dict.
"""

from collections.abc import Iterator
from typing import Protocol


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
