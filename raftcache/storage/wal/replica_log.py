"""One replica's Raft log within the node's shared WAL: an in-memory index of its entries, and a cache of recent ones.

Rules of this file:
- The index writes nothing itself, and recovery rebuilds it. Each change follows a record that is already in the WAL.
  Only `Wal` and recovery call the mutating methods.
- An entry that `entries` returns was either cached since it was appended, or read back and checked against its
  checksum.
- Indexes are consecutive: entry `i` is at position `i - start_index - 1` of each array.

Invariants: `first_index() == start_index + 1`; the runs ascend and cover exactly the entries; the cached entries are
the last ones of the log, without gaps.
"""

import contextlib
import errno
from array import array
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Sequence

from crc32c import crc32c

from raftcache.errors import Corruption
from raftcache.model.ids import Index, ReplicaId, ShardId, Term
from raftcache.raft.configuration import decode_configuration
from raftcache.raft.log_repair import LogEnd, TermSpan, spans_of
from raftcache.raft.messages import Configuration, EntryKind, LogEntry, SnapshotMeta
from raftcache.raft.ready import data_bytes_of
from raftcache.storage.wal.format import LogState
from raftcache.storage.wal.segment import Segment, WalDamage

UNKNOWN_SEGMENT = 0
"""The segment number of an entry that recovery knows to exist, but has not found in any segment yet."""

INDEX_BYTES_PER_ENTRY = 21
"""The memory that the index takes for each entry: its term, kind, length, offset and checksum."""

ENTRY_OVERHEAD_BYTES = 128
"""The memory of a cached `Entry` beyond its data, which counts towards the cache's limit."""

READ_GAP_BYTES_MAX = 16 << 10
"""Entries this far apart are still read with one call, because copying 16 KiB takes as long as two system calls."""

_KINDS = tuple(EntryKind)


class ReplicaLog:
    """The Raft core's `LogReader` for one replica. Reading is safe while a thread syncs the WAL."""

    __slots__ = (
        "_cache",
        "_cached",
        "_crcs",
        "_find_segment",
        "_kinds",
        "_lengths",
        "_newest_checkpoint",
        "_offsets",
        "_runs",
        "_terms",
        "committed",
        "data_bytes",
        "recorded_snapshot",
        "replica",
        "shard",
        "start_index",
        "start_term",
        "unreadable",
    )

    def __init__(
        self, replica: ReplicaId, shard: ShardId, *, cache: "EntryCache", find_segment: Callable[[int], Segment]
    ) -> None:
        self.replica = replica
        self.shard = shard
        self.start_index = Index(0)
        """The index just before the log's first entry: the last compacted entry, a snapshot's index, or 0.

        Its term is `start_term`.
        """
        self.start_term = Term(0)
        self.recorded_snapshot: SnapshotMeta | None = None
        """The last installed snapshot, after which the log restarted, or None."""
        self.committed = Index(0)
        """The index of the last applied, and thus committed, entry. After a restart it may be slightly lower."""
        self.data_bytes = 0
        """The total payload bytes of the log's entries."""
        self.unreadable = Index(0)
        """The index of the first entry in the log that a read has found damaged, or 0."""
        self._newest_checkpoint: SnapshotMeta | None = None
        self._terms = array("Q")
        self._kinds = bytearray()
        self._lengths = array("I")
        self._offsets = array("I")
        """The offset of each entry's data in its segment file."""
        self._crcs = array("I")
        self._runs: list[tuple[Index, int]] = []
        """The `(first index, segment number)` of each run of consecutive entries that lie in one segment, ascending."""
        self._cached: list[LogEntry] = []
        self._cache = cache
        self._find_segment = find_segment

    # --- What the Raft core reads -----------------------------------------------------------------------------------

    def first_index(self) -> Index:
        """Returns the index of the first entry or, if the log is empty, of the next one."""
        return Index(self.start_index + 1)

    def last_index(self) -> Index:
        """Returns the index of the last appended entry, whether or not it is durable yet."""
        return Index(self.start_index + len(self._terms))

    def last_term(self) -> Term:
        """Returns the term of the last entry, or `start_term` if the log is empty."""
        return Term(self._terms[-1]) if self._terms else self.start_term

    def term(self, index: Index) -> Term | None:
        """Returns the term at `index`, or None if that is below `start_index` or beyond the end."""
        position = index - self.start_index - 1
        if 0 <= position < len(self._terms):
            return Term(self._terms[position])
        return self.start_term if position == -1 else None

    def snapshot(self) -> SnapshotMeta | None:
        """Returns the newest snapshot on disk that can be sent to a follower, as set by `set_snapshot`, or None."""
        return self._newest_checkpoint

    def set_snapshot(self, meta: SnapshotMeta) -> None:
        """Records the verified, durable snapshot that can be sent to followers. It writes nothing, and does not compact
        the log.

        The snapshot's index may go down: the leader may replace a damaged snapshot with an older one.
        """
        self._newest_checkpoint = meta

    def forget_snapshot(self) -> None:
        """Undoes `set_snapshot`, because the replica's state is reopened and checked again."""
        self._newest_checkpoint = None

    def entries(self, lo: Index, hi: Index, bytes_max: int) -> list[LogEntry]:
        """Returns the entries `[lo, hi)`, or as many of them as fit into `bytes_max` of data, but at least one.

        Raises: `Corruption`, with file and offset, if an entry on disk is damaged. `unreadable` then has its index.
        """
        if lo >= hi:
            return []
        start = self.start_index + 1
        assert start <= lo, f"replica {self.replica}: entry {lo} is compacted, the log begins at {start}"
        assert hi <= start + len(self._terms), f"replica {self.replica}: entry {hi - 1} of {self.last_index()} entries"
        lengths = self._lengths
        end = lo + 1
        size = lengths[lo - start]
        while end < hi:
            size += lengths[end - start]
            if size > bytes_max:
                break
            end += 1
        cached_from = start + len(self._terms) - len(self._cached)
        if lo >= cached_from:
            return self._cached[lo - cached_from : end - cached_from]
        found = self._read(lo, Index(min(end, cached_from)))
        if end > cached_from:
            found += self._cached[: end - cached_from]
        return found

    # --- What the node reads ------------------------------------------------------------------------------------------

    def configurations(self, *, after: Index) -> list[tuple[Index, Configuration]]:
        """Returns the index and content of each configuration above `after`, in order, for a restart (Thesis §4.1)."""
        found = []
        position = self._kinds.find(EntryKind.CONFIGURATION, max(0, after - self.start_index))
        while position >= 0:
            index = Index(self.start_index + 1 + position)
            [entry] = self.entries(index, Index(index + 1), 0)
            found.append((index, decode_configuration(entry.data)))
            position = self._kinds.find(EntryKind.CONFIGURATION, position + 1)
        return found

    def index_keeping(self, bytes_max: int, *, upto: Index) -> Index:
        """Returns the index to compact to, so that at most `bytes_max` of data remain up to and including `upto`."""
        index = min(upto, self.last_index())
        kept = 0
        while index > self.start_index:
            kept += self._lengths[index - self.start_index - 1]
            if kept > bytes_max:
                break
            index = Index(index - 1)
        return Index(max(index, self.start_index))

    def bytes_between(self, after: Index, upto: Index) -> int:
        """Returns the payload bytes of those entries in `(after, upto]` that the log still holds."""
        return sum(self._lengths[max(0, after - self.start_index) : max(0, upto - self.start_index)])

    def oldest_segment(self) -> int | None:
        """Returns the number of the oldest WAL segment that holds an entry of this log, or None if the log is empty."""
        return min([segment for _, segment in self._runs]) if self._runs else None

    def run_in(self, segment: int) -> tuple[Index, Index]:
        """Returns the first index range `[lo, hi)` of consecutive entries that lie in `segment`."""
        for position, (lo, found) in enumerate(self._runs):
            if found == segment:
                last_run = position + 1 == len(self._runs)
                return lo, Index(self.last_index() + 1) if last_run else self._runs[position + 1][0]
        raise AssertionError(f"replica {self.replica} has no entry in segment {segment}")

    def end(self) -> LogEnd:
        """Returns the term and index of the log's last entry."""
        return self.last_term(), self.last_index()

    def segment_of(self, index: Index) -> int:
        """Returns the number of the WAL segment file that holds the entry at `index`, which must be in the log."""
        return self._runs[bisect_right(self._runs, index, key=_run_index) - 1][1]

    def damage(self) -> WalDamage:
        """Returns the file, offset and description of the first entry that a read has found damaged."""
        index = self.unreadable
        return WalDamage(
            self._find_segment(self.segment_of(index)).path,
            self._offsets[index - self.start_index - 1],
            f"entry {index} of replica {self.replica} (shard {self.shard}) cannot be read as it was written",
        )

    def state(self) -> LogState:
        """Returns the log's start, end and last snapshot, for the opening record of a new WAL segment."""
        return LogState(
            self.replica, self.shard, self.start_index, self.start_term, self.last_index(), self.recorded_snapshot
        )

    # --- Changes, each after its record in the log ----------------------------------------------------------------------

    def append(self, entries: Sequence[LogEntry], *, segment: int, offset: int) -> None:
        """Indexes and caches `entries`, whose data was just written at `offset` of `segment`."""
        first = entries[0]
        if len(entries) == 1 and first.index == self.start_index + len(self._terms) + 1:
            # Fast path: an event-loop iteration usually appends one entry with many commands.
            size = len(first.data)
            if not self._runs or self._runs[-1][1] != segment:
                self._runs.append((first.index, segment))
            self._terms.append(first.term)
            self._kinds.append(first.kind)
            self._lengths.append(size)
            self._crcs.append(crc32c(first.data))
            self._offsets.append(offset)
            self.data_bytes += size
            self._cached.append(first)
            self._cache.add(self, first.index, size + ENTRY_OVERHEAD_BYTES)
            return
        data = [entry.data for entry in entries]
        lengths = [len(item) for item in data]
        self.append_index(
            first.index,
            terms=[entry.term for entry in entries],
            kinds=[entry.kind for entry in entries],
            lengths=lengths,
            crcs=[crc32c(item) for item in data],
            segment=segment,
            offset=offset,
        )
        self._cached.extend(entries)
        self._cache.add(self, entries[-1].index, sum(lengths) + len(data) * ENTRY_OVERHEAD_BYTES)

    def append_index(
        self,
        first_index: Index,
        *,
        terms: Sequence[int],
        kinds: Sequence[int],
        lengths: Sequence[int],
        crcs: Sequence[int],
        segment: int,
        offset: int,
    ) -> None:
        """Appends entries by their location only, without caching their data. They lie consecutively at `offset` of the
        WAL `segment`.

        Existing entries from `first_index` on are truncated first (Raft §5.3).
        """
        if first_index <= self.last_index():
            self._truncate_from(first_index)
        assert first_index == self.last_index() + 1, (
            f"replica {self.replica}: entry {first_index} after {self.last_index()} would leave a gap"
        )
        if not self._runs or self._runs[-1][1] != segment:
            self._runs.append((first_index, segment))
        self._terms.extend(terms)
        self._kinds.extend(kinds)
        self._lengths.extend(lengths)
        self._crcs.extend(crcs)
        offsets = self._offsets
        for length in lengths:
            offsets.append(offset)
            offset += length
            self.data_bytes += length

    def restart_after(self, meta: SnapshotMeta) -> None:
        """Drops all entries, and restarts the log after the snapshot `meta`."""
        self._reset(meta.index, meta.term, entries=0)
        self.recorded_snapshot = meta

    def compact(self, index: Index, term: Term) -> None:
        """Drops the entries up to and including `index`, whose term is `term`."""
        if index <= self.start_index:
            return
        assert index <= self.last_index(), f"replica {self.replica}: compaction to {index} of {self.last_index()}"
        if self.unreadable <= index:
            self.unreadable = Index(0)
        count = index - self.start_index
        cached_from = self.last_index() - len(self._cached)
        if index > cached_from:
            self._forget(index - cached_from)
        self.data_bytes -= sum(self._lengths[:count])
        del self._terms[:count], self._kinds[:count], self._lengths[:count]
        del self._offsets[:count], self._crcs[:count]
        self.start_index, self.start_term = index, term
        keep = bisect_right(self._runs, Index(index + 1), key=_run_index) - 1
        if self._terms:
            self._runs[: keep + 1] = [(Index(index + 1), self._runs[keep][1])]
        else:
            self._runs.clear()

    def move(self, first_index: Index, *, lengths: Sequence[int], segment: int, offset: int) -> None:
        """Records that the entries from `first_index` on, of `lengths` bytes, now lie at `offset` of `segment`."""
        count = len(lengths)
        position = first_index - self.start_index - 1
        assert position >= 0, f"replica {self.replica}: moved entry {first_index} is compacted"
        assert position + count <= len(self._terms), (
            f"replica {self.replica}: moved {count} entries from {first_index} on"
        )
        for length in lengths:
            self._offsets[position] = offset
            offset += length
            position += 1
        self._set_run(first_index, Index(first_index + count), segment)

    def forget_through(self, index: Index) -> None:
        """Drops the entries up to `index` from the cache. They are read from disk from now on."""
        cached_from = self.last_index() - len(self._cached)
        if self._cached and index > cached_from:
            self._forget(min(index - cached_from, len(self._cached)))

    def cut_at_damage(self) -> "ReplicaLog":
        """Truncates the log before its first unreadable entry.

        Returns the remnant: a separate, possibly empty log with the entries from the next readable one on.
        """
        lost = self.unreadable
        while lost < self.last_index() and not self._is_readable(Index(lost + 1)):
            lost = Index(lost + 1)
        position = lost - self.start_index
        rest = ReplicaLog(self.replica, self.shard, cache=self._cache, find_segment=self._find_segment)
        rest.start_index, rest.start_term = lost, Term(self._terms[position - 1])
        if lost < self.last_index():
            rest._terms = self._terms[position:]
            rest._kinds = self._kinds[position:]
            rest._lengths = self._lengths[position:]
            rest._offsets = self._offsets[position:]
            rest._crcs = self._crcs[position:]
            rest.data_bytes = sum(rest._lengths)
            first = rest.first_index()
            rest._runs = [(first, self.segment_of(first)), *[run for run in self._runs if run[0] > first]]
        self._truncate_from(self.unreadable)
        self.committed = min(self.committed, self.last_index())
        return rest

    def release(self) -> None:
        """Frees the index and the cached entries of a replica that was removed."""
        self._reset(self.start_index, self.start_term, entries=0)

    # --- Recovery ------------------------------------------------------------------------------------------------------

    def expect(self, state: LogState) -> None:
        """Tells the log during recovery which entries to expect. `state` is from the opening record of a WAL segment.

        These entries were written to older segments, so they get placeholders. Later WAL records must either drop them
        or supply a copy.
        """
        self._reset(state.start_index, state.start_term, entries=state.last_index - state.start_index)
        self.recorded_snapshot = state.snapshot

    def restore_moved(
        self,
        first_index: Index,
        *,
        terms: Sequence[int],
        kinds: Sequence[int],
        lengths: Sequence[int],
        crcs: Sequence[int],
    ) -> None:
        """Fills in the terms, kinds, lengths and checksums of entries that recovery found rewritten in a newer segment.

        Raises: `ValueError` if the log has other entries at these indexes.
        """
        position = first_index - self.start_index - 1
        if position < 0 or position + len(terms) > len(self._terms):
            raise ValueError(f"moved entries [{first_index}, {first_index + len(terms)}) are not in the log")
        for term, kind, length, crc in zip(terms, kinds, lengths, crcs, strict=True):
            if (
                self.segment_of(Index(self.start_index + 1 + position)) != UNKNOWN_SEGMENT
                and self._terms[position] != term
            ):
                raise ValueError(
                    f"entry {self.start_index + 1 + position} has term {self._terms[position]}, moved as {term}"
                )
            self.data_bytes += length - self._lengths[position]
            self._terms[position] = term
            self._kinds[position] = kind
            self._lengths[position] = length
            self._crcs[position] = crc
            position += 1

    # --- Inside --------------------------------------------------------------------------------------------------------

    def _reset(self, index: Index, term: Term, *, entries: int) -> None:
        """Restarts the log after `index` and `term`, with `entries` placeholders for recovery to fill in."""
        self._forget(len(self._cached))
        self.start_index, self.start_term = index, term
        self.data_bytes = 0
        self.unreadable = Index(0)
        self._terms = array("Q", bytes(8 * entries))
        self._kinds = bytearray(entries)
        self._lengths = array("I", bytes(4 * entries))
        self._offsets = array("I", bytes(4 * entries))
        self._crcs = array("I", bytes(4 * entries))
        self._runs = [(Index(index + 1), UNKNOWN_SEGMENT)] if entries else []

    def _truncate_from(self, index: Index) -> None:
        """Drops the entries from `index` on from the in-memory index and the cache. It writes nothing to the WAL."""
        position = index - self.start_index - 1
        assert position >= 0, (
            f"replica {self.replica}: entry {index} is at or below the start of the log, {self.start_index}"
        )
        cached_from = self.last_index() - len(self._cached)
        if self.unreadable >= index:
            self.unreadable = Index(0)
        dropped = self._cached[max(0, index - 1 - cached_from) :]
        del self._cached[len(self._cached) - len(dropped) :]
        self._cache.release(dropped)
        self.data_bytes -= sum(self._lengths[position:])
        del (
            self._terms[position:],
            self._kinds[position:],
            self._lengths[position:],
            self._offsets[position:],
            self._crcs[position:],
        )
        while self._runs and self._runs[-1][0] >= index:
            self._runs.pop()

    def _forget(self, count: int) -> None:
        """Drops the oldest `count` entries from the cache."""
        self._cache.release(self._cached[:count])
        del self._cached[:count]

    def _set_run(self, lo: Index, hi: Index, segment: int) -> None:
        """Records that the entries `[lo, hi)` now lie in `segment`."""
        after = self.segment_of(hi) if hi <= self.last_index() else None
        runs = [run for run in self._runs if run[0] < lo]
        runs.append((lo, segment))
        if after is not None:
            runs.append((hi, after))
        runs += [run for run in self._runs if run[0] > hi]
        # Neighbours in the same segment are one run.
        self._runs = [run for position, run in enumerate(runs) if position == 0 or runs[position - 1][1] != run[1]]

    def _read(self, lo: Index, hi: Index) -> list[LogEntry]:
        """Reads and verifies the entries `[lo, hi)`, with one read call for each group of nearby entries."""
        base = self.start_index + 1
        found: list[LogEntry] = []
        while lo < hi:
            run = bisect_right(self._runs, lo, key=_run_index) - 1
            limit = min(hi, self._runs[run + 1][0]) if run + 1 < len(self._runs) else hi
            end = self._offsets[lo - base] + self._lengths[lo - base]
            stop = lo + 1
            while stop < limit and 0 <= self._offsets[stop - base] - end <= READ_GAP_BYTES_MAX:
                end = self._offsets[stop - base] + self._lengths[stop - base]
                stop += 1
            found += self._read_stretch(lo, Index(stop), self._find_segment(self._runs[run][1]), end)
            lo = Index(stop)
        return found

    def _read_stretch(self, lo: Index, hi: Index, segment: Segment, end: int) -> list[LogEntry]:
        """Reads and verifies the entries `[lo, hi)`, whose data ends at the offset `end`, with one read call.

        Raises: `Corruption`, after marking the damaged entry as unreadable.
        """
        base = self.start_index + 1
        start = self._offsets[lo - base]
        try:
            content = segment.file.pread(end - start, start)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            if hi - lo == 1:
                raise self._damaged(segment, start, lo, f"cannot be read ({error.strerror})") from error
            # The bad sector may hold any of them, or lie in between.
            return [self._read(Index(each), Index(each + 1))[0] for each in range(lo, hi)]
        found = []
        for position in range(lo - base, hi - base):
            offset = self._offsets[position]
            # Compiled code copies a slice even if it is the whole.
            data = content if hi - lo == 1 else content[offset - start : offset - start + self._lengths[position]]
            index = Index(base + position)
            if len(data) != self._lengths[position] or crc32c(data) != self._crcs[position]:
                raise self._damaged(segment, offset, index, "is not what was written")
            found.append(LogEntry(Term(self._terms[position]), index, _KINDS[self._kinds[position]], data))
        return found

    def _is_readable(self, index: Index) -> bool:
        """Returns whether the entry at `index` is intact on disk. If not, it is marked as unreadable."""
        try:
            self._read(index, Index(index + 1))
        except Corruption:
            return False
        return True

    def _damaged(self, segment: Segment, offset: int, index: Index, what: str) -> Corruption:
        """Marks the entry at `index` as unreadable, and returns the error to raise."""
        self._cache.read_failed = True
        self.unreadable = min(self.unreadable or index, index)
        return Corruption(
            f"{segment.path}, offset {offset}: entry {index} of replica {self.replica} (shard {self.shard}) {what}",
            metadata={"file": segment.path, "offset": str(offset), "shard": str(self.shard), "index": str(index)},
        )


class EntryCache:
    """The node-wide limit on the bytes of cached entries. It evicts the oldest entries of any replica first."""

    __slots__ = ("_queue", "bytes_held", "bytes_max", "read_failed")

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.bytes_held = 0
        self.read_failed = False
        """Whether some log may have an unreadable entry. While it is false, nobody needs to check each log."""
        self._queue: deque[tuple[ReplicaLog, Index]] = deque()
        """The log and last index of each append, oldest first. It is harmless if the log has dropped those entries."""

    def add(self, log: ReplicaLog, last_index: Index, size: int) -> None:
        """Counts `size` bytes that `log` has cached up to `last_index`, and evicts entries beyond the limit."""
        self.bytes_held += size
        self._queue.append((log, last_index))
        # Every append holds an entry, so a longer queue names appends of which nothing is held any more.
        while self.bytes_held > self.bytes_max or len(self._queue) * ENTRY_OVERHEAD_BYTES > self.bytes_max:
            if not self._queue:
                break
            oldest, upto = self._queue.popleft()
            oldest.forget_through(upto)

    def release(self, entries: Sequence[LogEntry]) -> None:
        """Subtracts `entries`, which a log has dropped from its cache, from the bytes held."""
        self.bytes_held -= data_bytes_of(entries) + len(entries) * ENTRY_OVERHEAD_BYTES
        assert self.bytes_held >= 0, f"{self.bytes_held} bytes of recent entries"


def spans_in(pieces: list[ReplicaLog]) -> list[TermSpan]:
    """Returns one range of indexes for each term of each log or remnant in `pieces`."""
    return [span for log in pieces for span in spans_of(log.term, after=log.start_index, last=log.last_index())]


def read_span(pieces: list[ReplicaLog], span: TermSpan, bytes_max: int) -> list[LogEntry]:
    """Reads the first entries of `span` from one of the partial logs in `pieces`: up to `bytes_max`, but at least one
    entry. The result is empty if no piece can read the first entry.
    """
    for log in pieces:
        if span.first > log.start_index and log.term(span.first) == span.term:
            with contextlib.suppress(Corruption):
                entries = log.entries(span.first, Index(min(span.last, log.last_index()) + 1), bytes_max)
                return [entry for entry in entries if entry.term == span.term]
    return []


def _run_index(run: tuple[Index, int]) -> Index:
    return run[0]
