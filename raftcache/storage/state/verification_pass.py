"""The progress of one verification of a replica's state.

Verifying a large state takes minutes, and a busy replica replaces its checkpoint every few seconds. Retaining one commit
for the whole time could fill the disk, because no page could be reused meanwhile. So a pass retains a commit for one
part at most. When its checkpoint has been overwritten, it continues in the newest one, at the key that it had reached. That
is sound because the Merkle tree lets each range of keys be checked without the others.
"""

from collections.abc import Callable

from raftcache.errors import Unavailable
from raftcache.statemachine.merkle.known_damage import KnownDamage
from raftcache.statemachine.tables.state_indexes import StateIndexes, VerifiedPart
from raftcache.storage.fs.background import do_nothing


class CheckpointReplaced(Unavailable):
    """Ends a verification that has read pages which were reused after a newer checkpoint. It says nothing about damage."""


class VerificationPass:
    """One pass over all records of a state, in key order. Only the event loop may change it."""

    def __init__(
        self, indexes: StateIndexes | None = None, *, cache_bytes: int = 0, follows_start: bool = False
    ) -> None:
        self.follows_start = follows_start
        """Whether the state was opened before this pass, and has not been verified since. It is False for the scrub."""
        self.indexes = indexes
        """The indexes that the pass builds, if the state is about to be loaded."""
        self.precedes_open = indexes is not None
        """Whether the database must stay closed until the pass ends."""
        self.damaged_key = b""
        """The record key at which the pass has last stopped for a repair, or b""."""
        self.cache_bytes = cache_bytes
        """A file of up to this size is first read into the page cache as a whole."""
        self.next_key = b""
        """All records before this record key have been found intact."""
        self.record_count = 0
        """The number of keys and pages of collections among those records."""
        self.part_count = 0
        self.on_next_part: Callable[[], None] = do_nothing
        """A callback that `add` calls once."""
        self.preloaded_percent = 0

    def add(self, part: VerifiedPart) -> None:
        """Notes that the next part of the state is intact."""
        self.next_key = part.next_key
        self.record_count += part.record_count
        self.part_count += 1
        on_part, self.on_next_part = self.on_next_part, do_nothing
        on_part()
        if self.indexes is not None:
            self.indexes.add(part)

    def may_continue(self, damage: KnownDamage) -> bool:
        """Returns False while the pass waits for a repair. If the repair has found no copy, this call also moves
        `next_key` beyond the record's leaf.
        """
        found = damage.records.get(self.damaged_key)
        if found is not None and found.leaf_end:
            self.next_key = max(self.next_key, found.leaf_end)
        return found is None or bool(found.leaf_end)

    def on_preloaded(self, percent: int) -> None:
        self.preloaded_percent = percent
