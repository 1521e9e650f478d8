"""Builds the in-memory indexes of a stored state from the one pass that verifies it.

A state machine is loaded only afterwards. So these indexes are always complete. The expiry index is filled later
(`expiry_maintenance`).
"""

from collections.abc import Callable
from itertools import islice
from typing import Final

from raftcache.statemachine.idempotency.index import IdempotencyIndex
from raftcache.statemachine.merkle.node import Leaf, entry_of
from raftcache.statemachine.merkle.tree import BUILT_LEAF_RECORDS
from raftcache.statemachine.model.layout import (
    KEYS_END,
    TABLE_DATA,
    TABLE_IDEMPOTENCY,
    table_end,
    unseal,
    was_large,
    without_value,
)
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.tables.meta import AppliedState
from raftcache.statemachine.tables.usage import UsageBreakdown, breakdown_of, count_usage

STEP_RECORDS: Final = BUILT_LEAF_RECORDS
"""The number of records that one step indexes. That takes 0.2 ms."""

IndexStep = list[tuple[bytes, bytes]] | UsageBreakdown
"""The next `(record key, record)` of one table in key order, or after the last record the totals of all keys."""


class StateIndexes:
    """The indexes of one stored state, until a `StateMachine` takes them over. Call `begin`, and then `add`."""

    def __init__(self, *, is_wanted: Callable[[], bool] = lambda: True) -> None:
        """All indexes are abandoned once `is_wanted` returns False."""
        self.abandoned = False
        self.count = 0
        """The number of records that were added."""
        self.preloaded_percent = 0
        """How much of the state's file was read into the page cache before the first record."""
        self.leaf_starts: list[bytes] = []
        self.leaves: list[Leaf] = []
        self.idempotency = IdempotencyIndex()
        self.usage: UsageBreakdown = {}
        self._is_wanted = is_wanted
        self._record_count = 0

    @staticmethod
    def read(records: Records) -> "StateIndexes":
        """Returns the indexes of `records`, which it reads in one blocking call and does not verify."""
        indexes = StateIndexes()
        indexes.begin(records)
        found = records.scan(TABLE_DATA, KEYS_END)
        while step := [(key, without_value(record)) for key, record in islice(found, STEP_RECORDS)]:
            indexes.add(step)
        for key, segment in records.scan(TABLE_IDEMPOTENCY, table_end(TABLE_IDEMPOTENCY)):
            unseal(key, segment)
            indexes.add([(key, segment)])
        indexes.add(breakdown_of(count_usage(records)))
        return indexes

    @property
    def percent(self) -> int:
        """The percentage of the state's records that were added."""
        return 100 * self.count // max(1, self.count, self._record_count)

    def begin(self, records: Records) -> None:
        """Reads the state's totals. Raises: `Corruption`, `UnsupportedVersion`."""
        self._record_count = AppliedState.load(records).record_count

    def on_preloaded(self, percent: int) -> None:
        self.preloaded_percent = percent

    def add(self, step: IndexStep) -> None:
        """Indexes the next step of the verification. The records need no values or bodies."""
        if isinstance(step, dict):
            self.usage = step
        else:
            self._add_records(step)

    def _add_records(self, records: list[tuple[bytes, bytes]]) -> None:
        if self.abandoned or not self._is_wanted():
            self.abandon()
            return
        if records[0][0].startswith(TABLE_IDEMPOTENCY):
            for record_key, record in records:
                self.idempotency.update(record_key, record)
            return
        self.leaf_starts.append(records[0][0])
        self.leaves.append(Leaf(b"".join([entry_of(key, cut)[:-1] + bytes([was_large(cut)]) for key, cut in records])))
        self.count += len(records)

    def abandon(self) -> None:
        """Frees the indexes at once, even if the traceback of a failed verification still refers to this object."""
        self.abandoned = True
        self.idempotency = IdempotencyIndex()
        self.leaf_starts, self.leaves = [], []
