"""The nodes of a collection's B+tree, and their encoding as MessagePack arrays.

    leaf     [key, value, key, value, ...]
    branch   [[bound, ...], [page number, ...], [count, ...], [footprint, ...]]     one of each for every child

A node does not state its level: its parent knows it. Backups contain these bytes, so every release must read them.
"""

from typing import Any, Final

from msgspec import msgpack

from raftcache.statemachine.indexes.packed_keys import untracked

ITEM_OVERHEAD_BYTES: Final = 4
"""The bytes that the encoding of a leaf adds to a short key and value."""

CHILD_OVERHEAD_BYTES: Final = 10
"""The typical bytes that the encoding of a branch takes for one child, without the child's separator key."""

encode_fields: Final = msgpack.Encoder().encode
decode_fields: Final = msgpack.Decoder().decode


class TreeNode:
    """A node of a collection's B+tree: a `Leaf` or a `Branch`."""

    def __init__(self, keys: list[bytes], size: int, owner: object | None) -> None:
        self.keys = keys
        """In a leaf, the key of each item. In a branch, the lower bound of each child's keys (b"" for the first)."""
        self.size = size
        """The approximate length of the encoded node in bytes, which decides when it splits or merges."""
        self.owner = owner
        """The `Pager.owner` that may change this node in place, or None if the node is unchanged since it was read."""
        self.number = 0
        """The number of the page that stores this node, or 0 if it has none yet or is the top of its tree."""
        self.stored = b""
        """This node's page as it is stored, or b"" for a new node. Changes are encoded as edits of these bytes."""

    def item_count(self) -> int:
        """Returns the number of items in this node or below it."""
        raise NotImplementedError

    def copy(self, owner: object) -> "TreeNode":
        """Returns a copy that `owner` may change in place. It keeps the page number, and shares the children."""
        raise NotImplementedError

    def cut(self, at: int) -> "TreeNode":
        """Removes the items or children from position `at` on, and returns them as a new node without a page."""
        raise NotImplementedError

    def fields(self) -> list[Any]:
        """Returns the list that is encoded with MessagePack to store this node."""
        raise NotImplementedError


class Leaf(TreeNode):
    """A node of a B+tree that holds items, which are pairs of a key and a value."""

    def __init__(self, keys: list[bytes], values: list[bytes], size: int, owner: object | None) -> None:
        super().__init__(keys, size, owner)
        self.values = values

    def item_count(self) -> int:
        return len(self.keys)

    def copy(self, owner: object) -> "Leaf":
        leaf = Leaf(self.keys.copy(), self.values.copy(), self.size, owner)
        leaf.number, leaf.stored = self.number, self.stored
        return leaf

    def cut(self, at: int) -> "Leaf":
        # The garbage collector would take 90 ms to visit the leaves that a million insertions have made.
        rest = Leaf(untracked(self.keys[at:]), untracked(self.values[at:]), 0, self.owner)
        rest.size = leaf_bytes(rest.keys, rest.values)
        self.remove(at, len(self.keys))
        return rest

    def remove(self, lo: int, hi: int) -> None:
        """Removes the items at the positions `[lo, hi)`."""
        self.size -= leaf_bytes(self.keys[lo:hi], self.values[lo:hi])
        del self.keys[lo:hi], self.values[lo:hi]

    def fields(self) -> list[Any]:
        return interleave(self.keys, self.values)


class Branch(TreeNode):
    """An inner node of a B+tree. It stores each child's page number, item count, and bytes charged to the quota."""

    def __init__(self, level: int, columns: list[Any], children: list[TreeNode | None], owner: object | None) -> None:
        """`columns` holds four lists: each child's lower key bound, page number, item count and quota bytes."""
        super().__init__(columns[0], 0, owner)
        self.level = level
        """The distance to the leaves: 1 if the children are leaves."""
        self.pages: list[int] = columns[1]
        """The page number of each child. A changed child gets its number only when the tree is encoded."""
        self.counts: list[int] = columns[2]
        self.footprints: list[int] = columns[3]
        """The quota bytes of each child's subtree. A changed child gets them only when the tree is encoded."""
        self.children = children
        """Each child that is in memory, and None for the others."""

    def item_count(self) -> int:
        return sum(self.counts)

    def copy(self, owner: object) -> "Branch":
        columns = [self.keys.copy(), self.pages.copy(), self.counts.copy(), self.footprints.copy()]
        branch = Branch(self.level, columns, self.children.copy(), owner)
        branch.size, branch.number, branch.stored = self.size, self.number, self.stored
        return branch

    def cut(self, at: int) -> "Branch":
        """Moves the children from `at` on to a new branch, and returns it. Its first child keeps its lower key bound
        instead of b"", because the parent needs that bound as the separator.
        """
        columns = [self.keys[at:], self.pages[at:], self.counts[at:], self.footprints[at:]]
        rest = Branch(self.level, columns, self.children[at:], self.owner)
        rest.measure()
        self.remove(at, len(self.keys))
        return rest

    def insert(self, at: int, bound: bytes, child: TreeNode) -> None:
        """Adds a changed or new `child` at position `at`. `bound` is the lower bound of its keys."""
        self.keys.insert(at, bound)
        self.pages.insert(at, 0)
        self.counts.insert(at, child.item_count())
        self.footprints.insert(at, 0)
        self.children.insert(at, child)
        self.size += CHILD_OVERHEAD_BYTES + len(bound)

    def remove(self, lo: int, hi: int) -> None:
        """Removes the children at the positions `[lo, hi)`. It does not free their pages."""
        del self.keys[lo:hi], self.pages[lo:hi], self.counts[lo:hi], self.footprints[lo:hi], self.children[lo:hi]
        if self.keys:
            self.keys[0] = b""
        self.measure()

    def extend(self, bound: bytes, right: "Branch") -> None:
        """Appends all children of the sibling `right`. `bound` is the separator key between the two branches."""
        self.keys += [bound, *right.keys[1:]]
        self.pages += right.pages
        self.counts += right.counts
        self.footprints += right.footprints
        self.children += right.children
        self.measure()

    def measure(self) -> None:
        """Recomputes `size` after the children have changed."""
        self.size = CHILD_OVERHEAD_BYTES * len(self.keys) + len(b"".join(self.keys))

    def fields(self) -> list[Any]:
        return [self.keys, self.pages, self.counts, self.footprints]


def node_of(level: int, fields: list[Any]) -> TreeNode:
    """Builds a node from its stored `fields`: a leaf if `level` is 0, and otherwise a branch. It has no `owner`."""
    if not level:
        keys, values = fields[0::2], fields[1::2]
        return Leaf(keys, values, leaf_bytes(keys, values), None)
    children: list[TreeNode | None] = [None] * len(fields[0])
    branch = Branch(level, fields, children, None)
    branch.measure()
    return branch


def leaf_bytes(keys: list[bytes], values: list[bytes]) -> int:
    """Returns the approximate length in bytes of an encoded leaf with these keys and values."""
    size = ITEM_OVERHEAD_BYTES * len(keys)
    for at, key in enumerate(keys):
        size += len(key) + len(values[at])
    return size


def interleave(keys: list[Any], values: list[Any]) -> list[Any]:
    """Returns one list in which each of `keys` is followed by the element of `values` at the same position."""
    both = keys + values
    both[0::2], both[1::2] = keys, values
    return both
