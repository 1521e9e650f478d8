"""Proof that a key is absent: 16 bits in memory of every key, beside records whose index may be damaged.

A record has a checksum, so what is *found* is right or refused. What leads to a record has none: one flipped bit in a
page of a B-tree hides keys, and a lock gets a second owner. So the keys are kept here once more, as fingerprints, in
blocks that follow the order of the keys:

    starts    D....a        D....k        D....t        the first key that a block may hold
    marks     3 characters  2 characters  3 characters  one per key, in no order; a `str` takes 2 bytes for each

A miss whose fingerprint is not in its block is a true one. Else the block's keys are read and compared with its
fingerprints: either they agree, and another key has the same one, or the records have lost a key. A range is proven in
the same way: what a scan found, and the rest of the first and last block, must be what the fingerprints say.

Rules of this file:
- only creations and deletions change anything here; a write to an existing key costs nothing;
- fingerprints of records that were there before are taken a few thousand at a time (`extend`), so that loading a large
  state holds up nobody. From `_end` on a miss is believed; the owner compares the number of all with the stored one.

Cost: 4 to 7 bytes a key; 1 us per miss, 2 per key that comes or goes, 30 per scan. One miss in 1,000 reads a block.
"""

from bisect import bisect_left, bisect_right
from typing import Final

from xxhash import xxh3_64_intdigest

from raftcache.errors import Corruption
from raftcache.statemachine.model.layout import TABLE_DATA, table_end
from raftcache.statemachine.model.records import Records

KEYS_END: Final = table_end(TABLE_DATA)
BLOCK_KEYS: Final = 32
"""In a new block. Smaller ones take more memory: 2 bytes a key and some 150 a block."""
BLOCK_KEYS_MAX: Final = 4 * BLOCK_KEYS
"""A block that is full is read and cut into new ones. A longer one would make scans dearer, which read two of them."""
PICK_BLOCKS_MAX = 256
"""That `pick_random` counts. Of more it takes every n-th, from a random one on: such samples hold nearly equal numbers of keys."""

_digest: Final = xxh3_64_intdigest


class Fingerprints:
    """The fingerprints of all keys under `TABLE_DATA`. Keys are record keys, with table and namespace."""

    def __init__(self, records: Records) -> None:
        self._records = records
        self._starts: list[bytes] = []
        self._prints: list[str] = []
        self._end = TABLE_DATA
        """Keys below it are covered. Invariant: `_starts` ascend from `TABLE_DATA` to below it."""
        self._removed: dict[bytes, int] = {}
        """Keys that were removed since `forget_removals`, by the start of their block. All that are not covered count as one block."""
        self.removed_together = 0
        """The most of these in one block. It tells a range that was emptied from removals here and there."""

    def __len__(self) -> int:
        """The keys that are covered. Adds up all blocks."""
        return sum(map(len, self._prints))

    @property
    def complete(self) -> bool:
        """Whether all keys are covered."""
        return self._end == KEYS_END

    def extend(self, keys_max: int) -> None:
        """Cover the next `keys_max` keys."""
        assert not self.complete, "all keys are covered"
        keys = self._records.keys(self._end, KEYS_END, keys_max)
        begin, self._end = self._end, keys[-1] + b"\0" if len(keys) == keys_max else KEYS_END
        starts, prints = _blocks(begin, keys)
        self._starts += starts
        self._prints += prints

    def check_absent(self, key: bytes) -> None:
        """`key` was not found. Raises: `Corruption` where it should have been."""
        if key < self._end:
            at = bisect_right(self._starts, key) - 1
            if chr(_digest(key) & 0xFFFF) in self._prints[at] and key in self._read_block(at):
                raise _hidden_keys_error(f"{key[:80]!r} is found by a scan only")

    def check_range(self, lo: bytes, hi: bytes, found: list[bytes]) -> None:
        """`found` are the keys that a scan of `[lo, hi)` met. Raises: `Corruption` unless they are all that there are."""
        if found and (found != sorted(found) or found[0] < lo or found[-1] >= hi):
            raise _hidden_keys_error("a scan meets them in disorder")
        hi = min(hi, self._end)
        if lo >= hi:
            return
        first, last = bisect_right(self._starts, lo) - 1, bisect_left(self._starts, hi) - 1
        inner = self._end_of(first), self._starts[last]
        for at in sorted({first, last}):
            keys = self._read_block(at)
            if _between(keys, lo, hi) != _between(found, max(lo, self._starts[at]), min(hi, self._end_of(at))):
                raise _hidden_keys_error("a scan passes over some")
        if inner[0] < inner[1]:
            _compare(_between(found, *inner), "".join(self._prints[first + 1 : last]))

    def add(self, key: bytes) -> None:
        """`key` was not found, and is about to be written. Raises: `Corruption` where it should have been found."""
        if key >= self._end:
            return
        at = bisect_right(self._starts, key) - 1
        prints, fingerprint = self._prints[at], chr(_digest(key) & 0xFFFF)
        if fingerprint in prints or len(prints) >= BLOCK_KEYS_MAX:
            keys = self._read_block(at)
            if key in keys:
                raise _hidden_keys_error(f"{key[:80]!r} is found by a scan only")
            if len(keys) >= BLOCK_KEYS_MAX:
                self._starts[at : at + 1], self._prints[at : at + 1] = _blocks(self._starts[at], keys)
                at = bisect_right(self._starts, key) - 1
        self._prints[at] += fingerprint

    def remove(self, key: bytes) -> None:
        """`key` was found, and is deleted."""
        if key >= self._end:
            self._count_removed(KEYS_END, 1)
            return
        at = bisect_right(self._starts, key) - 1
        self._count_removed(self._starts[at], 1)
        prints = self._prints[at] = self._prints[at].replace(chr(_digest(key) & 0xFFFF), "", 1)
        if len(prints) < BLOCK_KEYS // 2:
            for left in (at, at - 1):
                if 0 <= left < len(self._prints) - 1 and len(self._prints[left] + self._prints[left + 1]) < BLOCK_KEYS:
                    self._prints[left] += self._prints.pop(left + 1)
                    self._count_removed(self._starts[left], self._removed.pop(self._starts.pop(left + 1), 0))
                    return

    def forget_removals(self) -> None:
        """Begin `removed_together` anew."""
        self._removed, self.removed_together = {}, 0

    def _count_removed(self, start: bytes, count: int) -> None:
        total = self._removed[start] = self._removed.get(start, 0) + count
        self.removed_together = max(self.removed_together, total)

    def pick_random(self, lo: bytes, hi: bytes, draw: int) -> bytes:
        """One of the covered keys in `[lo, hi)`, by a large random number; `lo` if it finds none. Raises: `Corruption`."""
        first, last = bisect_right(self._starts, lo) - 1, bisect_left(self._starts, hi) - 1
        stride = (last - first) // PICK_BLOCKS_MAX + 1
        blocks = list(range(first + draw % stride, last + 1, stride))
        counts = [
            len(self._prints[at]) if first < at < last else len(_between(self._read_block(at), lo, hi)) for at in blocks
        ]
        rank = draw // stride % max(1, sum(counts))
        for at, count in zip(blocks, counts, strict=True):
            if rank < count:
                return _between(self._read_block(at), lo, hi)[rank]
            rank -= count
        return lo

    def _read_block(self, at: int) -> list[bytes]:
        """The keys of a block. Raises: `Corruption` where they are not what was written."""
        prints = self._prints[at]
        # One more than there should be: a damaged tree may lead in a circle.
        keys = self._records.keys(self._starts[at], self._end_of(at), len(prints) + 1)
        _compare(keys, prints)
        return keys

    def _end_of(self, at: int) -> bytes:
        return self._starts[at + 1] if at + 1 < len(self._starts) else self._end


def _prints(keys: list[bytes]) -> str:
    return "".join([chr(_digest(key) & 0xFFFF) for key in keys])


def _blocks(start: bytes, keys: list[bytes]) -> tuple[list[bytes], list[str]]:
    """Starts and marks of as many new blocks as hold the keys, one at least."""
    starts = [start, *keys[BLOCK_KEYS::BLOCK_KEYS]]
    return starts, [_prints(keys[at * BLOCK_KEYS : (at + 1) * BLOCK_KEYS]) for at in range(len(starts))]


def _between(keys: list[bytes], lo: bytes, hi: bytes) -> list[bytes]:
    return keys[bisect_left(keys, lo) : bisect_left(keys, hi)]


def _compare(keys: list[bytes], prints: str) -> None:
    """Number and sum: a block keeps no order."""
    if len(keys) != len(prints) or (sum(map(_digest, keys)) - sum(map(ord, prints))) & 0xFFFF:
        raise _hidden_keys_error(f"{len(keys)} are found where {len(prints)} were written, or they are others")


def _hidden_keys_error(how: str) -> Corruption:
    return Corruption(
        f"the live state hides keys: {how}; this replica stops, discards its live state and rebuilds it from checkpoint "
        "and log, or from its peers"
    )
