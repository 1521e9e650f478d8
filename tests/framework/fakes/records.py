"""A state machine's records in memory.

The unit of atomicity is LMDB's: `rollback` goes back to the last `flush`, as an environment does whose process died.
"""

from bisect import bisect_left
from collections.abc import Iterator

from raftcache.statemachine.indexes.memtable import Memtable
from raftcache.statemachine.merkle.node_cache import MerkleNodeCache
from raftcache.statemachine.merkle.tree import MerkleTree
from raftcache.statemachine.model.records import RecordAccess, Records


def empty_memtable(records: Records, cache: MerkleNodeCache | None = None) -> Memtable:
    """Returns a memtable in front of `records`, which must have no keys in the data table."""
    return Memtable(records, MerkleTree.build(records, cache or MerkleNodeCache(), [], []))


class MemoryRecords:
    """A state machine's records in a dict, whose keys are sorted on demand.

    Puts and deletes take constant time. A scan after a put of a *new* key or a delete sorts all keys again, which is
    cheap for the simulator's thousands and too slow for millions.
    """

    def __init__(self, contents: dict[bytes, bytes] | None = None) -> None:
        self._data: dict[bytes, bytes] = {} if contents is None else dict(contents)
        self._order: list[bytes] | None = None
        """The sorted keys, or None if a key was added or deleted since they were sorted."""
        self._undo: dict[bytes, bytes | None] = {}
        """For each key written since the last flush, its value at that flush."""

    def __len__(self) -> int:
        return len(self._data)

    def get(self, key: bytes) -> bytes | None:
        return self._data.get(key)

    def put(self, key: bytes, value: bytes) -> None:
        old = self._data.get(key)
        if key not in self._undo:
            self._undo[key] = old
        if old is None:
            self._order = None
        self._data[key] = value

    def delete(self, key: bytes) -> bool:
        old = self._data.pop(key, None)
        if old is None:
            return False
        if key not in self._undo:
            self._undo[key] = old
        self._order = None
        return True

    def scan(self, lo: bytes, hi: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        order = self._sorted()
        stop = len(order) if hi is None else bisect_left(order, hi)
        for at in range(bisect_left(order, lo), stop):
            yield order[at], self._data[order[at]]

    def keys(self, lo: bytes, hi: bytes, most: int) -> list[bytes]:
        order = self._sorted()
        begin = bisect_left(order, lo)
        return order[begin : min(bisect_left(order, hi), begin + most)]

    def is_cold(self) -> bool:
        return False

    def request(self, key: bytes, access: RecordAccess) -> bool:
        return True

    def request_range(self, lo: bytes, hi: bytes | None, most: int, bytes_max: int) -> bool:
        return True

    def _sorted(self) -> list[bytes]:
        if self._order is None:
            self._order = sorted(self._data)
        return self._order

    def written_keys(self) -> list[bytes]:
        """Returns the keys that were put or deleted since the last flush."""
        return list(self._undo)

    def flush(self) -> None:
        """Makes the present records the state that `rollback` returns to."""
        self._undo.clear()

    def rollback(self) -> None:
        """Undoes all writes since the last flush, or since the beginning."""
        for key, value in self._undo.items():
            if value is None:
                self._data.pop(key, None)
            else:
                self._data[key] = value
        self._undo.clear()
        self._order = None

    def copy(self) -> "MemoryRecords":
        """Returns an independent, flushed copy of the present records."""
        return MemoryRecords(self._data)
