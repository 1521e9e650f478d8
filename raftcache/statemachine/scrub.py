"""One pass over the records of a live state, a few at a time, while entries are applied in between.

    each record     has its checksum, is found by a lookup, and stands in the expiry index if it expires
    each stretch    has all the keys that the fingerprints know
    all together    add up to the state hash. Only this finds an older version of a record, which a lost write leaves behind

No snapshot is needed for the sum: `KeyTable` adds to it what writes change behind the cursor.

Caveat: ascending keys may arrive faster than the pass reads. It then ends without the sum; such a state has a checkpoint soon,
which verifies the same.
"""

from collections.abc import Callable
from typing import Final

from raftcache.errors import Corruption
from raftcache.statemachine.indexes.fingerprints import KEYS_END
from raftcache.statemachine.model.layout import (
    DATA_PREFIX_BYTES,
    TABLE_DATA,
    damaged_record_error,
    expiry_of,
    hash_of,
    lease_of,
    namespace_of,
    unseal,
)
from raftcache.statemachine.tables.keys import KeyTable
from raftcache.statemachine.tables.state_hash import HASH_MASK

STEP_RECORDS: Final = 200
STEP_BYTES: Final = 512 << 10
"""Of one `step`; either takes about half a millisecond."""


class LiveStateCheck:
    """See the module. A table has one at a time."""

    def __init__(self, table: KeyTable) -> None:
        self.done = False
        self._table = table
        self._keys_left = 2 * table.hashes.record_count() + STEP_RECORDS
        table.scrub_cursor, table.scrub_sum = TABLE_DATA, 0

    def step(self, late: Callable[[], bool] = lambda: False) -> tuple[int, int]:
        """Checks the next records, fewer once it is `late`; returns their number and bytes.

        Raises: `Corruption`, and what reading records raises.
        """
        table = self._table
        begin, end = table.scrub_cursor, b""
        keys: list[bytes] = []
        count = size = 0
        for key, record in table.records.scan(begin, None):
            unseal(key, record)
            if key < begin:
                raise damaged_record_error(key, record, "is out of order")
            if count == STEP_RECORDS or size >= STEP_BYTES or (count and late()):
                end = key
                break
            # A scan passes by the separators of the tree, and a lookup follows them.
            if table.records.get(key) != record:
                raise damaged_record_error(key, record, "is found by a scan only")
            count += 1
            size += len(record)
            if key < KEYS_END:
                keys.append(key)
                table.scrub_sum += hash_of(record)
                if record[1]:
                    self._check_indexed(key, record)
        if end == begin:
            raise Corruption("a scan of the live state leads in a circle")
        table.fingerprints.check_range(begin, end or KEYS_END, keys)
        if not end:
            self._check_totals()
        self._keys_left -= len(keys)
        self.done = not end or self._keys_left < 0
        table.scrub_cursor = b"" if self.done else end
        return count, size

    def _check_indexed(self, record_key: bytes, record: bytes) -> None:
        index, expiry_ms = self._table.expiries, expiry_of(record)
        if expiry_ms and index.complete:
            namespace, key = namespace_of(record_key), record_key[DATA_PREFIX_BYTES:]
            leased_ms = expiry_ms if lease_of(record) else None
            if not index.of(namespace).has(expiry_ms, key) or index.leased.get((namespace, key)) != leased_ms:
                raise damaged_record_error(record_key, record, "disagrees with the expiry index")

    def _check_totals(self) -> None:
        table = self._table
        if table.scrub_sum & HASH_MASK != table.hashes.total():
            raise Corruption("the records of the live state are intact, and some are not those that were written last")
        if sum([used.keys for used in table.usage.values()]) != table.hashes.record_count():
            raise Corruption("the namespaces of the live state count other keys than it has")
        if table.expiries.complete:
            for namespace, used in table.usage.items():
                if (indexed := table.expiries.count(namespace)) != used.expiring:
                    raise Corruption(
                        f"the expiry index has {indexed} keys of namespace {namespace}, not {used.expiring}"
                    )
