"""The Merkle tree of one shard: a B+tree of record checksums whose nodes are loaded on demand.

A node is either *stored*, so that its parent holds only its digest, or *modified*, so that its parent holds the node
itself. A change modifies a leaf and the branches above it, and `store_nodes` later stores them from the bottom up.

A new shard has no stored nodes, nor has a state that was salvaged or that release 0.5.0 wrote. The whole tree is then in
memory, and each start rebuilds it from the records. `convert_some` stores it from left to right while it is in use.
Only a checkpoint that is taken afterwards names the root. A power cut before that may leave some nodes in the file, which
nothing refers to, and the next conversion deletes them first.
"""

from bisect import bisect_right
from dataclasses import dataclass
from typing import Final

from raftcache.errors import Corruption, NotCached
from raftcache.statemachine.merkle.node import (
    ENTRY_BYTES,
    MerkleBranch,
    MerkleLeaf,
    MerkleNode,
    decode_node,
    encode_node,
    node_key,
)
from raftcache.statemachine.merkle.node_cache import MerkleNodeCache
from raftcache.statemachine.model.layout import HASH_BYTES, KEYS_END, TABLE_DATA, TABLE_TREE, table_end
from raftcache.statemachine.model.records import RecordAccess, Records, require_cached

LEAF_RECORDS_MAX: Final = 128
"""The most records of a leaf. Three full leaves fit into a page of LMDB. Larger ones would slow down short scans, which
read all keys of their first and last leaf.
"""
CHILDREN_MAX: Final = 128
"""The most children of a branch. With typical keys a branch then fills one page, and 200 million keys need four levels."""
BUILT_LEAF_RECORDS: Final = LEAF_RECORDS_MAX * 3 // 4
"""The records in each leaf of a tree that is built from existing records. That leaves room for new keys."""
BYTES_PER_RECORD: Final = 12
"""The size of the tree for each record, in memory or in the store."""
CONVERTED_NODES: Final = 48
"""The most nodes that one step of a conversion stores or deletes. That takes about half a millisecond."""


@dataclass(slots=True)
class LeafRange:
    """The entries of a leaf, and the range `[lo, hi)` of the record keys that it covers."""

    lo: bytes
    hi: bytes
    entries: bytes

    @property
    def record_count(self) -> int:
        return len(self.entries) // ENTRY_BYTES


class MerkleTree:
    """The tree over the keys in one store. Keys are record keys of `TABLE_DATA`.

    Each method that loads a node raises `Corruption` if that node is missing, damaged or outdated.
    """

    def __init__(self, store: Records, cache: MerkleNodeCache, root: MerkleBranch, root_digest: bytes) -> None:
        """Use `build` or `open`."""
        self._store = store
        self._cache = cache
        self._root = root
        """The root is always a branch, and stays in memory."""
        self._root_digest = root_digest
        """The digest of the stored root, or b"" while the root is modified."""
        self._stored_below = KEYS_END if root_digest else b""
        """Nodes are stored only if their range ends at or before this key. A conversion moves it to `KEYS_END`."""

    @staticmethod
    def build(store: Records, cache: MerkleNodeCache, starts: list[bytes], leaves: list[MerkleLeaf]) -> "MerkleTree":
        """Returns a tree in memory with these `leaves`, whose ranges begin at `starts`. Both may be empty."""
        starts = starts or [TABLE_DATA]
        nodes: list[MerkleNode] = [*leaves] or [MerkleLeaf(b"")]
        level, size = 1, CHILDREN_MAX * 3 // 4
        while True:
            counts = [node.record_count() for node in nodes]
            branches = [
                MerkleBranch(level, starts[at : at + size], counts[at : at + size], [*nodes[at : at + size]])
                for at in range(0, len(nodes), size)
            ]
            if len(branches) == 1:
                return MerkleTree(store, cache, branches[0], b"")
            level, starts, nodes = level + 1, starts[::size], [*branches]

    @staticmethod
    def open(store: Records, cache: MerkleNodeCache, root: bytes) -> "MerkleTree":
        """Returns the stored tree with this `root`. It reads one record. Raises: `Corruption`, `UnsupportedVersion`."""
        level, digest = root[0], root[1:]
        key = node_key(level, TABLE_DATA)
        node = decode_node(level, key, store.get(key), digest)
        if not isinstance(node, MerkleBranch):
            raise Corruption("the root of the Merkle tree is not a branch")
        return MerkleTree(store, cache, node, digest)

    @property
    def is_stored(self) -> bool:
        """Whether the tree is kept in the store. If not, it takes `BYTES_PER_RECORD` of memory for each record."""
        return self._stored_below == KEYS_END

    @property
    def root(self) -> bytes:
        """The level and the digest of the root, for `open`. It is empty unless all nodes are stored."""
        return bytes([self._root.level]) + self._root_digest if self._root_digest else b""

    @property
    def record_count(self) -> int:
        return self._root.record_count()

    @property
    def stored_bytes(self) -> int:
        """About how many bytes of the store's pages the nodes take."""
        return BYTES_PER_RECORD * self.record_count if self.is_stored else 0

    def free(self) -> None:
        """Frees the nodes of a tree that is never used again. Any later lookup fails."""
        self._root = MerkleBranch(1, [], [], [])

    # --- Lookups ------------------------------------------------------------------------------------------------------

    def entries_for(self, key: bytes) -> bytes:
        """Returns the entries of the leaf that covers `key`."""
        node: MerkleNode = self._root
        while isinstance(node, MerkleBranch):
            node = self._child(node, bisect_right(node.starts, key) - 1, False)
        assert isinstance(node, MerkleLeaf)
        return node.entries

    def locate(self, key: bytes, *, probe: bool = False) -> LeafRange:
        """Returns the leaf that covers `key`. With `probe` it raises `NotCached` instead of waiting for the disk."""
        node: MerkleNode = self._root
        lo, hi = TABLE_DATA, KEYS_END
        while isinstance(node, MerkleBranch):
            at = bisect_right(node.starts, key) - 1
            lo, hi = node.starts[at], _end_of(node, at, hi)
            node = self._child(node, at, probe)
        assert isinstance(node, MerkleLeaf)
        return LeafRange(lo, hi, node.entries)

    def records_before_leaf(self, key: bytes) -> int:
        """Returns the number of records in all leaves before the one that covers `key`. It loads only branches."""
        return sum([sum(branch.counts[:at]) for branch, at in self._path(key)])

    def leaf_of_rank(self, rank: int, *, probe: bool = False) -> tuple[bytes, int]:
        """Finds the record that has `rank` records before it. Returns the first possible key of its leaf, and its
        position among that leaf's keys. `probe` is as for `locate`.
        """
        branch = self._root
        while True:
            at = 0
            while rank >= branch.counts[at]:
                rank -= branch.counts[at]
                at += 1
            if branch.level == 1:
                return branch.starts[at], rank
            branch = self._branch(branch, at, probe)

    def _path(self, key: bytes) -> list[tuple[MerkleBranch, int]]:
        """Returns the branches above the leaf of `key`, from the root down, each with the position of the next node."""
        path: list[tuple[MerkleBranch, int]] = []
        branch = self._root
        while True:
            at = bisect_right(branch.starts, key) - 1
            path.append((branch, at))
            if branch.level == 1:
                return path
            branch = self._branch(branch, at, False)

    def _branch(self, parent: MerkleBranch, at: int, probe: bool) -> MerkleBranch:
        child = self._child(parent, at, probe)
        assert isinstance(child, MerkleBranch)
        return child

    def _child(self, parent: MerkleBranch, at: int, probe: bool) -> MerkleNode:
        """Returns a child of `parent`, and loads it if necessary."""
        child = parent.children[at]
        if isinstance(child, MerkleNode):
            return child
        node = self._cache.get(child)
        if node is None:
            key = node_key(parent.level - 1, parent.starts[at])
            if probe:
                require_cached(self._store.request(key, RecordAccess.GET))
            node = decode_node(parent.level - 1, key, self._store.get(key), child)
            self._cache.add(child, node)
        return node

    # --- Pages that are not cached ------------------------------------------------------------------------------------

    def request_leaves(self, key: bytes, count: int) -> None:
        """Requests the pages of about `count` leaves, from the first one that begins after `key`."""
        self._store.request_range(node_key(0, key), table_end(TABLE_TREE), count, 1 << 40)

    def request_change(self, key: bytes) -> bool:
        """Requests the pages of the stored nodes that a change of `key` replaces, and returns whether they are cached.
        LMDB has to copy such a page even if its node is in the `MerkleNodeCache`.
        """
        node: MerkleNode = self._root
        is_cached = True
        try:
            while isinstance(node, MerkleBranch):
                at = bisect_right(node.starts, key) - 1
                if isinstance(node.children[at], bytes):
                    is_cached &= self._store.request(node_key(node.level - 1, node.starts[at]), RecordAccess.PUT)
                if node.level == 1:
                    break
                node = self._child(node, at, True)
        except NotCached:
            return False
        return is_cached

    # --- Changes ------------------------------------------------------------------------------------------------------

    def modify_leaf(self, key: bytes, added: int) -> MerkleLeaf:
        """Returns the leaf that covers `key`, to which the caller must add `added` entries: 1, 0 or -1."""
        node: MerkleNode = self._root
        self._root_digest = b""
        while isinstance(node, MerkleBranch):
            at = bisect_right(node.starts, key) - 1
            if added:
                node.counts[at] += added
            node = self._modify(node, at)
        assert isinstance(node, MerkleLeaf)
        return node

    def split_leaf(self, start: bytes, *, left: bytes, right: bytes) -> None:
        """Divides the entries of the leaf that covers the key `start`. The `right` ones form a new leaf from that key on."""
        self.modify_leaf(start, 0).entries = left
        sibling: MerkleNode = MerkleLeaf(right)
        for branch, at in reversed(self._path(start)):
            count = sibling.record_count()
            branch.counts[at] -= count
            branch.starts.insert(at + 1, start)
            branch.counts.insert(at + 1, count)
            branch.children.insert(at + 1, sibling)
            if len(branch.children) <= CHILDREN_MAX:
                return
            half = len(branch.children) // 2
            start = branch.starts[half]
            sibling = MerkleBranch(branch.level, branch.starts[half:], branch.counts[half:], branch.children[half:])
            del branch.starts[half:], branch.counts[half:], branch.children[half:]
        root = self._root
        counts = [root.record_count(), sibling.record_count()]
        self._root = MerkleBranch(root.level + 1, [TABLE_DATA, start], counts, [root, sibling])

    def merge_small_nodes(self, key: bytes) -> None:
        """Merges the modified leaf of `key`, and then the branches above it, with a neighbour if they have become small."""
        for branch, at in reversed(self._path(key)):
            size_max = LEAF_RECORDS_MAX if branch.level == 1 else CHILDREN_MAX
            size = self._size_of(branch, at)
            if 4 * size >= size_max:
                break
            for other in (at - 1, at + 1):
                if 0 <= other < len(branch.children) and size + self._size_of(branch, other) <= size_max:
                    self._merge(branch, min(at, other))
                    break
        while self._root.level > 1 and len(self._root.children) == 1:
            self._delete_stored(self._root.level, TABLE_DATA)
            child = self._modify(self._root, 0)
            assert isinstance(child, MerkleBranch)
            self._root = child

    def _size_of(self, parent: MerkleBranch, at: int) -> int:
        """Returns the number of records of a leaf, or the number of children of a branch."""
        return parent.counts[at] if parent.level == 1 else len(self._branch(parent, at, False).children)

    def _merge(self, parent: MerkleBranch, at: int) -> None:
        """Moves the content of the child after position `at` into the child at that position."""
        left, right = self._modify(parent, at), self._child(parent, at + 1, False)
        if isinstance(left, MerkleLeaf) and isinstance(right, MerkleLeaf):
            left.entries += right.entries
        else:
            assert isinstance(left, MerkleBranch)
            assert isinstance(right, MerkleBranch)
            left.starts += right.starts
            left.counts += right.counts
            left.children += right.children
        parent.counts[at] += parent.counts.pop(at + 1)
        del parent.children[at + 1]
        self._delete_stored(parent.level - 1, parent.starts.pop(at + 1))

    def _modify(self, parent: MerkleBranch, at: int) -> MerkleNode:
        """Marks a child of the modified `parent` as modified, and returns it."""
        child = parent.children[at]
        if isinstance(child, MerkleNode):
            return child
        node = parent.children[at] = self._child(parent, at, False)
        self._cache.remove(child)
        return node

    # --- Storing ------------------------------------------------------------------------------------------------------

    def store_nodes(self, below: bytes) -> None:
        """Stores the modified nodes whose range ends at or before `below`, as far as the tree is converted.

        Records are written back in key order. A caller that passes the last written key therefore stores each node once.
        """
        below = min(below, self._stored_below)
        if self._root_digest or not below:
            return
        self._store_children(self._root, KEYS_END, below)
        if below == KEYS_END:
            self._root_digest = self._put(self._root.level, TABLE_DATA, self._root)

    def _store_children(self, branch: MerkleBranch, end: bytes, below: bytes) -> None:
        """Stores those descendants of `branch` that `store_nodes` selects. The range of `branch` ends at `end`."""
        for at in range(bisect_right(branch.starts, below)):
            child = branch.children[at]
            if isinstance(child, MerkleNode):
                child_end = _end_of(branch, at, end)
                if isinstance(child, MerkleBranch):
                    self._store_children(child, child_end, below)
                if child_end <= below:
                    digest = branch.children[at] = self._put(branch.level - 1, branch.starts[at], child)
                    self._cache.add(digest, child)

    def _put(self, level: int, start: bytes, node: MerkleNode) -> bytes:
        """Stores `node`, and returns its digest."""
        key = node_key(level, start)
        record = encode_node(key, node)
        self._store.put(key, record)
        return record[-HASH_BYTES:]

    def _delete_stored(self, level: int, start: bytes) -> None:
        if self._stored_below:
            self._store.delete(node_key(level, start))

    # --- Conversion ---------------------------------------------------------------------------------------------------

    @property
    def converted_records(self) -> int:
        """About how many records the stored part of the tree covers."""
        return self.record_count if self.is_stored else self.records_before_leaf(max(self._stored_below, TABLE_DATA))

    def convert_some(self) -> None:
        """Takes one step of moving the tree from memory to the store. Call it until `is_stored`.

        Raises: `NotCached`, before it has any effect.
        """
        lo, hi = TABLE_TREE, table_end(TABLE_TREE)
        if not self._stored_below:
            require_cached(self._store.request_range(lo, hi, 2 * CONVERTED_NODES, 0))
            if leftovers := self._store.keys(lo, hi, CONVERTED_NODES):
                if not all(self._store.delete(key) for key in leftovers):
                    raise Corruption("a node of an unfinished Merkle tree is found by a scan only")
                return
        below = max(self._stored_below, TABLE_DATA)
        for _ in range(CONVERTED_NODES):
            if below < KEYS_END:
                below = self.locate(below).hi
        self._stored_below = below
        self.store_nodes(below)


def _end_of(branch: MerkleBranch, at: int, branch_end: bytes) -> bytes:
    """Returns the end of the range of a child of `branch`, whose own range ends at `branch_end`."""
    return branch.starts[at + 1] if at + 1 < len(branch.starts) else branch_end
