"""The count-min sketch of TinyLFU, which estimates how often each key was used recently, including evicted keys.

Source: Einziger, Friedman, Manes, "TinyLFU: A Highly Efficient Cache Admission Policy" (2017), section 3.

A key has four counters that it shares with other keys, and the smallest is its estimate. All four lie in one page.
Counters age by halving. A page is halved when it is next used, so no call handles more than one page.
"""

from typing import Final

from xxhash import xxh3_64_intdigest

COUNT_MAX: Final = 15
USES_PER_HALVING: Final = 10
"""All counters are halved after this many uses for each key of the cache.

This and `COUNT_MAX` are Caffeine's values.
"""
PAGE_BITS: Final = 10
PAGE_KEYS: Final = 64
"""The number of keys that one page of the sketch is sized for, which gives each key 16 one-byte counters."""

_COUNTER: Final = (1 << PAGE_BITS) - 1
_SHORT: Final = (1 << 60) - 1
"""A mask that keeps a hash small enough for compiled code to compute with it in machine words."""
_HALVED: Final = [bytes([count >> times for count in range(256)]) for times in range(COUNT_MAX.bit_length() + 1)]
_digest: Final = xxh3_64_intdigest


class CountMinSketch:
    """A count-min sketch that estimates how often each key was used recently, from 0 to `COUNT_MAX`."""

    def __init__(self) -> None:
        self._pages = [bytearray(1 << PAGE_BITS)]
        self._halvings = 0
        self._page_halvings = [0]
        """How many halvings have been applied to each page. A page catches up with `_halvings` when it is next used."""
        self._uses = 0
        self._uses_max = USES_PER_HALVING * PAGE_KEYS

    def resize(self, keys: int) -> None:
        """Sizes the sketch for a cache of `keys` keys. The sketch keeps its counts when it grows, and never shrinks."""
        self._uses_max = USES_PER_HALVING * keys
        while len(self._pages) * PAGE_KEYS < keys:
            self._pages += [page.copy() for page in self._pages]
            self._page_halvings *= 2

    def estimate(self, key: bytes) -> int:
        """Returns the estimated number of recent uses of `key`."""
        return self.add(key, 0)

    def record_use(self, key: bytes) -> None:
        """Counts one use of `key`, and ages all counters after enough uses."""
        self.add(key, 1)
        self._uses += 1
        if self._uses >= self._uses_max:
            self._uses //= 2
            self._halvings += 1

    def add(self, key: bytes, uses: int) -> int:
        """Raises the use count of `key` by `uses`, up to `COUNT_MAX`, and returns the new estimate.

        Only counters below the new estimate rise (conservative update), which keeps other keys' estimates accurate.
        """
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
        """Returns the page (a fixed-size array) of use counters with this number, brought up to date.

        Counters age by periodic halving, which is applied to a page only when it is next used.
        """
        owed = self._halvings - self._page_halvings[number]
        if owed:
            self._pages[number] = self._pages[number].translate(_HALVED[min(owed, len(_HALVED) - 1)])
            self._page_halvings[number] = self._halvings
        return self._pages[number]
