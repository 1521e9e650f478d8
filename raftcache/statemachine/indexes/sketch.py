"""How often keys were used lately, also those that are evicted: the count-min sketch of TinyLFU.

Einziger, Friedman, Manes: "TinyLFU: A Highly Efficient Cache Admission Policy" (2017), section 3. A key has four counters, which it
shares with other keys; the smallest is its estimate. All four lie in one page. Pages are halved when they are next looked at, so
no step takes longer than one page does.
"""

from typing import Final

from xxhash import xxh3_64_intdigest

COUNT_MAX: Final = 15
USES_PER_HALVING: Final = 10
"""For each key that the cache holds. Both numbers are Caffeine's."""
PAGE_BITS: Final = 10
PAGE_KEYS: Final = 64
"""16 counters of one byte for each key."""

_COUNTER: Final = (1 << PAGE_BITS) - 1
_SHORT: Final = (1 << 60) - 1
"""Compiled code computes in machine words with numbers of this size."""
_HALVED: Final = [bytes([count >> times for count in range(256)]) for times in range(COUNT_MAX.bit_length() + 1)]
_digest: Final = xxh3_64_intdigest


class CountMinSketch:
    """See the module."""

    def __init__(self) -> None:
        self._pages = [bytearray(1 << PAGE_BITS)]
        self._halvings = 0
        self._page_halvings = [0]
        """How many of them each page has had."""
        self._uses = 0
        self._uses_max = USES_PER_HALVING * PAGE_KEYS

    def resize(self, keys: int) -> None:
        """Suits the sketch to a cache of so many keys. It grows and keeps its counts; it never shrinks."""
        self._uses_max = USES_PER_HALVING * keys
        while len(self._pages) * PAGE_KEYS < keys:
            self._pages += [page.copy() for page in self._pages]
            self._page_halvings *= 2

    def estimate(self, key: bytes) -> int:
        """The key's estimate."""
        return self.add(key, 0)

    def record_use(self, key: bytes) -> None:
        """The key is used once more."""
        self.add(key, 1)
        self._uses += 1
        if self._uses >= self._uses_max:
            self._uses //= 2
            self._halvings += 1

    def add(self, key: bytes, uses: int) -> int:
        """Raises the key's estimate, and returns it. Only counters below it rise, which spares the other keys' estimates."""
        bits: int = _digest(key) & _SHORT
        page = self._page((bits >> 4 * PAGE_BITS) % len(self._pages))
        # Spelled out, so that each counter is read once: every replica comes here for every use of a key.
        a, b = bits & _COUNTER, (bits >> PAGE_BITS) & _COUNTER
        c, d = (bits >> 2 * PAGE_BITS) & _COUNTER, (bits >> 3 * PAGE_BITS) & _COUNTER
        at_a, at_b, at_c, at_d = page[a], page[b], page[c], page[d]
        least_ab, least_cd = min(at_a, at_b), min(at_c, at_d)
        estimate = min(COUNT_MAX, min(least_ab, least_cd) + uses)
        if at_a < estimate:
            page[a] = estimate
        if at_b < estimate:
            page[b] = estimate
        if at_c < estimate:
            page[c] = estimate
        if at_d < estimate:
            page[d] = estimate
        return estimate

    def _page(self, number: int) -> bytearray:
        owed = self._halvings - self._page_halvings[number]
        if owed:
            self._pages[number] = self._pages[number].translate(_HALVED[min(owed, len(_HALVED) - 1)])
            self._page_halvings[number] = self._halvings
        return self._pages[number]
