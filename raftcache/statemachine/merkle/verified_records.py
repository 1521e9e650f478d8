"""A store whose keys are read and written through their Merkle tree, so that it returns only what was written to it.

    a hit       counts if the key's leaf lists the record's checksum
    a miss      is proven by a leaf without the key's hash, and then reads no record at all
    a scan      compares all keys of each leaf that it touches with that leaf

The tree describes the store, and changes when a record is written back. Newer writes are in the memtable above it.

Rules of this file:
- The entry of a key comes from the record that is written, and never from the store.
- The tree compares only the checksum at the end of a record. Whoever uses a record must check that it matches the rest.
- Only `TABLE_DATA` is covered. The records of the other tables pass through, and are checked by their owners.
"""

from bisect import bisect_left
from collections.abc import Iterator
from typing import Final

from raftcache.errors import Corruption, NotCached, RecordDamaged
from raftcache.statemachine.merkle.node import (
    CHECKSUM_BYTES,
    ENTRY_BYTES,
    entry_of,
    find_entry,
    find_key,
    has_checksum_at,
    has_keys,
    is_large_at,
    key_hash_of,
)
from raftcache.statemachine.merkle.tree import LEAF_RECORDS_MAX, LeafRange, MerkleTree
from raftcache.statemachine.model.footprint import RECORD_BYTES, footprint
from raftcache.statemachine.model.layout import (
    KEYS_END,
    RECORD_KEY_BYTES_MAX,
    TABLE_DATA,
    TABLE_EXPIRY,
    damage_at,
    damaged_record_error,
    is_sealed,
    verify_record,
)
from raftcache.statemachine.model.records import RecordAccess, Records, require_cached

SPLIT_MARGIN: Final = 2
"""The keys of a leaf are requested this many records before it must be split, because other keys may be added first."""

_DATA: Final[int] = TABLE_DATA[0]


class VerifiedRecords:
    """Reads and writes `store`, and keeps its `tree` up to date.

    Each method raises `Corruption` if it meets a key that the store hides, or a record that is not the current one.
    """

    def __init__(self, store: Records, tree: MerkleTree) -> None:
        self.store = store
        self.tree = tree
        self.added_segment_bytes = 0
        """By how much the pages of the expiry index have grown since the state was loaded. It may be negative."""

    # --- Reading ------------------------------------------------------------------------------------------------------

    def get(self, key: bytes, nonblocking: bool = False) -> bytes | None:
        """Returns the record under `key`, or None. If it is `nonblocking`, it raises `NotCached` instead of waiting for
        the many pages of a large record or of a leaf's keys.
        """
        if key[0] != _DATA:
            return self.store.get(key)
        entries = self.tree.entries_for(key)
        at = find_key(entries, key)
        if at < 0:
            return None
        if is_large_at(entries, at):
            self._request_large(key, nonblocking)
        record = self.store.get(key)
        if record is None:
            # Either another key has the same hash, or the store hides this one.
            self._check_absent(key, probe=nonblocking)
        elif not has_checksum_at(entries, at, record):
            if find_entry(entries, key_hash_of(key) + record[-CHECKSUM_BYTES:]) < 0:
                raise _outdated_error(key, record)
        return record

    def _check_absent(self, key: bytes, *, probe: bool) -> None:
        """Checks that `key`, which a lookup has not found, is really absent. Raises: `Corruption` if damage hides it."""
        leaf = self.tree.locate(key)
        try:
            keys = self._keys_of(leaf, probe=probe)
        except RecordDamaged as damage:
            raise damage_at(key, damage.message) from damage
        if key in keys:
            raise _hidden_keys_error(key, f"{key[:80]!r} is found by a scan only")

    def _request_large(self, key: bytes, nonblocking: bool) -> None:
        """Has the disk read all pages of a large record together, instead of one in each page fault."""
        if nonblocking:
            require_cached(self.store.request(key, RecordAccess.GET))
        else:
            self.store.keys(key, key + b"\0", 1)  # A probe finds the pages only below a cached leaf of LMDB.
            self.store.request(key, RecordAccess.GET)

    def scan(self, lo: bytes, hi: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Yields `(key, record)` for the keys in `[lo, hi)`, ascending. A `hi` of None means no upper bound."""
        if lo < TABLE_DATA:
            yield from self.store.scan(lo, TABLE_DATA if hi is None else min(hi, TABLE_DATA))
        for leaf, keys in self._leaves(lo, KEYS_END if hi is None else hi):
            records = self.store.scan(keys[0], keys[-1] + b"\0")
            for expected in keys:
                key, record = next(records, (b"", b""))
                if key != expected:
                    raise _hidden_keys_error(expected, f"{expected[:80]!r} is found by one scan and not by another")
                if find_entry(leaf.entries, key_hash_of(key) + record[-CHECKSUM_BYTES:]) < 0:
                    raise _outdated_error(key, record)
                yield key, record
        if hi is None or hi > KEYS_END:
            yield from self.store.scan(max(lo, KEYS_END), hi)

    def keys(self, lo: bytes, hi: bytes, most: int) -> list[bytes]:
        """Returns the first `most` keys in `[lo, hi)`, without reading their records."""
        found = self._other_keys(lo, min(hi, TABLE_DATA), most) if lo < TABLE_DATA else []
        for _, keys in self._leaves(lo, hi):
            found += keys
            if len(found) >= most:
                return found[:most]
        return found + self._other_keys(max(lo, KEYS_END), hi, most - len(found)) if hi > KEYS_END else found

    def _other_keys(self, lo: bytes, hi: bytes, most: int) -> list[bytes]:
        """Implements `keys` for the tables that the tree does not cover. It checks that the keys are plausible, because
        an outdated page may return keys of another table, and the caller might delete them.
        """
        keys = self.store.keys(lo, hi, most)
        if keys and (keys[0] < lo or keys != sorted(keys) or max(map(len, keys)) > RECORD_KEY_BYTES_MAX):
            raise _hidden_keys_error(lo, f"a scan from {lo[:80]!r} on finds keys that cannot be there")
        return keys

    def rank_of(self, key: bytes, *, probe: bool) -> int:
        """Returns the number of keys before `key` in `TABLE_DATA`. With `probe` it raises `NotCached` instead of waiting
        for the disk.
        """
        position = bisect_left(self._keys_of(self.tree.locate(key, probe=probe), probe=probe), key)
        return self.tree.records_before_leaf(key) + position

    def key_at(self, rank: int, *, probe: bool) -> bytes:
        """Returns the key of `TABLE_DATA` whose `rank_of` is `rank`."""
        start, position = self.tree.leaf_of_rank(rank, probe=probe)
        return self._keys_of(self.tree.locate(start, probe=probe), probe=probe)[position]

    def _leaves(self, lo: bytes, hi: bytes) -> Iterator[tuple[LeafRange, list[bytes]]]:
        """Yields each leaf that has keys in `[lo, hi)`, with those keys."""
        lo, hi = max(lo, TABLE_DATA), min(hi, KEYS_END)
        while lo < hi:
            leaf = self.tree.locate(lo)
            keys = self._keys_of(leaf, probe=False)
            if keys := keys[bisect_left(keys, lo) : bisect_left(keys, hi)]:
                yield leaf, keys
            lo = leaf.hi

    def _keys_of(self, leaf: LeafRange, *, probe: bool) -> list[bytes]:
        """Returns all keys of `leaf`, ascending."""
        # Read at most one key too many, because a damaged store may contain a cycle.
        most = leaf.record_count + 1
        if probe:
            require_cached(self.store.request_range(leaf.lo, leaf.hi, most, 0))
        keys = self.store.keys(leaf.lo, leaf.hi, most)
        if not has_keys(leaf.entries, keys):
            raise _hidden_keys_error(
                leaf.lo, f"{len(keys)} are found where {most - 1} were written, or they are others"
            )
        if keys != sorted(keys):
            raise _hidden_keys_error(leaf.lo, "a scan finds them out of order")
        return keys

    # --- Pages that are not cached ------------------------------------------------------------------------------------

    def request(self, key: bytes, access: RecordAccess) -> bool:
        """Like `Records.request`, but includes the pages that the tree needs."""
        if key[0] != _DATA:
            return self.store.request(key, access)
        try:
            leaf = self.tree.locate(key, probe=True)
        except NotCached:
            self.store.request(key, access)  # The key probably exists, so both reads can overlap.
            return False
        is_absent = find_entry(leaf.entries, key_hash_of(key)) < 0
        if access is RecordAccess.GET:
            return is_absent or self.store.request(key, access)
        is_cached = self.store.request(key, access) & self.tree.request_change(key)
        if is_absent and leaf.record_count >= LEAF_RECORDS_MAX - SPLIT_MARGIN:
            is_cached &= self.store.request_range(leaf.lo, leaf.hi, leaf.record_count + 1, 0)
        return is_cached

    def request_range(self, lo: bytes, hi: bytes | None, most: int, bytes_max: int) -> bool:
        """Like `Records.request_range`, but includes the leaves of those records and the other keys in these leaves."""
        has_values = not bytes_max or self.store.request_range(lo, hi, most, bytes_max)
        begin, end = max(lo, TABLE_DATA), KEYS_END if hi is None else min(hi, KEYS_END)
        if begin >= end:
            return has_values if bytes_max else self.store.request_range(lo, hi, most, 0)
        try:
            first = last = self.tree.locate(begin, probe=True)
            count = 0  # The first leaf does not count, because all its keys may lie before the range.
            while count < most and last.hi < end:
                last = self.tree.locate(last.hi, probe=True)
                count += last.record_count
        except NotCached:
            self.tree.request_leaves(begin, 2 + 2 * most // LEAF_RECORDS_MAX)
            self.store.request_range(lo, hi, most, 0)
            return False
        return self.store.request_range(first.lo, last.hi, first.record_count + count + 1, 0) and has_values

    # --- Writing ------------------------------------------------------------------------------------------------------

    def put(self, key: bytes, record: bytes, *, is_new: bool) -> None:
        """Stores `record`. `is_new` says that `key` has no record yet, and matters only in `TABLE_DATA`."""
        if key[0] == _DATA:
            if is_new:
                self._add_entry(key, entry_of(key, record))
            else:
                self._replace_entry(key, entry_of(key, record))
        elif key.startswith(TABLE_EXPIRY):
            self.added_segment_bytes += _footprint_of(key, record)
        self.store.put(key, record)

    def delete(self, key: bytes) -> None:
        """Removes the record under `key`. In `TABLE_DATA` there must be one."""
        if key[0] != _DATA:
            if key.startswith(TABLE_EXPIRY) and (segment := self.store.get(key)) is not None:
                self.added_segment_bytes -= _footprint_of(key, segment)
            self.store.delete(key)
            return
        self._replace_entry(key, b"")
        if not self.store.delete(key):
            raise _hidden_keys_error(key, f"{key[:80]!r} is not found for its removal")

    def _add_entry(self, key: bytes, entry: bytes) -> None:
        if len(self.tree.entries_for(key)) >= LEAF_RECORDS_MAX * ENTRY_BYTES:
            self._split_leaf(key)
        self.tree.modify_leaf(key, 1).entries += entry

    def _replace_entry(self, key: bytes, entry: bytes) -> None:
        """Replaces the entry of a stored key, or removes it if `entry` is empty."""
        leaf = self.tree.modify_leaf(key, 0 if entry else -1)
        entries = leaf.entries
        at = self._offset_of(key, entries)
        leaf.entries = entries[:at] + entry + entries[at + ENTRY_BYTES :]
        if not entry and 4 * len(leaf.entries) < LEAF_RECORDS_MAX * ENTRY_BYTES:
            self.tree.merge_small_nodes(key)

    def _offset_of(self, key: bytes, entries: bytes) -> int:
        """Returns the offset of a stored key's entry. It reads the record only if another key has the same hash."""
        key_hash = key_hash_of(key)
        at = find_entry(entries, key_hash)
        assert at >= 0, f"{key[:80]!r} is stored, and its leaf does not list it"
        if find_entry(entries, key_hash, at + ENTRY_BYTES) < 0:
            return at
        record = self.store.get(key)
        if record is None:
            raise _hidden_keys_error(key, f"{key[:80]!r} is not found")
        at = find_entry(entries, key_hash + record[-CHECKSUM_BYTES:])
        # A damaged checksum must not be taken for that of the other key.
        if at < 0 or not is_sealed(key, record):
            raise _outdated_error(key, record)
        return at

    def _split_leaf(self, new_key: bytes) -> None:
        """Splits the full leaf into which `new_key` is about to be inserted."""
        leaf = self.tree.locate(new_key)
        keys = self._keys_of(leaf, probe=False)
        offsets = [self._offset_of(key, leaf.entries) for key in keys]
        entries = [leaf.entries[at : at + ENTRY_BYTES] for at in offsets]
        # Ascending keys never return to the left leaf, so it stays nearly full.
        cut = len(keys) * 7 // 8 if new_key > keys[-1] else len(keys) // 2
        start = separator_of(keys[cut - 1], keys[cut])
        self.tree.split_leaf(start, left=b"".join(entries[:cut]), right=b"".join(entries[cut:]))


def separator_of(before: bytes, key: bytes) -> bytes:
    """Returns the shortest prefix of `key` that is greater than the smaller key `before`."""
    size = 0
    while size < len(before) and before[size] == key[size]:
        size += 1
    return key[: size + 1]


def _footprint_of(key: bytes, record: bytes) -> int:
    return footprint(len(key), len(record) - RECORD_BYTES)


def _outdated_error(key: bytes, record: bytes) -> Corruption:
    """Returns the error for an intact but outdated record. Raises: `Corruption` if it is damaged instead."""
    verify_record(key, record)
    return damaged_record_error(key, record, "is an outdated version: the disk has lost a write")


def _hidden_keys_error(key: bytes, how: str) -> Corruption:
    """Returns the error for a damaged store whose lookups or scans miss keys near `key`. `how` is the symptom."""
    return damage_at(key, f"the live state hides keys: {how}")
