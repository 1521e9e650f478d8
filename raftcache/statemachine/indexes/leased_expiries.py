"""Finds the expiries of a lease's keys, without reading all their values for each request.

`GetLease` leaves out the keys whose own TTL has passed. The expiry index cannot decide that, because it may be
incomplete, so the records are read. But a lease may have 256 values of many megabytes. So the expiries of large records
are cached, and a read that misses many of them is retried in steps. Each read keeps its own progress, because concurrent
reads may need more keys than the cache holds.
"""

from collections import deque
from itertools import islice
from typing import Final

from raftcache.statemachine.indexes.memtable import Memtable
from raftcache.statemachine.model.layout import expiry_of, verify_record
from raftcache.statemachine.model.records import require_cached

CACHED_RECORD_BYTES: Final = 4 << 10
"""Smaller records are read each time. Those of one lease have at most a megabyte."""
CACHED_KEYS_MAX: Final = 4096
REPLACED_KEYS_MAX: Final = 4096
"""A read starts again if more large records than this are replaced between two of its steps."""
RECORD_BYTES_MIN: Final = 1 << 10
"""Reading a smaller record takes as long as reading this many bytes."""
STEP_BYTES: Final = 2 << 20
"""The bytes of records after which a `nonblocking` read is retried, so that other work can run in between."""


class LeaseReadProgress:
    """The expiries of the large records that the earlier steps of one read have found."""

    def __init__(self) -> None:
        self.expiries_ms: dict[bytes, int] = {}
        self.source: LeasedExpiries | None = None
        """Where they come from. A request may be retried at another replica, or after a snapshot."""
        self.replaced_count = 0
        """The number of large records that had been replaced in `source` at the last step."""


class LeasedExpiries:
    """A write-through cache of the expiries of leased keys. All keys are record keys."""

    def __init__(self, records: Memtable) -> None:
        self._records = records
        self._cached: dict[bytes, int] = {}
        self._replaced: deque[bytes] = deque(maxlen=REPLACED_KEYS_MAX)
        """The keys of the last large records that were replaced, newest first."""
        self._replaced_count = 0

    def update(self, key: bytes, old: bytes | None, new: bytes | None) -> None:
        """Notes that a key's record `old` is replaced by the verified record `new`. None stands for a record that is
        absent or has no lease.
        """
        if old is not None and len(old) >= CACHED_RECORD_BYTES:
            self._cached.pop(key, None)
            self._replaced.appendleft(key)
            self._replaced_count += 1
        if new is not None and len(new) >= CACHED_RECORD_BYTES:
            self._cache(key, expiry_of(new))

    def read(self, keys: list[bytes], progress: LeaseReadProgress) -> tuple[dict[bytes, int], int]:
        """Returns the expiry of each leased key, or 0 if it has none, and the bytes that were read.

        Raises: `NotCached`, `Corruption`, `UnsupportedVersion`.
        """
        records, size = self._records, 0
        self._drop_outdated(progress)
        known = progress.expiries_ms
        known.update({key: self._cached[key] for key in keys if key in self._cached})
        found = {key: known[key] for key in keys if key in known}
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
                found[key], size = expiry_of(record), size + max(len(record), RECORD_BYTES_MIN)
                if len(record) >= CACHED_RECORD_BYTES:
                    known[key] = found[key]
                    self._cache(key, found[key])
        return found, size

    def _cache(self, key: bytes, expiry_ms: int) -> None:
        if len(self._cached) == CACHED_KEYS_MAX:
            del self._cached[next(iter(self._cached))]
        self._cached[key] = expiry_ms

    def _drop_outdated(self, progress: LeaseReadProgress) -> None:
        missed = self._replaced_count - progress.replaced_count
        if progress.source is not self or missed > len(self._replaced):
            progress.expiries_ms.clear()
        else:
            for key in islice(self._replaced, missed):
                progress.expiries_ms.pop(key, None)
        progress.source, progress.replaced_count = self, self._replaced_count
