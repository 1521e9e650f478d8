"""The four commands of a shard split. Clients can send none of them.

A split copies the parent's records into its children, and then closes the parent for good:

    parent's log    ... writes ...           CloseShard            (or AbortSplit, and the parent stays open)
    child's log     ImportRecords ... ImportRecords      OpenShard ... writes ...

No command has an effect outside its own state machine. So replay, snapshots and repairs need to know nothing of splits.
The parent's leader sends all four commands (`shard/split/`).

Rules of this file:
- A split is identified by the id of its first child. The second child has the next id, and ids only grow.
- The parent's log decides: it accepts either `CloseShard` or `AbortSplit` for a split, and never both.
- Every command may arrive twice or late, and then changes nothing.
"""

from dataclasses import dataclass, replace

from raftcache.config.settings import LimitsSection
from raftcache.errors import InvalidRequest, PreconditionFailed
from raftcache.model.ids import Index, Revision, ShardId, Slot, Term
from raftcache.statemachine.model.layout import TABLE_DATA, TABLE_IDEMPOTENCY, is_sealed
from raftcache.statemachine.model.limits import check_ranges
from raftcache.statemachine.model.results import Failure, InternalResult
from raftcache.statemachine.model.slots import SHARD_WIDE, is_pinned, pinned_slot
from raftcache.statemachine.operations.operation import (
    KEY_OVERHEAD_BYTES,
    REQUEST_OVERHEAD_BYTES,
    Operation,
    check_internal,
)
from raftcache.statemachine.tables.keys import KeyTable
from raftcache.statemachine.tables.meta import ShardPhase, SlotOwnership
from raftcache.statemachine.tables.namespaces import UNLIMITED, NamespaceTotals, QuotaAllocation, QuotaShare
from raftcache.statemachine.tables.state_hash import HASH_BYTES


def split_copy_checksum(record_count: int, state_hash: int, idempotency_hash: int) -> bytes:
    """Returns the checksum by which a split verifies that a child matches its part of the parent."""
    return record_count.to_bytes(8) + state_hash.to_bytes(HASH_BYTES) + idempotency_hash.to_bytes(8)


class SplitOperation(Operation):
    """The base class of the commands of a split."""

    __slots__ = ()

    @staticmethod
    def grows() -> bool:
        """Returns False: the command adds no data, so a split can end even when the disk is full."""
        return False

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        check_internal(self, internal=internal)
        return SHARD_WIDE

    def execute(
        self, ownership: SlotOwnership, table: KeyTable, index: Index, position: int
    ) -> InternalResult | Failure:
        """Applies the command, which is at `position`, counted from 0, in the log entry `index`."""
        raise NotImplementedError


@dataclass(slots=True)
class ImportRecords(SplitOperation):
    """A command that copies stored records of the parent into one of its children.

    Result: an `InternalResult`, whose `succeeded` is false if the child does not match `checksum` afterwards. The
    result is a `Failure` instead if the command is out of sequence, or if the child already has records that the parent
    sent in another term.
    """

    term: Term
    """The term of the parent's leader. A child accepts records from one leader only, because a later leader does not
    know which of the copied records are out of date.
    """
    number: int
    """The position of this command among those for the child, counted from 1."""
    revision: Revision
    """The parent's revision at the read. The child adopts it, because no record may be newer than its shard."""
    record_keys: list[bytes]
    records: list[bytes]
    """The record of each key, byte for byte as the parent stores it. An empty one means that the key is absent."""
    checksum: bytes | None = None
    """The `split_copy_checksum` that the child must have afterwards, or None if more records will follow."""

    def check_fields(self) -> None:
        """Raises `ValueError` unless each key has a record."""
        if len(self.record_keys) != len(self.records):
            raise ValueError(f"it has {len(self.record_keys)} keys and {len(self.records)} records")

    @staticmethod
    def grows() -> bool:
        return True

    def execute(
        self, ownership: SlotOwnership, table: KeyTable, index: Index, position: int
    ) -> InternalResult | Failure:
        """Stores the records. A duplicate of the previous command writes nothing, and gets the same result."""
        is_next = self.number == ownership.import_number + 1
        in_sequence = is_next or self.number == ownership.import_number
        if ownership.phase is not ShardPhase.FILLING or ownership.import_term not in (0, self.term) or not in_sequence:
            return Failure(
                PreconditionFailed.reason,
                f"shard {ownership.shard} does not take copy {self.number} of term {self.term}; nothing was changed",
            )
        if is_next:
            pairs = list(zip(self.record_keys, self.records, strict=True))
            tables = (TABLE_DATA, TABLE_IDEMPOTENCY)
            if not all(key.startswith(tables) and (not record or is_sealed(key, record)) for key, record in pairs):
                return Failure(InvalidRequest.reason, "a copied record fails its checksum; nothing was changed")
            ownership.import_term, ownership.import_number = self.term, self.number
            table.revision = max(table.revision, self.revision)
            for key, record in pairs:
                if key.startswith(TABLE_DATA):
                    table.import_record(key, record or None)
                else:
                    table.idempotency.write_segment(key, record or None)
        hashes = table.hashes
        return InternalResult(
            table.revision,
            self.checksum is None
            or self.checksum
            == split_copy_checksum(hashes.record_count(), hashes.total(), table.idempotency.index.hash),
        )

    def step_records(self) -> int:
        return len(self.records)

    def lookups(self, table: KeyTable) -> list[bytes]:
        return [key for key in self.record_keys if key.startswith(TABLE_DATA)]

    def request_bytes(self) -> int:
        size = sum(map(len, self.record_keys)) + sum(map(len, self.records))
        return REQUEST_OVERHEAD_BYTES + KEY_OVERHEAD_BYTES * len(self.records) + size


@dataclass(slots=True)
class CloseShard(SplitOperation):
    """The command that commits a split: the shard stops serving for good, and its two children take over its slots.

    Result: an `InternalResult`. It fails if the split was aborted. It also fails unless this command directly follows
    the log index `after`, because the children were compared with the shard at that index.
    """

    split: ShardId
    """The id of the first child."""
    at: Slot
    """The first slot of the second child."""
    after: Index
    """The parent's log index at which the children were verified to hold exactly its records."""

    def execute(
        self, ownership: SlotOwnership, table: KeyTable, index: Index, position: int
    ) -> InternalResult | Failure:
        follows = index == self.after + 1 and position == 0
        closes = ownership.phase is ShardPhase.OPEN and self.split > ownership.aborted_split and follows
        if closes:
            ownership.phase, ownership.split, ownership.split_at = ShardPhase.CLOSED, self.split, self.at
        return InternalResult(table.revision, closes)


@dataclass(slots=True)
class AbortSplit(SplitOperation):
    """The command that aborts a split. Afterwards the split can never close the parent, so its children may be deleted.

    Result: an `InternalResult`, which fails if the shard is closed already.
    """

    split: ShardId
    """The id of the first child."""

    def execute(
        self, ownership: SlotOwnership, table: KeyTable, index: Index, position: int
    ) -> InternalResult | Failure:
        """Records that this split and all earlier ones are aborted, if the shard is open."""
        is_open = ownership.phase is ShardPhase.OPEN
        if is_open:
            ownership.aborted_split = max(ownership.aborted_split, self.split)
        return InternalResult(table.revision, is_open)


@dataclass(slots=True)
class OpenShard(SplitOperation):
    """A command that lets a child serve its slots, from where its closed parent has left off.

    Result: an `InternalResult`. It succeeds also if the child was opened before.
    """

    parent: ShardId
    parent_slots: tuple[Slot, Slot]
    """The half-open range of slots that the parent had."""
    slots: tuple[Slot, Slot]
    """The half-open range of slots that the child gets."""
    revision: Revision
    """The parent's last revision."""
    clock_ms: int
    """The parent's shard time, which may be far from the wall clock."""
    allocation: QuotaAllocation
    """The parent's namespaces, and its share of their quotas."""
    totals: list[NamespaceTotals]
    """The parent's usage and counters for each namespace of `allocation`, in the same order."""

    def check_fields(self) -> None:
        """Raises `ValueError` unless each namespace has its totals."""
        if len(self.totals) != len(self.allocation.shares):
            raise ValueError(f"{len(self.allocation.shares)} namespaces have {len(self.totals)} totals")

    def execute(
        self, ownership: SlotOwnership, table: KeyTable, index: Index, position: int
    ) -> InternalResult | Failure:
        if ownership.phase is ShardPhase.FILLING:
            ownership.phase, ownership.ranges, ownership.parent = ShardPhase.OPEN, (self.slots,), self.parent
            ownership.first_revision = table.revision = table.compacted_revision = self.revision
            table.clock.time_ms = max(table.clock.time_ms, self.clock_ms)
            self._inherit_namespaces(table)
        return InternalResult(table.revision)

    def _inherit_namespaces(self, table: KeyTable) -> None:
        """Gives the child the parent's namespaces, with its part of their quota shares and of their counters."""
        namespaces, shares = table.namespaces, []
        inherited = list(zip(self.allocation.shares, self.totals, strict=True))
        for share, totals in inherited:
            if is_pinned(share.namespace.number):
                shares.append(share)  # Only one shard can hold its keys, so every shard has its whole quota.
                continue
            used = namespaces.usage(share.namespace.number)
            bytes_max = self._part_of_share(share.bytes_max, held=used.record_bytes, parent_held=totals.record_bytes)
            keys_max = self._part_of_share(share.keys_max, held=used.keys, parent_held=totals.keys)
            shares.append(QuotaShare(share.namespace, bytes_max, keys_max))
        namespaces.adopt(replace(self.allocation, shares=tuple(shares)))
        for share, totals in inherited:
            number = share.namespace.number
            stats = namespaces.stats[number]
            # Transactions compare this count, so it must not begin again.
            stats.creations, stats.locked_until_ms = totals.stats.creations, totals.stats.locked_until_ms
            stats.retryable_until_ms = totals.stats.retryable_until_ms
            # Statistics add up the shards, so only one child continues the parent's counts.
            slot = pinned_slot(number) if is_pinned(number) else self.parent_slots[0]
            if self.slots[0] <= slot < self.slots[1]:
                stats.evictions, stats.expirations = totals.stats.evictions, totals.stats.expirations
                stats.changes = totals.stats.changes

    def _part_of_share(self, share: int, *, held: int, parent_held: int) -> int:
        """Returns the child's part of the parent's quota `share`, in bytes or in keys.

        `held` is the child's usage, and `parent_held` the parent's. The child gets `held`, plus unused quota in
        proportion to its slots. If the parent was over its quota, `share` is divided in proportion to usage.
        """
        if share == UNLIMITED:
            return share
        if parent_held > share:
            return share * held // parent_held
        (lo, hi), (parent_lo, parent_hi) = self.slots, self.parent_slots
        return held + (share - parent_held) * (hi - lo) // (parent_hi - parent_lo)

    def check(self, limits: LimitsSection, *, internal: bool = False) -> Slot:
        check_ranges((self.slots,))
        check_ranges((self.parent_slots,))
        return SplitOperation.check(self, limits, internal=internal)

    def request_bytes(self) -> int:
        return REQUEST_OVERHEAD_BYTES * (1 + 2 * len(self.totals))
