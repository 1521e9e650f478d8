"""The log as the Raft core sees it: the entries in storage, the recent entries in memory, and the indexes into both.

Rules of this file:
- It knows only indexes, terms and entries, not roles, peers or messages.
- A truncation never reaches a committed entry, and an assertion checks that.
- Storage is read only below `offset`. From there on the entries in memory are the log, whatever storage holds.

    applied <= applying <= min(commit, durable)        commit <= last_index        durable <= writing <= last_index

Recent entries stay in memory until they are both durable *and* handed out for apply. So the common path (append,
replicate, persist, apply) never reads back what it has just written.

**The durable index is exact.** Each write in flight (one per `Ready` that needs the disk) remembers its last index, and
a truncation lowers that index. When the write completes, the log is durable through what is left of it. So an entry
that was truncated and appended again, even with the same term (the ABA case), never counts as durable because of the
earlier write.

Caveat: the commit index is volatile. After a restart it is the applied index, or a hint that the caller stored, until
the leader sends the real one.
"""

from collections import deque
from dataclasses import dataclass
from typing import Protocol

from raftcache.model.ids import Index, Term
from raftcache.raft.messages import LogEntry, SnapshotMeta
from raftcache.raft.ready import data_bytes_of

RECENT_BYTES_MAX = 16 << 20
"""The most bytes of entries to keep in memory when they are durable but not yet handed out for apply. Beyond it they
are read back from storage when needed. It is twice a leader's in-flight window of 8 MiB.
"""
APPLY_ENTRIES_MAX = 64
"""The maximum number of entries handed out for apply at once, which is a few milliseconds of work. A limit on bytes
alone would admit tens of thousands of small entries, and a node that replays them would be silent for longer than an
election timeout.
"""
DEFERRED_ENTRIES_MAX = 16
DEFERRED_BYTES_MAX = 4 << 10
"""With `defers_apply`, entries gather until they reach one of these limits. Applying that much takes about as long as a
fast sync, so it hardly delays the next acknowledgement.
"""


class LogReader(Protocol):
    """The read-only interface through which the Raft core sees the log in storage."""

    def first_index(self) -> Index:
        """Returns the index of the first stored entry. For an empty log it is the snapshot's index plus one."""
        ...

    def last_index(self) -> Index:
        """Returns the index of the last entry appended to storage."""
        ...

    def term(self, index: Index) -> Term | None:
        """Returns the term of the entry at `index`, or None if the index is beyond the log or compacted (below
        `first_index - 1`).
        """
        ...

    def entries(self, lo: Index, hi: Index, bytes_max: int) -> list[LogEntry]:
        """Returns the first entries of `[lo, hi)` that fit into `bytes_max` payload bytes, but at least one."""
        ...

    def snapshot(self) -> SnapshotMeta | None:
        """Returns the metadata of the newest snapshot that can be sent to a follower, or None if there is none."""
        ...


@dataclass(slots=True)
class _PendingWrite:
    """One write of log entries, hard state or a snapshot that was handed to the disk and is not durable yet."""

    number: int
    last_index: Index
    """The last log index that will be durable when this write completes. A later truncation lowers it."""
    snapshot: SnapshotMeta | None


class RaftLog:
    """One replica's Raft log, and how far it is durable, committed and applied."""

    __slots__ = (
        "_recent",
        "_recent_bytes",
        "_restoring",
        "_restoring_keeps_log",
        "_restoring_taken",
        "_writes",
        "applied",
        "applying",
        "commit",
        "defers_apply",
        "durable",
        "last_index",
        "last_term",
        "offset",
        "reader",
        "state_lost",
        "state_unverified",
        "write_stalled",
        "writing",
    )

    def __init__(
        self, reader: LogReader, *, applied: Index, committed: Index = Index(0), state_unverified: bool = False
    ) -> None:
        first, last = reader.first_index(), reader.last_index()
        last_term = reader.term(last)
        assert last_term is not None, f"storage does not know the term of its own last index {last}"
        assert applied <= last, f"applied {applied} beyond the log's last index {last}"
        self.reader = reader
        self.last_index: Index = last
        self.last_term: Term = last_term
        self.offset: Index = Index(last + 1)
        """The index of the first entry that is kept in memory. Earlier entries are read from storage."""
        self._recent: list[LogEntry] = []
        self._recent_bytes = 0
        self.writing: Index = last
        """The index of the last entry that was handed to the caller to be written. It may not be durable yet."""
        self.durable: Index = last
        """The index through which all entries are durable on this replica."""
        self.commit: Index = Index(max(applied, first - 1))
        """The index of the last entry known to be committed. Compacted entries count, because they were applied
        somewhere.
        """
        self.applying: Index = applied
        """The index of the last entry that was handed to the caller to be applied."""
        self.applied: Index = applied
        """The index of the last entry that the caller reported as applied."""
        self.state_lost = state_unverified or applied + 1 < first
        """Whether the state machine's data is missing or damaged. No entry is handed out for apply until a snapshot
        replaces it.
        """
        self.state_unverified = state_unverified
        """Whether the stored state machine is still being checked for damage. It counts as lost until then, but needs
        no snapshot.
        """
        if not self.state_lost:
            assert committed <= last, f"committed {committed} beyond the log's last index {last}"
            self.commit = max(self.commit, committed)
        self.write_stalled = False
        """Whether a write to the disk is stalled; the caller sets it. Such a replica does not campaign: it could not
        persist its own vote, and would only disrupt the group.
        """
        self.defers_apply = False
        """Whether a few small committed entries wait to be applied together with later ones; the caller sets it."""
        self._writes: deque[_PendingWrite] = deque()
        self._restoring: SnapshotMeta | None = None
        """The snapshot that was received and is not installed yet, or None."""
        self._restoring_keeps_log = False
        self._restoring_taken = False
        """Whether the received snapshot has been handed out in a `Ready` to be installed."""

    # --- reading ----------------------------------------------------------------------------------------------------

    @property
    def restoring(self) -> bool:
        """Whether a snapshot was received and is not installed yet."""
        return self._restoring is not None

    @property
    def has_unwritten_snapshot(self) -> bool:
        """Whether a snapshot was received and has not been handed out to be installed yet."""
        return self._restoring is not None and not self._restoring_taken

    def first_index(self) -> Index:
        """Returns the index of the first entry that can be read."""
        if self._restoring is not None and not self._restoring_keeps_log:
            return Index(self._restoring.index + 1)
        return self.reader.first_index()

    def term(self, index: Index) -> Term | None:
        """Returns the term of the entry at `index`, or None if it is compacted or beyond the log. `term(0)` is 0."""
        if index >= self.offset:
            if index > self.last_index:
                return None
            return self._recent[index - self.offset].term
        if index == self.last_index:
            return self.last_term
        restoring = self._restoring
        if restoring is not None and not self._restoring_keeps_log:
            # Storage still holds the log that the snapshot replaces.
            return restoring.term if index == restoring.index else None
        return self.reader.term(index)

    def entries(self, lo: Index, hi: Index, bytes_max: int) -> list[LogEntry]:
        """Returns the first entries of `[lo, hi)` that fit into `bytes_max` payload bytes, but at least one. The list
        may also end early, where the entries in storage end and those in memory begin.
        """
        assert lo < hi <= self.last_index + 1, f"[{lo}, {hi}) of a log that ends at {self.last_index}"
        offset = self.offset
        if lo < offset:
            found = self.reader.entries(lo, Index(min(hi, offset)), bytes_max)
            assert found, f"storage has no entry {lo}, but the log begins at {self.first_index()}"
            assert found[0].index == lo, f"asked storage for {lo}, got {found[0].index}"
            return found
        chosen = self._recent[lo - offset : hi - offset]
        size = 0
        for at, entry in enumerate(chosen):
            size += len(entry.data)
            if size > bytes_max and at:
                return chosen[:at]
        return chosen

    def is_up_to_date(self, *, last_term: Term, last_index: Index) -> bool:
        """Returns whether a log with this last term and index is at least as up to date as this one (Raft §5.4.1)."""
        return last_term > self.last_term or (last_term == self.last_term and last_index >= self.last_index)

    def find_conflict_by_term(self, index: Index, term: Term) -> tuple[Index, Term]:
        """Returns the largest index at or below `index` whose term is at most `term`, and that entry's term (0 if it is
        not known).

        This is the optimisation at the end of Raft §5.3. Terms never decrease along a log, so the skipped entries
        cannot match a log that has `term` at `index`. Leader and follower both use it, so one probe per term is enough.
        """
        while index > 0:
            ours = self.term(index)
            if ours is None:
                return index, Term(0)
            if ours <= term:
                return index, ours
            index = Index(index - 1)
        return Index(0), Term(0)

    # --- appending --------------------------------------------------------------------------------------------------

    def append(self, entries: list[LogEntry]) -> None:
        """Appends entries that directly follow the last one. They are in memory only, until `take_unwritten` hands them
        out.
        """
        first, last = entries[0], entries[-1]
        assert first.index == self.last_index + 1, f"append at {first.index} to a log that ends at {self.last_index}"
        assert last.index == self.last_index + len(entries), f"a gap in [{first.index}, {last.index}]"
        assert first.term >= self.last_term, f"term goes back from {self.last_term} to {first.term} at {first.index}"
        self._recent += entries
        self._recent_bytes += data_bytes_of(entries)
        self.last_index = last.index
        self.last_term = last.term

    def truncate(self, index: Index) -> None:
        """Removes the entries at `index` and above, because they conflict with the leader's."""
        # Raft §5.3, Leader Append-Only and State Machine Safety: what is committed stands.
        assert index > self.commit, f"truncate at {index} what is committed through {self.commit}"
        assert index <= self.last_index, f"truncate at {index} a log that ends at {self.last_index}"
        term = self.term(Index(index - 1))
        assert term is not None, f"truncate at {index}, with nothing known before it"
        if index <= self.offset:
            self._recent = []
            self.offset = index
        else:
            del self._recent[index - self.offset :]
        self._recent_bytes = data_bytes_of(self._recent)
        keep = Index(index - 1)
        self.last_index, self.last_term = keep, term
        self._lower_durable(keep)

    def _lower_durable(self, keep: Index) -> None:
        """Stops the entries after `keep` from counting as written or durable, even when writes in flight complete."""
        self.writing = min(self.writing, keep)
        self.durable = min(self.durable, keep)
        for write in self._writes:
            write.last_index = min(write.last_index, keep)

    def commit_to(self, index: Index) -> None:
        """Advances the commit index to `index`."""
        assert index >= self.commit, f"commit goes back from {self.commit} to {index}"
        assert index <= self.last_index, f"commit {index} beyond the last index {self.last_index}"
        self.commit = index

    # --- snapshots --------------------------------------------------------------------------------------------------

    def restore(self, meta: SnapshotMeta) -> None:
        """Replaces the whole log by a received snapshot. The entries in storage are ignored from now on."""
        assert meta.index > self.commit, f"snapshot {meta.index} is not news: commit is {self.commit}"
        # What was committed is a prefix of the snapshot and stays durable until the snapshot itself is.
        self._lower_durable(min(self.commit, meta.index))
        self.writing = meta.index
        self._recent = []
        self._recent_bytes = 0
        self.offset = Index(meta.index + 1)
        self.last_index, self.last_term = meta.index, meta.term
        self.commit = meta.index
        self._restoring, self._restoring_keeps_log, self._restoring_taken = meta, False, False

    def restore_state(self, meta: SnapshotMeta) -> None:
        """Accepts a snapshot that only replaces a lost state machine. The log agrees with the snapshot and is kept."""
        assert self.state_lost, "a state that is not lost needs no snapshot"
        assert meta.index >= self.first_index() - 1, (
            f"snapshot {meta.index}, but the log begins at {self.first_index()}"
        )
        assert meta.index <= self.last_index, f"snapshot {meta.index} beyond the log's last index {self.last_index}"
        self.commit = max(self.commit, meta.index)
        self._restoring, self._restoring_keeps_log, self._restoring_taken = meta, True, False

    # --- writing ----------------------------------------------------------------------------------------------------

    def has_unwritten(self) -> bool:
        """Returns whether there are entries or a snapshot that have not been handed out to be persisted."""
        return self.writing < self.last_index or self.has_unwritten_snapshot

    def take_unwritten(self, number: int, *, has_hard_state: bool) -> tuple[list[LogEntry], SnapshotMeta | None, bool]:
        """Hands out what must be persisted next, as `(entries, snapshot, whether the snapshot keeps the log)`, and
        records it as a disk write in flight. `number` is that of the `Ready` that carries the write.

        With `has_hard_state`, the write includes a new term or vote, and is recorded even if it has neither entries nor
        a snapshot.
        """
        entries: list[LogEntry] = []
        if self.writing < self.last_index:
            assert self.writing + 1 >= self.offset, f"unwritten from {self.writing + 1}, recent from {self.offset}"
            entries = self._recent[self.writing + 1 - self.offset :]
            self.writing = self.last_index
        snapshot: SnapshotMeta | None = None
        if self.has_unwritten_snapshot:
            snapshot = self._restoring
            self._restoring_taken = True
        keeps_log = snapshot is not None and self._restoring_keeps_log
        if entries or snapshot is not None or has_hard_state:
            reach = entries[-1].index if entries else self.durable
            if snapshot is not None and not keeps_log:
                reach = max(reach, snapshot.index)
            self._writes.append(_PendingWrite(number, reach, snapshot))
        return entries, snapshot, keeps_log

    @property
    def writes_in_flight(self) -> int:
        """The number of writes that were handed out and not yet reported as durable."""
        return len(self._writes)

    def oldest_write(self) -> int:
        """Returns the `Ready` number of the oldest write in flight, or 0 if there is none."""
        return self._writes[0].number if self._writes else 0

    def written(self, number: int) -> None:
        """Records that the write of the `Ready` with this `number` is durable. It must be the oldest in flight."""
        write = self._writes.popleft()
        assert write.number == number, f"write {number} is done before write {write.number}"
        if write.snapshot is not None:
            self._installed(write.snapshot)
        if write.last_index > self.durable:
            self.durable = write.last_index
        assert self.durable <= self.writing, f"durable {self.durable} beyond what was handed out, {self.writing}"
        self._trim()

    def _installed(self, meta: SnapshotMeta) -> None:
        """Records that the received snapshot `meta` is durable, and is now the state machine's state."""
        if self._restoring is not meta:
            return  # a newer snapshot has taken its place meanwhile
        self._restoring = None
        self.state_lost = self.state_unverified = False
        self.applying = self.applied = meta.index

    # --- applying ---------------------------------------------------------------------------------------------------

    def can_apply(self) -> bool:
        """Returns whether there are committed, durable entries that can be handed out for apply now."""
        if (
            self.defers_apply
            and self.commit - self.applying < DEFERRED_ENTRIES_MAX
            and self._recent_bytes < DEFERRED_BYTES_MAX
        ):
            return False
        return (
            self.applying < self.commit
            and self.applying < self.durable
            and not self.state_lost
            and self._restoring is None
        )

    def take_committed(self, bytes_max: int) -> list[LogEntry]:
        """Returns the next committed entries to apply, up to `bytes_max` payload bytes and `APPLY_ENTRIES_MAX` entries.
        It returns only entries that are durable on this replica (etcd #14370).
        """
        if not self.can_apply():
            return []
        hi = Index(min(self.commit, self.durable, self.applying + APPLY_ENTRIES_MAX) + 1)
        entries = self.entries(Index(self.applying + 1), hi, bytes_max)
        self.applying = entries[-1].index
        self._trim()
        return entries

    def applied_to(self, index: Index) -> None:
        """Records that the state machine has applied all entries through `index`."""
        assert self.applied <= index, f"applied goes back from {self.applied} to {index}"
        assert index <= self.applying, f"applied {index}, but only {self.applying} was handed out"
        self.applied = index

    def _trim(self) -> None:
        """Drops entries from memory that are durable and handed out for apply. It drops all durable ones if memory use
        exceeds `RECENT_BYTES_MAX`, or the state machine is lost.
        """
        through = min(self.durable, self.applying)
        if self._recent_bytes > RECENT_BYTES_MAX or self.state_lost:
            through = self.durable
        count = through + 1 - self.offset
        if count > 0:
            self._recent_bytes -= data_bytes_of(self._recent[:count])
            del self._recent[:count]
            self.offset = Index(self.offset + count)
