"""Decides when a replica takes a checkpoint.

A newer checkpoint (`storage/state/checkpoints.py`) shortens the log to replay at a restart, lets the log on disk shrink, and
lets the database reuse the pages that the older one retained.

Rules of this file:
- a checkpoint is due after `log_bytes_per_checkpoint` of log, or when the old one retains an eighth of the state's
  size. On a nearly full disk it is due sooner (`checkpoint_space`). On a full disk it is due every few seconds, because
  the pages of deleted keys are reused only after one;
- a node takes one checkpoint at a time, and never pauses between them: the retained pages would grow meanwhile;
- a database is also synced between checkpoints, every few megabytes, because one large sync would stall the log;
- the replicas of a group take their checkpoints at different times (`_urgency`), so that a majority has its disks free;
- when the shared log exceeds its target (`log_compaction`), the replica that holds its oldest segment takes a checkpoint.
"""

from contextlib import suppress
from functools import partial

from raftcache.errors import Corruption, RaftCacheError
from raftcache.model.ids import Index, ReplicaId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.log_writer import LogWriter
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import flush_fits, usable_bytes
from raftcache.shard.replica.replica import Replica
from raftcache.shard.state.checkpoint_space import CheckpointSpace
from raftcache.shard.state.compaction import StateCompactor
from raftcache.shard.state.flusher import Flusher
from raftcache.shard.state.headroom import RETAINED_DIVISOR
from raftcache.shard.state.log_compaction import LogCompactor, followers_needing_snapshot
from raftcache.shard.state.snapshots import SnapshotTransfers
from raftcache.storage.state.manifest import SyncFailed
from raftcache.storage.state.snapshot_file import SYNC_EVERY_BYTES

RETRY_TICKS = 100
"""Ticks before a checkpoint that failed is tried again (10 s), because a full disk seldom has space again sooner."""
VISIT_ALL_EVERY_TICKS = 10
"""How often quiesced replicas are checked too. An idle database may need a checkpoint before it can be closed."""
FULL_DISK_EVERY_TICKS = 50
"""The ticks (5 s) between two checkpoints of a replica that applies entries while its disk is full."""


class Checkpointer:
    """Takes the checkpoints of this node's replicas, the most urgent first, and compacts their logs afterwards."""

    def __init__(
        self,
        env: Env,
        registry: ReplicaRegistry,
        log: LogWriter,
        lifecycle: ReplicaLifecycle,
        snapshots: SnapshotTransfers,
        compactor: StateCompactor,
        flusher: Flusher,
        space: CheckpointSpace,
    ) -> None:
        self.log_compactor = LogCompactor(env, registry, log, snapshots, compactor)
        self._env = env
        self._registry = registry
        self._replicas = registry.replicas
        self._latency = log.latency
        self._lifecycle = lifecycle
        self._compactor = compactor
        self._flusher = flusher
        self._space = space
        self.running = False
        """Whether this node is taking a checkpoint of one of its replicas."""
        self._syncing = False
        """Whether a database is being synced between two of its checkpoints."""
        self._due: dict[ReplicaId, None] = {}
        """The replicas that wait for a checkpoint. One that quiesces meanwhile would otherwise be overlooked."""
        self._requested: dict[ReplicaId, bool] = {}
        """The replicas for which a checkpoint was requested. They have priority over those in `_due`. The value is True
        if a checkpoint that is already running would not satisfy the request.
        """
        self._not_before: dict[ReplicaId, int] = {}
        """The tick before which a replica whose checkpoint has failed does not try again."""
        self._closed = False
        self.checkpoints = 0

    def tick(self) -> None:
        """Compacts a log that exceeds its target, and starts the next checkpoint and database sync if they are due."""
        self.log_compactor.tick()
        if self._env.timers.is_due(VISIT_ALL_EVERY_TICKS):
            idle = [key for key, each in self._replicas.items() if each.state.checkpoints.is_wanted_for_closing()]
            self._due |= dict.fromkeys(idle)
            self._requested = {key: anew for key, anew in self._requested.items() if key in self._replicas}
            self._not_before = {key: tick for key, tick in self._not_before.items() if tick > self._env.timers.now}
        if self._env.timers.is_due(FULL_DISK_EVERY_TICKS):
            self._relieve_full_disks()
        self._begin_next()
        self._sync_next()

    def _relieve_full_disks(self) -> None:
        """Requests the checkpoints that give the space of deleted keys back to this node, or to a follower."""
        is_full = self._env.disk_free() < self._env.settings.storage.disk_free_bytes_min
        for replica in self._replicas.values():
            if (is_full or replica.space.blocked_followers) and _applied_since_checkpoint(replica):
                self.request(replica)
            elif followers_needing_snapshot(replica):
                self.log_compactor.compact(replica)

    def request(self, replica: Replica, *, anew: bool = False) -> None:
        """Makes the replica take a checkpoint as soon as possible. One that is running is enough to replace a checkpoint
        that is damaged or holds space. With `anew`, the checkpoint must include the present state.
        """
        self._requested[replica.replica_id] = anew or self._requested.get(replica.replica_id, False)

    def maybe_pause(self, replica: Replica) -> bool:
        """Returns whether a replica at a flush point must wait for a checkpoint before it applies more, and if so
        schedules that checkpoint. Raises: `StateLost`.
        """
        can_checkpoint = self._may_begin(replica) and not self._flusher.is_out_of_space
        pauses = self._space.maybe_pause(replica, can_checkpoint=can_checkpoint)
        if pauses:
            self._env.scheduler.call_soon(self._begin_next)
        return pauses

    def close(self) -> None:
        """Takes a last checkpoint of each replica that has applied entries, so that the next start has none to replay.

        It blocks until they are durable. A replica is skipped if its checkpoint fails or might not fit on the disk,
        and then replays its log at the next start.
        """
        self._closed = True
        for replica in self._replicas.values():
            machine = replica.machine
            if machine is None or replica.stopped or machine.mid_entry or not _applied_since_checkpoint(replica):
                continue
            if not flush_fits(self._env, replica):
                continue
            with suppress(RaftCacheError, AssertionError):
                replica.state.cancel_tasks()
                machine.flush()
                replica.state.database.flush()
                if not self._space.awaits_replay(replica):
                    replica.state.checkpoint_now()

    # --- Choosing the next one ----------------------------------------------------------------------------------------

    def _begin_next(self) -> None:
        if not self.running and not self._closed and (replica := self._most_urgent()) is not None:
            self.begin(replica)

    def _most_urgent(self) -> Replica | None:
        """Returns the replica that should take a checkpoint now, or None. First come replicas that are paused for
        one, then those that need one to repair damage or to send it to a follower, then the one that keeps the shared
        log over its target, then the most overdue.
        """
        waiting = [self._replicas[key] for key in self._due | self._requested if key in self._replicas]
        visited = [*self._space.paused, *self._registry.to_visit(), *waiting]
        candidates = [each for each in dict.fromkeys(visited) if self._may_begin(each)]
        for replica in candidates:
            newest = _checkpoint_index(replica)
            if replica.space.awaits_checkpoint or replica.replica_id in self._requested:
                return replica
            if replica.is_leader and replica.raft.checkpoint_wanted > newest:
                # A follower needs a snapshot, and the checkpoint is older than the log that the follower has left.
                return replica
            if newest < replica.log.unreadable <= replica.raft.applied:
                # The effect of a damaged entry exists only in the live state.
                return replica
        oldest_owner = self.log_compactor.oldest_segment_owner(self.log_compactor.target_bytes())
        if oldest_owner is not None and self._may_begin(oldest_owner) and self._checkpoint_would_free_log(oldest_owner):
            return oldest_owner
        urgency = {replica: self._urgency(replica) for replica in candidates}
        due = [replica for replica in candidates if urgency[replica] >= 1]
        self._due = {replica.replica_id: None for replica in due}
        return max(due, key=urgency.__getitem__, default=None)

    def _checkpoint_would_free_log(self, replica: Replica) -> bool:
        """Returns whether a new checkpoint would allow more of the replica's log to be compacted."""
        needed_after = self.log_compactor.kept_after(replica)
        return _applied_since_checkpoint(replica) and _checkpoint_index(replica) < needed_after

    def _urgency(self, replica: Replica) -> float:
        """Returns how urgently the replica needs a checkpoint, as the largest fraction of a limit that it has used. At
        1 or more a checkpoint is due.

        To stagger the checkpoints of a group, the limits are scaled by 1, 7/8 or 6/8, depending on the replica's id.
        The three replicas of a group have consecutive ids.
        """
        settings = self._env.settings
        try:
            retained, state_bytes = replica.state.pages.retained_bytes(), replica.space.state_bytes
            for_space = self._space.urgency(replica)
        except Exception as error:  # noqa: BLE001 - the supervisor of replicas
            self._lifecycle.on_error(replica, error)
            return 0
        log_bytes_max = min(settings.storage.log_bytes_per_checkpoint, self.log_compactor.share_bytes(2))
        return max(
            replica.checkpoint_log_bytes / log_bytes_max,
            retained / max(settings.retained_bytes_min, state_bytes // RETAINED_DIVISOR),
            for_space,
            float(replica.state.checkpoints.is_wanted_for_closing()),
        ) / (1 - replica.replica_id % 3 / 8)

    def _may_begin(self, replica: Replica) -> bool:
        """Returns whether the replica has a state, has room to flush it, and is not backing off after a failure."""
        due = self._not_before.get(replica.replica_id, 0) <= self._env.timers.now
        return due and self._registry.has_state(replica) and self._space.may_checkpoint(replica)

    # --- Taking it ----------------------------------------------------------------------------------------------------

    def begin(self, replica: Replica) -> None:
        """Begins a checkpoint of the replica by flushing its state."""
        self._set_running(True)
        # A flush that this checkpoint joins may have frozen the state before the request.
        is_joining = replica.machine is not None and replica.machine.write_back.is_flushing
        if replica.replica_id in self._requested and not is_joining:
            self._requested[replica.replica_id] = False
        self._flusher.flush(replica, partial(self._on_flushed, replica))

    def _on_flushed(self, replica: Replica) -> None:
        """Makes the flushed state the next checkpoint, unless the flush failed or filled the disk, or the replica stopped."""
        if (
            replica.machine is None
            or replica.machine.write_back.flushed is None
            or not self._registry.is_running(replica)
            or self._space.awaits_replay(replica)
        ):
            self._set_running(False)
            return
        try:
            if replica.state.checkpoints.is_needed_for_growth():
                # The database can be reopened with a larger map only if no commit follows the checkpoint. This blocks
                # the event loop for one small sync, each time that the file has doubled beyond 16 GiB.
                replica.state.checkpoint_now()
                self._on_checkpoint(replica, None)
            else:
                replica.state.checkpoints.begin(partial(self._on_checkpoint, replica))
        except Exception as error:  # noqa: BLE001 - the supervisor of replicas
            self._set_running(False)
            self._lifecycle.on_error(replica, error)

    def _on_checkpoint(self, replica: Replica, error: RaftCacheError | None) -> None:
        """Handles the end of a checkpoint. It compacts the log on success, and schedules a retry after an `error`."""
        self._set_running(False)
        self._space.resume(replica)
        if isinstance(error, (SyncFailed, Corruption)):
            self._lifecycle.on_error(replica, error)
        if self._closed or not self._registry.is_running(replica):
            return
        if error is not None:
            self._not_before[replica.replica_id] = self._env.timers.now + RETRY_TICKS
            self._env.observer.event("checkpoint_failed", shard=replica.shard, error=error.message)
            return
        meta = replica.state.checkpoints.newest()
        assert meta is not None, f"replica {replica.replica_id} has just taken a checkpoint"
        self.checkpoints += 1
        if not usable_bytes(self._env):
            # A verification retains the pages that this checkpoint was to release.
            replica.state.verification.cancel_retaining()
        if not self._requested.get(replica.replica_id):
            self._requested.pop(replica.replica_id, None)
        replica.log.set_snapshot(meta)
        replica.on_checkpoint(meta.index)
        self._env.observer.event("checkpoint_taken", shard=replica.shard, index=meta.index)
        self.log_compactor.compact(replica)
        with self._lifecycle.supervise(replica):
            self._compactor.on_checkpoint(replica)
        if self._space.paused or self._due.keys() - {replica.replica_id}:
            self._env.scheduler.call_soon(self._begin_next)

    def _sync_next(self) -> None:
        """Starts to sync the database that has the most unsynced bytes, if that is due and no sync is running."""
        if self._syncing:
            return
        chosen, chosen_bytes = None, SYNC_EVERY_BYTES
        for replica in self._registry.to_visit():
            try:
                if not replica.stopped and (unsynced := replica.state.pages.unsynced_bytes()) >= chosen_bytes:
                    chosen, chosen_bytes = replica, unsynced
            except Exception as error:  # noqa: BLE001 - the supervisor of replicas
                self._lifecycle.on_error(replica, error)
        if chosen is not None:
            chosen.state.checkpoints.begin_sync(partial(self._on_synced, chosen))
            self._syncing = self._latency.checkpoint_running = True

    def _on_synced(self, replica: Replica, error: RaftCacheError | None) -> None:
        """Handles the end of a sync between two checkpoints. A failed sync ends the process."""
        self._syncing = False
        self._latency.checkpoint_running = self.running
        if isinstance(error, SyncFailed):
            self._lifecycle.on_error(replica, error)

    def _set_running(self, running: bool) -> None:
        """Records whether a checkpoint is being taken, and tells the log writer, whose syncs may be slow meanwhile."""
        self.running = running
        self._latency.checkpoint_running = self.running or self._syncing


def _checkpoint_index(replica: Replica) -> Index:
    """Returns the index of the last log entry that the replica's checkpoint includes, or 0 if it has none."""
    newest = replica.log.snapshot()
    return Index(0) if newest is None else newest.index


def _applied_since_checkpoint(replica: Replica) -> bool:
    """Returns whether the replica has applied entries since its checkpoint. An entry without data counts, because it
    also keeps a log segment from being deleted.
    """
    return replica.machine is not None and _checkpoint_index(replica) < replica.machine.applied_index
