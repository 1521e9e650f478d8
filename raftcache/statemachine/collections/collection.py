"""The value of a key that holds a hash, a set, a list, a sorted set or a stream, while a leader reads or changes it.

Its root, which is stored with the key, is `ROOT_HEAD`, the `FieldTimes` of a hash with TTLs, and one MessagePack array:

    [unused, seed, state, [level, top node], ...]      one pair for each tree

The first field is an empty array, except in the roots from older backups. A tree with `CountedTree.insertion_order` has
it behind its top node.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

from raftcache.statemachine.collections.nodes import decode_fields, encode_fields
from raftcache.statemachine.collections.pager import Pager, PageSource
from raftcache.statemachine.collections.tree import CountedTree, decode_tree, empty_tree
from raftcache.statemachine.model.collection_records import ROOT_HEAD, field_times_of_root
from raftcache.statemachine.model.results import VALUE_TYPES, ValueType
from raftcache.statemachine.model.ttl import FIELD_TIMES_BYTES, FieldTimes

UNCOUNTED_GROUP_BYTES_MAX: Final = 4 << 20
"""A quota does not count this much of a stream's consumer groups, or as much as its entries take if that is less. It is
room for about 25,000 pending entries, so that consumers can drain a stream that has filled its quota or the disk.
"""


@dataclass(slots=True)
class EncodedCollection:
    """What a log entry says of a changed collection, apart from its pages."""

    root: bytes
    freed: list[int]
    """The ascending numbers of the stored pages that the collection no longer uses."""
    footprint: int
    """The bytes charged to the quota for the collection, without its key."""


class Collection:
    """A collection's type, id and trees in memory. Classes such as `FieldMap` give the trees' items their meaning."""

    def __init__(self, value_type: ValueType, collection_id: bytes, pager: Pager, trees: list[CountedTree]) -> None:
        self.value_type = value_type
        self.id = collection_id
        """The unique id under which the collection's pages are stored. Renaming its key does not change the id."""
        self.pager = pager
        self.trees = trees
        """The B+trees. The first has one item for each element. Some types have more."""
        self.seed = 0
        """The seed of the hash by which a `FieldMap` is ordered. It is random, so clients cannot cause collisions."""
        self.state = b""
        """Extra data that is specific to the collection's type, such as the last id of a stream."""
        self.field_times: FieldTimes | None = None
        """When the fields of a hash expire, or None if none has a TTL."""
        self.stored_footprint = 0
        """The bytes charged to the quota for the collection when it was read, or 0 if it is new."""

    def length(self) -> int:
        return self.trees[0].count

    def add_trees(self, count: int) -> None:
        """Appends empty trees until there are `count`."""
        self.trees += [empty_tree(self.pager) for _ in range(len(self.trees), count)]

    def fork(self, source: PageSource) -> "Collection":
        """Returns a collection with the same id and elements that can be changed without changing this one, in constant
        time. It reads its pages from `source`. This collection must not be changed afterwards.
        """
        pager = self.pager.fork(source)
        fork = Collection(self.value_type, self.id, pager, [tree.fork(pager) for tree in self.trees])
        fork.seed, fork.state = self.seed, self.state
        fork.stored_footprint, fork.field_times = self.stored_footprint, self.field_times
        return fork

    def copy_to(self, copy: "Collection") -> None:
        """Adds all elements to `copy`, a new collection of the same type."""
        copy.seed, copy.state, copy.field_times = self.seed, self.state, self.field_times
        copy.add_trees(len(self.trees))
        for at, tree in enumerate(self.trees):
            target = copy.trees[at]
            if (leaf := tree.only_leaf()) is not None:
                target.set_only_leaf(leaf.keys.copy(), leaf.values.copy())
                continue
            for keys, values in tree.chunks(0, tree.count):
                for position, key in enumerate(keys):
                    target.insert_at(target.count, key, values[position])
            target.move_to_pages()
            target.insertion_order = tree.insertion_order

    def encode_pages(self) -> Iterator[tuple[bytes, int, bytes]]:
        """Yields the items of `OptimisticCommit.pages`. Of the collection and its forks, only `encode_root` may be used
        afterwards.
        """
        for tree in self.trees:
            for number, splices in tree.encode_pages():
                yield self.id, number, splices

    def encode_root(self) -> EncodedCollection:
        """Returns the root. `encode_pages` must have run to its end."""
        fields: list[Any] = [(), self.seed, self.state]
        footprints: list[int] = []
        for tree in self.trees:
            top, tree_footprint = tree.encode_top()
            fields.append(top)
            footprints.append(tree_footprint)
        footprint = len(self.state) + sum(footprints)
        if self.value_type is ValueType.STREAM:
            footprint -= min(sum(footprints[1:]), footprints[0], UNCOUNTED_GROUP_BYTES_MAX)
        head = ROOT_HEAD.pack(self.value_type, footprint, self.id, self.pager.last_number)
        if self.field_times is not None:
            head += self.field_times.encode()
        return EncodedCollection(head + encode_fields(fields), sorted(self.pager.freed), footprint)


def new_collection(value_type: ValueType, collection_id: bytes, source: PageSource, page_bytes: int) -> Collection:
    """Returns an empty collection whose pages will have about `page_bytes` bytes. `collection_id` must be unique, and
    end in four random bytes, which become the hash seed. The cost of later changes is charged to `source`.
    """
    pager = Pager(source, page_bytes, 0, [])
    trees = [empty_tree(pager), empty_tree(pager)] if value_type is ValueType.ZSET else [empty_tree(pager)]
    collection = Collection(value_type, collection_id, pager, trees)
    collection.seed = int.from_bytes(collection_id[-4:], "big")
    return collection


def decode_collection(root: bytes, source: PageSource, page_bytes: int) -> Collection:
    """Returns the collection with this encoded `root`. `page_bytes` is the target size of the pages that it writes."""
    type_number, footprint, collection_id, last_number = ROOT_HEAD.unpack_from(root)
    fields = fields_of_root(root)
    pager = Pager(source, page_bytes, last_number, [])
    collection = Collection(
        VALUE_TYPES[type_number], collection_id, pager, [decode_tree(pager, top) for top in fields[3:]]
    )
    collection.seed, collection.state, collection.stored_footprint = fields[1], fields[2], footprint
    collection.field_times = field_times_of_root(root)
    return collection


def fields_of_root(root: bytes) -> list[Any]:
    at = ROOT_HEAD.size + (0 if field_times_of_root(root) is None else FIELD_TIMES_BYTES)
    fields: list[Any] = decode_fields(root[at:])
    return fields


def length_of_root(root: bytes) -> int:
    """Returns the number of elements of the collection with this encoded root. It reads no page."""
    return decode_collection(root, PageSource(), 0).length()
