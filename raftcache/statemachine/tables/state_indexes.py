"""The indexes that a state machine needs in memory before it can serve. They are built while its state is verified.

That is always the index of the idempotency keys. A state whose Merkle tree is not stored also needs that tree and the
breakdown of its usage, which can only be built from all records. Other indexes are filled while the replica serves.
"""

from collections.abc import Callable

from msgspec import Struct

from raftcache.statemachine.idempotency.index import IdempotencyIndex
from raftcache.statemachine.merkle.bulk import LeafBuilder
from raftcache.statemachine.merkle.node import MerkleLeaf
from raftcache.statemachine.model.layout import KEYS_END, TABLE_DATA, TABLE_IDEMPOTENCY, table_end, unseal
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.tables.meta import AppliedState
from raftcache.statemachine.tables.usage import UsageBreakdown, breakdown_of, count_usage


class VerifiedPart(Struct):
    """The next part of a state that a verification has found intact, with what `StateIndexes` needs of it."""

    next_key: bytes = b""
    """The record key from which an interrupted verification can continue."""
    record_count: int = 0
    """The number of records of `TABLE_DATA` in this part."""
    leaves: list[tuple[bytes, bytes]] = []
    """The next leaves of a Merkle tree that is not stored, as `LeafBuilder.take_leaves` returns them."""
    segments: list[tuple[bytes, bytes]] = []
    """The next segments of idempotency keys, without their bodies, each with its record key."""
    usage: UsageBreakdown = {}
    """In the last part, the totals of all keys."""


class StateIndexes:
    """The indexes of one stored state, until a `StateMachine` takes them over."""

    def __init__(self, *, is_wanted: Callable[[], bool] = lambda: True) -> None:
        """The indexes are abandoned once `is_wanted` returns False."""
        self.abandoned = False
        self.leaf_starts: list[bytes] = []
        self.leaves: list[MerkleLeaf] = []
        self.idempotency = IdempotencyIndex()
        self.usage: UsageBreakdown = {}
        self._is_wanted = is_wanted

    @staticmethod
    def read(records: Records) -> "StateIndexes":
        """Returns the indexes of `records`, which it reads in one blocking call. It verifies no key."""
        part = VerifiedPart(segments=list(records.scan(TABLE_IDEMPOTENCY, table_end(TABLE_IDEMPOTENCY))))
        for key, segment in part.segments:
            unseal(key, segment)
        if not AppliedState.load(records).tree_root:
            builder = LeafBuilder()
            for key, record in records.scan(TABLE_DATA, KEYS_END):
                builder.add(key, record)
            builder.finish()
            part.leaves, part.usage = builder.take_leaves(), breakdown_of(count_usage(records))
        indexes = StateIndexes()
        indexes.add(part)
        return indexes

    def add(self, part: VerifiedPart) -> None:
        """Indexes the next part of the state."""
        if self.abandoned or ((part.leaves or part.segments) and not self._is_wanted()):
            self.abandon()
            return
        self.leaf_starts += [start for start, _ in part.leaves]
        self.leaves += [MerkleLeaf(entries) for _, entries in part.leaves]
        for key, segment in part.segments:
            self.idempotency.update(key, segment)
        self.usage |= part.usage

    def abandon(self) -> None:
        """Frees the indexes immediately, even if the traceback of a failed verification still refers to this object."""
        self.abandoned = True
        self.leaf_starts, self.leaves, self.idempotency = [], [], IdempotencyIndex()
