"""Recent records in memory, before the stored ones. A write costs an entry of a dict and reaches the store later, in order.

    put ──► active ──freeze──► frozen ──write_back, slice by slice──► stored (LMDB)
    get ──► active, else frozen, else stored

Neighbours share pages: written back in the order of their keys, records cost a quarter of what they cost in the order in which
clients send them, and a key that is written often is stored once.

Rules of this file:
- whoever reads through the table sees every write at once. What is stored is older, and while a frozen table is written back it
  is a mixture of two states, which only this process may use;
- there are at most two tables, and only the frozen one is written back. So memory is bounded by whoever calls `freeze`;
- a removed key stays in its table, as None, until it is removed from the store as well.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from heapq import heapify, heappop, heapreplace
from typing import Final

from raftcache.statemachine.model.records import Records

ENTRY_OVERHEAD_BYTES: Final = 150
"""Of an entry beside its key and record: two objects, and the places in a dict and in `SortedKeyRuns`. Measured."""
RUN_KEYS: Final = 1024
"""Sorted at once; takes 0.4 ms."""
RUN_KEYS_MAX: Final = 16 * RUN_KEYS
"""The longest run that two are merged into; takes less than a millisecond."""


class SortedKeyRuns:
    """Keys that come one by one in any order, and are asked for by range.

    They are kept as sorted runs of growing length, as in an LSM tree: a new key costs a tenth of a place in a sorted list, and
    a question looks into each run.
    """

    def __init__(self) -> None:
        self._new: list[bytes] = []
        self._runs: list[list[bytes]] = []
        """A key that was taken leaves `b""` behind: closing the gaps would move a megabyte for each slice."""
        self._heads: list[tuple[bytes, int, int]] = []
        """Once keys are taken, a heap: the next key of each run, the run, and the place in it."""

    def add(self, key: bytes) -> None:
        """`key` must not be empty or there already, and none may have been taken."""
        self._new.append(key)
        if len(self._new) >= RUN_KEYS:
            self._end_run()

    def first(self, lo: bytes, hi: bytes | None, most: int) -> list[bytes]:
        """The first `most` keys in `[lo, hi)`, ascending; `hi=None`: to the end."""
        if self._new:
            self._end_run()
        found: list[bytes] = []
        for run in self._runs:
            begin = bisect_left(run, lo or b"\0")
            end = min(begin + most, len(run))
            found += run[begin : end if hi is None else bisect_left(run, hi, begin, end)]
        found.sort()
        return found[:most]

    def take(self) -> bytes:
        """Removes the first key, and returns it. There must be one."""
        if not self._heads:
            if self._new:
                self._end_run()
            self._heads = [(run[0], number, 0) for number, run in enumerate(self._runs)]
            heapify(self._heads)
        key, number, at = self._heads[0]
        run = self._runs[number]
        run[at] = b""
        if at + 1 < len(run):
            heapreplace(self._heads, (run[at + 1], number, at + 1))
        else:
            heappop(self._heads)
            run.clear()
        return key

    def _end_run(self) -> None:
        run, self._new = self._new, []
        run.sort()
        while self._runs and len(self._runs[-1]) <= len(run) <= RUN_KEYS_MAX // 2:
            # Two sorted runs: `sort` finds them, and merges.
            run = self._runs.pop() + run
            run.sort()
        self._runs.append(run)


class Memtable:
    """`Records` over other records; see the module."""

    def __init__(self, stored: Records) -> None:
        self.stored = stored
        self.active: dict[bytes, bytes | None] = {}
        """Key -> record; None: removed."""
        self.active_bytes = 0
        """What `active` takes in memory, roughly."""
        self.removed = 0
        """Removed keys in `active`. Whoever reads a range passes over each of them."""
        self.frozen: dict[bytes, bytes | None] = {}
        """What is still to be written back."""
        self.frozen_bytes = 0
        self._active_order = SortedKeyRuns()
        self._frozen_order = SortedKeyRuns()

    # --- Records ------------------------------------------------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        """The record under `key`, or None."""
        record = self.active.get(key)
        return record if record is not None else self.get_below_active(key)

    def get_below_active(self, key: bytes) -> bytes | None:
        """The same, where `active` has no record for it: a removed key is absent, whatever the frozen table and the store say."""
        if key in self.active:
            return None
        if key in self.frozen:
            return self.frozen[key]
        return self.stored.get(key)

    def prefetch(self, keys: list[bytes]) -> None:
        """Brings the recent records of these keys into the processor's caches. Changes nothing.

        A lookup is four cache misses in a row. In loops as short as these the processor waits for those of several keys at once.
        """
        for record in [self.active.get(key) for key in keys]:
            if record:
                _ = record[-1]

    def put(self, key: bytes, value: bytes) -> None:
        """Write a record."""
        self.set(key, value)

    def delete(self, key: bytes) -> bool:
        """Remove a record; whether there was one."""
        found = self.get(key) is not None
        if found:
            self.set(key, None)
        return found

    def set(self, key: bytes, record: bytes | None) -> None:
        """Write a record; None removes it."""
        old = self.active.get(key)
        if old is not None:
            self.active_bytes -= len(old)
        elif key in self.active:
            self.removed -= 1
        else:
            self._active_order.add(key)
            self.active_bytes += ENTRY_OVERHEAD_BYTES + len(key)
        if record is None:
            self.removed += 1
        else:
            self.active_bytes += len(record)
        self.active[key] = record

    def scan(self, lo: bytes, hi: bytes | None) -> Iterator[tuple[bytes, bytes]]:
        """Records with keys in `[lo, hi)`, ascending; `hi=None`: to the end. Nobody may write while it is consumed."""
        stored = self.stored.scan(lo, hi)
        following = next(stored, None)
        for key in self._recent_keys(lo, hi):
            while following is not None and following[0] < key:
                yield following
                following = next(stored, None)
            if following is not None and following[0] == key:
                following = next(stored, None)
            record = self._recent(key)
            if record is not None:
                yield key, record
        if following is not None:
            yield following
            yield from stored

    def keys(self, lo: bytes, hi: bytes, most: int) -> list[bytes]:
        """The first `most` keys in `[lo, hi)`, ascending."""
        if not self.active and not self.frozen:
            return self.stored.keys(lo, hi, most)
        found: list[bytes] = []
        step = most
        while len(found) < most:
            stored, recent = self.stored.keys(lo, hi, step), self._first_recent(lo, hi, step)
            # Beyond the last key of a full list there may be others.
            ends = [keys[-1] for keys in (stored, recent) if len(keys) == step]
            through = min(ends) if ends else hi
            # Two sorted runs, which `sorted` only merges.
            hidden = set(recent)
            living = [key for key in recent if self._recent(key) is not None] if self.removed or self.frozen else recent
            merged = sorted([key for key in stored if key not in hidden] + living)
            found += merged[: bisect_right(merged, through)]
            if not ends:
                break
            lo = through + b"\0"
            step = max(step, min(2 * step, RUN_KEYS))
        return found[:most]

    def _recent(self, key: bytes) -> bytes | None:
        """The record of a key that is in a table."""
        return self.active[key] if key in self.active else self.frozen[key]

    def _recent_keys(self, lo: bytes, hi: bytes | None) -> Iterator[bytes]:
        """The keys of both tables in a range, ascending. Most scans end early, so the first look is short."""
        most = 32
        while keys := self._first_recent(lo, hi, most):
            yield from keys
            if len(keys) < most:
                return
            lo = keys[-1] + b"\0"
            most = min(2 * most, RUN_KEYS)

    def _first_recent(self, lo: bytes, hi: bytes | None, most: int) -> list[bytes]:
        keys = self._active_order.first(lo, hi, most)
        if self.frozen:
            older = self._frozen_order.first(lo, hi, most)
            keys = sorted(dict.fromkeys(keys + older))[:most]
        return keys

    # --- On the way to the store --------------------------------------------------------------------------------------

    @property
    def bytes(self) -> int:
        """What both tables take in memory, roughly."""
        return self.active_bytes + self.frozen_bytes

    def freeze(self) -> None:
        """From here on `write_back` stores what was written so far. The frozen table before it must be stored."""
        assert not self.frozen, f"{len(self.frozen)} records of the frozen table are not stored yet"
        self.frozen, self.frozen_bytes, self._frozen_order = self.active, self.active_bytes, self._active_order
        self.active, self.active_bytes, self.removed, self._active_order = {}, 0, 0, SortedKeyRuns()

    def write_back(self, records_max: int, bytes_max: int) -> int:
        """Store the next frozen records, one at least, and `bytes_max` or a little more. Returns what they took in memory."""
        frozen, stored = self.frozen, self.stored
        written = 0
        for _ in range(min(records_max, len(frozen))):
            key = self._frozen_order.take()
            record = frozen.pop(key)
            written += ENTRY_OVERHEAD_BYTES + len(key)
            if record is None:
                stored.delete(key)
            else:
                stored.put(key, record)
                written += len(record)
            if written >= bytes_max:
                break
        self.frozen_bytes -= written
        assert frozen or not self.frozen_bytes, f"{self.frozen_bytes} bytes of an empty table"
        return written
