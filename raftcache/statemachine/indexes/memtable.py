"""The memtable: recent writes in memory, in front of the stored records. They reach the store later, in key order.

    put ──► active ──freeze──► frozen ──write_back, slice by slice──► stored (LMDB)
    get ──► active, else frozen, else stored

Adjacent keys share pages, so writing records in key order costs a quarter of writing them in arrival order. A key that
is written often is also stored only once.

Rules of this file:
- A reader of the memtable sees every write at once. The store is older. During a write-back it mixes two states, and
  only this process may use it.
- There are at most two tables, and only the frozen one is written back. So the caller of `freeze` bounds the memory.
- A removed key stays in its table as a tombstone (None) until it is removed from the store as well.
- Every answer of the store is verified against the Merkle tree (`merkle/`), or the read raises `Corruption`.
- A read that is `nonblocking` raises `NotCached` rather than wait for the disk. It must have no effect up to there.
  It does the same instead of raising `RecordDamaged`, and so waits for the repair.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from heapq import heapify, heappop, heapreplace
from typing import Final, TypeVar

from xxhash import xxh3_64_intdigest

from raftcache.errors import NotCached, RecordDamaged
from raftcache.statemachine.merkle.known_damage import KnownDamage
from raftcache.statemachine.merkle.tree import LEAF_RECORDS_MAX, MerkleTree
from raftcache.statemachine.merkle.verified_records import VerifiedRecords
from raftcache.statemachine.model.footprint import records_per_leaf
from raftcache.statemachine.model.layout import KEYS_END, TABLE_DATA, is_sealed
from raftcache.statemachine.model.records import RecordAccess, Records, require_cached

ENTRY_OVERHEAD_BYTES: Final = 150
"""The measured memory of a memtable entry beyond its key and record: two objects, a dict slot and a list slot."""
RUN_KEYS: Final = 1024
"""How many new keys are sorted into one run. Sorting them takes 0.4 ms."""
RUN_KEYS_MAX: Final = 16 * RUN_KEYS
"""The longest sorted run that merging may produce. Such a merge takes less than 1 ms."""
FEW_PER_LEAF: Final = 4
"""If at most this many records fit into a leaf page of the store, `write_back` reorders its puts to fill the pages."""
PAGES_PER_CHECK: Final = 32
"""The store is asked whether it is cold after about this many pages were read, because that takes a system call."""
UNPROBED_KEYS_MAX: Final = 160
"""A longer list of keys is probed even if the store is not cold. It is read in one step, and may be the first to miss."""
DELETIONS_PER_SAMPLE: Final = 128
SAMPLES_PER_CHECK: Final = 4
SAMPLE_KEYS: Final = 64
"""To find emptied ranges, the memtable samples its deletions, and later looks at this many keys after each sample."""
SKIPPED_KEYS_MAX: Final = 256
"""A read that skips this many tombstones in a row has found an emptied range. The samples miss one if other deletions
come at regular intervals.
"""
PICK_ATTEMPTS: Final = 8
"""How often `pick_random` draws again when it hits a deleted key, before it takes the next key instead."""

_DATA: Final[int] = TABLE_DATA[0]
_T = TypeVar("_T")


class SortedKeyRuns:
    """A set of keys that supports cheap inserts in any order, and range queries.

    The keys are kept in sorted runs of growing length, as in an LSM tree. Inserts are ten times as fast as in one
    sorted list, but a query must search each run.
    """

    def __init__(self) -> None:
        self._new: list[bytes] = []
        self._runs: list[list[bytes]] = []
        """The sorted runs. `take` overwrites a key with `b""` instead of deleting it, because each deletion would shift
        the rest of the list.
        """
        self._heads: list[tuple[bytes, int, int]] = []
        """The merge heap of `take`: for each run its next key, the run's number, and the key's position in it."""

    def add(self, key: bytes) -> None:
        """Adds a non-empty key that is not in the set yet. It must not be called after `take`."""
        self._new.append(key)
        if len(self._new) >= RUN_KEYS:
            self._end_run()

    def first(self, lo: bytes, hi: bytes | None, most: int) -> list[bytes]:
        """Returns the first `most` keys in `[lo, hi)`, ascending. A `hi` of None means no upper bound."""
        if self._new:
            self._end_run()
        found: list[bytes] = []
        for run in self._runs:
            begin = bisect_left(run, lo or b"\0")
            end = min(begin + most, len(run))
            found += run[begin : end if hi is None else bisect_left(run, hi, begin, end)]
        found.sort()
        return found[:most]

    def count(self, lo: bytes, hi: bytes) -> int:
        """Returns the number of keys in `[lo, hi)`. `lo` must not be empty."""
        if self._new:
            self._end_run()
        return sum([bisect_left(run, hi) - bisect_left(run, lo) for run in self._runs])

    def nth(self, lo: bytes, hi: bytes, number: int) -> bytes:
        """Returns the key at the position `number` among the `count` keys in `[lo, hi)`, which are not sorted."""
        for run in self._runs:
            begin, end = bisect_left(run, lo), bisect_left(run, hi)
            if number < end - begin:
                return run[begin + number]
            number -= end - begin
        raise AssertionError("the range has fewer keys")

    def take(self) -> bytes:
        """Removes and returns the smallest key. The set must not be empty."""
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

    def take_from(self, lo: bytes) -> list[bytes]:
        """Removes and returns the keys from `lo` on, in any order. It must not be called after `take`."""
        self._end_run()
        taken: list[bytes] = []
        for run in self._runs:
            begin = bisect_left(run, lo)
            taken += run[begin:]
            del run[begin:]
        self._runs = [run for run in self._runs if run]
        return taken

    def _end_run(self) -> None:
        """Sorts the newly added keys into a run, and merges it with earlier runs that are not longer than it."""
        run, self._new = self._new, []
        run.sort()
        while self._runs and len(self._runs[-1]) <= len(run) <= RUN_KEYS_MAX // 2:
            # Two sorted runs: `sort` finds them, and merges.
            run = self._runs.pop() + run
            run.sort()
        self._runs.append(run)


class Memtable:
    """A write buffer in front of a `Records` store, with the same interface."""

    def __init__(self, stored: Records, tree: MerkleTree) -> None:
        """`tree` is the Merkle tree over the keys in `stored`."""
        self.stored = stored
        """The store itself, which verifies nothing. It must not be used to read or write keys of `TABLE_DATA`."""
        self.tree = tree
        self._verified = VerifiedRecords(stored, tree)
        self.active: dict[bytes, bytes | None] = {}
        """The records written since the last `freeze`, by key. None is the tombstone of a removed key."""
        self.active_bytes = 0
        """The approximate memory of the active table."""
        self.removed = 0
        """The number of tombstones in the active table. Range reads have to skip each of them."""
        self.has_emptied_range = False
        """Whether many of these tombstones are adjacent, so that a scan finds no key between them."""
        self._deletions = 0
        self._samples: list[bytes] = []
        """Some of the latest removed keys, whose neighbours decide `has_emptied_range`."""
        self.frozen: dict[bytes, bytes | None] = {}
        """The frozen records that `write_back` has not stored yet."""
        self.frozen_bytes = 0
        self._active_order = SortedKeyRuns()
        self._frozen_order = SortedKeyRuns()
        self._active_new: set[bytes] = set()
        self._frozen_new: set[bytes] = set()
        """The keys of `TABLE_DATA` in each table that have no record below it. The tree cannot tell that by itself,
        because it knows keys only by their hashes.
        """
        self.nonblocking = False
        """Whether reads raise `NotCached` for pages that are not cached. Whoever sets it must reset it before yielding."""
        self.known_damage: KnownDamage | None = None
        """Where damaged records are reported, or None if nobody repairs them."""
        self._is_cold = False
        self._unchecked_pages = PAGES_PER_CHECK

    @property
    def added_segment_bytes(self) -> int:
        """See `VerifiedRecords.added_segment_bytes`."""
        return self._verified.added_segment_bytes

    # --- Pages that are not cached ------------------------------------------------------------------------------------

    def is_cold(self) -> bool:
        """Returns the store's recent answer to `Records.is_cold`, or True while records are being repaired. It is cheap
        enough for every operation.
        """
        if self._unchecked_pages >= PAGES_PER_CHECK:
            has_damage = self.known_damage is not None and bool(self.known_damage.records)
            self._is_cold, self._unchecked_pages = self.stored.is_cold() or has_damage, 0
        return self._is_cold

    def request(self, key: bytes, access: RecordAccess = RecordAccess.GET) -> bool:
        """Like `Records.request`. A record that waits for its repair counts as not cached."""
        if self.is_buffered(key):
            return True
        try:
            if self.known_damage is not None and key in self.known_damage.records:
                self.known_damage.on_wait()
            elif self._verified.request(key, access):
                return True
        except RecordDamaged as damage:
            self.request_repair(damage)
        self._is_cold = True
        return False

    def request_range(self, lo: bytes, hi: bytes | None, most: int, bytes_max: int) -> bool:
        try:
            return self._verified.request_range(lo, hi, most, bytes_max)
        except RecordDamaged as damage:
            self.request_repair(damage)
            return False

    def require(self, keys: list[bytes]) -> None:
        """Requests the pages of all `keys`, even if the store is not cold. Raises: `NotCached` unless all are cached."""
        require_cached(False not in [self.request(key) for key in keys])

    def read_cached(self, read: Callable[[], _T]) -> _T:
        """Calls `read` while reads are `nonblocking`, and returns its result. Raises: `NotCached`."""
        before, self.nonblocking = self.nonblocking, True
        try:
            return self.read_intact(read)
        finally:
            self.nonblocking = before

    # --- Damaged records ----------------------------------------------------------------------------------------------

    def read_intact(self, read: Callable[[], _T]) -> _T:
        """Returns the result of `read`, which must be safe to repeat. If that meets a damaged record, it requests the
        repair and raises `NotCached`, so that the caller waits and tries again.
        """
        try:
            return read()
        except RecordDamaged as damage:
            raise self.request_repair(damage) from damage

    def request_repair(self, damage: RecordDamaged) -> NotCached:
        """Requests the repair of `damage`, and returns a `NotCached` for the caller to raise. It does not wait itself.

        Raises: `damage` if no repair is possible, because the Merkle tree is not stored, there is no `known_damage`,
        or the record is damaged in memory.
        """
        key = damage.record_key
        buffered = self.active.get(key) or self.frozen.get(key)
        if self.known_damage is None or not self.tree.is_stored or (buffered and not is_sealed(key, buffered)):
            raise damage
        self._is_cold = True
        return self.known_damage.wait_for(damage)

    def is_damaged(self, key: bytes) -> bool:
        """Returns whether the record under `key` is known to be damaged."""
        return self.known_damage is not None and key in self.known_damage.records and not self.is_buffered(key)

    def is_buffered(self, key: bytes) -> bool:
        """Returns whether a newer record or a tombstone hides what the store has under `key`."""
        return key in self.active or key in self.frozen

    def buffered(self, lo: bytes, hi: bytes, most: int) -> list[tuple[bytes, bytes]]:
        """Returns each version in memory of the first `most` buffered keys in `[lo, hi)`, with its key."""
        keys = self._first_recent(lo, hi, most)
        return [(key, record) for key in keys for record in (self.active.get(key), self.frozen.get(key)) if record]

    def next_frozen(self, most: int) -> list[bytes]:
        """Returns the keys of the next `most` records that `write_back` stores."""
        return self._frozen_order.first(b"", None, most)

    def request_frozen(self, key: bytes) -> bool:
        """Requests the pages for writing a frozen record back, and returns whether they are cached."""
        if self.frozen.get(key) is not None:
            return self._verified.request(key, RecordAccess.PUT)
        return key in self._frozen_new or self._verified.request(key, RecordAccess.DELETE)

    def _scan_cached(self, lo: bytes, hi: bytes | None, most: int, bytes_max: int) -> Iterator[tuple[bytes, bytes]]:
        """Scans the store, and probes each stretch of `most` records or `bytes_max` bytes before it reads it. Each
        stretch is twice as long as the last. Raises: `NotCached`.
        """
        records = self._verified.scan(lo, hi)
        last, records_left, bytes_left = b"", 0, 0
        while True:
            if (records_left <= 0 or bytes_left <= 0) and self.is_cold():
                require_cached(self._verified.request_range(last + b"\0" if last else lo, hi, most, bytes_max))
                records_left, bytes_left, most, bytes_max = most, bytes_max, 2 * most, 2 * bytes_max
            item = next(records, None)
            if item is None:
                return
            last, records_left, bytes_left = item[0], records_left - 1, bytes_left - len(item[1])
            self._unchecked_pages += 1 + (len(item[1]) >> 12)
            yield item

    def _stored_keys(self, lo: bytes, hi: bytes, most: int) -> list[bytes]:
        if self.nonblocking and (most > UNPROBED_KEYS_MAX or self.is_cold()):
            require_cached(self._verified.request_range(lo, hi, most, 0))
        self._unchecked_pages += most
        return self._verified.keys(lo, hi, most)

    # --- Records ------------------------------------------------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        """Returns the newest record under `key`, or None if there is none."""
        record = self.active.get(key)
        return record if record is not None else self.get_below_active(key)

    def get_below_active(self, key: bytes) -> bytes | None:
        """Like `get`, for a caller that has found no record of `key` in the active table."""
        if key in self.active:
            return None
        if key in self.frozen:
            return self.frozen[key]
        if self.nonblocking and self.is_cold():
            require_cached(self._verified.request(key, RecordAccess.GET))
        record = self._verified.get(key, self.nonblocking)
        self._unchecked_pages += 1 if record is None else 1 + (len(record) >> 12)
        return record

    def warm_cpu_cache(self, keys: list[bytes]) -> None:
        """Loads the recently buffered records of `keys` into the CPU cache, to speed up later lookups.

        One lookup waits for four cache misses in a row. The tight loops here let the CPU overlap the misses of several
        keys.
        """
        for record in [self.active.get(key) for key in keys]:
            if record:
                _ = record[-1]

    def put(self, key: bytes, value: bytes) -> None:
        self.set(key, value, self.get(key) if key[0] == _DATA else None)

    def delete(self, key: bytes) -> bool:
        replaced = self.get(key)
        if replaced is not None:
            self.set(key, None, replaced)
        return replaced is not None

    def set(self, key: bytes, record: bytes | None, replaced: bytes | None = None) -> None:
        """Writes `record`, or a tombstone if it is None, to the active table. For a key of the data table, `replaced`
        must be the key's current record, as `get` returns it.
        """
        old = self.active.get(key)
        if old is not None:
            self.active_bytes -= len(old)
        elif key in self.active:
            self.removed -= 1
        else:
            self._active_order.add(key)
            self.active_bytes += ENTRY_OVERHEAD_BYTES + len(key)
            if replaced is None and key[0] == _DATA:
                self._active_new.add(key)
        self.active[key] = record
        if record is None:
            self._count_tombstone(key)
        else:
            self.active_bytes += len(record)

    def _count_tombstone(self, key: bytes) -> None:
        self.removed += 1
        self._deletions += 1
        if not self._deletions % DELETIONS_PER_SAMPLE and key[0] == _DATA:
            self._samples.append(key)
            if len(self._samples) == SAMPLES_PER_CHECK:
                self.has_emptied_range |= any(map(self._begins_emptied_range, self._samples))
                self._samples.clear()

    def _begins_emptied_range(self, key: bytes) -> bool:
        """Returns whether the buffered keys from `key` on are nearly all tombstones, with few stored keys between them."""
        keys = self._active_order.first(key, KEYS_END, SAMPLE_KEYS)
        tombstones = [each for each in keys if self.active[each] is None]
        if 8 * len(tombstones) < 7 * SAMPLE_KEYS:
            return False
        return self.tree.records_before_leaf(tombstones[-1]) - self.tree.records_before_leaf(key) <= LEAF_RECORDS_MAX

    def scan(
        self, lo: bytes, hi: bytes | None, most: int = 64, bytes_max: int = 256 << 10
    ) -> Iterator[tuple[bytes, bytes]]:
        """`most` and `bytes_max` say how far a `nonblocking` caller expects to read."""
        stored = self._scan_cached(lo, hi, most, bytes_max) if self.nonblocking else self._verified.scan(lo, hi)
        following, skipped = next(stored, None), 0
        for key in self._recent_keys(lo, hi):
            while following is not None and following[0] < key:
                yield following
                following, skipped = next(stored, None), 0
            if following is not None and following[0] == key:
                following = next(stored, None)
            record = self._recent(key)
            skipped = skipped + 1 if record is None else 0
            if record is not None:
                yield key, record
            elif skipped == SKIPPED_KEYS_MAX:
                self.has_emptied_range = True
        while following is not None:
            yield following
            following = next(stored, None)

    def keys(self, lo: bytes, hi: bytes, most: int) -> list[bytes]:
        if not self.active and not self.frozen:
            return self._stored_keys(lo, hi, most)
        found: list[bytes] = []
        step = most
        while len(found) < most:
            stored, recent = self._stored_keys(lo, hi, step), self._first_recent(lo, hi, step)
            # Beyond the last key of a full list there may be others.
            ends = [keys[-1] for keys in (stored, recent) if len(keys) == step]
            through = min(ends) if ends else hi
            # Two sorted runs, which `sorted` only merges.
            hidden = set(recent)
            living = [key for key in recent if self._recent(key) is not None] if self.removed or self.frozen else recent
            merged = sorted([key for key in stored if key not in hidden] + living)
            found += merged[: bisect_right(merged, through)]
            if len(recent) >= SKIPPED_KEYS_MAX and not found:
                self.has_emptied_range = True
            if not ends:
                break
            lo = through + b"\0"
            step = max(step, min(2 * step, RUN_KEYS))
        return found[:most]

    def pick_random(self, lo: bytes, hi: bytes, draw: int) -> bytes | None:
        """Returns a nearly uniformly chosen key in the range `[lo, hi)` of `TABLE_DATA`, or None if there is none.

        `draw` is a large random number that decides the choice. It reads the keys of a few leaves, and no records.
        """
        probe = self.nonblocking and self.is_cold()
        first = self._verified.rank_of(lo, probe=probe)
        stored = self._verified.rank_of(hi, probe=probe) - first if lo < hi else 0
        active, frozen = self._active_order.count(lo, hi), self._frozen_order.count(lo, hi)
        key = lo
        for attempt in range(PICK_ATTEMPTS if lo < hi and stored + active + frozen else 0):
            number = xxh3_64_intdigest(b"%d" % draw, attempt) % (stored + active + frozen)
            # A key may be in the store and in both tables. It counts only at the lowest of these.
            if number < stored:
                key, counts = self._verified.key_at(first + number, probe=probe), True
            elif number < stored + active:
                key = self._active_order.nth(lo, hi, number - stored)
                counts = key in self._active_new
            else:
                key = self._frozen_order.nth(lo, hi, number - stored - active)
                counts = key in self._frozen_new
            if counts and self.active.get(key, self.frozen.get(key, key)) is not None:
                return key
        found = self.keys(key, hi, 1) or self.keys(lo, key, 1)
        return found[0] if found else None

    def _recent(self, key: bytes) -> bytes | None:
        """Returns the newest record of a key that is known to be buffered in memory, or None if that is a tombstone."""
        return self.active[key] if key in self.active else self.frozen[key]

    def _recent_keys(self, lo: bytes, hi: bytes | None) -> Iterator[bytes]:
        """Yields the buffered keys and tombstones in `[lo, hi)`, in growing batches, because most scans end early."""
        most = 32
        while keys := self._first_recent(lo, hi, most):
            yield from keys
            if len(keys) < most:
                return
            lo = keys[-1] + b"\0"
            most = min(2 * most, RUN_KEYS)

    def _first_recent(self, lo: bytes, hi: bytes | None, most: int) -> list[bytes]:
        """Returns the first `most` buffered keys in `[lo, hi)`, including those of tombstones."""
        keys = self._active_order.first(lo, hi, most)
        if self.frozen:
            older = self._frozen_order.first(lo, hi, most)
            keys = sorted(dict.fromkeys(keys + older))[:most]
        return keys

    # --- Write-back ---------------------------------------------------------------------------------------------------

    def freeze(self) -> None:
        """Makes the active table the frozen one, and starts an empty one. The previous frozen table must be empty."""
        assert not self.frozen, f"{len(self.frozen)} records of the frozen table are not stored yet"
        self.frozen, self.frozen_bytes, self._frozen_order = self.active, self.active_bytes, self._active_order
        self.active, self.active_bytes, self.removed, self._active_order = {}, 0, 0, SortedKeyRuns()
        self._frozen_new, self._active_new = self._active_new, set()
        self.has_emptied_range, self._deletions, self._samples = False, 0, []

    def freeze_from(self, lo: bytes) -> None:
        """Like `freeze`, but the keys below `lo` stay active. It takes time for each frozen key."""
        assert lo >= KEYS_END, "the keys of the data table are frozen together"
        assert not self.frozen, f"{len(self.frozen)} records of the frozen table are not stored yet"
        self._frozen_order = SortedKeyRuns()
        for key in self._active_order.take_from(lo):
            record = self.frozen[key] = self.active.pop(key)
            self._frozen_order.add(key)
            self.frozen_bytes += ENTRY_OVERHEAD_BYTES + len(key) + len(record or b"")
            self.removed -= record is None
        self.active_bytes -= self.frozen_bytes

    def write_back(self, records_max: int, bytes_max: int) -> int:
        """Moves the next frozen records to the store, and returns the bytes of memory that this freed. It stops after
        `records_max` records, or with the record that reaches `bytes_max`.

        When ascending keys overflow a leaf page, LMDB moves the page's last record to the new page. That wastes a third
        of each page with values of 1 KiB, and half with 1.5 KiB. So one record of each page is stored after the others,
        into the space that they have left.
        """
        frozen, new, verified = self.frozen, self._frozen_new, self._verified
        written = position = 0
        key = b""
        last: list[tuple[bytes, bytes]] = []
        for _ in range(min(records_max, len(frozen))):
            key = self._frozen_order.take()
            record = frozen.pop(key)
            self._unchecked_pages += 1
            written += ENTRY_OVERHEAD_BYTES + len(key)
            if record is None:
                if key not in new:
                    verified.delete(key)
            else:
                written += len(record)
                position += 1
                fit = records_per_leaf(len(key), len(record))
                if 1 < fit <= FEW_PER_LEAF and position % fit == 0:
                    last.append((key, record))
                else:
                    verified.put(key, record, is_new=key in new)
            if written >= bytes_max:
                break
        for held_key, held in last:
            verified.put(held_key, held, is_new=held_key in new)
        self.tree.store_nodes(key if frozen else KEYS_END)
        if not frozen:
            new.clear()
        self.frozen_bytes -= written
        assert frozen or not self.frozen_bytes, f"{self.frozen_bytes} bytes of an empty table"
        return written
