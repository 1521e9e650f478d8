"""The ghost queue of S3-FIFO, which remembers the keys that were evicted lately, at about 4 bytes each.

A key is remembered as a 16-bit fingerprint: one character of a string. The keys are spread over buckets by their hash,
and each bucket is a short FIFO queue of its own. So a key is forgotten at about the time when one long queue would
forget it, and one lookup in 1,000 finds a key that was never added.
"""

from typing import Final

from xxhash import xxh3_64_intdigest

BUCKET_KEYS_MAX: Final = 64
"""The most fingerprints in one bucket. Longer buckets give more false positives, and shorter ones waste memory."""

_digest: Final = xxh3_64_intdigest
_HASH_MASK: Final = (1 << 60) - 1
"""A mask that keeps a hash small enough for compiled code to compute with it in machine words."""


class GhostQueue:
    """An approximate set of the most recently added keys. It stores only a *fingerprint* of each: a 16-bit hash."""

    def __init__(self) -> None:
        self._buckets = [""]

    def add(self, key: bytes, length: int) -> None:
        """Remembers `key`, and forgets older keys so that about `length` are left."""
        while length > len(self._buckets) * BUCKET_KEYS_MAX:
            self._buckets *= 2
        bits: int = _digest(key) & _HASH_MASK
        at, kept = (bits >> 16) % len(self._buckets), 1 + length // len(self._buckets)
        self._buckets[at] = (self._buckets[at] + chr(bits & 0xFFFF))[-kept:]

    def take(self, key: bytes) -> bool:
        """Returns whether `key` is remembered, and forgets it."""
        bits: int = _digest(key) & _HASH_MASK
        at, fingerprint = (bits >> 16) % len(self._buckets), chr(bits & 0xFFFF)
        if fingerprint not in self._buckets[at]:
            return False
        self._buckets[at] = self._buckets[at].replace(fingerprint, "", 1)
        return True
