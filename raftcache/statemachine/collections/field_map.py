"""An unordered map of fields to values in one tree. It stores a hash, a set (whose values are empty), and the scores of
the members of a sorted set.

A map that needs no pages keeps its fields in the order of their insertion, as Redis does for a small hash. A larger one
is sorted by a hash of each field, which stands in front of it. The cursor of HSCAN stands for a position among these
hashes, so it is valid on every node and after any change.

A hash has 15 digits, and Lua prints only 14. So a scan divides the hashes into *buckets*, returns whole buckets, and
resumes at the start of one. A *short* cursor is `2 * bucket + 1`. Any other cursor is the position itself, as in release
0.6. Below feature level 3 all cursors are positions, but multiples of 10, which Lua does not round. A short cursor is less
than its position, so a node that takes it for a position repeats fields and misses none.

Redis keeps the order of insertion in *small* hashes and sets, which may need many pages. So such a map also has
`CountedTree.insertion_order`: for each item of the tree two bytes, a big-endian number that is higher for a later insertion.
The number for the next insertion follows them.
"""

from bisect import bisect_left
from collections.abc import Iterator
from itertools import chain
from struct import pack, unpack
from typing import Final

from xxhash import xxh3_64_digest

from raftcache.statemachine.collections.collection import Collection
from raftcache.statemachine.collections.nodes import ITEM_OVERHEAD_BYTES, Leaf
from raftcache.statemachine.collections.tree import Chunk, Item
from raftcache.statemachine.model.results import ValueType

_HASH_BYTES: Final = 6
"""The length of a field's hash."""

_HASHES: Final = 1 << 48
_BUCKET_HASHES: Final = 1 << 22
"""The width of a bucket. In a map with a billion fields, a bucket has 15 on average."""
_SHORT_CURSOR_END: Final = 2 * _HASHES // _BUCKET_HASHES

SMALL_LENGTH_MAX: Final = {ValueType.HASH: 512, ValueType.SET: 128, ValueType.ZSET: 128}
"""The most elements of a small collection. These are Redis' defaults of `hash-max-listpack-entries` and its relatives."""
SMALL_ELEMENT_BYTES_MAX: Final = 64
"""The longest field or value of a small collection, which is Redis' `hash-max-listpack-value`."""


class FieldMap:
    """A map of fields to values, both byte strings, in one tree of a collection.

    Every method may raise what the collection's `PageSource` raises, after which the collection must be discarded.
    """

    def __init__(self, collection: Collection, tree: int = 0) -> None:
        self.collection = collection
        self._tree = collection.trees[tree]

    def length(self) -> int:
        return self._tree.count

    def stored_length(self) -> int:
        """Returns the number of fields, including the expired ones of a `Hash`."""
        return self._tree.count

    def is_expired(self, field: bytes) -> bool:
        """Returns whether `field` has expired and is still stored, which happens only in a `Hash`."""
        return False

    def get(self, field: bytes) -> bytes | None:
        leaf = self._tree.only_leaf()
        if leaf is None:
            return self._tree.get(self._key_of(field))
        return leaf.values[leaf.keys.index(field)] if field in leaf.keys else None

    def preload(self, fields: list[bytes], at: int) -> None:
        """Hints that a loop which reads or changes `fields` has reached position `at`."""
        if at + 1 < len(fields) and self._tree.only_leaf() is None:
            self.collection.pager.source.preload(self.get, fields, at)

    def put(self, field: bytes, value: bytes) -> bytes | None:
        """Sets `field` to `value`, and returns its old value, or None if the field is new."""
        tree, leaf = self._tree, self._tree.only_leaf()
        if leaf is None:
            key = self._key_of(field)
            old = tree.put(key, value)
            if tree.insertion_order and not self._is_small(tree.count, [field, value]):
                tree.insertion_order = b""
            elif tree.insertion_order and old is None:
                self._note_insertion(tree.rank(key))
            self._maybe_drop_hashes()
            return old
        page_bytes = self.collection.pager.page_bytes
        if field in leaf.keys:
            at = leaf.keys.index(field)
            old = leaf.values[at]
            if leaf.size + len(value) - len(old) <= page_bytes:
                return tree.set_at(at, value)
        else:
            old = None
            if leaf.size + ITEM_OVERHEAD_BYTES + len(field) + len(value) <= page_bytes:
                tree.insert_at(tree.count, field, value)
                return None
        self._add_hashes(leaf, field, value)
        return old

    def remove(self, field: bytes) -> bytes | None:
        """Removes `field`, and returns its value, or None if the map does not have it."""
        leaf = self._tree.only_leaf()
        if leaf is not None:
            return self._tree.remove_at(leaf.keys.index(field))[1] if field in leaf.keys else None
        tree, key = self._tree, self._key_of(field)
        if tree.insertion_order and tree.get(key) is not None:
            at = 2 * tree.rank(key)
            tree.insertion_order = tree.insertion_order[:at] + tree.insertion_order[at + 2 :]
        old = tree.remove(key)
        self._maybe_drop_hashes()
        return old

    def item_at(self, rank: int) -> Item:
        """Returns the field and the value at position `rank` of the map's own order, below `stored_length`."""
        key, value = self._tree.item_at(rank)
        return key if self._tree.only_leaf() is not None else key[_HASH_BYTES:], value

    def chunks(self, lo: int = 0, hi: int = -1) -> Iterator[Chunk]:
        """Like `CountedTree.chunks`, but yields fields and values, by default those of the whole map."""
        if self._tree.insertion_order:
            fields, values = self._in_insertion_order()
            end = len(fields) if hi < 0 else hi
            if lo < end:
                yield fields[lo:end], values[lo:end]
            return
        hashed = self._tree.only_leaf() is None
        for keys, values in self._tree.chunks(lo, self._tree.count if hi < 0 else hi):
            yield _fields_of(keys) if hashed else keys, values

    def scan(self, cursor: int, count: int, bytes_max: int, *, is_short: bool) -> tuple[int, list[bytes], list[bytes]]:
        """Returns (next cursor, fields, values) for about `count` fields from `cursor` on. It stops early once the
        fields and values total `bytes_max` bytes. `is_short` says whether the cluster uses short cursors.

        A scan begins with the cursor 0, and has ended when it gets 0 back. A field that exists throughout the scan is
        returned at least once. A small map is returned whole. Expired fields are returned too.
        """
        tree, leaf = self._tree, self._tree.only_leaf()
        if leaf is not None:
            return 0, leaf.keys.copy(), leaf.values.copy()
        if tree.insertion_order:
            all_fields, all_values = self._in_insertion_order()
            return 0, all_fields, all_values
        found: list[bytes] = []
        found_values: list[bytes] = []
        width = _BUCKET_HASHES if is_short else 10
        position = cursor // 2 * width if is_short and cursor % 2 and cursor < _SHORT_CURSOR_END else cursor
        first = tree.rank(position.to_bytes(_HASH_BYTES, "big")) if position < _HASHES else tree.count
        end = min(first + count + 1, tree.count)  # It bounds the pages that are read ahead.
        for keys, values in chain(tree.chunks(first, end), tree.chunks(end, tree.count)):
            for at, key in enumerate(keys):
                if found and (len(found) >= count or bytes_max <= 0):
                    bucket = _hash_of(key) // width
                    if bucket != _hash_of(found[-1]) // width:
                        return 2 * bucket + 1 if is_short else bucket * width, _fields_of(found), found_values
                found.append(key)
                found_values.append(values[at])
                bytes_max -= len(key) + len(values[at])
        return 0, _fields_of(found), found_values

    def _key_of(self, field: bytes) -> bytes:
        """Returns the key of `field` in a tree that has pages: its hash, followed by the field itself."""
        digest: bytes = xxh3_64_digest(field, self.collection.seed)
        return digest[:_HASH_BYTES] + field

    def _add_hashes(self, leaf: Leaf, field: bytes, value: bytes) -> None:
        """Converts a map that outgrows its single `leaf` to pages, and sets `field` to `value`."""
        self.collection.pager.source.count_added_bytes(leaf.size + len(field) + len(value))
        items = {self._key_of(each): leaf.values[at] for at, each in enumerate(leaf.keys)}
        items[self._key_of(field)] = value
        keys = sorted(items)
        if self._is_small(len(keys), [*leaf.keys, *leaf.values, field, value]):
            numbers = {key: number for number, key in enumerate(items)}
            self._tree.insertion_order = pack(f">{len(keys) + 1}H", *[numbers[key] for key in keys], len(keys))
        self._tree.set_only_leaf(keys, [items[key] for key in keys])
        self._tree.move_to_pages()

    def _is_small(self, length: int, strings: list[bytes]) -> bool:
        """Returns whether this map keeps its order of insertion with `length` fields, and these fields and values."""
        value_type = self.collection.value_type
        return (
            value_type in (ValueType.HASH, ValueType.SET)
            and self._tree is self.collection.trees[0]
            and length <= SMALL_LENGTH_MAX[value_type]
            and max(map(len, strings)) <= SMALL_ELEMENT_BYTES_MAX
        )

    def _insertion_numbers(self) -> tuple[int, ...]:
        return unpack(f">{len(self._tree.insertion_order) // 2}H", self._tree.insertion_order)

    def _note_insertion(self, rank: int) -> None:
        """Gives the item that was inserted at position `rank` the highest number."""
        insertion_order = self._tree.insertion_order
        if insertion_order.endswith(b"\xff\xff"):
            numbers = self._insertion_numbers()
            ascending = sorted(numbers)
            insertion_order = pack(f">{len(numbers)}H", *[bisect_left(ascending, number) for number in numbers])
        following = (int.from_bytes(insertion_order[-2:], "big") + 1).to_bytes(2, "big")
        self._tree.insertion_order = (
            insertion_order[: 2 * rank] + insertion_order[-2:] + insertion_order[2 * rank : -2] + following
        )

    def _in_insertion_order(self) -> Chunk:
        """Returns all fields and values of a map that has `CountedTree.insertion_order`, in the order of their insertion."""
        keys: list[bytes] = []
        values: list[bytes] = []
        for some_keys, some_values in self._tree.chunks(0, self._tree.count):
            keys += some_keys
            values += some_values
        ranks = sorted(range(len(keys)), key=self._insertion_numbers().__getitem__)
        return [keys[rank][_HASH_BYTES:] for rank in ranks], [values[rank] for rank in ranks]

    def _maybe_drop_hashes(self) -> None:
        """Removes the hash in front of each field if the last change has shrunk the map to a single leaf."""
        tree, leaf = self._tree, self._tree.only_leaf()
        if leaf is not None:
            fields, values = (
                self._in_insertion_order() if tree.insertion_order else (_fields_of(leaf.keys), leaf.values)
            )
            tree.set_only_leaf(fields, values.copy())
            tree.insertion_order = b""


def _hash_of(key: bytes) -> int:
    return int.from_bytes(key[:_HASH_BYTES], "big")


def _fields_of(keys: list[bytes]) -> list[bytes]:
    """Returns the fields that these keys of a map's tree stand for, by cutting off their hashes."""
    return [key[_HASH_BYTES:] for key in keys]
