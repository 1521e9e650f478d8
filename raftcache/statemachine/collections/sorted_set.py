"""A sorted set: members, which are byte strings, in the order of their scores. Equal scores are ordered by member.

    tree 0   a `FieldMap` of each member to its encoded score
    tree 1   the encoded score followed by the member as the key, with an empty value

An encoded score is the 8 bytes of an IEEE 754 double in big-endian order, with all bits inverted if it is negative and
only the sign bit otherwise. So the bytes sort as the numbers do. No score is NaN, and -0 is stored as 0. Backups
contain these bytes, so every release must read them.

Because there are two trees, one ZADD changes about six pages. Pages of half, twice and four times the size are no
faster.
"""

from collections.abc import Iterator
from struct import Struct
from typing import Final

from raftcache.statemachine.collections.collection import Collection
from raftcache.statemachine.collections.field_map import FieldMap

_SCORE_BYTES: Final = 8
_pack_double: Final = Struct(">d").pack
_unpack_double: Final = Struct(">d").unpack
_INVERTED: Final = bytes(range(255, -1, -1))
"""The table with which `bytes.translate` inverts all bits."""

_PRELOADED_BYTES: Final = 4096
"""How many bytes of members a removal collects, so that their pages are requested together."""

ScoredChunk = tuple[list[bytes], list[float]]
"""Some members of a sorted set and their scores, as two lists of equal length."""


class SortedSet:
    """A collection that is used as a sorted set. The *rank* of a member is its position by score, from 0.

    Every method may raise what the collection's `PageSource` raises, after which the collection must be discarded.
    """

    def __init__(self, collection: Collection) -> None:
        self.collection = collection
        self._scores = FieldMap(collection)
        self._order = collection.trees[1]

    def length(self) -> int:
        return self._order.count

    def score(self, member: bytes) -> float | None:
        encoded = self._scores.get(member)
        return None if encoded is None else decode_score(encoded)

    def preload(self, members: list[bytes], at: int) -> None:
        """Hints that a loop which changes `members` has reached position `at`."""
        self.collection.pager.source.preload(self.rank, members, at)

    def put(self, member: bytes, score: float) -> bool:
        """Adds `member` or changes its score, which must not be NaN. Returns whether that has changed the set."""
        encoded = encode_score(score)
        old = self._scores.put(member, encoded)
        if old is not None:
            if old == encoded:
                return False
            self._order.remove(old + member)
        # A member counts once against the size of a call, as its user would count it.
        self.collection.pager.source.count_added_bytes(-len(member))
        self._order.put(encoded + member, b"")
        return True

    def remove(self, member: bytes) -> None:
        old = self._scores.remove(member)
        if old is not None:
            self._order.remove(old + member)

    def rank(self, member: bytes) -> int | None:
        encoded = self._scores.get(member)
        return None if encoded is None else self._order.rank(encoded + member)

    def count_below_score(self, score: float, *, or_equal: bool) -> int:
        encoded = encode_score(score)
        if or_equal:
            encoded = (int.from_bytes(encoded, "big") + 1).to_bytes(_SCORE_BYTES, "big")
        return self._order.rank(encoded)

    def count_below_member(self, bound: bytes) -> int:
        """Returns the number of members that are less than `bound` in byte order. The members must sort the same way by
        bytes as by score, as they do if all scores are equal. Otherwise the result is an arbitrary rank.
        """
        order = self._order
        if not order.count:
            return 0
        lowest = order.item_at(0)[0][:_SCORE_BYTES]
        if order.item_at(order.count - 1)[0].startswith(lowest):
            return order.rank(lowest + bound)
        lo, hi = 0, order.count
        while lo < hi:
            middle = (lo + hi) >> 1
            if order.item_at(middle)[0][_SCORE_BYTES:] < bound:
                lo = middle + 1
            else:
                hi = middle
        return lo

    def chunks(self, lo: int, hi: int, *, reverse: bool = False) -> Iterator[ScoredChunk]:
        """Like `CountedTree.chunks`, but yields members and their scores."""
        for keys, _ in self._order.chunks(lo, hi, reverse=reverse):
            yield [key[_SCORE_BYTES:] for key in keys], [decode_score(key[:_SCORE_BYTES]) for key in keys]

    def remove_range(self, lo: int, hi: int) -> None:
        """Removes the members with the ranks `[lo, hi)`."""
        if hi - lo == 1:
            self._scores.remove(self._order.remove_at(lo)[0][_SCORE_BYTES:])
            return
        members: list[bytes] = []
        left = hi - lo
        for keys, _ in self._order.chunks(lo, hi):
            members += [key[_SCORE_BYTES:] for key in keys]
            left -= len(keys)
            if left and sum(map(len, members)) < _PRELOADED_BYTES:
                continue
            for at, member in enumerate(members):
                self._scores.preload(members, at)
                self._scores.remove(member)
            members = []
        self._order.remove_range(lo, hi)


def encode_score(score: float) -> bytes:
    """Returns the 8 bytes that stand for `score`, which must not be NaN. They sort as the scores do."""
    if score < 0:
        negative: bytes = _pack_double(score)
        return negative.translate(_INVERTED)
    # Negating sets the sign bit.
    encoded: bytes = _pack_double(-abs(score))
    return encoded


def decode_score(encoded: bytes) -> float:
    if encoded[0] < 0x80:
        negative: float = _unpack_double(encoded.translate(_INVERTED))[0]
        return negative
    negated: float = _unpack_double(encoded)[0]
    return -negated
