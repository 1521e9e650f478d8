"""A set of keys ordered by a score, at about 12 bytes plus the key for each key.

An *item* is the big-endian score followed by the key, escaped as in `packed_keys`, so items sort by score. A *block*
packs the items of one range of that order, unsorted, each between two separators. Adding and removing an item are
frequent, and take one search of a block. Reading in order is rare, and sorts the block.
"""

from bisect import bisect_right
from collections.abc import Iterator
from typing import Final

from raftcache.statemachine.indexes.packed_keys import SEPARATOR, escape, unescape, untracked

SCORE_BYTES: Final = 8
BLOCK_BYTES_MAX: Final = 4096
"""A block is split at this size. Larger ones are slower to search and copy, and smaller ones make long lists."""
BLOCK_BYTES_MIN: Final = BLOCK_BYTES_MAX // 4
"""The size below which a block is merged with a neighbour, because each block takes 120 bytes beside its items."""


class ScoredKeySet:
    """A set of keys sorted by an integer score, like a Redis sorted set. The score is usually the key's expiry time."""

    def __init__(self) -> None:
        self.count = 0
        self._blocks: list[bytes] = untracked([SEPARATOR])
        self._borders: list[bytes] = untracked([])
        """The first possible item of each block after the first.

        Invariant: block `n` holds the items in `[_borders[n - 1], _borders[n])`.
        """
        self._score_min = 0
        """No key in the set has a lower score than this. So a search for lower scores can end without reading a block."""

    def has(self, score: int, key: bytes) -> bool:
        item = _item(score, key)
        return SEPARATOR + item + SEPARATOR in self._blocks[bisect_right(self._borders, item)]

    def add(self, score: int, key: bytes) -> None:
        """Adds `key` with this score. The set must not contain that pair yet."""
        item = _item(score, key)
        number = len(self._borders)
        if number and item < self._borders[-1]:  # With one TTL for all keys it belongs to the last block.
            number = bisect_right(self._borders, item)
        self._set_block(number, self._blocks[number] + (item + SEPARATOR))
        self._score_min = min(self._score_min, score)
        self.count += 1

    def discard(self, score: int, key: bytes) -> None:
        """Removes `key` with this score, if the set contains that pair."""
        item = _item(score, key)
        number = bisect_right(self._borders, item)
        before, found, after = self._blocks[number].partition(SEPARATOR + item + SEPARATOR)
        if not found:
            return
        self.count -= 1
        block = SEPARATOR.join([before, after])
        if len(block) < BLOCK_BYTES_MIN and self._borders:
            del self._blocks[number]
            number = max(0, number - 1)
            del self._borders[number]
            block += self._blocks[number][1:]
        self._set_block(number, block)

    def since(self, score: int) -> Iterator[tuple[int, bytes]]:
        """Yields `(score, key)` in ascending order, starting at the given score. The set must not change meanwhile."""
        begin = _item(score, b"")
        for number in range(bisect_right(self._borders, begin), len(self._blocks)):
            for item in _sorted_items(self._blocks[number]):
                if item >= begin:
                    plain = unescape(item)
                    yield int.from_bytes(plain[:SCORE_BYTES], "big"), plain[SCORE_BYTES:]

    def first(self, score_max: int, most: int) -> list[bytes]:
        """Returns up to `most` keys whose score is at most `score_max`, lowest first."""
        keys: list[bytes] = []
        if score_max >= self._score_min:
            for score, key in self.since(0):
                if not keys:
                    self._score_min = score
                if score > score_max or len(keys) >= most:
                    break
                keys.append(key)
        return keys

    def _set_block(self, number: int, block: bytes) -> None:
        """Replaces the block with this number by `block`, or by its two halves if it is too large."""
        if len(block) <= BLOCK_BYTES_MAX:
            self._blocks[number] = block
            return
        items = _sorted_items(block)
        half = len(items) // 2
        self._blocks[number] = SEPARATOR.join([b"", *items[:half], b""])
        self._blocks.insert(number + 1, SEPARATOR.join([b"", *items[half:], b""]))
        self._borders.insert(number, items[half])


def _item(score: int, key: bytes) -> bytes:
    """Returns the bytes that stand for a score and a key in a block. They sort by score, and then by key."""
    return escape(score.to_bytes(SCORE_BYTES, "big") + key)


def _sorted_items(block: bytes) -> list[bytes]:
    return sorted(block.split(SEPARATOR)[1:-1])
