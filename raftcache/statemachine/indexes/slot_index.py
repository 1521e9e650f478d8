"""The keys of one namespace in slot order, for scans whose cursor must be a number, such as Redis' SCAN.

A key's *cursor* is its slot followed by a hash of the key. It depends only on the key, so a cursor stays valid for ever
and on every replica. The slot is the key's hash slot also in a pinned namespace, whose one shard so has all cursors.

The index lives in memory, and only on a replica that is being scanned. It takes about 12 bytes plus the key for each
key. Reads build it from the records in slices, and `KeyTable` keeps it up to date. It is dropped after `IDLE_TICKS_MAX`
ticks without use.
"""

from typing import Final

from xxhash import xxh3_64_intdigest

from raftcache.statemachine.indexes.memtable import Memtable
from raftcache.statemachine.indexes.scored_keys import ScoredKeySet
from raftcache.statemachine.model.layout import DATA_PREFIX_BYTES, data_prefix
from raftcache.statemachine.model.slots import slot_of

HASH_BITS: Final = 39
"""The number of bits of the key's hash in a scan cursor.

With the slot's 14 bits, a cursor has 53. Some clients keep the cursor in a double, which holds no more exactly.
"""
EXTEND_KEYS: Final = 1024
"""How many keys one `SlotIndex.extend` adds, which takes a few milliseconds."""
IDLE_TICKS_MAX: Final = 600
"""The ticks without use after which a slot index is dropped. With the default tick this is one minute."""


def cursor_of(key: bytes) -> int:
    """Returns a key's cursor, which other keys may share. It is never 0, which ends a scan."""
    return (slot_of(key) << HASH_BITS | xxh3_64_intdigest(key) >> (64 - HASH_BITS)) or 1


class SlotIndex:
    """An in-memory index of one namespace's keys, ordered by slot and hash. It serves scans with numeric cursors."""

    def __init__(self, namespace: int) -> None:
        self.keys = ScoredKeySet()
        """The indexed keys, each scored by its `cursor_of`."""
        self.idle_ticks = 0
        self._next = data_prefix(namespace)
        self._end = data_prefix(namespace + 1)

    def extend(self, records: Memtable) -> bool:
        """Indexes up to `EXTEND_KEYS` more keys, and returns whether it now has all. Raises: `Corruption`."""
        if self._next != self._end:
            found = records.keys(self._next, self._end, EXTEND_KEYS)
            for record_key in found:
                self.update(record_key[DATA_PREFIX_BYTES:], exists=True)
            self._next = found[-1] + b"\0" if len(found) == EXTEND_KEYS else self._end
        return self._next == self._end

    def update(self, key: bytes, *, exists: bool) -> None:
        """Adds the stored key `key` to the index if it `exists`, and removes it otherwise."""
        cursor = cursor_of(key)
        if not exists:
            self.keys.discard(cursor, key)
        elif not self.keys.has(cursor, key):
            self.keys.add(cursor, key)
