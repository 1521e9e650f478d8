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
NO_SCORE: Final = 1 << 61
"""A number above every score."""
BLOCK_BYTES_MAX: Final = 4096
"""A block is split at this size. Larger ones are slower to search and copy, and smaller ones make long lists."""
SMALL_BLOCK_BYTES_MAX: Final = 768
"""The same size for a set of up to `SMALL_SET_KEYS`, where speed matters more than the 120 bytes that each block takes."""
SMALL_SET_KEYS: Final = 8192


class ScoredKeySet:
    """A set of keys sorted by an integer score, like a Redis sorted set. The score is usually the key's expiry time."""

    def __init__(self) -> None:
        self.count = 0
        self._blocks: list[bytes] = untracked([SEPARATOR])
        self._borders: list[bytes] = untracked([])
        """The first possible item of each block after the first.

        Invariant: block `n` holds the items in `[_borders[n - 1], _borders[n])`.
        """
        self._score_min = NO_SCORE
        """The result of `score_min`, or -1 if it must be searched again."""

    def has(self, score: int, key: bytes) -> bool:
        item = _item(score, key)
        return SEPARATOR + item + SEPARATOR in self._blocks[bisect_right(self._borders, item)]

    def add(self, score: int, key: bytes, is_new: bool = False) -> bool:
        """Adds `key` with this score, and returns whether the set lacked that pair. `is_new` saves the search for it."""
        self._score_min = min(self._score_min, score)
        return self._insert(_item(score, key), is_new)

    def add_item(self, item: bytes) -> None:
        """Adds an item that `pop_last_items` has returned, unless the set has it already."""
        self._score_min = -1
        self._insert(item, False)

    def _insert(self, item: bytes, is_new: bool) -> bool:
        number = len(self._borders)
        if number and item < self._borders[-1]:  # With one TTL for all keys it belongs to the last block.
            number = bisect_right(self._borders, item)
        block, item = self._blocks[number], item + SEPARATOR
        if not is_new and SEPARATOR + item in block:
            return False
        self._set_block(number, block + item)
        self.count += 1
        return True

    def discard(self, score: int, key: bytes) -> bool:
        """Removes `key` with this score, and returns whether the set contained that pair."""
        item = _item(score, key)
        number = bisect_right(self._borders, item)
        before, found, after = self._blocks[number].partition(SEPARATOR + item + SEPARATOR)
        if not found:
            return False
        if score == self._score_min:
            self._score_min = -1
        self.count -= 1
        block = SEPARATOR.join([before, after])
        if len(block) < self._block_bytes_max() // 4 and self._borders:
            del self._blocks[number]
            number = max(0, number - 1)
            del self._borders[number]
            block += self._blocks[number][1:]
        self._set_block(number, block)
        return True

    def pop_last_items(self, count: int) -> list[bytes]:
        """Removes the last `count` items, which must exist, and returns them in ascending order."""
        items: list[bytes] = []
        while len(items) < count:
            items += reversed(_sorted_items(self._blocks.pop()))
        del self._borders[len(self._blocks) :]
        self._blocks.append(SEPARATOR.join([b"", *items[count:], b""]))
        self.count, self._score_min = self.count - count, -1
        return items[:count][::-1]

    def score_min(self) -> int:
        """Returns the lowest score, or `NO_SCORE` if the set is empty."""
        if self._score_min < 0:
            self._score_min = NO_SCORE
            for block in self._blocks:
                if block != SEPARATOR:
                    self._score_min = score_of(min(block.split(SEPARATOR)[1:-1]))
                    break
        return self._score_min

    def count_through(self, score_max: int, most: int) -> int:
        """Returns how many keys have a score of at most `score_max`. It may stop counting at `most`."""
        end, count = _item(score_max + 1, b""), 0
        last = bisect_right(self._borders, end)
        for number in range(last):
            count += self._blocks[number].count(SEPARATOR) - 1
            if count >= most:
                return count
        return count + len([item for item in self._blocks[last].split(SEPARATOR)[1:-1] if item < end])

    def since(self, score: int) -> Iterator[tuple[int, bytes]]:
        """Yields `(score, key)` in ascending order, starting at the given score. The set must not change meanwhile."""
        begin = _item(score, b"")
        for number in range(bisect_right(self._borders, begin), len(self._blocks)):
            for item in _sorted_items(self._blocks[number]):
                if item >= begin:
                    plain = unescape(item)
                    yield int.from_bytes(plain[:SCORE_BYTES], "big"), plain[SCORE_BYTES:]

    def _block_bytes_max(self) -> int:
        """Returns the size at which a block is split. One with less than a quarter of it is merged with a neighbour."""
        return SMALL_BLOCK_BYTES_MAX if self.count <= SMALL_SET_KEYS else BLOCK_BYTES_MAX

    def _set_block(self, number: int, block: bytes) -> None:
        """Replaces the block with this number by `block`, or by its two halves if it is too large."""
        if len(block) <= self._block_bytes_max() or block.count(SEPARATOR) < 3:
            self._blocks[number] = block
            return
        items = _sorted_items(block)
        half = len(items) // 2
        self._blocks[number] = SEPARATOR.join([b"", *items[:half], b""])
        self._blocks.insert(number + 1, SEPARATOR.join([b"", *items[half:], b""]))
        self._borders.insert(number, items[half])


def score_of(item: bytes) -> int:
    """Returns the score of an item that `ScoredKeySet.pop_last_items` has returned."""
    return int.from_bytes(unescape(item[: 2 * SCORE_BYTES])[:SCORE_BYTES], "big")


def _item(score: int, key: bytes) -> bytes:
    """Returns the bytes that stand for a score and a key in a block. They sort by score, and then by key."""
    return escape(score.to_bytes(SCORE_BYTES, "big") + key)


def _sorted_items(block: bytes) -> list[bytes]:
    return sorted(block.split(SEPARATOR)[1:-1])
