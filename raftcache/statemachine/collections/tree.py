"""A counted B+tree whose nodes are the pages of a collection.

Its items are pairs of a key and a value, both byte strings. A branch knows how many items lie below each child, so an
item is found by its key or by its *rank* (its position, from 0) in O(log n). A list uses only ranks, and has empty
keys.

Rules of this file:

- Nodes are copied on write. A tree changes only the nodes that its `Pager` owns, so a fork of a tree can be changed and
  dropped without a trace.
- Only the pages that are needed are read. Branches and changed leaves then stay in memory; other leaves do not.
- A node splits beyond `Pager.page_bytes`, and merges with a neighbour below a quarter of that. A larger item is alone
  in its leaf. The top node is stored with the collection's key, so it is never large.
- Removing a range frees the pages between its ends without reading their items.

Invariants: no node but the top is empty; all leaves are equally deep; `Branch.counts` are exact at all times.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from typing import Any, Final

from raftcache.config.settings import VALUE_BYTES_CEILING
from raftcache.errors import InvalidRequest, ValueTooLarge
from raftcache.statemachine.collections.nodes import (
    ITEM_OVERHEAD_BYTES,
    Branch,
    Leaf,
    TreeNode,
    decode_fields,
    encode_fields,
    leaf_bytes,
    node_of,
)
from raftcache.statemachine.collections.pager import Pager
from raftcache.statemachine.model.footprint import node_footprint
from raftcache.statemachine.model.splices import common_prefix_bytes, splices_between

BOUND_BYTES_MAX: Final = 128
"""The maximum length of a separator key (the lower bound of a child) in a branch. Keys that share a longer prefix are
told apart by reading the children, so that very long members cannot make branches large.
"""

ITEM_BYTES_MAX: Final = VALUE_BYTES_CEILING + (512 << 10)
"""The most bytes of an item's key and value together, because a split or a restore sends its page in one request."""

_DIVIDE_CHILDREN_MIN: Final = 4
"""A branch with fewer children is never split, so that the depth stays logarithmic even with long separator keys."""

_ITEM_MEMORY_BYTES: Final = 48
"""The memory that a new item takes beyond its bytes: a `bytes` object, and its places in the lists of its leaf."""

Item = tuple[bytes, bytes]
"""The key and the value of one item of a tree."""

Chunk = tuple[list[bytes], list[bytes]]
"""The keys and the values of consecutive items of a tree, as two lists of equal length."""


class _ItemPosition:
    """The position of one item in a tree, or where it would be inserted. It is valid until the tree changes."""

    def __init__(self, path: list[int], leaf: Leaf, at: int) -> None:
        self.path = path
        """The position of the child to follow in each branch, from the top down."""
        self.leaf = leaf
        self.at = at
        """The position in `leaf`."""

    def has_key(self, key: bytes) -> bool:
        return self.at < len(self.leaf.keys) and self.leaf.keys[self.at] == key


class CountedTree:
    """A sequence of items that are found by key or by rank.

    The methods that take a key require the items to be sorted by unique keys. Every method may raise what the pager's
    `PageSource` raises, after which the tree must be discarded.

    A node is *owned* if the tree may change it in place. The argument `edge` is -1 after an insertion at the tree's
    beginning, 1 after one at its end, and otherwise 0.
    """

    def __init__(self, pager: Pager, top: TreeNode, count: int) -> None:
        self._pager = pager
        self._top = top
        self.count = count
        self.insertion_order = b""
        """The order in which a small `FieldMap` got its items, or b"". The tree only stores it with its top node."""
        self._last_read: Leaf | None = None
        """A cache of the last leaf of ordinary size that was read. Commands often read an item and then change it."""

    def fork(self, pager: Pager) -> "CountedTree":
        """Returns a tree with the same items that can be changed through `pager` without changing this one."""
        fork = CountedTree(pager, self._top, self.count)
        fork.insertion_order = self.insertion_order
        return fork

    def only_leaf(self) -> Leaf | None:
        """Returns the leaf that holds all items, or None if the tree has pages. The caller must not change it."""
        return self._top if isinstance(self._top, Leaf) else None

    # --- By key -------------------------------------------------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        position = self._find_key(key)
        return position.leaf.values[position.at] if position.has_key(key) else None

    def rank(self, key: bytes) -> int:
        """Returns the number of items whose keys are less than `key`."""
        position, node = self._find_key(key), self._top
        rank = position.at
        for at in position.path:
            assert isinstance(node, Branch), "a path is longer than the tree is deep"
            rank += sum(node.counts[:at])
            node = node.children[at] or position.leaf
        return rank

    def put(self, key: bytes, value: bytes) -> bytes | None:
        """Stores `value` under `key`, and returns the value that it replaces, or None if the key is new."""
        position = self._find_key(key)
        if position.has_key(key):
            return self._overwrite(position, value)
        self._insert(position, key, value)
        return None

    def remove(self, key: bytes) -> bytes | None:
        """Removes the item with this key, and returns its value, or None if there is none."""
        position = self._find_key(key)
        return self._remove(position)[1] if position.has_key(key) else None

    # --- By rank ------------------------------------------------------------------------------------------------------

    def item_at(self, rank: int) -> Item:
        """Returns the key and the value of the item at position `rank`, which must be in `[0, count)`."""
        position = self._find_rank(rank)
        return position.leaf.keys[position.at], position.leaf.values[position.at]

    def insert_at(self, rank: int, key: bytes, value: bytes) -> None:
        """Inserts an item at position `rank`, which must be in `[0, count]`. In a sorted tree, it may only be used to
        append, and only if no item has ever been removed.
        """
        self._insert(self._find_rank(rank), key, value)

    def set_at(self, rank: int, value: bytes) -> bytes:
        """Replaces the value of the item at `rank`, which must be in `[0, count)`, and returns the old value."""
        return self._overwrite(self._find_rank(rank), value)

    def remove_at(self, rank: int) -> Item:
        """Removes the item at position `rank`, which must be in `[0, count)`, and returns its key and value."""
        return self._remove(self._find_rank(rank))

    def remove_range(self, lo: int, hi: int) -> None:
        """Removes the items at the positions `[lo, hi)`, which must lie in `[0, count]`. It reads at most a few leaves,
        and about one branch for every 50 leaves that it frees.
        """
        if lo < hi:
            self._top = self._owned(self._top)
            self._remove_below(self._top, lo, hi)
            self.count -= hi - lo
            self._rebalance_top(0)

    def chunks(self, lo: int, hi: int, *, reverse: bool = False) -> Iterator[Chunk]:
        """Yields the items at the positions `[lo, hi)`, one leaf at a time, as new lists of keys and of values. With
        `reverse` they come from the last to the first. The tree must not change meanwhile.
        """
        while lo < hi:
            position = self._find_rank(hi - 1, lo + 1 - hi) if reverse else self._find_rank(lo, hi - 1 - lo)
            if reverse:
                first, end = max(0, position.at + 1 - (hi - lo)), position.at + 1
                hi -= end - first
            else:
                first, end = position.at, min(len(position.leaf.keys), position.at + hi - lo)
                lo += end - first
            keys, values = position.leaf.keys[first:end], position.leaf.values[first:end]
            if reverse:
                keys.reverse()
                values.reverse()
            yield keys, values

    def set_only_leaf(self, keys: list[bytes], values: list[bytes]) -> None:
        """Replaces all items of a tree that has no pages. The new items stay in one leaf, whatever their size."""
        assert isinstance(self._top, Leaf), "the pages of the tree would be lost"
        self._top, self.count = Leaf(keys, values, leaf_bytes(keys, values), self._pager.owner), len(keys)
        for at in range(len(keys) if self._top.size > ITEM_BYTES_MAX else 0):
            _item_bytes(keys[at], values[at])

    def move_to_pages(self) -> None:
        """Moves the items of a tree that has no pages from its top node to pages."""
        if self.only_leaf() is not None:
            self._add_level(0)
            while self._top.size > self._pager.page_bytes and len(self._top.keys) >= _DIVIDE_CHILDREN_MIN:
                self._add_level(0)

    # --- Finding ------------------------------------------------------------------------------------------------------

    def _find_key(self, key: bytes) -> _ItemPosition:
        """Returns the place of the item with this key, or the place at which that item belongs."""
        self._pager.source.pace()
        node = self._top
        path: list[int] = []
        while isinstance(node, Branch):
            at: int = bisect_right(node.keys, key) - 1
            if len(node.keys[at]) == BOUND_BYTES_MAX and key.startswith(node.keys[at]):
                at = self._child_by_first_keys(node, at, key)
            path.append(at)
            node = self._child(node, at)
        assert isinstance(node, Leaf), type(node)
        return _ItemPosition(path, node, bisect_left(node.keys, key))

    def _child_by_first_keys(self, branch: Branch, last: int, key: bytes) -> int:
        """Returns the position of the child of `branch` to which `key` belongs, by reading the children's first keys.
        That is needed if their separator keys were cut off at `BOUND_BYTES_MAX`. `last` is the last child whose
        separator is a prefix of `key`.
        """
        first: int = bisect_left(branch.keys, branch.keys[last]) - 1
        while first < last:
            middle = (first + last + 1) >> 1
            node = self._child(branch, middle)
            while isinstance(node, Branch):
                node = self._child(node, 0)
            if node.keys[0] <= key:
                first = middle
            else:
                last = middle - 1
        return first

    def _find_rank(self, rank: int, ahead: int = 0) -> _ItemPosition:
        """Locates the item at position `rank`. A `rank` equal to `count` means just after the last item. The caller
        will go on to the position `rank + ahead`.
        """
        assert 0 <= rank <= self.count, f"position {rank} of {self.count} items"
        self._pager.source.pace()
        node, count = self._top, self.count
        path: list[int] = []
        while isinstance(node, Branch):
            counts = node.counts
            if 2 * rank < count:
                at = 0
                while rank >= counts[at]:
                    rank -= counts[at]
                    at += 1
            else:
                at = len(counts) - 1
                rank -= count - counts[at]
                while rank < 0:
                    at -= 1
                    rank += counts[at]
            if ahead and node.children[at] is None:
                last = at + (rank + ahead) * len(counts) // count
                self._pager.source.read_ahead(node.pages, at, max(0, min(last, len(counts) - 1)))
            path.append(at)
            node, count = self._child(node, at), counts[at]
        assert isinstance(node, Leaf), type(node)
        return _ItemPosition(path, node, rank)

    def _child(self, branch: Branch, at: int) -> TreeNode:
        """Returns the child of `branch` at position `at`, and reads its page unless it is in memory.

        Raises: `InvalidRequest` if the page does not have the number of items that `branch` records.
        """
        child, number = branch.children[at], branch.pages[at]
        if child is not None:
            return child
        if self._last_read is not None and self._last_read.number == number:
            return self._last_read
        page = self._pager.source.read_page(number)
        child = node_of(branch.level - 1, decode_fields(page))
        if child.item_count() != branch.counts[at]:
            # Loops over ranks end only if the counts are exact.
            raise InvalidRequest("the parts of this collection belong to different versions: delete the key")
        child.number, child.stored = number, page
        if isinstance(child, Branch):
            self._pager.source.count_kept_page(len(page), len(child.keys))
            branch.children[at] = child
        elif isinstance(child, Leaf) and len(page) <= 4 * self._pager.page_bytes:
            # Only the first leaf is counted. Later ones replace it, and have about its size.
            if self._last_read is None:
                self._pager.source.count_kept_page(len(page), len(child.keys))
            self._last_read = child
        return child

    # --- Changing -----------------------------------------------------------------------------------------------------

    def _insert(self, position: _ItemPosition, key: bytes, value: bytes) -> None:
        size = _item_bytes(key, value)
        self._pager.source.count_added_bytes(_ITEM_MEMORY_BYTES + size)
        branches, leaf = self._own_path(position, 1)
        leaf.keys.insert(position.at, key)
        leaf.values.insert(position.at, value)
        leaf.size += size
        if leaf.size > self._pager.page_bytes:
            self._rebalance(branches, position.path, _edge_of(branches, position.path, position.at, len(leaf.keys)))

    def _overwrite(self, position: _ItemPosition, value: bytes) -> bytes:
        """Replaces the value of the item at `position`, and returns the old value."""
        old = position.leaf.values[position.at]
        if old != value:
            _item_bytes(position.leaf.keys[position.at], value)
            # An item that is alone in its page enters the log once, however often it is overwritten.
            is_counted = position.leaf.owner is self._pager.owner and len(position.leaf.keys) == 1
            self._pager.source.count_added_bytes(max(0, len(value) - len(old)) if is_counted else len(value))
            branches, leaf = self._own_path(position, 0)
            leaf.values[position.at] = value
            leaf.size += len(value) - len(old)
            if len(value) != len(old):
                self._rebalance(branches, position.path, 0)
        return old

    def _remove(self, position: _ItemPosition) -> Item:
        """Removes the item at `position`, and returns its key and value."""
        branches, leaf = self._own_path(position, -1)
        key, value = leaf.keys.pop(position.at), leaf.values.pop(position.at)
        leaf.size -= ITEM_OVERHEAD_BYTES + len(key) + len(value)
        # A leaf from which a queue is popped is not merged, because it will soon be empty.
        if not leaf.keys or (
            4 * leaf.size < self._pager.page_bytes
            and not _edge_of(branches, position.path, position.at, len(leaf.keys) + 1)
        ):
            self._rebalance(branches, position.path, 0)
        return key, value

    def _own_path(self, position: _ItemPosition, added: int) -> tuple[list[Branch], Leaf]:
        """Makes each node on the path to `position` owned, and adds `added` to the item counts along the path. Returns
        the path's branches, from the top down, and its leaf.
        """
        node = self._top = self._owned(self._top)
        branches: list[Branch] = []
        for at in position.path:
            assert isinstance(node, Branch), "a path is longer than the tree is deep"
            branches.append(node)
            node.counts[at] += added
            child = node.children[at] = self._owned(node.children[at] or position.leaf)
            node = child
        assert isinstance(node, Leaf), type(node)
        self.count += added
        return branches, node

    def _owned(self, node: TreeNode) -> TreeNode:
        pager = self._pager
        if node.owner is pager.owner:
            return node
        if node.number:
            pager.source.count_changed_page()
            pager.source.count_kept_page(node.size, len(node.keys))
        return node.copy(pager.owner)

    def _owned_child(self, branch: Branch, at: int) -> TreeNode:
        """Makes the child at position `at` owned, and returns it. `branch` must be owned."""
        child = branch.children[at] = self._owned(self._child(branch, at))
        return child

    def _remove_below(self, node: TreeNode, lo: int, hi: int) -> None:
        """Removes the items at the positions `[lo, hi)` within the subtree of `node`, which must be owned."""
        self._pager.source.pace()
        if isinstance(node, Leaf):
            node.remove(lo, hi)
            return
        assert isinstance(node, Branch), type(node)
        begin, boundary_child = 0, 0
        emptied: list[int] = []
        for at, count in enumerate(node.counts):
            first, end = max(0, lo - begin), min(count, hi - begin)
            if end - first == count:
                self._free_below(node, at)
                emptied.append(at)
            elif first < end:
                self._remove_below(self._owned_child(node, at), first, end)
                node.counts[at] -= end - first
            if begin < lo:
                boundary_child = at
            begin += count
        if emptied:
            node.remove(emptied[0], emptied[-1] + 1)
        for at in (boundary_child + 1, boundary_child):
            if at < len(node.children) and (child := node.children[at]) is not None and child.owner is node.owner:
                self._maybe_merge(node, at)

    def _free_below(self, branch: Branch, at: int) -> None:
        """Frees the page of the child of `branch` at position `at`, and all pages below it. It reads no leaf."""
        self._pager.source.pace()
        if branch.level > 1 and branch.children[at] is None:
            self._pager.source.read_ahead(branch.pages, at, len(branch.pages) - 1)
        child = self._child(branch, at) if branch.level > 1 else branch.children[at]
        self._pager.free(branch.pages[at] if child is None else child.number)
        if not isinstance(child, Branch):
            return
        if child.level == 1 and child.owner is None:
            self._pager.free_all(child.pages)
        else:
            for below in range(len(child.keys)):
                self._free_below(child, below)

    # --- Splitting and merging ----------------------------------------------------------------------------------------

    def _rebalance(self, branches: list[Branch], path: list[int], edge: int) -> None:
        """Splits, merges or drops nodes from a changed leaf up. `path` leads there through the owned `branches`."""
        for depth in range(len(branches) - 1, -1, -1):
            branch, at = branches[depth], path[depth]
            children = len(branch.keys)
            if not branch.counts[at]:
                self._free_below(branch, at)
                branch.remove(at, at + 1)
            elif not self._maybe_divide(branch, at, edge) and not edge:
                self._maybe_merge(branch, at)
            if depth and len(branch.keys) == children:
                break
        self._rebalance_top(edge)

    def _rebalance_top(self, edge: int) -> None:
        """Adds a level above a top node that is too large, and removes those levels that have only one small child."""
        pager = self._pager
        while self._top.size > pager.page_bytes and (
            isinstance(self._top, Leaf) or len(self._top.keys) >= _DIVIDE_CHILDREN_MIN
        ):
            self._add_level(edge)
        top = self._top
        while isinstance(top, Branch) and len(top.keys) == 1 and not self._is_large_leaf(top, 0):
            top = self._child(top, 0).copy(pager.owner)
            pager.free(top.number)
            top.number, top.stored = 0, b""
        self._top = top if top.keys else Leaf([], [], 0, pager.owner)

    def _add_level(self, edge: int) -> None:
        """Puts a new branch above the top node, and splits that node if it is too large."""
        top = self._owned(self._top)
        above = self._top = Branch(top.level + 1 if isinstance(top, Branch) else 1, [[], [], [], []], [], top.owner)
        above.insert(0, b"", top)
        self._pager.source.count_changed_page()
        self._maybe_divide(above, 0, edge)

    def _maybe_divide(self, branch: Branch, at: int, edge: int) -> bool:
        """Splits the child at position `at` until each part fits into a page or cannot be split, and returns whether it
        split anything. `branch` and the child must be owned.

        After an insertion at an `edge`, only the outermost item or child is split off. Splitting in the middle would
        leave all pages half empty in a tree that grows at one end, such as a queue.
        """
        left = branch.children[at]
        assert left is not None, "a changed child is in memory"
        length = len(left.keys)
        if left.size <= self._pager.page_bytes or length < (2 if isinstance(left, Leaf) else _DIVIDE_CHILDREN_MIN):
            return False
        right = left.cut(length // 2 if not edge else 1 if edge < 0 else length - 1)
        self._pager.source.count_changed_page()
        if _right_keeps_page(left, right, self._pager.page_bytes):
            right.number, right.stored, left.number, left.stored = left.number, left.stored, 0, b""
        bound = right.keys[0]
        if isinstance(right, Branch):
            right.keys[0] = b""
            right.measure()
        else:
            bound = bound[: 1 + common_prefix_bytes(left.keys[-1][: BOUND_BYTES_MAX - 1], bound)]
        branch.insert(at + 1, bound, right)
        branch.counts[at] -= branch.counts[at + 1]
        self._maybe_divide(branch, at + 1, 0)
        self._maybe_divide(branch, at, 0)
        return True

    def _maybe_merge(self, branch: Branch, at: int) -> None:
        """Merges the child at `at` with a neighbour if it is small and both fit into a page. `branch` must be owned."""
        page_bytes, child = self._pager.page_bytes, self._child(branch, at)
        if 4 * child.size >= page_bytes:
            return
        for other in (at - 1, at + 1):
            if not 0 <= other < len(branch.keys) or self._is_large_leaf(branch, other):
                continue
            first = min(at, other)
            bound = branch.keys[first + 1] if branch.level > 1 else b""
            if child.size + len(bound) + self._child(branch, other).size > page_bytes:
                continue
            left, right = self._owned_child(branch, first), self._child(branch, first + 1)
            if isinstance(left, Leaf) and isinstance(right, Leaf):
                left.keys += right.keys
                left.values += right.values
                left.size += right.size
            elif isinstance(left, Branch) and isinstance(right, Branch):
                left.extend(bound, right)
            self._pager.free(right.number)
            branch.counts[first] += branch.counts[first + 1]
            branch.remove(first + 1, first + 2)
            return

    def _is_large_leaf(self, branch: Branch, at: int) -> bool:
        """Returns whether the child at `at` is a leaf larger than a page, without reading a much larger one."""
        if branch.level > 1:
            return False
        if branch.children[at] is None and branch.footprints[at] > node_footprint(2 * self._pager.page_bytes):
            return True
        return self._child(branch, at).size > self._pager.page_bytes

    # --- Encoding -----------------------------------------------------------------------------------------------------

    def encode_pages(self) -> Iterator[tuple[int, bytes]]:
        """Yields the number and the splices of each changed page, and frees its node. New pages get their numbers here.
        Of this tree and its forks, only `encode_top` may be used afterwards.
        """
        return self._encode_children(self._top) if isinstance(self._top, Branch) else iter(())

    def encode_top(self) -> tuple[list[Any], int]:
        """Returns the top node as an array for `decode_tree`, and the bytes that the tree counts toward a quota."""
        top = self._top
        encoded: list[Any] = [top.level if isinstance(top, Branch) else 0, top.fields()]
        if self.insertion_order:
            encoded.append(self.insertion_order)
        return encoded, _subtree_footprint(top) + len(self.insertion_order)

    def _encode_children(self, branch: Branch) -> Iterator[tuple[int, bytes]]:
        for at, child in enumerate(branch.children):
            if child is not None and child.owner is not None:
                if isinstance(child, Branch):
                    yield from self._encode_children(child)
                page: bytes = encode_fields(child.fields())
                branch.pages[at] = child.number or self._pager.new_number()
                branch.footprints[at], branch.children[at] = _subtree_footprint(child), None
                if page != child.stored:
                    yield branch.pages[at], splices_between(child.stored, page)


def _subtree_footprint(node: TreeNode) -> int:
    """Returns the quota bytes of a node whose children are encoded, with all nodes below it."""
    return node_footprint(node.size) + (sum(node.footprints) if isinstance(node, Branch) else 0)


def empty_tree(pager: Pager) -> CountedTree:
    return CountedTree(pager, Leaf([], [], 0, pager.owner), 0)


def decode_tree(pager: Pager, encoded: list[Any]) -> CountedTree:
    """Returns the tree whose top node is `encoded`, an array from `encode_top`. `pager` reads its pages."""
    top = node_of(encoded[0], encoded[1])
    tree = CountedTree(pager, top, top.item_count())
    if len(encoded) > 2:
        tree.insertion_order = encoded[2]
    return tree


def _item_bytes(key: bytes, value: bytes) -> int:
    """Returns the bytes that an item takes in a leaf. Raises: `ValueTooLarge` beyond `ITEM_BYTES_MAX`."""
    size = ITEM_OVERHEAD_BYTES + len(key) + len(value)
    if size > ITEM_BYTES_MAX:
        raise ValueTooLarge(f"the parts of an element have {size} bytes together, more than limits.value_bytes_max")
    return size


def _right_keeps_page(left: TreeNode, right: TreeNode, page_bytes: int) -> bool:
    """Returns whether the `right` half of a split tree node takes over the node's stored page, while the left half gets
    a new one. The aim is to write as few bytes as possible.

    A large item always keeps its page, so that inserting an item beside it does not log it again.
    """
    if isinstance(left, Leaf) and len(left.stored) > 2 * page_bytes:
        stored: list[bytes] = decode_fields(left.stored)
        if stored in (left.fields(), right.fields()):
            return stored != left.fields()
    return right.size > left.size


def _edge_of(branches: list[Branch], path: list[int], at: int, length: int) -> int:
    """Returns -1 if an item is the first of its tree, 1 if it is the last, and otherwise 0. `path` leads through
    `branches` to the item's leaf. The leaf has `length` items, and this one is at position `at`.
    """
    if not at and not any(path):
        return -1
    for depth, branch in enumerate(branches):
        if path[depth] != len(branch.keys) - 1:
            return 0
    return 1 if at == length - 1 else 0
