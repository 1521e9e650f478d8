"""A 16-bit fingerprint of every key, kept in memory to detect keys that a damaged B-tree hides.

Each record has a checksum, so a record that is found is either right or refused. But the B-tree pages that lead to it
have none. One flipped bit there hides keys, and a lock gets a second owner. So each key is also kept here as a
fingerprint, in blocks that follow the key order:

    starts          D....a        D....k        D....t          the first key that a block may hold
    fingerprints    3 characters  2 characters  3 characters    one per key, unordered; a `str` takes 2 bytes for each

A lookup miss is true if the key's fingerprint is not in its block. Otherwise the block's keys are read and compared
with its fingerprints. If they agree, another key has the same fingerprint; if not, the store has lost a key. A scan is
checked likewise: its keys, and the rest of its first and last block, must match the fingerprints.

Only creating and deleting a key change anything here. Overwriting a key costs nothing.

Cost: 4 to 7 bytes per key; 1 us per miss, 2 us per created or deleted key, 30 us per scan. One miss in 1,000 reads a
block.
"""

from bisect import bisect_left, bisect_right
from typing import Final

from xxhash import xxh3_64_intdigest

from raftcache.errors import Corruption
from raftcache.statemachine.indexes.packed_keys import untracked
from raftcache.statemachine.model.layout import TABLE_DATA, table_end
from raftcache.statemachine.model.records import Records

KEYS_END: Final = table_end(TABLE_DATA)
BLOCK_KEYS: Final = 32
"""The number of keys in a new block of fingerprints. A key takes 2 bytes and a block about 150, so small blocks waste
memory.
"""
BLOCK_KEYS_MAX: Final = 4 * BLOCK_KEYS
"""A block is split at this size. Larger ones would slow scans, whose check rereads their first and last block."""
PICK_BLOCKS_MAX = 256
"""Beyond this many blocks, `pick_random` samples every n-th from a random start, which is nearly uniform."""

_digest: Final = xxh3_64_intdigest


class Fingerprints:
    """The fingerprints of all stored keys, which here are record keys, with their table and namespace prefix."""

    def __init__(self, records: Records, starts: list[bytes], prints: list[str]) -> None:
        """`starts` and `prints` are the `blocks_of` all keys in `records`. Both may be empty if there are no keys."""
        self._records = records
        self._starts: list[bytes] = untracked(starts or [TABLE_DATA])
        """Invariant: they ascend from `TABLE_DATA`."""
        self._fingerprints: list[str] = untracked(prints or [""])
        self._removed: dict[bytes, int] = {}
        """How many keys were removed from each block since `forget_removals`, by the block's first key."""
        self.tombstone_run_max = 0
        """Estimates the longest run of adjacent tombstones in the memtable, as the most keys removed from one block
        since `forget_removals`. A long run can cause an early flush of the memtable.
        """

    def check_absent(self, key: bytes) -> None:
        """Confirms that `key`, which a lookup did not find, is absent. Raises: `Corruption` if the store hides it."""
        at = bisect_right(self._starts, key) - 1
        if chr(_digest(key) & 0xFFFF) in self._fingerprints[at] and key in self._read_block(at):
            raise _hidden_keys_error(f"{key[:80]!r} is found by a scan only")

    def check_range(self, lo: bytes, hi: bytes, found: list[bytes]) -> None:
        """Raises `Corruption` unless `found`, a scan of `[lo, hi)`, has every key of that range in order."""
        if found and (found != sorted(found) or found[0] < lo or found[-1] >= hi):
            raise _hidden_keys_error("a scan meets them in disorder")
        hi = min(hi, KEYS_END)
        if lo >= hi:
            return
        first, last = bisect_right(self._starts, lo) - 1, bisect_left(self._starts, hi) - 1
        inner = self._end_of(first), self._starts[last]
        for at in sorted({first, last}):
            keys = self._read_block(at)
            if _between(keys, lo, hi) != _between(found, max(lo, self._starts[at]), min(hi, self._end_of(at))):
                raise _hidden_keys_error("a scan passes over some")
        if inner[0] < inner[1]:
            _compare(_between(found, *inner), "".join(self._fingerprints[first + 1 : last]))

    def checked_keys(self, lo: bytes, hi: bytes, most: int) -> list[bytes]:
        """Returns the first `most` keys in `[lo, hi)`. Raises: `Corruption` if the store hides or misorders some."""
        found = self._records.keys(lo, hi, most)
        if most:
            self.check_range(lo, found[-1] + b"\0" if len(found) == most else hi, found)
        return found

    def request_block(self, key: bytes) -> bool:
        """Requests the pages that `add` or `check_absent` would read for the absent `key`, and returns whether they
        are cached. It allows for a few other keys that are added first.
        """
        at = bisect_right(self._starts, key) - 1
        prints = self._fingerprints[at]
        if len(prints) < BLOCK_KEYS_MAX - 2 and chr(_digest(key) & 0xFFFF) not in prints:
            return True
        return self._records.request_range(self._starts[at], self._end_of(at), len(prints) + 1, 0)

    def add(self, key: bytes) -> None:
        """Fingerprints a key that is about to be created. Raises: `Corruption` if it exists, hidden by the store."""
        at = bisect_right(self._starts, key) - 1
        prints, fingerprint = self._fingerprints[at], chr(_digest(key) & 0xFFFF)
        if fingerprint in prints or len(prints) >= BLOCK_KEYS_MAX:
            keys = self._read_block(at)
            if key in keys:
                raise _hidden_keys_error(f"{key[:80]!r} is found by a scan only")
            if len(keys) >= BLOCK_KEYS_MAX:
                self._starts[at : at + 1], self._fingerprints[at : at + 1] = blocks_of(self._starts[at], keys)
                at = bisect_right(self._starts, key) - 1
        self._fingerprints[at] += fingerprint

    def remove(self, key: bytes) -> None:
        """Removes the fingerprint of a key that is being deleted, and merges blocks that have become small."""
        at = bisect_right(self._starts, key) - 1
        self._count_removed(self._starts[at], 1)
        prints = self._fingerprints[at] = self._fingerprints[at].replace(chr(_digest(key) & 0xFFFF), "", 1)
        if len(prints) < BLOCK_KEYS // 2:
            for left in (at, at - 1):
                if (
                    0 <= left < len(self._fingerprints) - 1
                    and len(self._fingerprints[left] + self._fingerprints[left + 1]) < BLOCK_KEYS
                ):
                    self._fingerprints[left] += self._fingerprints.pop(left + 1)
                    self._count_removed(self._starts[left], self._removed.pop(self._starts.pop(left + 1), 0))
                    return

    def forget_removals(self) -> None:
        """Resets the counts of the memtable's tombstones. Call it when its write-back begins."""
        self._removed, self.tombstone_run_max = {}, 0

    def _count_removed(self, start: bytes, count: int) -> None:
        """Adds `count` to the keys removed from the block that begins at `start`."""
        total = self._removed[start] = self._removed.get(start, 0) + count
        self.tombstone_run_max = max(self.tombstone_run_max, total)

    def pick_random(self, lo: bytes, hi: bytes, draw: int) -> bytes:
        """Returns a nearly uniformly chosen stored key in `[lo, hi)`, or `lo` if it finds none.

        `draw` is a large random number that decides the choice.

        Raises: `Corruption`.
        """
        first, last = bisect_right(self._starts, lo) - 1, bisect_left(self._starts, hi) - 1
        stride = (last - first) // PICK_BLOCKS_MAX + 1
        blocks = list(range(first + draw % stride, last + 1, stride))
        counts = [
            len(self._fingerprints[at]) if first < at < last else len(_between(self._read_block(at), lo, hi))
            for at in blocks
        ]
        rank = draw // stride % max(1, sum(counts))
        for at, count in zip(blocks, counts, strict=True):
            if rank < count:
                return _between(self._read_block(at), lo, hi)[rank]
            rank -= count
        return lo

    def _read_block(self, at: int) -> list[bytes]:
        """Returns the stored keys of block `at`. Raises: `Corruption` if they do not match its fingerprints."""
        prints = self._fingerprints[at]
        # Read at most one key too many, because a damaged tree may contain a cycle.
        keys = self._records.keys(self._starts[at], self._end_of(at), len(prints) + 1)
        _compare(keys, prints)
        return keys

    def _end_of(self, at: int) -> bytes:
        """Returns the exclusive upper bound of the key range that block number `at` covers."""
        return self._starts[at + 1] if at + 1 < len(self._starts) else KEYS_END


def _fingerprints(keys: list[bytes]) -> str:
    return "".join([chr(_digest(key) & 0xFFFF) for key in keys])


def blocks_of(start: bytes, keys: list[bytes]) -> tuple[list[bytes], list[str]]:
    """Cuts the sorted `keys` into one or more blocks from `start` on, and returns their starts and fingerprints."""
    starts = [start, *keys[BLOCK_KEYS::BLOCK_KEYS]]
    return starts, [_fingerprints(keys[at * BLOCK_KEYS : (at + 1) * BLOCK_KEYS]) for at in range(len(starts))]


def _between(keys: list[bytes], lo: bytes, hi: bytes) -> list[bytes]:
    """Returns those of the sorted `keys` that lie in `[lo, hi)`."""
    return keys[bisect_left(keys, lo) : bisect_left(keys, hi)]


def _compare(keys: list[bytes], prints: str) -> None:
    """Raises `Corruption` unless the fingerprints of `keys` have the same count and sum as those in `prints`."""
    if len(keys) != len(prints) or (sum(map(_digest, keys)) - sum(map(ord, prints))) & 0xFFFF:
        raise _hidden_keys_error(f"{len(keys)} are found where {len(prints)} were written, or they are others")


def _hidden_keys_error(how: str) -> Corruption:
    """Returns the error for a damaged store whose lookups or scans miss stored keys. `how` describes the symptom."""
    return Corruption(f"the live state hides keys: {how}")
