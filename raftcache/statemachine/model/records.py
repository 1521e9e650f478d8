"""The ordered records that a state machine lives on.

Rules of this file:
- keys and values are `bytes`, ordered as `bytes` compare; ranges are half-open `[lo, hi)`, `hi=None` is the end;
- a caller's own writes are visible to it at once; nothing is durable until the *owner* of the records says so;
- nobody writes while a scan is being consumed.

LMDB implements `Records` in `storage/`, a dict in the simulator.
"""

from collections.abc import Iterator
from typing import Protocol


class Records(Protocol):
    """What the state machine needs of its records."""

    def get(self, key: bytes) -> bytes | None: ...
    def put(self, key: bytes, value: bytes) -> None: ...
    def delete(self, key: bytes) -> bool: ...
    def scan(self, lo: bytes, hi: bytes | None) -> Iterator[tuple[bytes, bytes]]: ...
    def keys(self, lo: bytes, hi: bytes, most: int) -> list[bytes]:
        """The first `most` keys in `[lo, hi)`, without touching the values."""
        ...
