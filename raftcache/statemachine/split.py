"""Reads from a shard's state machine what its leader needs to split it: the records to copy, and the commands that
open the two new shards. Nothing here changes the replicated state.
"""

from dataclasses import dataclass

from raftcache.model.ids import ShardId, Slot
from raftcache.statemachine.indexes.split_copy_tracker import RECORD_COST_BYTES, SplitCopyTracker
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.layout import TABLE_DATA, TABLE_IDEMPOTENCY, slot_of_record, table_end, verify_record
from raftcache.statemachine.model.records import require_cached
from raftcache.statemachine.operations.internal.split import OpenShard
from raftcache.statemachine.tables.keys import KeyTable


@dataclass(slots=True)
class SplitRecords:
    """Stored records that are to be copied to one child, in the form of `ImportRecords`."""

    record_keys: list[bytes]
    records: list[bytes]
    """The record of each key. An empty one means that the key was deleted."""


class SplitCopyBatch:
    """One step of a split's copy: some records of the shard, divided between its two children by their slots."""

    def __init__(self, table: KeyTable, tracker: SplitCopyTracker, at: Slot, bytes_max: int = 1 << 40) -> None:
        """`at` is the first slot of the second child. `bytes_max` caps each call of `add_changed` and `add_next`."""
        self.parts = (SplitRecords([], []), SplitRecords([], []))
        """The records for the first and for the second child."""
        self._table = table
        self._tracker = tracker
        self._at = at
        self._bytes_max = bytes_max

    def add_changed(self, bytes_max: int) -> int:
        """Adds records that have changed since they were copied, up to a cost of about `bytes_max` (see
        `SplitCopyTracker`).
        Returns their cost.

        Raises: `NotCached`, before it has any effect; `Corruption`; `UnsupportedVersion`.
        """
        before = self._tracker.changed_bytes
        changed = self._tracker.oldest_changed(min(bytes_max, self._bytes_max))
        self._table.records.require(changed)
        for record_key, record in self._table.records.read_intact(lambda: self._read_each(changed)):
            self._tracker.on_copied(record_key)
            if record_key.startswith(TABLE_IDEMPOTENCY):
                self._table.idempotency.check_range(record_key, record_key + b"\0", [(record_key, record)])
            self._add(record_key, record)
        return before - self._tracker.changed_bytes

    def add_next(self, bytes_max: int) -> tuple[int, int]:
        """Adds the next records in key order, up to a cost of about `bytes_max` (see `SplitCopyTracker`), and moves the
        tracker's cursor past them. Returns their number and their size in bytes.

        Raises: `NotCached`, before it has any effect; `Corruption`; `UnsupportedVersion`.
        """
        found, size, end = self._table.records.read_intact(lambda: self._read_next(min(bytes_max, self._bytes_max)))
        for record_key, record in found:
            self._add(record_key, record)
        self._table.idempotency.check_range(self._tracker.cursor, end, found)
        if end == table_end(TABLE_DATA):
            end = TABLE_IDEMPOTENCY if self._table.idempotency.index.segments else table_end(TABLE_IDEMPOTENCY)
        self._tracker.cursor = end
        return len(found), size

    def _read_each(self, record_keys: list[bytes]) -> list[tuple[bytes, bytes]]:
        """Returns each key with its verified record, which is empty if the key was removed."""
        return [(key, _verified(key, self._table.records.get(key) or b"")) for key in record_keys]

    def _read_next(self, bytes_max: int) -> tuple[list[tuple[bytes, bytes]], int, bytes]:
        """Returns the keys and verified records from the cursor on, their size, and the key at which to continue."""
        end, most = table_end(self._tracker.cursor), 2 + bytes_max // RECORD_COST_BYTES
        require_cached(self._table.records.request_range(self._tracker.cursor, end, most, 2 * bytes_max))
        found: list[tuple[bytes, bytes]] = []
        size = 0
        for record_key, record in self._table.records.scan(self._tracker.cursor, end):
            if size + len(found) * RECORD_COST_BYTES >= bytes_max:
                return found, size, record_key
            found.append((record_key, _verified(record_key, record)))
            size += len(record_key) + len(record)
        return found, size, end

    def _add(self, record_key: bytes, record: bytes) -> None:
        """Adds a record to the part for the child that owns its slot, and a segment of idempotency keys to both."""
        parts = list(self.parts)
        if record_key.startswith(TABLE_DATA):
            parts = [parts[slot_of_record(record_key) >= self._at]]
        for part in parts:
            part.record_keys.append(record_key)
            part.records.append(record)


def _verified(record_key: bytes, record: bytes) -> bytes:
    if record and record_key.startswith(TABLE_DATA):
        verify_record(record_key, record)
    return record


def open_commands(parent: StateMachine, now_ms: int) -> dict[ShardId, OpenShard]:
    """Returns the command that opens each child of the closed `parent`, whose current shard time is `now_ms`."""
    ownership, namespaces = parent.ownership, parent.namespaces
    totals = [namespaces.totals(share.namespace.number) for share in namespaces.allocation.shares]
    ((lo, hi),) = [(Slot(lo), Slot(hi)) for lo, hi in ownership.ranges]
    clock_ms = max(now_ms, parent.clock_ms)
    return {
        ShardId(ownership.split + position): OpenShard(
            parent.shard, (lo, hi), slots, parent.revision, clock_ms, namespaces.allocation, totals
        )
        for position, slots in enumerate([(lo, ownership.split_at), (ownership.split_at, hi)])
    }
