"""The scrub of a running replica's records: one pass, a few records at a time, while entries are applied in between.

    each record     is intact and current, is found by a lookup, and is not due before all entries of the expiry index
    each range      has all the keys that the Merkle tree lists

Damage to the expiry index raises no error. It has the index rebuilt from the records.

Caveat: ascending keys may arrive faster than the pass reads. The pass then ends before the last record, and says so
(`is_complete`). Its caller must then verify a retained commit instead.
"""

from collections.abc import Callable
from typing import Final

from raftcache.errors import Corruption
from raftcache.statemachine.model.layout import (
    KEYS_END,
    TABLE_DATA,
    TABLE_EXPIRY,
    TABLE_IDEMPOTENCY,
    damaged_record_error,
    is_sealed,
    namespace_of,
)
from raftcache.statemachine.tables.keys import KeyTable

STEP_RECORDS: Final = 200
STEP_BYTES: Final = 512 << 10
"""The most bytes of records that one scrub step reads. Reading them, or `STEP_RECORDS` records, takes about 0.5 ms."""


class LiveStateCheck:
    """One pass that checks every record of a running replica for corruption. Call `step` until `done` is true."""

    def __init__(self, table: KeyTable) -> None:
        self.done = False
        self.is_complete = False
        """Whether the pass has reached the end and checked the counts. One that is merely `done` has given up."""
        self._table = table
        self._keys_left = 2 * (table.hashes.record_count() + len(table.idempotency.index.order)) + STEP_RECORDS
        self._cursor = TABLE_DATA

    def request_pages(self) -> bool:
        """Requests the pages that the next `step` reads, and returns whether they are cached."""
        return self._table.records.request_range(self._cursor, None, STEP_RECORDS + 1, 2 * STEP_BYTES)

    def skip_lost_records(self) -> None:
        """Moves the pass beyond the next leaf of the Merkle tree that has a record without an intact copy."""
        damage = self._table.records.known_damage
        ends = [each.leaf_end for each in damage.records.values() if each.lost_message] if damage is not None else []
        self._cursor = min([end for end in ends if end > self._cursor], default=self._cursor)

    def step(self, late: Callable[[], bool] = lambda: False) -> tuple[int, int]:
        """Checks the next records, and returns how many it checked and their size in bytes.

        It stops early when `late()` says that its time is up.

        Raises: `Corruption` if a record is damaged, and any error of the storage engine.
        """
        table = self._table
        begin, end = self._cursor, b""
        keys: list[bytes] = []
        others: list[tuple[bytes, bytes]] = []
        count = size = 0
        for key, record in table.records.scan(begin, None):
            if not is_sealed(key, record):
                if not key.startswith(TABLE_EXPIRY):
                    raise damaged_record_error(key, record)
                table.indexes.expiries.of(namespace_of(key)).set_damaged("a segment fails its checksum")
            if key < begin:
                raise damaged_record_error(key, record, "is out of order")
            if count == STEP_RECORDS or size >= STEP_BYTES or (count and late()):
                end = key
                break
            # A scan ignores the B-tree's separator keys and a lookup follows them, so only a lookup finds damage there.
            if table.records.get(key) != record:
                raise damaged_record_error(key, record, "is found by a scan only")
            count += 1
            size += len(record)
            if key < KEYS_END:
                keys.append(key)
                if record[1]:
                    table.indexes.expiries.check(namespace_of(key), record)
            else:
                others.append((key, record))
            if len(record) > 4 * STEP_BYTES:
                # The scan would read the next record, which may be as large.
                end = key + b"\0"
                break
        if end == begin:
            raise Corruption("a scan of the live state leads in a circle")
        table.idempotency.check_range(begin, end or b"\xff", others)
        if not end:
            self._check_totals()
            self.is_complete = True
        self._keys_left -= len(keys) + sum(key.startswith(TABLE_IDEMPOTENCY) for key, _ in others)
        self.done = not end or self._keys_left < 0
        self._cursor = end
        return count, size

    def _check_totals(self) -> None:
        """Raises `Corruption` if the namespaces' key counts disagree with the shard's."""
        table = self._table
        if sum([used.keys for used in table.usage.values()]) != table.hashes.record_count():
            raise Corruption("the key counts of the namespaces differ from the live state's")
