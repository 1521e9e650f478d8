"""Tracks which records of a shard a split has yet to copy, while clients go on writing.

    D ......... cursor ......... end of the keys, and then of the idempotency keys
      copied, except       not copied yet, so
      those in `changed`   overwrites need no note

A new record counts as changed even ahead of the cursor, although it is then copied twice. Writes are slowed by the
amount of changed records, and otherwise a client that adds ascending keys could stay ahead of the cursor for ever.

The tracker exists only at the leader that makes the copy, and never affects the replicated state.
"""

from typing import Final

from raftcache.statemachine.model.layout import TABLE_DATA, TABLE_IDEMPOTENCY, table_end

RECORD_COST_BYTES: Final = 1 << 10
"""The fixed overhead of copying one record. It takes as long as copying this many bytes."""
_END: Final = table_end(TABLE_IDEMPOTENCY)


class SplitCopyTracker:
    """The progress of a split copy. The *cost* of a record is its size plus `RECORD_COST_BYTES`."""

    def __init__(self) -> None:
        self.cursor = TABLE_DATA
        """The record key below which every record has been copied once."""
        self.changed: dict[bytes, int] = {}
        """The cost of each record that is new, or was written or deleted since it was copied, by record key."""
        self.changed_bytes = 0
        """The total cost of the records in `changed`."""
        self._copied_max = b""
        """The highest key that was copied as a changed record. It may be ahead of the cursor, so deletions up to it count."""

    @property
    def has_passed_all(self) -> bool:
        """Whether every record has been copied once, so that only changed ones remain."""
        return self.cursor == _END

    def on_changed(self, record_key: bytes, size: int, is_new: bool) -> None:
        """Notes that a record was deleted, or now has `size` bytes. `is_new` says that it did not exist before."""
        if (
            is_new
            or record_key < self.cursor
            or record_key in self.changed
            or (not size and record_key <= self._copied_max)
        ):
            cost = RECORD_COST_BYTES + size
            self.changed_bytes += cost - self.changed.get(record_key, 0)
            self.changed[record_key] = cost

    def oldest_changed(self, bytes_max: int) -> list[bytes]:
        """Returns the keys of changed records, oldest change first, until their cost reaches `bytes_max`."""
        found: list[bytes] = []
        for record_key, cost in self.changed.items():
            if bytes_max <= 0:
                break
            found.append(record_key)
            bytes_max -= cost
        return found

    def on_copied(self, record_key: bytes) -> None:
        """Notes that a changed record was copied again."""
        self.changed_bytes -= self.changed.pop(record_key)
        self._copied_max = max(self._copied_max, record_key)
