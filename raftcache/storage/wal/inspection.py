"""Reads a write-ahead log, damaged or not, for offline tools that must not change it."""

from collections.abc import Iterator

from raftcache.errors import Corruption
from raftcache.model.ids import NO_REPLICA, ClusterId, Index, NodeId, ReplicaId, Term
from raftcache.raft.log_repair import TermSpan, next_fetch
from raftcache.raft.messages import LogEntry
from raftcache.storage.fs.disk import Disk
from raftcache.storage.wal.commit_hints import restore_commit_hints
from raftcache.storage.wal.format import NO_POSITION, WalBatchHeader, WalRecord
from raftcache.storage.wal.hard_state import HardStateTable, hard_state_paths, read_pair
from raftcache.storage.wal.recovery import RecoveredWal, ScannedSegment, scan
from raftcache.storage.wal.replica_log import EntryCache, ReplicaLog, read_span, spans_in
from raftcache.storage.wal.salvage import recover_or_salvage
from raftcache.storage.wal.segment import WalDamage, open_segment, segment_numbers

PAGE_BYTES = 4 << 20
"""The most bytes of entries that are read into memory at once."""


class WalInspection:
    """A read-only view of the logs and the damage that a start would find. Its files stay open until `close`."""

    def __init__(
        self, scanned: dict[int, ScannedSegment], recovered: RecoveredWal, table: HardStateTable | None
    ) -> None:
        self.logs = recovered.logs
        self.remnants = recovered.remnants
        self.floors = recovered.floors
        self.removed = recovered.removed
        self.damage = recovered.damage
        self.hard_states = None if table is None else table.states
        """The term and vote of each replica, or None if both hard-state files are unusable."""
        self._scanned = scanned

    def entries_after(self, replica: ReplicaId, index: Index, term: Term) -> Iterator[LogEntry]:
        """Yields the replica's intact entries after the one with `index` and `term`, including those in remnants: runs
        of entries that damage has cut off from the log.
        """
        return entries_after([self.logs[replica], *self.remnants.get(replica, [])], index, term)

    def batches(self) -> Iterator[tuple[str, WalBatchHeader, list[WalRecord]]]:
        """Yields the file path, header and records of every batch with a valid checksum, in order."""
        for found in self._scanned.values():
            for batch, records in found.batches.values():
                yield found.segment.path, batch, records

    def close(self) -> None:
        for found in self._scanned.values():
            found.segment.file.close()


def entries_after(pieces: list[ReplicaLog], index: Index, term: Term) -> Iterator[LogEntry]:
    """Yields the consecutive intact entries after the one with `index` and `term`, taken from `pieces`. Where pieces
    conflict, the most up-to-date one wins.

    `pieces` are logs and remnants (runs of entries that disk damage has cut off from a log), and may come from
    different replicas of one Raft group.
    """
    offers: dict[ReplicaId, list[TermSpan]] = {NO_REPLICA: spans_in(pieces)}
    while (fetch := next_fetch((term, index), [], offers, None)) is not None:
        entries = read_span(pieces, fetch.span, PAGE_BYTES)
        if not entries:
            return
        yield from entries
        term, index = entries[-1].term, entries[-1].index


def inspect_wal(disk: Disk, directory: str, *, cluster: ClusterId, node: NodeId) -> WalInspection:
    """Reads the WAL in `directory` without writing or syncing anything, and returns its logs and its damage.

    Raises: `IdentityMismatch`, `UnsupportedVersion`, `OSError`; `Corruption` only if valid batches contradict each
    other.
    """
    table: HardStateTable | None = None
    try:
        table, bad_mirrors = read_pair(disk, directory, cluster=cluster, node=node)
    except Corruption:
        bad_mirrors = list(hard_state_paths(directory))
    scanned = {
        number: scan(open_segment(disk, directory, number, node=node), cluster=cluster, node=node)
        for number in segment_numbers(disk, directory)
    }
    recovered = recover_or_salvage(scanned, directory, table or HardStateTable(0, NO_POSITION, {}), EntryCache(0))
    recovered.damage += [
        WalDamage(path, 0, "this copy of the hard state is damaged or missing") for path in bad_mirrors
    ]
    restore_commit_hints(disk, directory, cluster, recovered.logs)
    return WalInspection(scanned, recovered, table)
