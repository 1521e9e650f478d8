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
    """Repairs this node's log: it vacates damaged segments, and has unreadable entries replaced."""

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
        for path in self._wal.repaired:
            self._observer.event("log_damaged", file=path, reason="this copy of the hard state was written again")
        self._report_damage()

    def on_segment_checked(self, check: SegmentCheck) -> bool:
        """Starts to repair any damage that `check` has found in a needed segment, and returns whether it did."""
        known = len(self._wal.damage)
        if check.damage is not None:
            self._wal.mark_damaged(check.number, check.damage)
        return len(self._wal.damage) > known

    def tick(self) -> None:
        """Reports newly found damage, and takes the next step in vacating the damaged segments."""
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
        """Gets rid of an unreadable log entry, by rebuilding the replica or compacting its log."""
        index, applied, newest = replica.log.unreadable, replica.raft.applied, replica.log.snapshot()
        if index > applied:
            self._lifecycle.rebuild(replica, str(replica.log.damage()))
        elif newest is not None and index <= newest.index <= applied and not replica.stopped:
            self._log.write_later(ReplicaWrite(replica.replica_id, compact_to=newest.index))

    def _report_damage(self) -> None:
        """Emits a `log_damaged` event for each new corruption in the WAL, and describes the last in `problem`."""
        for damage in self._wal.damage:
            self.problem = f"its log is being repaired: {damage}"
            self._observer.event("log_damaged", file=damage.path, reason=str(damage))
        self._wal.damage.clear()
