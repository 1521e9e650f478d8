"""Ranges of keys, in the order of their bytes."""

KeyRange = tuple[bytes, bytes | None]
"""The keys `[lo, hi)`. A `hi` of None means that there is no upper bound."""


def prefix_end(prefix: bytes) -> bytes | None:
    """Returns the smallest key that sorts after all keys with this prefix, or None if there is no such key."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else None
