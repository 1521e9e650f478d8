"""Writes what a state machine has changed from memory to its store, in short steps.

The stored records are a consistent state only right after a flush. Between flushes they mix old and new records, and
only this process may use them. The stored `AppliedState` is deleted before the first write, so that such a mix cannot be
loaded.
"""

from dataclasses import dataclass

from msgspec import UNSET

from raftcache.model.ids import Index, Term
from raftcache.statemachine.indexes.memtable import Memtable
from raftcache.statemachine.model.layout import TABLE_HASHES, TABLE_IDEMPOTENCY
from raftcache.statemachine.tables.keys import KeyTable
from raftcache.statemachine.tables.meta import STATE_KEY, AppliedState
from raftcache.statemachine.tables.sessions import SessionTable
from raftcache.statemachine.tables.state_hash import HASH_BYTES

STORE_RECORDS = 24
"""The most records that one `store_some` writes. A small one takes 2 us, or 10 us if it is alone on its page."""
STORE_BYTES = 256 << 10
"""The most bytes that one `store_some` writes. Large records take 1 us per KiB."""
STORE_PAGES = 6
"""The most pages of the state hash that one `store_some` writes. Each takes 40 us."""
STORE_SESSIONS = 16
"""The most sessions that one `store_some` writes. A session takes 10 us for every 50 cached replies."""
REQUESTED_RECORDS = 4 * STORE_RECORDS
"""For how many frozen records the pages are requested together."""
TRAILING_RECORDS = 512
"""How many records behind the keys are requested: the pages of the state hash, the metadata and the first sessions."""


@dataclass(slots=True, frozen=True)
class FlushedPosition:
    """The log index, term and Raft configuration of a flushed state."""

    index: Index
    term: Term
    configuration: bytes
    mid_entry: bool = False
    """Whether the state also includes a part of the entry after `index`."""


class WriteBack:
    """Moves the memtable's buffered writes to the store in short steps. A *flush* also stores the state hash and the
    sessions, which makes the stored state consistent.
    """

    def __init__(self, keys: KeyTable, records: Memtable, sessions: SessionTable, flushed: FlushedPosition) -> None:
        self.flushed: FlushedPosition | None = flushed
        """The log position of the stored state, or None while the store mixes old and new records."""
        self.cold_reads = 0
        """How many disk reads the writes in the active memtable have needed. The caller counts them."""
        self._keys = keys
        self._records = records
        self._sessions = sessions
        self._flushing: tuple[FlushedPosition, AppliedState] | None = None
        """The flush in progress: the position that it will reach, and the state record that it writes last."""
        self._is_first_step = False
        self._unrequested_records = 0
        """The number of frozen records, at the end, whose pages have yet to be requested."""
        self._missing: list[bytes] = []
        """The keys whose requested pages have not arrived. No other is probed again, since all may not fit at once."""

    @property
    def unstored_bytes(self) -> int:
        """The approximate memory in bytes of the records that wait in the memtable."""
        return self._records.active_bytes + self._records.frozen_bytes

    @property
    def unstored_records(self) -> int:
        """The number of records and tombstones that wait in the memtable."""
        return len(self._records.active) + len(self._records.frozen)

    @property
    def unstored_removals(self) -> int:
        """The number of tombstones in the active memtable. Scans have to skip each of them."""
        return self._records.removed

    @property
    def has_emptied_range(self) -> bool:
        """Whether many of the `unstored_removals` are adjacent, so that they slow scans down."""
        return self._records.has_emptied_range

    @property
    def storing(self) -> bool:
        """Whether `store_some` has work to do, after `begin_storing` or `begin_flush`."""
        return self._is_first_step or bool(self._records.frozen) or self._flushing is not None

    @property
    def is_flushing(self) -> bool:
        """Whether a flush has begun, and has not ended."""
        return self._flushing is not None

    def begin_storing(self, *, only_segments: bool = False) -> None:
        """Freezes the memtable, so that later calls of `store_some` write it to the store.

        This frees memory, but unlike `begin_flush` it does not produce a consistent stored state. `storing` must be
        false. `only_segments` leaves all but the segments of idempotency keys in memory.
        """
        assert not self.storing, "earlier records are not stored yet"
        if only_segments:
            self._records.freeze_from(TABLE_IDEMPOTENCY)
        else:
            self._records.freeze()
            self.cold_reads = 0
        self.flushed, self._keys.idempotency.new_segments = None, 0
        self._is_first_step, self._unrequested_records = True, len(self._records.frozen)

    def begin_flush(self, position: FlushedPosition, state: AppliedState) -> None:
        """Starts a flush at `position` by freezing the memtable, the hashes and the sessions. `state` is written last."""
        self.begin_storing()
        self._keys.hashes.begin_flush()
        self._sessions.begin_flush()
        self._flushing = position, state

    def request_pages(self, records_max: int) -> int:
        """Requests the pages that `store_some` needs next. Returns how many of `records_max` records it can write
        without waiting for the disk.
        """
        records = self._records
        if not records.is_cold():
            return records_max
        if self._is_first_step and not records.request_range(TABLE_HASHES, TABLE_IDEMPOTENCY, TRAILING_RECORDS, 0):
            return 0
        if len(records.frozen) <= self._unrequested_records:
            self._missing = records.next_frozen(REQUESTED_RECORDS)
            self._unrequested_records = len(records.frozen) - REQUESTED_RECORDS
        self._missing = [key for key in self._missing if not records.request_frozen(key)]
        return 0 if self._missing else min(records_max, len(records.frozen) - self._unrequested_records)

    def store_some(self, records_max: int = STORE_RECORDS, bytes_max: int = STORE_BYTES) -> int:
        """Writes frozen records for about 0.5 ms, and returns the bytes freed. The caller must commit them."""
        records = self._records
        if self._is_first_step:
            records.stored.delete(STATE_KEY)
            if self._flushing is None:
                self._keys.hashes.delete_stored_pages(records.stored)
            self._is_first_step = False
        if records.frozen:
            return records.write_back(records_max, bytes_max)
        if self._flushing is not None:
            stored = records.stored
            if self._keys.hashes.flush_some(stored, STORE_PAGES) and self._sessions.flush_some(stored, STORE_SESSIONS):
                self.flushed, state = self._flushing
                self._flushing = None
                state.session_hash_bytes = self._sessions.flushed_hash().to_bytes(HASH_BYTES)
                if state.usage_breakdown is not UNSET:  # The tree was already stored when this flush began.
                    state.tree_root = records.tree.root
                    assert state.tree_root, "the last slice of a write-back stores all modified nodes"
                state.store(stored)
        return 0

    def finish(self) -> None:
        """Stores all that is frozen, in one blocking call."""
        while self.storing:
            self.store_some()
