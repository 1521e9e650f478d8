"""Decides when a replica takes a checkpoint, and how far its log is compacted behind it.

A checkpoint is a verified, durable copy of a replica's state at one log index. It bounds the log to replay at a
restart, the log on disk, and how far a follower may lag before it needs a snapshot. It is copied from the live state,
so it verifies that state too.

Rules of this file:
- a node takes one checkpoint at a time: each costs a copy in a thread and a verification in a child process;
- after a checkpoint, a node pauses for twice as long as it took, unless a follower waits for one or the log is too
  long. The cost grows with the state, while the amount of log that makes a checkpoint due does not;
- the replicas of a group take theirs at different times (`_due_bytes`), so that a majority has its disks free for the
  log;
- the log is compacted only below a *verified, durable* checkpoint. `trailing_log_bytes` below it stay for followers
  that lag;
- entries that a live follower still lacks stay too, and so do those after a snapshot that is being sent. Otherwise its
  receiver would need one snapshot after another while clients write. For this the log may grow to `CATCH_UP_LOG_FACTOR`
  times its limit, if the disk has space;
- all replicas of a node share one log, and a single old entry keeps all segments after it. So each replica has its
  share of `log_bytes_max`. When the log is longer, the replica that holds the oldest segment compacts all it can, then
  takes a checkpoint.
"""

from raftcache.ids import NO_REPLICA, Index, ReplicaId
from raftcache.raft.configuration import decode_configuration
from raftcache.raft.messages import SnapshotMeta
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.leader_transfer import LeaderTransfers
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.log_writer import LogWriter
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import is_disk_starved
from raftcache.shard.replica.replica import Replica
from raftcache.shard.state.flusher import Flusher
from raftcache.shard.state.snapshots import SnapshotTransfers
from raftcache.storage.state.store import CheckpointDamaged, CheckpointFailed, CheckpointResult, CheckpointVerified
from raftcache.storage.wal.wal import ReplicaWrite

REPLACE_EVERY_TICKS = 50
"""The ticks between two rebuilds of bloated LMDB files (5 s), because each rebuilt replica has to replay its log."""
CATCH_UP_LOG_FACTOR = 8
"""How many times `log_bytes_max` the log may grow to while followers still need its entries. By default that is 8 GiB:
10 GiB of state may take 20 minutes to arrive while clients write 6.5 MB/s.
"""
PAUSE_FACTOR = 2
"""How long a node pauses after a checkpoint, in multiples of its duration. So checkpoints take at most a third of the
time.
"""
RETRY_TICKS = 100
"""Ticks before a checkpoint that failed is tried again (10 s): a full disk or a killed verifier is seldom gone sooner."""


class Checkpointer:
    """Takes checkpoints (verified, durable snapshots of the state machine) of this node's replicas, one at a time and
    the most urgent first, and compacts their logs afterwards.
    """

    def __init__(
        self,
        env: Env,
        registry: ReplicaRegistry,
        log: LogWriter,
        lifecycle: ReplicaLifecycle,
        leaderships: LeaderTransfers,
        snapshots: SnapshotTransfers,
        flusher: Flusher,
    ) -> None:
        self._env = env
        self._settings = env.settings
        self._observer = env.observer
        self._registry = registry
        self._replicas = registry.replicas
        self._log = log
        self._wal = log.wal
        self._lifecycle = lifecycle
        self._leaderships = leaderships
        self._snapshots = snapshots
        self._flusher = flusher
        self._running: ReplicaId = NO_REPLICA
        self._last_due: ReplicaId = NO_REPLICA
        """The replica that was last found due for a checkpoint. It is remembered because it may be quiesced when the
        pause ends.
        """
        self._not_before: dict[ReplicaId, int] = {}
        self._timers = env.timers
        self._began_tick = self._paused_until_tick = 0
        self._bloated: set[ReplicaId] = set()
        """The replicas whose LMDB file has grown past twice the size of its records, and is to be rebuilt."""
        self.checkpoints = 0

    @property
    def running(self) -> bool:
        """Whether this node is taking a checkpoint (a durable snapshot) of one of its replicas."""
        return self._running != NO_REPLICA

    # --- Taking them --------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Starts a checkpoint (a durable snapshot) of the replica that needs one most, if any is due and none is in
        progress. It also compacts a write-ahead log that exceeds its limit, and now and then rebuilds a bloated state.
        """
        pinning = self._oldest_segment_owner()
        if pinning is not None:
            self._compact(pinning)
        if self.running:
            return
        if self._bloated and self._timers.is_due(REPLACE_EVERY_TICKS):
            self._rebuild_bloated()
        replica = self._most_urgent()
        if replica is not None:
            self.begin(replica)

    def _rebuild_bloated(self) -> None:
        """Rebuilds one replica whose LMDB file has grown past twice the size of its records.

        Clients do not notice: a leader transfers its leadership first, and the rebuild waits until no request is
        pending.
        """
        for replica_id in sorted(self._bloated):
            replica = self._replicas.get(replica_id)
            if replica is None or replica.stopped:
                self._bloated.discard(replica_id)
            elif replica.is_leader and len(replica.raft.configuration.voters) > 1:
                if replica.raft.lead_transferee == NO_REPLICA:
                    self._leaderships.transfer(replica, reason="its state is rebuilt to free disk space")
                return
            elif not replica.writes and not replica.reads:
                self._bloated.discard(replica_id)
                self._lifecycle.rebuild(replica, "its LMDB file has grown past twice the size of its records")
                return

    def _most_urgent(self) -> Replica | None:
        """Returns the replica that should take a checkpoint (a durable snapshot) now, or None. First come replicas that
        need one to repair damage or to send it to a follower, then the one that keeps the shared log over its limit,
        then the one with the most log since its last checkpoint.
        """
        candidates = [replica for replica in self._registry.to_visit() if self._may_begin(replica)]
        for replica in candidates:
            newest = replica.log.snapshot()
            if newest is None:
                # Its checkpoint was found damaged, so a crash now would lose the state.
                return replica
            if replica.is_leader and replica.raft.checkpoint_wanted > newest.index:
                # A follower needs a snapshot, and the newest checkpoint is older than the log that is left.
                return replica
            if newest.index < replica.log.unreadable <= replica.raft.applied:
                # The effect of a damaged entry exists only in the live state.
                return replica
        pinning = self._oldest_segment_owner()
        if pinning is not None and self._may_begin(pinning) and self._checkpoint_would_free_log(pinning):
            return pinning
        if (known := self._replicas.get(self._last_due)) is not None and self._may_begin(known):
            candidates.append(known)
        longest = max(candidates, key=lambda replica: replica.checkpoint_log_bytes, default=None)
        if longest is None or longest.checkpoint_log_bytes < self._due_bytes(longest):
            return None
        self._last_due = longest.replica_id
        return longest if self._timers.now >= self._paused_until_tick else None

    def _may_begin(self, replica: Replica) -> bool:
        """Returns whether the replica can take a checkpoint (a durable snapshot) now: it runs, has a state machine, and
        is not backing off after a failed one.
        """
        due = self._not_before.get(replica.replica_id, 0) <= self._timers.now
        return due and replica.machine is not None and not replica.stopped

    def _log_exceeds_limit(self) -> bool:
        """Returns whether the write-ahead log exceeds `log_bytes_max`, not counting segments that can already be
        deleted.
        """
        wal, bytes_max = self._wal, self._settings.log_bytes_max
        return wal.log_bytes > bytes_max and wal.bytes_needed() > bytes_max

    def _oldest_segment_owner(self) -> Replica | None:
        """Returns the replica whose entries keep the oldest log segment from being deleted, or None if the log is
        within its limit.
        """
        if not self._log_exceeds_limit():
            return None
        pinning = self._wal.pinned_by()
        return None if pinning is None else self._replicas.get(pinning)

    def _log_share_bytes(self, part: int) -> int:
        """Returns one replica's equal share of the size limit of the write-ahead log, which all replicas on this node
        use together, divided by `part`.
        """
        return max(1, self._settings.log_bytes_max // (part * max(1, len(self._replicas))))

    def _due_bytes(self, replica: Replica) -> int:
        """Returns the bytes of applied log after which the replica's next checkpoint (a durable snapshot) is due. The
        three replicas of a group have consecutive ids, and get the full limit, 7/8 and 6/8 of it, so that their
        checkpoints do not coincide.
        """
        limit = min(self._settings.log_bytes_per_checkpoint, self._log_share_bytes(2))
        return limit - limit * (replica.replica_id % 3) // 8

    def begin(self, replica: Replica) -> None:
        """Begins a checkpoint (a verified, durable snapshot) of the replica, by flushing its state machine to disk; the
        copy follows. It does nothing if the disk is nearly full.
        """
        if is_disk_starved(self._env):
            return
        self._began_tick = self._timers.now
        self._set_running(replica.replica_id)
        self._flusher.flush(replica, lambda: self._on_flushed(replica))

    def _on_flushed(self, replica: Replica) -> None:
        """Starts copying the replica's state, which has just been flushed to disk, into a checkpoint (a durable
        snapshot), unless the flush failed or the replica has stopped.
        """
        flushed = replica.machine.flushed if replica.machine is not None else None
        if flushed is None or replica.stopped or self._replicas.get(replica.replica_id) is not replica:
            self._set_running(NO_REPLICA)
            return
        meta = SnapshotMeta(flushed.index, flushed.term, decode_configuration(flushed.configuration))
        try:
            replica.state.begin_checkpoint(meta, lambda result: self._on_checkpoint(replica, result))
        except Exception as error:  # noqa: BLE001 - the supervisor of replicas
            self._set_running(NO_REPLICA)
            self._lifecycle.on_error(replica, error)

    def _set_running(self, replica_id: ReplicaId) -> None:
        """Records which replica is taking a checkpoint (a durable snapshot), or `NO_REPLICA` for none. It tells the log
        writer too, which keeps its syncs off the event loop meanwhile, because they may be slow.
        """
        self._running = replica_id
        self._log.checkpoint_running = self.running

    def _on_checkpoint(self, replica: Replica, result: CheckpointResult) -> None:
        """Handles the end of a checkpoint (a durable snapshot of the replica's state): compacts the log if it was
        verified, rebuilds the replica if it revealed damage, and retries later if it failed.
        """
        self._set_running(NO_REPLICA)
        self._paused_until_tick = self._timers.now + PAUSE_FACTOR * (self._timers.now - self._began_tick)
        if self._replicas.get(replica.replica_id) is not replica or replica.stopped:
            return
        match result:
            case CheckpointVerified():
                self.checkpoints += 1
                replica.log.set_snapshot(result.meta)
                replica.on_checkpoint(result.meta.index)
                self._observer.event(
                    "checkpoint_taken", shard=replica.shard, index=result.meta.index, bytes=result.bytes
                )
                self._compact(replica)
                self._bloated.discard(replica.replica_id)
                if replica.state.needs_compaction():
                    self._bloated.add(replica.replica_id)
            case CheckpointDamaged():
                self._lifecycle.rebuild(replica, f"the checkpoint of the live state does not add up: {result.found}")
            case CheckpointFailed():
                self._not_before[replica.replica_id] = self._timers.now + RETRY_TICKS
                self._observer.event(
                    "checkpoint_failed", shard=replica.shard, index=result.meta.index, error=str(result.error)
                )
                if result.fatal:
                    self._env.fatal(f"checkpoint of shard {replica.shard}: {result.error}")

    def _compact(self, replica: Replica) -> None:
        """Compacts the replica's log up to its newest checkpoint (its stored snapshot), except for entries that other
        replicas need. Some trailing entries also stay, unless the log exceeds its limit.
        """
        newest = replica.log.snapshot()
        if newest is None:
            return
        compact_to = min(newest.index, replica.log.last_index(), self._needed_after(replica))
        if not self._log_exceeds_limit():
            trailing = min(self._settings.trailing_log_bytes, self._log_share_bytes(4))
            compact_to = replica.log.index_keeping(trailing, upto=compact_to)
        if compact_to >= replica.log.first_index():
            self._log.write_later(ReplicaWrite(replica.replica_id, compact_to=compact_to))

    def _needed_after(self, replica: Replica) -> Index:
        """Returns the index after which followers still need this replica's log entries. It is the last index if they
        need none, or if there is no space to keep entries for them.
        """
        settings, last = self._settings, replica.log.last_index()
        if self._wal.log_bytes > CATCH_UP_LOG_FACTOR * settings.log_bytes_max:
            return last
        if self._log_exceeds_limit() and self._env.disk_free() < 2 * settings.disk_free_bytes_min:
            # Compact now, before the node has to refuse writes.
            return last
        return min(
            (
                last,
                *self._snapshots.indexes_being_sent(replica),
                *([replica.raft.log_needed_after()] if replica.is_leader else []),
            )
        )

    def _checkpoint_would_free_log(self, replica: Replica) -> bool:
        """Returns whether a new checkpoint (a stored snapshot) would allow more of the replica's log to be compacted
        than its newest one does.
        """
        newest = replica.log.snapshot()
        return _applied_since_checkpoint(replica) and (newest is None or newest.index < self._needed_after(replica))


def _applied_since_checkpoint(replica: Replica) -> bool:
    """Returns whether the replica has applied entries since its newest checkpoint (its stored snapshot). An entry
    without data counts, because it also keeps a log segment from being deleted.
    """
    newest = replica.log.snapshot()
    return replica.machine is not None and (newest is None or newest.index < replica.machine.applied_index)
