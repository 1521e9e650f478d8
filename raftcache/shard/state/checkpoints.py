"""Checkpoints: when one is taken, and how far the log may be compacted behind it.

A checkpoint bounds three things: the time to restart (log to replay), the log on disk, and how far back a follower can be
repaired from the log alone.

Rules of this file:
- a node takes one checkpoint at a time: each costs a copy in a thread and a verification in a child process;
- after a checkpoint a node rests for twice as long as that took, unless a follower waits for one or the log is too long: the
  cost grows with the state, and the log that makes a checkpoint due does not;
- the replicas of a group take theirs at different times (`_due_bytes`), so that a majority has its disks free for the log;
- the log is compacted only below a *verified, durable* checkpoint. `trailing_log_bytes` below it stay for followers that lag;
- entries that a live follower still lacks stay as well, and so do those after a snapshot that is on its way: its receiver would
  need another snapshot, again and again while clients write. For that the log may grow to `CATCH_UP_LOG_FACTOR` times its limit, if
  the disk has room;
- all replicas of a node share one log, and a single old entry keeps all segments after it. So each replica has its share of
  `log_bytes_max`. When the log is longer, the replica that holds the oldest segment compacts all it can, then takes a
  checkpoint.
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
"""At most one live environment is replaced in five seconds: its replica has to replay the log."""
CATCH_UP_LOG_FACTOR = 8
"""With the defaults 8 GiB: 10 GiB of state may take 20 minutes to arrive while clients write 6.5 MB/s."""
PAUSE_FACTOR = 2
"""How long a node rests after a checkpoint, in multiples of its duration: checkpoints take a third of the time at most."""
RETRY_TICKS = 100
"""Ticks before a checkpoint that failed is tried again (10 s): a full disk or a killed verifier is seldom gone sooner."""


class Checkpointer:
    """See the module. One per node; everything runs on the loop."""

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
        """The replica that was due last. It may sleep when the rest ends."""
        self._not_before: dict[ReplicaId, int] = {}
        self._ticks = self._began_tick = self._paused_until_tick = 0
        self._bloated: set[ReplicaId] = set()
        """Replicas whose live environment is to be replaced."""
        self.checkpoints = 0

    @property
    def running(self) -> bool:
        """Whether a checkpoint is being taken."""
        return self._running != NO_REPLICA

    # --- Taking them --------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Starts the most urgent checkpoint, if any is due and none is in progress."""
        self._ticks += 1
        pinning = self._oldest_segment_owner()
        if pinning is not None:
            self._compact(pinning)
        if self.running:
            return
        if self._bloated and self._ticks % REPLACE_EVERY_TICKS == 0:
            self._rebuild_bloated()
        replica = self._most_urgent()
        if replica is not None:
            self.begin(replica)

    def _rebuild_bloated(self) -> None:
        """Rebuilds one live environment that has grown past twice the size of its records.

        No client notices: a leader hands over first, and pending requests are answered before.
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
                self._lifecycle.rebuild(replica, "its live environment has grown past twice its records")
                return

    def _most_urgent(self) -> Replica | None:
        candidates = [replica for replica in self._registry.to_visit() if self._may_begin(replica)]
        for replica in candidates:
            newest = replica.log.snapshot()
            if newest is None:
                # It was found damaged: a crash now would cost the state.
                return replica
            if replica.is_leader and replica.raft.checkpoint_wanted > newest.index:
                # A follower needs a snapshot, and the newest checkpoint is older than the log that is left.
                return replica
            if newest.index < replica.log.unreadable <= replica.raft.applied:
                # Only the live state has what a damaged entry did.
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
        return longest if self._ticks >= self._paused_until_tick else None

    def _may_begin(self, replica: Replica) -> bool:
        due = self._not_before.get(replica.replica_id, 0) <= self._ticks
        return due and replica.machine is not None and not replica.stopped

    def _log_exceeds_limit(self) -> bool:
        """Whether the log exceeds its limit, not counting segments that can be deleted."""
        wal, bytes_max = self._wal, self._settings.log_bytes_max
        return wal.log_bytes > bytes_max and wal.bytes_needed() > bytes_max

    def _oldest_segment_owner(self) -> Replica | None:
        """The replica that holds the oldest segment, if the log is too long."""
        if not self._log_exceeds_limit():
            return None
        pinning = self._wal.pinned_by()
        return None if pinning is None else self._replicas.get(pinning)

    def _log_share_bytes(self, part: int) -> int:
        """A replica's share of a `part`th of the longest log."""
        return max(1, self._settings.log_bytes_max // (part * max(1, len(self._replicas))))

    def _due_bytes(self, replica: Replica) -> int:
        """Bytes of log after which a checkpoint is due. The three replicas of a group have consecutive ids, and one of them takes
        the full limit, the others an eighth and two eighths less."""
        limit = min(self._settings.log_bytes_per_checkpoint, self._log_share_bytes(2))
        return limit - limit * (replica.replica_id % 3) // 8

    def begin(self, replica: Replica) -> None:
        """Begins a checkpoint of the state as it will be in a moment; does nothing if the disk has no room."""
        if is_disk_starved(self._env):
            return
        self._began_tick = self._ticks
        self._set_running(replica.replica_id)
        self._flusher.flush(replica, lambda: self._on_flushed(replica))

    def _on_flushed(self, replica: Replica) -> None:
        """The state is stored, unless its replica has stopped meanwhile."""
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
        self._running = replica_id
        self._log.checkpoint_running = self.running

    def _on_checkpoint(self, replica: Replica, result: CheckpointResult) -> None:
        self._set_running(NO_REPLICA)
        self._paused_until_tick = self._ticks + PAUSE_FACTOR * (self._ticks - self._began_tick)
        if self._replicas.get(replica.replica_id) is not replica or replica.stopped:
            return
        match result:
            case CheckpointVerified():
                self.checkpoints += 1
                replica.log.set_snapshot(result.meta)
                replica.checkpoint_log_bytes = replica.log.bytes_between(result.meta.index, replica.raft.applied)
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
                self._not_before[replica.replica_id] = self._ticks + RETRY_TICKS
                self._observer.event(
                    "checkpoint_failed", shard=replica.shard, index=result.meta.index, error=str(result.error)
                )
                if result.fatal:
                    self._env.fatal(f"checkpoint of shard {replica.shard}: {result.error}")

    def _compact(self, replica: Replica) -> None:
        """Compacts the log below the newest checkpoint. The trailing part stays, unless the log is too long."""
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
        """The index after which other replicas need this log; its last index if they need nothing, or cannot have it."""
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
        """Whether a new checkpoint would allow more compaction than the newest one does."""
        newest = replica.log.snapshot()
        return _applied_since_checkpoint(replica) and (newest is None or newest.index < self._needed_after(replica))


def _applied_since_checkpoint(replica: Replica) -> bool:
    """Whether entries were applied since the newest checkpoint. One without data counts: it keeps a segment, too."""
    newest = replica.log.snapshot()
    return replica.machine is not None and (newest is None or newest.index < replica.machine.applied_index)
