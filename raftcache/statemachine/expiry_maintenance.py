"""The background work on a replica's expiry index (`indexes/expiry.py`), in steps of about a millisecond.

One mechanism, the *rebuild*, reads a namespace's records in key order while writes continue, and gives each key with a
TTL a new entry. It runs in three cases:

- the loaded state has no complete index, for example because release 0.5.0 wrote it;
- the index is damaged;
- most entries are stale, for example because keys with long TTLs are evicted. Checking each entry against its record
  instead would cost a disk read for each, whereas a rebuild reads sequentially.

If the loaded state has no index, entries stay in memory until `begin_storing`, so that replaying an old log on a full
disk takes no space for them. The index is then *converted* by moving its entries to segments, once there is room. A flush
stores the position of a rebuild with the segments, so a restart continues there. Only a conversion starts over, as a
rebuild.

While the disk has no room, the index must not grow. Expired keys must still be found, because removing them may be what
makes room. So a rebuild then keeps its position, and *skims* the remaining records again and again for keys that are
due. Writes still add entries, so it starts over if most of those have become stale.
"""

from typing import Final

from msgspec import UNSET, UnsetType

from raftcache.statemachine.indexes.expiry import BUFFERED_MAX, ENTRY_BYTES, ExpiryIndex, time_in_queue
from raftcache.statemachine.indexes.expiry_queues import KINDS, NEVER, VOLATILE, NamespaceExpiries
from raftcache.statemachine.model.layout import DATA_PREFIX_BYTES, RECORD_HEAD, data_prefix, verify_record
from raftcache.statemachine.model.records import require_cached
from raftcache.statemachine.tables.keys import KeyTable
from raftcache.statemachine.tables.meta import StoredExpiries
from raftcache.statemachine.tables.namespaces import Eviction
from raftcache.statemachine.tables.usage import KeyTotals, NamespaceUsage

STEP_RECORDS: Final = 256
STEP_BYTES: Final = 1 << 20
"""One step reads at most so many records or bytes, unless it has to keep up with writes."""
READS_PER_WRITE: Final = 8
"""A step reads this many more records for each write since the previous one. Ascending keys then cannot outrun a rebuild,
and it ends before writes have added many entries to the two generations that the disk holds meanwhile.
"""
STEP_FACTOR_MAX: Final = 16
"""Writes enlarge a step by at most this factor."""
STALE_MIN: Final = 1024
"""A namespace may always have this many stale entries, which take about 50 KiB."""
STALE_DIVISOR: Final = 10
"""It may also have one for each key with a TTL, or as many as take a tenth of the size of its records. That limits how much
a rebuild reads for each entry that it drops.
"""


def _entries_needed(used: NamespaceUsage) -> int:
    return used.expiring + used.expiring_hashes.keys


def _entry_bytes(used: NamespaceUsage) -> int:
    """Returns the mean size of a namespace's entries."""
    keys = used.volatile.plus(used.leased)
    return ENTRY_BYTES + keys.key_bytes // max(1, keys.keys)


class ExpiryMaintenance:
    """Fills, trims, rebuilds and stores the expiry index of one `KeyTable`."""

    def __init__(self, table: KeyTable, stored: dict[int, StoredExpiries] | UnsetType) -> None:
        """`stored` is what the loaded state says about its index. It reads no record."""
        self.is_stored = table.indexes.expiries.is_bounded = stored is not UNSET
        """Whether the index may be written to the store."""
        self.has_older_readers = True
        """Whether release 0.6 may load the stored index. It would never remove a hash that is in the queue `PROTECTED`,
        so a namespace with field TTLs is then stored as needing a rebuild.
        """
        self.is_paused = False
        """Whether the last step could not add to the index, because the disk had no room."""
        self._table = table
        self._skim_keys: dict[int, bytes] = {}
        """The stored key at which each namespace is skimmed next."""
        self._turn = 0
        """Counts the steps, so that the namespaces that are skimmed take turns."""
        self._writes_at_read: int = self._count_writes()
        """The value of `_count_writes` when records were last read."""
        self._trimmed_work_bytes = -1
        """The value of `KeyTable.work_bytes` when the queues were last trimmed."""
        self._trimmed_ms = 0
        """The shard time at which the queues were last trimmed."""
        if not isinstance(stored, UnsetType):
            for namespace, each in stored.items():
                _restore(self._index.of(namespace), each)
        for namespace, used in table.usage.items():
            if _entries_needed(used) and namespace not in self._index.namespaces:
                self._index.of(namespace).is_complete = False
                self._begin_rebuild(self._index.of(namespace))
        self._loaded_bytes: int = sum(
            [
                _entry_bytes(table.namespaces.usage(namespace)) * queue.stored_count
                for namespace, each in self._index.namespaces.items()
                for queue in each.queues
            ]
        )
        """The estimated size of the segments in the loaded state."""

    @property
    def _index(self) -> ExpiryIndex:
        return self._table.indexes.expiries

    def begin_storing(self) -> None:
        """Allows the index to be stored from now on. It may be called again."""
        self.is_stored = True
        self._index.is_bounded |= self._index.buffered <= BUFFERED_MAX

    def prepare_flush(self) -> dict[int, StoredExpiries] | UnsetType:
        """Moves the buffered entries to the memtable, and returns what `AppliedState` says about the index."""
        if not self.is_stored:
            return UNSET
        index = self._index
        for each in index.namespaces.values() if index.is_bounded else ():
            index.spill(each)
        usage = self._table.namespaces.usage
        return {
            number: _to_stored(each, needs_rebuild=self.has_older_readers and usage(number).expiring_hashes.keys > 0)
            for number, each in sorted(index.namespaces.items())
        }

    @property
    def percent(self) -> int:
        """How much of the index is built, or else converted. It is 100 only if nothing of that is left to do."""
        index, usage = self._index, self._table.namespaces.usage
        missing = {number: each.read_keys for number, each in index.namespaces.items() if not each.is_complete}
        if missing:
            return min(99, 100 * sum(missing.values()) // max(1, sum([usage(number).keys for number in missing])))
        if self.is_stored and not index.is_bounded:
            entries = self._table.indexes.expiring + self._table.indexes.expiring_hashes
            return max(0, 99 - 99 * index.buffered // max(1, entries))
        return 100

    @property
    def is_large(self) -> bool:
        """Whether the index needs more entries than a bounded one has in memory."""
        return self._table.indexes.expiring + self._table.indexes.expiring_hashes > BUFFERED_MAX

    def stored_bytes(self) -> int:
        """Estimates the size of the segments in the store, which includes those of an old generation."""
        return max(0, self._loaded_bytes + self._table.records.added_segment_bytes)

    def planned_bytes(self, keys: KeyTotals) -> int:
        """Returns the disk space to reserve for indexing `keys`. It is twice their entries, to allow for stale ones."""
        return 2 * (ENTRY_BYTES * keys.keys + keys.key_bytes) if self.is_stored else 0

    def has_work(self, now_ms: int) -> bool:
        """Returns whether `step` has anything to do at the shard time `now_ms`. It reads no record."""
        index = self._index
        for namespace, each in index.namespaces.items():
            if each.next_key is not None or each.sweep_key or each.damage or self._is_wasteful(namespace, each):
                return True
            for kind in KINDS:
                if index.is_bounded and self._needs_trim(namespace, kind, now_ms):
                    return True
        return self.is_stored and not index.is_bounded

    def begin_rebuilds(self, *, has_room: bool = True) -> dict[int, str]:
        """Begins the rebuilds that are due, and returns the damage that was found in each namespace. `has_room` is as for
        `step`.
        """
        index = self._index
        found = {namespace: each.damage for namespace, each in index.namespaces.items() if each.damage}
        for namespace, each in index.namespaces.items():
            is_running = each.sweep_key or (each.next_key is not None and (has_room or not self.is_large))
            if each.damage or (not is_running and self._is_wasteful(namespace, each)):
                if not _entries_needed(self._table.namespaces.usage(namespace)):
                    index.clear(each)
                elif index.is_bounded:
                    index.spill(each)
                self._begin_rebuild(each)
        return found

    def _begin_rebuild(self, expiries: NamespaceExpiries) -> None:
        # The records that a split copies have the parent's revisions. An unfinished command may have the next revision.
        expiries.begin_rebuild(NEVER if self._table.is_filling else self._table.revision + 1)
        if self.is_stored:
            expiries.begin_sweep()

    def _is_wasteful(self, namespace: int, expiries: NamespaceExpiries) -> bool:
        """Returns whether the current generation has so many stale entries that it should be replaced, or needs none."""
        used = self._table.namespaces.usage(namespace)
        needed = _entries_needed(used)
        if not needed:
            return expiries.next_key is None
        stale = sum([queue.count for queue in expiries.queues]) - needed
        by_size = (used.record_bytes - used.paged_bytes()) // (STALE_DIVISOR * _entry_bytes(used))
        return self._index.is_bounded and stale > max(STALE_MIN, needed, by_size)

    def step(self, now_ms: int, *, has_room: bool) -> bool:
        """Does the next piece of work, and returns whether the following one should not wait for the next tick.

        `has_room` says whether the disk has room for a larger index.

        Raises: `NotCached`, `Corruption`, `UnsupportedVersion`.
        """
        index, has_room = self._index, has_room or not (self.is_stored and self.is_large)
        self.is_paused = not has_room
        is_trimming = index.is_bounded and self._trim(now_ms)
        if self.is_stored and not index.is_bounded and has_room:
            self._convert()
            return True
        # Small namespaces go first, so that leases do not wait for a large cache. Skimming never ends, so it takes turns.
        usage = self._table.namespaces.usage
        busy = [number for number, each in index.namespaces.items() if each.next_key is not None or each.sweep_key]
        busy.sort(key=lambda number: usage(number).keys)
        if not busy:
            return is_trimming
        self._turn += 1
        namespace = busy[0 if has_room else self._turn % len(busy)]
        return self._rebuild_some(namespace, index.namespaces[namespace], now_ms, has_room=has_room) or is_trimming

    def _trim(self, now_ms: int) -> bool:
        """Corrects the stale entries at the head of each queue, as far as they are due. Returns whether more are left."""
        index, handled_max = self._index, self._index.handled + STEP_RECORDS
        for namespace in index.namespaces:
            for kind in KINDS:
                if self._needs_trim(namespace, kind, now_ms):
                    through_ms = NEVER if self._evicts_soonest(namespace, kind) else now_ms
                    if not index.soonest(namespace, kind, through_ms, 1)[1] or index.handled >= handled_max:
                        return True
        self._trimmed_work_bytes, self._trimmed_ms = self._table.work_bytes, now_ms
        return False

    def _needs_trim(self, namespace: int, kind: int, now_ms: int) -> bool:
        """Returns whether the head of a queue is needed at `now_ms`, and may be stale.

        A head that was checked stays right until the next write. Checking it again would load the segment that each
        flush writes, so a shard that keeps expired keys would never become idle.
        """
        first_ms = self._index.namespaces[namespace].queues[kind].first_ms()
        was_used = self._trimmed_work_bytes != self._table.work_bytes
        if self._evicts_soonest(namespace, kind):
            return was_used
        return first_ms <= now_ms and (was_used or first_ms > self._trimmed_ms)

    def _evicts_soonest(self, namespace: int, kind: int) -> bool:
        """Returns whether the eviction policy `ttl` takes its victims from this queue. If so, the queue's first entry
        must be correct even before its key expires.
        """
        return kind == VOLATILE and self._table.namespaces.evicting.get(namespace) is Eviction.TTL

    def _convert(self) -> None:
        """Moves some entries of an index in memory to the store."""
        left = BUFFERED_MAX // 2
        for each in self._index.namespaces.values():
            left -= self._index.spill(each, most=left)
        self.begin_storing()

    def _rebuild_some(self, namespace: int, expiries: NamespaceExpiries, now_ms: int, *, has_room: bool) -> bool:
        """Advances the rebuild of one namespace, and returns whether that has achieved anything."""
        needed = _entries_needed(self._table.namespaces.usage(namespace))
        if expiries.next_key is None or (expiries.sweep_key and not has_room):
            # Without room for two generations, the old one goes first.
            expiries.is_complete &= expiries.next_key is None
            self._table.records.read_cached(expiries.sweep)
        elif has_room or not needed:
            records, expiries.next_key = self._read(namespace, expiries.next_key) if needed else ([], None)
            self._add(expiries, records, [NEVER for _ in KINDS])
            expiries.read_keys += len(records)
            expiries.is_complete |= expiries.next_key is None and not expiries.damage
        else:
            return self._skim(namespace, expiries, expiries.next_key, now_ms)
        is_done = expiries.next_key is None and not expiries.sweep_key
        if is_done and not needed and expiries.first_ms() == NEVER:
            del self._index.namespaces[namespace]
        return True

    def _skim(self, namespace: int, expiries: NamespaceExpiries, first_key: bytes, now_ms: int) -> bool:
        """Adds those of the next keys that the leader can remove now, and returns whether there were any."""
        records, following = self._read(namespace, max(first_key, self._skim_keys.get(namespace, b"")))
        self._skim_keys[namespace] = following or b""
        # A queue that is nearly empty takes any keys, because the policy `ttl` needs victims.
        through_ms = [
            NEVER if queue.count < STEP_RECORDS else now_ms if queue.first_ms() > now_ms else 0
            for queue in expiries.queues
        ]
        before = sum([queue.count for queue in expiries.queues])
        self._add(expiries, records, through_ms)
        return sum([queue.count for queue in expiries.queues]) > before

    def _count_writes(self) -> int:
        """Returns a running total of the writes. One revision can give many keys a TTL, so those are counted too."""
        return self._table.revision + self._index.added

    def _read(self, namespace: int, first_key: bytes) -> tuple[list[tuple[bytes, bytes]], bytes | None]:
        """Returns the next `(stored key, verified record)` from `first_key` on, and the key at which to continue."""
        table = self._table
        lo, hi = data_prefix(namespace) + first_key, data_prefix(namespace + 1)
        writes = self._count_writes()
        factor = min(STEP_FACTOR_MAX, 1 + READS_PER_WRITE * (writes - self._writes_at_read) // STEP_RECORDS)
        require_cached(table.records.request_range(lo, hi, factor * STEP_RECORDS + 1, (factor + 1) * STEP_BYTES))
        self._writes_at_read = writes
        return table.records.read_intact(lambda: self._scan(lo, hi, factor))

    def _scan(self, lo: bytes, hi: bytes, factor: int) -> tuple[list[tuple[bytes, bytes]], bytes | None]:
        """Reads and verifies `factor` steps' worth of records in `[lo, hi)`. Returns them, and the key to continue at."""
        found: list[tuple[bytes, bytes]] = []
        size = 0
        for record_key, record in self._table.records.scan(lo, hi):
            verify_record(record_key, record)
            found.append((record_key[DATA_PREFIX_BYTES:], record))
            size += len(record)
            if len(found) == factor * STEP_RECORDS or size >= factor * STEP_BYTES:
                return found, found[-1][0] + b"\0"
        return found, None

    def _add(self, expiries: NamespaceExpiries, records: list[tuple[bytes, bytes]], through_ms: list[int]) -> None:
        """Adds entries for the keys that are due by the time that `through_ms` has for each kind of queue."""
        for key, record in records:
            _, flags, create_revision, _, _ = RECORD_HEAD.unpack_from(record)
            if flags and create_revision <= expiries.rebuild_revision:
                for kind in KINDS:
                    if 0 < (time_ms := time_in_queue(kind, record)) <= through_ms[kind]:
                        self._index.add(expiries.queues[kind], time_ms, key)


def _to_stored(expiries: NamespaceExpiries, *, needs_rebuild: bool) -> StoredExpiries:
    """Returns what a flush stores about a namespace. If the segments lack entries, it asks for a rebuild."""
    queues, serial = expiries.queues, expiries.next_serial
    first_ms = queues[0].stored_ms, queues[1].stored_ms, queues[2].stored_ms
    if needs_rebuild or expiries.damage or any(queue.buffer.count for queue in queues):
        return StoredExpiries(first_ms, (0, 0, 0), serial, serial, False, b"", 0, has_old_segments=True)
    return StoredExpiries(
        first_ms,
        (queues[0].stored_count, queues[1].stored_count, queues[2].stored_count),
        expiries.first_serial,
        serial,
        expiries.is_complete,
        expiries.next_key,
        expiries.read_keys,
        has_old_segments=bool(expiries.sweep_key),
    )


def _restore(expiries: NamespaceExpiries, stored: StoredExpiries) -> None:
    expiries.first_serial, expiries.next_serial = stored.first_serial, stored.next_serial
    expiries.is_complete, expiries.next_key, expiries.read_keys = stored.is_complete, stored.next_key, stored.read_keys
    if stored.has_old_segments:
        expiries.begin_sweep()
    for kind in KINDS:
        expiries.queues[kind].stored_ms, expiries.queues[kind].stored_count = stored.first_ms[kind], stored.counts[kind]
