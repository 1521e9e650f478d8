"""Gives disk space back after many keys were deleted, by replacing a replica's database with a compact copy.

LMDB reuses its free pages, but never shrinks its file. The copy is a snapshot that the replica makes for itself. The
replica then restarts from it, and applies the log since.

Rules of this file:
- a node compacts one replica at a time;
- the copy may use most of `storage.disk_free_bytes_min`, because a full disk needs the compaction most;
- clients do not notice: a leader transfers its leadership first, and the switch waits until no request is pending;
- the copy and the switch wait for the snapshots and backups that are read from the database;
- the log after the snapshot is kept meanwhile. If it has to go, the snapshot is dropped.
"""

from functools import partial
from typing import Final

from raftcache.errors import Corruption, RaftCacheError
from raftcache.model.ids import NO_REPLICA, Index, ReplicaId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.leader_transfer import LeaderTransfers
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica
from raftcache.storage.state.manifest import SyncFailed
from raftcache.storage.state.snapshot_file import SnapshotFile

BEGIN_EVERY_TICKS: Final = 50
"""The ticks (5 s) between two attempts to begin a compaction, or to make the compacted replica step down as leader."""


class StateCompactor:
    """Replaces the database of a replica on this node by a compact copy when most of its file is unused."""

    def __init__(
        self, env: Env, registry: ReplicaRegistry, lifecycle: ReplicaLifecycle, leader_transfers: LeaderTransfers
    ) -> None:
        self._env = env
        self._registry = registry
        self._lifecycle = lifecycle
        self._leader_transfers = leader_transfers
        self._due: set[ReplicaId] = set()
        """The replicas whose file was mostly unused at their last checkpoint."""
        self._requested: set[ReplicaId] = set()
        """The replicas whose file must be replaced whatever its size, because it is damaged or the disk is short."""
        self._replica: Replica | None = None
        """The replica that is being compacted, or None."""
        self._index = Index(0)
        """The log index of the state that is being copied."""
        self._snapshot: SnapshotFile | None = None
        """The finished compact copy, or None. It replaces the database once the replica has no pending requests."""

    def on_checkpoint(self, replica: Replica) -> None:
        """Notes whether a replica that has just taken a checkpoint needs to be compacted. Raises: `StateLost`."""
        self._due.discard(replica.replica_id)
        if replica is not self._replica and (
            replica.state.pages.needs_compaction() or self._relieves_full_disk(replica)
        ):
            self._due.add(replica.replica_id)

    def _relieves_full_disk(self, replica: Replica) -> bool:
        """Returns whether the disk is full, and a copy that fits would free enough to help the log and other shards."""
        free, reserve = self._env.disk_free(), self._env.settings.storage.disk_free_bytes_min
        live, unused = replica.state.pages.space()[0], replica.state.pages.unused_bytes()
        return 2 * live <= free < reserve and unused >= 2 * live + reserve // 8

    def request(self, replica: Replica) -> None:
        """Schedules one attempt to compact the replica's database, even if that frees no space."""
        if replica is not self._replica:
            self._requested.add(replica.replica_id)

    def indexes_needed(self, replica: Replica) -> list[Index]:
        """Returns `[index]` if a running compaction needs the replica's log entries after `index`, or else `[]`."""
        return [self._index] if replica is self._replica else []

    def on_log_compacted(self, replica: Replica, index: Index) -> None:
        """Gives up a compaction whose copy needs entries up to `index`. Call it before the log drops them."""
        if replica is self._replica and index > self._index:
            self._end()

    def tick(self) -> None:
        """Begins the next compaction if one is due, or switches a replica to its finished copy when it can."""
        replica, snapshot, due = self._replica, self._snapshot, self._env.timers.is_due(BEGIN_EVERY_TICKS)
        if replica is None:
            if due and (waiting := self._requested or self._due):
                chosen = self._registry.replicas.get(waiting.pop())
                if chosen is not None and chosen.state.state_copies.streams:
                    waiting.add(chosen.replica_id)
                else:
                    self._begin(chosen)
        elif not self._registry.has_state(replica) or replica.log.start_index > self._index:
            self._end()
        elif snapshot is None or replica.state.state_copies.streams:
            return
        elif replica.is_leader and len(replica.raft.configuration.voters) > 1:
            if due and replica.raft.lead_transferee == NO_REPLICA:
                self._leader_transfers.transfer(replica, reason="its database is compacted to free disk space")
        elif not (replica.writes or replica.reads or replica.log.unreadable or replica.raft.vote_floor is not None):
            self._replica = self._snapshot = None
            self._lifecycle.replace_state(replica, snapshot)

    def _begin(self, replica: Replica | None) -> None:
        """Starts to copy the checkpoint of `replica`, unless the replica has stopped or is gone."""
        checkpoint = replica.log.snapshot() if replica is not None else None
        if replica is None or checkpoint is None or not self._registry.has_state(replica):
            return
        self._replica, self._index = replica, checkpoint.index
        with self._lifecycle.supervise(replica):
            replica.state.state_copies.begin_compact_copy(partial(self._on_copied, replica))

    def _on_copied(self, replica: Replica, result: SnapshotFile | RaftCacheError) -> None:
        """Keeps the finished copy until the replica can switch to it, or handles the error if copying has failed."""
        if isinstance(result, SnapshotFile):
            if replica is self._replica and result.meta.index == self._index and self._snapshot is None:
                self._snapshot = result
            else:
                result.discard()
            return
        if replica is self._replica:
            self._end()
        if isinstance(result, SyncFailed) or (isinstance(result, Corruption) and self._registry.has_state(replica)):
            self._lifecycle.on_read_error(replica, result)
        elif self._registry.has_state(replica):
            self._env.observer.event("state_compaction_failed", shard=replica.shard, error=result.message)

    def _end(self) -> None:
        """Gives up the running compaction. The replica's next checkpoint makes another one due."""
        if self._snapshot is not None:
            self._snapshot.discard()
        self._replica = self._snapshot = None
