"""Decides which shard supplies each slot when `raftcache debug recover` finds both a split shard and its children.

    parent      closed, or open at a survivor that lags     used only for the slots that no open child has
    child       open or closed                              preferred to its parent
    child       filling                                     never used: its copy may be incomplete

Rules of this file:
- The shards' own states decide, because the cluster metadata of the survivors may be older or newer than a split.
- A child has a higher id than its parent, and shards that are not related have no slot in common. So the youngest shard
  of a slot is the one with the highest id.
"""

from collections.abc import Collection, Iterable
from itertools import groupby

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.catalog.shard_change import ClosedShard, NewShard
from raftcache.model.ids import ShardId, Slot
from raftcache.raft.messages import EntryKind, LogEntry
from raftcache.statemachine.codec import PutRun, decode_batch
from raftcache.statemachine.model.slots import SLOT_COUNT, SlotRanges
from raftcache.statemachine.operations import ImportRecords, OpenShard
from raftcache.statemachine.tables.meta import ShardPhase, SlotOwnership


class SlotClaims:
    """Gives each slot to the first shard that claims it. The newest must claim first, so children precede parents."""

    def __init__(self, metadata: ClusterMetadata) -> None:
        self._metadata = metadata
        self._free = set(range(SLOT_COUNT))
        self._never_opened: set[ShardId] = set()
        """The children of splits that are proven to have accepted no write."""

    def unclaimed(self, ranges: SlotRanges = ((0, SLOT_COUNT),)) -> SlotRanges:
        """Returns the part of `ranges`, by default of all slots, that no shard has claimed."""
        return ranges_of(self._free.intersection(_slots_in(ranges)))

    def claim(self, ownership: SlotOwnership, *, is_complete: bool) -> SlotRanges:
        """Claims and returns the slots to recover from this shard: those in `ownership` that no newer shard has
        claimed. `is_complete` says that the shard is proven to have all its committed entries.
        """
        if ownership.phase is ShardPhase.FILLING and is_complete:
            self._never_opened.add(ownership.shard)
        ranges = self.unclaimed(ownership.ranges)
        self._free.difference_update(_slots_in(ranges))
        return ranges

    def outdated(self, ownership: SlotOwnership, supplied: SlotRanges) -> SlotRanges:
        """Returns the slots in `supplied` that may lack recent writes. `supplied` are the slots recovered from the
        shard that `ownership` describes. If that shard was split and a child is lost, the writes to that child are
        missing.
        """
        if ownership.phase is ShardPhase.CLOSED:
            ((lo, hi),), first, at = ownership.ranges, ownership.split, ownership.split_at
            halves = [(first, (lo, at)), (first + 1, (at, hi))]
            served = tuple([slots for child, slots in halves if child not in self._never_opened])
            return ranges_of(_slots_in(supplied) & _slots_in(served))
        listed = self._metadata.shards.get(ownership.shard)
        is_closed = (
            ownership.shard < self._metadata.next_shard if listed is None else isinstance(listed.change, ClosedShard)
        )
        return supplied if is_closed or supplied != ownership.ranges else ()


def listed_slots(metadata: ClusterMetadata, shard: ShardId) -> SlotRanges:
    """Returns the slots that a shard has, or had until its split. An unlisted or filling shard has none."""
    listed = metadata.shards.get(shard)
    if listed is None:
        return ()
    return (listed.change.slots,) if isinstance(listed.change, ClosedShard) else listed.ranges


def infer_ownership(
    shard: ShardId,
    metadata: ClusterMetadata,
    entries: Iterable[LogEntry],
    used_slots: Collection[int],
    *,
    is_first: bool,
) -> SlotOwnership:
    """Returns the slots and the phase of a shard whose checkpoint has lost this information. They are inferred from the
    cluster's `metadata` and the log `entries` after the checkpoint. `used_slots` are the slots in which the checkpoint
    has records, and `is_first` says that the checkpoint is the shard's initial state.

    The phase is `FILLING` for a split's new shard that may never have served clients. Otherwise it is `OPEN`, even if a
    split has closed the shard.

    Raises: `Corruption` if an entry cannot be decoded.
    """
    filling, is_child = SlotOwnership(shard, (), ShardPhase.FILLING), False
    for entry in entries:
        for part in decode_batch(entry.data)[1] if entry.kind is EntryKind.COMMANDS else []:
            operation = None if isinstance(part, PutRun) else part.operation
            if isinstance(operation, OpenShard):
                # Only the initial state can be replayed exactly. In a later one, the keys that are still to be copied
                # are named as lost, and the others are right.
                return filling if is_first else SlotOwnership(shard, (operation.slots,))
            is_child = is_child or isinstance(operation, ImportRecords)
    listed = metadata.shards.get(shard)
    if is_first:
        closed = [each.change for each in metadata.shards.values() if isinstance(each.change, ClosedShard)]
        is_child = is_child or any(0 <= shard - change.first_child <= 1 for change in closed)
    if is_child or (bool(metadata.epoch) if listed is None else isinstance(listed.change, NewShard)):
        return filling
    if listed is None and used_slots:
        # More slots could hide those of another shard.
        return SlotOwnership(shard, ((Slot(min(used_slots)), Slot(max(used_slots) + 1)),))
    return SlotOwnership(shard, listed_slots(metadata, shard))


def ranges_of(slots: Iterable[int]) -> SlotRanges:
    """Returns the `slots` as the fewest half-open ranges."""
    runs = [list(run) for _, run in groupby(enumerate(sorted(slots)), key=lambda each: each[1] - each[0])]
    return tuple([(Slot(run[0][1]), Slot(run[-1][1] + 1)) for run in runs])


def format_slots(ranges: SlotRanges) -> list[str]:
    """Returns each of the half-open `ranges` as text for operators, with its first and last slot: `7` or `0-8191`."""
    return [str(lo) if hi == lo + 1 else f"{lo}-{hi - 1}" for lo, hi in ranges]


def _slots_in(ranges: SlotRanges) -> set[int]:
    return {slot for lo, hi in ranges for slot in range(lo, hi)}
