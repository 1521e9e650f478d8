"""The keys of one namespace in the order of their slots, for scans whose cursor must be a number.

A key's *place* is its slot followed by a hash. It depends on the key alone, so a cursor is valid at every replica, and for ever.

The order lives in memory, only at a replica that is being scanned: about 65 bytes and the key for each key. Reads collect it from the
records in slices, `KeyTable` keeps it up to date, and it is dropped when nobody has used it for `IDLE_TICKS_MAX`.
"""

from typing import Final

from xxhash import xxh3_64_intdigest

from raftcache.statemachine.indexes.expiry import ScoredKeySet
from raftcache.statemachine.indexes.fingerprints import Fingerprints
from raftcache.statemachine.model.layout import DATA_PREFIX_BYTES, data_prefix
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.model.slots import slot_of

HASH_BITS: Final = 39
"""With the slot's 14 they make 53: some clients keep a cursor in a double."""
EXTEND_KEYS: Final = 1024
"""Of one `extend`: a few milliseconds."""
IDLE_TICKS_MAX: Final = 600
"""A minute, by default."""


def cursor_of(key: bytes) -> int:
    """Never 0, which ends a scan. Keys may share a place."""
    return (slot_of(key) << HASH_BITS | xxh3_64_intdigest(key) >> (64 - HASH_BITS)) or 1


class SlotIndex:
    """See the module."""

    def __init__(self, namespace: int) -> None:
        self.keys = ScoredKeySet()
        """With places for times."""
        self.idle_ticks = 0
        self._next = data_prefix(namespace)
        self._end = data_prefix(namespace + 1)

    def extend(self, records: Records, fingerprints: Fingerprints) -> bool:
        """Collects the next keys, if any are left. Returns whether it has all. Raises: `Corruption`."""
        if self._next != self._end:
            found = records.keys(self._next, self._end, EXTEND_KEYS)
            reached = found[-1] + b"\0" if len(found) == EXTEND_KEYS else self._end
            fingerprints.check_range(self._next, reached, found)
            for record_key in found:
                self.update(record_key[DATA_PREFIX_BYTES:], exists=True)
            self._next = reached
        return self._next == self._end

    def update(self, key: bytes, *, exists: bool) -> None:
        """A key was created or removed."""
        if exists:
            self.keys.add(cursor_of(key), key)
        else:
            self.keys.discard(cursor_of(key), key)
