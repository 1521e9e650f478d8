"""Finds the expiries of a lease's keys, without reading all their values for each request.

`GetLease` leaves out the keys whose own TTL has passed. The expiry index cannot decide that, because it may be
incomplete, so the records are read. But a lease may have 256 values of many megabytes. So the expiries of large records
are cached, and a read that misses many of them is retried in steps.
"""

from typing import Final

from raftcache.statemachine.indexes.memtable import Memtable
from raftcache.statemachine.model.layout import expiry_of, verify_record
from raftcache.statemachine.model.records import require_cached

CACHED_RECORD_BYTES: Final = 4 << 10
"""Smaller records are read each time. Those of one lease have at most a megabyte."""
CACHED_KEYS_MAX: Final = 4096
RECORD_BYTES_MIN: Final = 1 << 10
"""Reading a smaller record takes as long as reading this many bytes."""
STEP_BYTES: Final = 2 << 20
"""The bytes of records after which a `nonblocking` read is retried, so that other work can run in between."""


class LeasedExpiries:
    """A write-through cache of the expiries of leased keys. All keys are record keys."""

    def __init__(self, records: Memtable) -> None:
        self._records = records
        self._cached: dict[bytes, int] = {}

    def update(self, key: bytes, record: bytes | None) -> None:
        """Notes the verified record of a leased key. None says that the key has lost its lease, or is gone."""
        self._cached.pop(key, None)
        if record is not None and len(record) >= CACHED_RECORD_BYTES:
            if len(self._cached) == CACHED_KEYS_MAX:
                del self._cached[next(iter(self._cached))]
            self._cached[key] = expiry_of(record)

    def read(self, keys: list[bytes]) -> tuple[dict[bytes, int], int]:
        """Returns the expiry of each leased key, or 0 if it has none, and the bytes that were read.

        Raises: `NotCached`, `Corruption`, `UnsupportedVersion`.
        """
        records, size = self._records, 0
        found = {key: self._cached[key] for key in keys if key in self._cached}
        missing = [key for key in keys if key not in found]
        for position, key in enumerate(missing):
            if records.nonblocking:
                require_cached(size < STEP_BYTES)
                if not position % 32 and records.is_cold():
                    records.require(missing[position : position + 32])
            record = records.get(key)
            found[key] = 0
            if record is not None:
                verify_record(key, record)
                self.update(key, record)
                found[key], size = expiry_of(record), size + max(len(record), RECORD_BYTES_MIN)
        return found, size
