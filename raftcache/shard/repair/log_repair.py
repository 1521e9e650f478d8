"""Removes damage from the write-ahead log of a running node, whether it was found at startup, by a read or by the
scrub.

A damaged segment is *vacated*: the entries that are still needed are written again, from memory or from its intact
parts. The file is deleted once no replica still lacks entries. For an entry that cannot be read any more:

    at or below the checkpoint      the log is compacted
    applied                         a checkpoint is taken first (`Checkpointer`); the replica serves and leads meanwhile
    not applied                     the replica reopens with its log cut there, and fetches the rest again (`LogRefill`)

Vacating takes one step per tick, between two syncs, and only while the disk has free space.
"""

from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.log_writer import LogWriter
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica
from raftcache.storage.wal.segment_check import SegmentCheck
from raftcache.storage.wal.wal import ReplicaWrite


class LogRepair:
    """Repairs damaged segments of this node's write-ahead log: it copies the entries that are still needed to new
    segments, and arranges for unreadable entries to be replaced.
    """

    def __init__(self, env: Env, registry: ReplicaRegistry, log: LogWriter, lifecycle: ReplicaLifecycle) -> None:
        self.problem = ""
        """A description of the newest damage for `raftcache status`; empty once the log is repaired."""
        self._observer = env.observer
        self._registry = registry
        self._log = log
        self._wal = log.wal
        self._lifecycle = lifecycle

    def start(self) -> None:
        """Emits events for the damage that was found when the log was opened."""
        self._report_repaired_hard_state(self._wal.repaired)
        self._report_damage()

    def on_segment_checked(self, check: SegmentCheck) -> bool:
        """Starts the repair of a segment file of the write-ahead log if `check`, a finished background verification of
        it, has found damage. Returns False if there is no damage, or if the segment was to be deleted anyway.
        """
        known = len(self._wal.damage)
        if check.damage is not None:
            self._wal.mark_damaged(check.number, check.damage)
        return len(self._wal.damage) > known

    def tick(self) -> None:
        """Reports newly found damage in the write-ahead log, and takes the next step in copying the needed entries out
        of the damaged segment files, so that these can be deleted.
        """
        wal = self._wal
        wal.mark_unreadable_damaged()
        self._report_damage()
        if wal.evacuating:
            for replica in self._registry.replicas.values():
                if replica.log.unreadable:
                    self._drop_unreadable_entry(replica)
            if not self._log.full_reason and not self._log.starved_reason:
                self._log.between_syncs("vacate", wal.evacuate)
        elif self.problem:
            self.problem = ""
            self._observer.event("log_repaired")

    def _drop_unreadable_entry(self, replica: Replica) -> None:
        """Gets rid of a log entry that disk damage has made unreadable. If the entry is not applied yet, the replica is
        reopened with its log cut there, and fetches it again. If a stored snapshot covers it, the log is compacted.
        """
        index, applied, newest = replica.log.unreadable, replica.raft.applied, replica.log.snapshot()
        if index > applied:
            self._lifecycle.rebuild(replica, str(replica.log.damage()))
        elif newest is not None and index <= newest.index <= applied and not replica.stopped:
            self._log.write_later(ReplicaWrite(replica.replica_id, compact_to=newest.index))

    def _report_damage(self) -> None:
        """Emits a `log_damaged` event for each newly found damage in the write-ahead log, and keeps the last one for
        `raftcache status`.
        """
        for damage in self._wal.damage:
            self.problem = f"its log is being repaired: {damage}"
            self._observer.event("log_damaged", file=damage.path, reason=str(damage))
        self._wal.damage.clear()

    def _report_repaired_hard_state(self, paths: list[str]) -> None:
        """Emits a `log_damaged` event for each of `paths`: the files with terms and votes that were found damaged and
        have been written again.
        """
        for path in paths:
            self._observer.event("log_damaged", file=path, reason="this copy of the hard state was written again")
