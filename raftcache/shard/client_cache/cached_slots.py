"""Keeps the replicated record of the slots whose keys clients may have cached. It is all that the next leader knows of
the copies.

Rules of this file:
- a copy leaves only when its slot is in the applied record, and in every record that may still be applied after it;
- during its grace period, a leader keeps the slots and the duration that it has found, because it may fail too.
"""

from collections.abc import Callable, Iterable

from raftcache.clock import NS_PER_MS
from raftcache.errors import RaftCacheError
from raftcache.model.ids import Slot
from raftcache.shard.routing.internal_proposals import InternalProposals
from raftcache.statemachine.operations import Result, SetCachedSlots
from raftcache.statemachine.tables.meta import SLOT_BITMAP_BYTES, SlotOwnership


class CachedSlots:
    """A leader's view of the cached slots. It proposes changes to their record, and tracks the grace period."""

    def __init__(self, ownership: SlotOwnership, proposals: InternalProposals, elected_ns: int) -> None:
        """The grace period counts from `elected_ns`, which must not lie before this leader's election."""
        self.inherited = decode_slots(ownership.cached_slots)
        """The slots in which clients may hold copies from earlier leaders, until the grace period ends."""
        self.recorded: set[Slot] = set()
        """The slots that this leader has listed in the log as cached. It lets clients cache keys only in these."""
        self.is_proposing = False
        self.has_failed = False
        """Whether a proposal of the cached slots has failed since the last tick. A retry waits for the next tick."""
        self._is_confirmed = not self.inherited
        """Whether the log's latest list of cached slots is known to equal `recorded`."""
        self._inherited_ms = ownership.delegation_ms
        self._grace_ends_ns = elected_ns + ownership.delegation_ms * NS_PER_MS
        self._shard = ownership.shard
        self._proposals = proposals

    def tick(self, now_ns: int) -> None:
        """Allows a failed proposal to be retried, and forgets the slots of earlier leaders after the grace period."""
        self.has_failed = False
        if now_ns >= self._grace_ends_ns:
            self.inherited.clear()
            self._inherited_ms = 0

    def is_exactly(self, slots: Iterable[Slot]) -> bool:
        """Returns whether the record is known to list exactly `slots`, plus the slots inherited from earlier leaders."""
        return self._is_confirmed and self.recorded == self.inherited.union(slots)

    def propose(self, slots: Iterable[Slot], delegation_ms: int, done: Callable[[], None]) -> None:
        """Proposes a new record of cached slots: `slots`, plus those inherited from earlier leaders. The next leader
        will delay writes to them for at least `delegation_ms`. `done` is called after success or failure.
        """
        assert not self.is_proposing, f"shard {self._shard} proposes two lists of cached slots at once"
        proposed = self.inherited.union(slots)

        def on_outcome(outcome: Result | RaftCacheError) -> None:
            self.is_proposing, self.has_failed = False, isinstance(outcome, RaftCacheError)
            if not self.has_failed:
                self.recorded, self._is_confirmed = proposed, True
            done()

        self.recorded &= proposed
        self.is_proposing, self._is_confirmed = True, False
        operation = SetCachedSlots(encode_slots(proposed), max(delegation_ms, self._inherited_ms))
        self._proposals.propose(self._shard, operation, on_outcome)


def encode_slots(slots: set[Slot]) -> bytes:
    """Returns a bitmap of all hash slots in which the bits of `slots` are set, or no bytes if `slots` is empty."""
    bitmap = bytearray(SLOT_BITMAP_BYTES if slots else 0)
    for slot in slots:
        bitmap[slot >> 3] |= 1 << (slot & 7)
    return bytes(bitmap)


def decode_slots(bitmap: bytes) -> set[Slot]:
    return {Slot(8 * at + bit) for at, byte in enumerate(bitmap) if byte for bit in range(8) if byte >> bit & 1}
