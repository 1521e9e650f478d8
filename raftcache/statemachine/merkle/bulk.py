"""Builds or checks the leaves of a Merkle tree while all records pass by in key order, as in a full verification.

Neither needs more memory than one leaf.
"""

from typing import Final

from raftcache.statemachine.merkle.node import entry_of, find_entry, has_keys
from raftcache.statemachine.merkle.node_cache import MerkleNodeCache
from raftcache.statemachine.merkle.tree import BUILT_LEAF_RECORDS, LEAF_RECORDS_MAX, MerkleTree
from raftcache.statemachine.merkle.verified_records import separator_of
from raftcache.statemachine.model.layout import KEYS_END, TABLE_DATA, damage_at, damaged_record_error
from raftcache.statemachine.model.records import Records

CHECK_CACHE_BYTES: Final = 1 << 20
"""The cache of a `LeafChecker`. It only has to hold the branches above the current leaf."""


class LeafBuilder:
    """Makes the leaves for `MerkleTree.build`. Call `add` with each record in key order, and then `finish`."""

    def __init__(self) -> None:
        self._leaves: list[tuple[bytes, bytes]] = []
        self._start = self._last_key = TABLE_DATA
        self._entries: list[bytes] = []

    def add(self, key: bytes, record: bytes) -> None:
        if len(self._entries) == BUILT_LEAF_RECORDS:
            self.finish()
            self._start = separator_of(self._last_key, key)
        self._entries.append(entry_of(key, record))
        self._last_key = key

    def finish(self) -> None:
        """Ends the current leaf."""
        self._leaves.append((self._start, b"".join(self._entries)))
        self._entries = []

    def take_leaves(self) -> list[tuple[bytes, bytes]]:
        """Returns the first possible key and the entries of each leaf that has ended since the last call."""
        leaves, self._leaves = self._leaves, []
        return leaves


class LeafChecker:
    """Compares records with the stored tree. Call `add` with each record from `start` on, and then `finish`.

    All methods raise `Corruption` if a record or a node is damaged, outdated or missing.
    """

    def __init__(self, records: Records, root: bytes, start: bytes) -> None:
        start = max(start, TABLE_DATA)
        self._tree = MerkleTree.open(records, MerkleNodeCache(CHECK_CACHE_BYTES), root)
        self._leaf = self._tree.locate(start)
        self._keys = records.keys(self._leaf.lo, start, LEAF_RECORDS_MAX + 1)
        """The keys of the current leaf that have passed."""

    def add(self, key: bytes, record: bytes) -> None:
        self.end_leaves_before(key)
        self._keys.append(key)
        if find_entry(self._leaf.entries, entry_of(key, record)) < 0:
            raise damaged_record_error(key, record, "is not the version that the Merkle tree lists")

    def end_leaves_before(self, key: bytes) -> None:
        """Checks that no record is missing from the leaves before the one that covers `key`."""
        while key >= self._leaf.hi:
            self._next_leaf()

    def finish(self) -> None:
        while self._leaf.hi < KEYS_END:
            self._next_leaf()
        self._check_keys()

    def _next_leaf(self) -> None:
        self._check_keys()
        self._leaf, self._keys = self._tree.locate(self._leaf.hi), []

    def _check_keys(self) -> None:
        if not has_keys(self._leaf.entries, self._keys):
            raise damage_at(
                self._leaf.lo,
                f"{len(self._keys)} keys are found from {self._leaf.lo[:80]!r} on, where the Merkle tree lists "
                f"{self._leaf.record_count}",
            )
