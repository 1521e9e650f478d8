"""Decides when a replica takes a checkpoint, and how far its log is compacted behind it.

A newer checkpoint (`storage/state/store.py`) shortens the log to replay at a restart, lets the log on disk shrink, and
lets the database reuse the pages that the older one retained.

Rules of this file:
- a checkpoint is due after `log_bytes_per_checkpoint` of log, or when the old one retains an eighth of the state's
  size. On a nearly full disk it is due sooner (`checkpoint_space`). On a full disk it is due every few seconds, because
  the pages of deleted keys are reused only after one;
- a node takes one checkpoint at a time, and never pauses between them: the retained pages would grow meanwhile;
- a database is also synced between checkpoints, every few megabytes, because one large sync would stall the log;
- the replicas of a group take their checkpoints at different times (`_urgency`), so that a majority has its disks free;
- the log is compacted only below a *durable* checkpoint. `trailing_log_bytes` below it stay for followers that lag;
- entries that a live follower still lacks stay too, and so do those after a snapshot that is being sent. Otherwise its
  receiver would need one snapshot after another while clients write. For this the log may grow to `CATCH_UP_LOG_FACTOR`
  times `log_bytes_max`, if the disk has space;
- `LogRetention` keeps further entries for absent voters, within tighter limits;
- a follower with a full disk cannot reach the deletes that follow the entries it lacks. So these entries are dropped once
  a snapshot would fit on its disk, or if they would fill the leader's disk too;
- all replicas of a node share one log, and a single old entry keeps all segments after it. So each replica has its
  share of `log_bytes_max`. When the log is longer, or takes space of the disk's reserve, the replica that holds the
  oldest segment compacts all it can, then takes a checkpoint.
"""

from contextlib import suppress
from functools import partial

from raftcache.errors import Corruption, RaftCacheError
from raftcache.model.ids import NO_REPLICA, Index, ReplicaId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.log_writer import LogWriter
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import flush_fits, is_disk_starved, usable_bytes
from raftcache.shard.replica.replica import Replica
from raftcache.shard.state.checkpoint_space import CheckpointSpace
from raftcache.shard.state.compaction import StateCompactor
from raftcache.shard.state.flusher import Flusher
from raftcache.shard.state.headroom import RETAINED_DIVISOR
from raftcache.shard.state.log_retention import LogRetention
from raftcache.shard.state.snapshots import SnapshotTransfers
from raftcache.shard.state.write_pacer import CATCH_UP_LOG_FACTOR
from raftcache.storage.state.manifest import SyncFailed
from raftcache.storage.state.snapshot_file import SYNC_EVERY_BYTES
from raftcache.storage.wal.wal import ReplicaWrite

RETRY_TICKS = 100
"""Ticks before a checkpoint that failed is tried again (10 s), because a full disk seldom has space again sooner."""
VISIT_ALL_EVERY_TICKS = 10
"""How often quiesced replicas are checked too. An idle database may need a checkpoint before it can be closed."""
FULL_DISK_EVERY_TICKS = 50
"""The ticks (5 s) between two checkpoints of a replica that applies entries while its disk is full."""
LOG_SEGMENTS_MIN = 3
"""Even on a full disk, the log may keep its current segment, the one before it and the spare. It gives up the older one
if the disk is starved, because no write would be accepted to move the log on.
"""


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
        self._env = env
        self._settings = env.settings
        self._observer = env.observer
        self._registry = registry
        self._replicas = registry.replicas
        self._log = log
        self._wal = log.wal
        self._lifecycle = lifecycle
        self._snapshots = snapshots
        self._compactor = compactor
        self._flusher = flusher
        self._space = space
        self._retention = LogRetention(env, registry, log.wal, snapshots, self._compact)
        self._running: ReplicaId = NO_REPLICA
        """The replica that is taking a checkpoint, or `NO_REPLICA`."""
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
        self._timers = env.timers
        self._closed = False
        self.checkpoints = 0
        self.log_bytes_max = env.settings.storage.log_bytes_max
        """The size beyond which the log is compacted."""
        self._log_room_bytes: int | None = None

    def set_log_room(self, room_bytes: int | None) -> None:
        """Also compacts the log beyond `room_bytes`, which caches leave to it on a small disk. None ends that."""
        self._log_room_bytes = room_bytes

    @property
    def running(self) -> bool:
        """Whether this node is taking a checkpoint of one of its replicas."""
        return self._running != NO_REPLICA

    def tick(self) -> None:
        """Compacts a log that exceeds its target, and starts the next checkpoint and database sync if they are due."""
        self._retention.tick()
        oldest_owner = self._oldest_segment_owner()
        if oldest_owner is not None:
            self._compact(oldest_owner)
        target_bytes = self._log_target_bytes()
        if target_bytes < self.log_bytes_max and self._wal.log_bytes - self._wal.bytes_needed() > target_bytes // 4:
            self._log.housekeep()  # Within the next second, a fast client could fill a small disk.
        if self._timers.is_due(VISIT_ALL_EVERY_TICKS):
            self._due |= {key: None for key, replica in self._replicas.items() if replica.state.wants_checkpoint()}
            self._requested = {key: anew for key, anew in self._requested.items() if key in self._replicas}
            self._not_before = {key: tick for key, tick in self._not_before.items() if tick > self._timers.now}
        if self._timers.is_due(FULL_DISK_EVERY_TICKS):
            self._relieve_full_disks()
        self._begin_next()
        self._sync_next()

    def _relieve_full_disks(self) -> None:
        """Requests the checkpoints that give the space of deleted keys back to this node, or to a follower."""
        is_full = self._env.disk_free() < self._settings.storage.disk_free_bytes_min
        for replica in self._replicas.values():
            if (is_full or replica.space.blocked_followers) and _applied_since_checkpoint(replica):
                self.request(replica)
            elif _followers_needing_snapshot(replica):
                self._compact(replica)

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
                replica.state.flush()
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
        oldest_owner = self._oldest_segment_owner()
        if oldest_owner is not None and self._may_begin(oldest_owner) and self._checkpoint_would_free_log(oldest_owner):
            return oldest_owner
        urgency = {replica: self._urgency(replica) for replica in candidates}
        due = [replica for replica in candidates if urgency[replica] >= 1]
        self._due = {replica.replica_id: None for replica in due}
        return max(due, key=urgency.__getitem__, default=None)

    def _urgency(self, replica: Replica) -> float:
        """Returns how urgently the replica needs a checkpoint, as the largest fraction of a limit that it has used. At
        1 or more a checkpoint is due.

        To stagger the checkpoints of a group, the limits are scaled by 1, 7/8 or 6/8, depending on the replica's id.
        The three replicas of a group have consecutive ids.
        """
        settings = self._settings
        try:
            retained, state_bytes = replica.state.retained_bytes(), replica.space.state_bytes
            for_space = self._space.urgency(replica)
        except Exception as error:  # noqa: BLE001 - the supervisor of replicas
            self._lifecycle.on_error(replica, error)
            return 0
        return max(
            replica.checkpoint_log_bytes / min(settings.storage.log_bytes_per_checkpoint, self._log_share_bytes(2)),
            retained / max(settings.retained_bytes_min, state_bytes // RETAINED_DIVISOR),
            for_space,
            float(replica.state.wants_checkpoint()),
        ) / (1 - replica.replica_id % 3 / 8)

    def _may_begin(self, replica: Replica) -> bool:
        """Returns whether the replica has a state, has room to flush it, and is not backing off after a failure."""
        due = self._not_before.get(replica.replica_id, 0) <= self._timers.now
        return due and self._registry.has_state(replica) and self._space.may_checkpoint(replica)

    def _log_limit_bytes(self) -> int:
        """Returns `log_bytes_max`, or the room that caches leave to the log if that is less."""
        return min(self.log_bytes_max, self._log_room_bytes or self.log_bytes_max)

    def _log_target_bytes(self) -> int:
        """Returns the size to which checkpoints keep the log: its limit, or what fits outside the disk's reserve."""
        storage = self._settings.storage
        fitting = self._wal.log_bytes + self._env.disk_free() - storage.disk_free_bytes_min
        segments_min = LOG_SEGMENTS_MIN - 1 if is_disk_starved(self._env) else LOG_SEGMENTS_MIN
        return min(self._log_limit_bytes(), max(fitting, segments_min * storage.segment_bytes))

    def _log_exceeds(self, size_bytes: int) -> bool:
        """Returns whether the log is larger than `size_bytes`, not counting segments that can already be deleted."""
        return self._wal.log_bytes > size_bytes and self._wal.bytes_needed() > size_bytes

    def _oldest_segment_owner(self) -> Replica | None:
        """Returns the replica that holds the oldest log segment, or None if the log is within its target."""
        if not self._log_exceeds(self._log_target_bytes()):
            return None
        oldest_owner = self._wal.retained_by()
        return None if oldest_owner is None else self._replicas.get(oldest_owner)

    def _log_share_bytes(self, part: int) -> int:
        """Returns one replica's equal share of `log_bytes_max`, divided by `part`."""
        return max(1, self._settings.storage.log_bytes_max // (part * max(1, len(self._replicas))))

    # --- Taking it ----------------------------------------------------------------------------------------------------

    def begin(self, replica: Replica) -> None:
        """Begins a checkpoint of the replica by flushing its state."""
        self._set_running(replica.replica_id)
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
            self._set_running(NO_REPLICA)
            return
        try:
            if replica.state.needs_to_grow():
                # The database can be reopened with a larger map only if no commit follows the checkpoint. This blocks
                # the event loop for one small sync, each time that the file has doubled beyond 16 GiB.
                replica.state.checkpoint_now()
                self._on_checkpoint(replica, None)
            else:
                replica.state.begin_checkpoint(partial(self._on_checkpoint, replica))
        except Exception as error:  # noqa: BLE001 - the supervisor of replicas
            self._set_running(NO_REPLICA)
            self._lifecycle.on_error(replica, error)

    def _on_checkpoint(self, replica: Replica, error: RaftCacheError | None) -> None:
        """Handles the end of a checkpoint. It compacts the log on success, and schedules a retry after an `error`."""
        self._set_running(NO_REPLICA)
        self._space.resume(replica)
        if isinstance(error, (SyncFailed, Corruption)):
            self._lifecycle.on_error(replica, error)
        if self._closed or not self._registry.is_running(replica):
            return
        if error is not None:
            self._not_before[replica.replica_id] = self._timers.now + RETRY_TICKS
            self._observer.event("checkpoint_failed", shard=replica.shard, error=error.message)
            return
        meta = replica.state.newest()
        assert meta is not None, f"replica {replica.replica_id} has just taken a checkpoint"
        self.checkpoints += 1
        if not usable_bytes(self._env):
            # A verification retains the pages that this checkpoint was to release.
            replica.state.cancel_retaining_verifications()
        if not self._requested.get(replica.replica_id):
            self._requested.pop(replica.replica_id, None)
        replica.log.set_snapshot(meta)
        replica.on_checkpoint(meta.index)
        self._observer.event("checkpoint_taken", shard=replica.shard, index=meta.index)
        self._compact(replica)
        try:
            self._compactor.on_checkpoint(replica)
        except Exception as failure:  # noqa: BLE001 - the supervisor of replicas
            self._lifecycle.on_error(replica, failure)
        if self._space.paused or self._due.keys() - {replica.replica_id}:
            self._env.scheduler.call_soon(self._begin_next)

    def _sync_next(self) -> None:
        """Starts to sync the database that has the most unsynced bytes, if that is due and no sync is running."""
        if self._syncing:
            return
        chosen, chosen_bytes = None, SYNC_EVERY_BYTES
        for replica in self._registry.to_visit():
            try:
                if not replica.stopped and (unsynced := replica.state.unsynced_bytes()) >= chosen_bytes:
                    chosen, chosen_bytes = replica, unsynced
            except Exception as error:  # noqa: BLE001 - the supervisor of replicas
                self._lifecycle.on_error(replica, error)
        if chosen is not None:
            chosen.state.begin_sync(partial(self._on_synced, chosen))
            self._syncing = self._log.checkpoint_running = True

    def _on_synced(self, replica: Replica, error: RaftCacheError | None) -> None:
        """Handles the end of a sync between two checkpoints. A failed sync ends the process."""
        self._syncing = False
        self._log.checkpoint_running = self.running
        if isinstance(error, SyncFailed):
            self._lifecycle.on_error(replica, error)

    def _set_running(self, replica_id: ReplicaId) -> None:
        """Records which replica takes a checkpoint, and tells the log writer, whose syncs may be slow meanwhile."""
        self._running = replica_id
        self._log.checkpoint_running = self.running or self._syncing

    # --- Compacting the log -------------------------------------------------------------------------------------------

    def _compact(self, replica: Replica) -> None:
        """Compacts the replica's log up to its checkpoint, except for entries that other
        replicas need. Some trailing entries also stay, unless the log exceeds its target.
        """
        newest = replica.log.snapshot()
        # A stopped replica may reopen from an older checkpoint than this one, as it does after `StateCompactor`'s switch.
        if newest is None or replica.stopped:
            return
        # Other limits come second, or the retention would stop calling back while a voter is still catching up.
        compact_to = self._retention.limit_compaction(replica, min(newest.index, replica.log.last_index()))
        compact_to = min(compact_to, self._needed_after(replica))
        if not (self._log_exceeds(self._log_target_bytes()) or _followers_needing_snapshot(replica)):
            trailing = min(self._settings.storage.trailing_log_bytes, self._log_share_bytes(4))
            compact_to = replica.log.index_keeping(trailing, upto=compact_to)
        if compact_to >= replica.log.first_index():
            self._compactor.on_log_compacted(replica, compact_to)
            self._log.write_later(ReplicaWrite(replica.replica_id, compact_to=compact_to))

    def _needed_after(self, replica: Replica) -> Index:
        """Returns the index up to which the log can be compacted without dropping entries that followers need. That is
        the last index if they need none, or if there is no space to keep entries for them.
        """
        settings, last = self._settings, replica.log.last_index()
        if self._wal.log_bytes > CATCH_UP_LOG_FACTOR * settings.storage.log_bytes_max:
            return last
        if (
            self._log_exceeds(self._log_limit_bytes())
            and self._env.disk_free() < 2 * settings.storage.disk_free_bytes_min
        ):
            # Compact now, before the node has to refuse writes.
            return last
        is_long = self._log_exceeds(self._log_target_bytes())
        ignored = list(replica.space.blocked_followers) if is_long else _followers_needing_snapshot(replica)
        return min(
            (
                last,
                *self._snapshots.indexes_being_sent(replica),
                *self._compactor.indexes_needed(replica),
                *([replica.raft.log_needed_after(ignored)] if replica.is_leader else []),
            )
        )

    def _checkpoint_would_free_log(self, replica: Replica) -> bool:
        """Returns whether a new checkpoint would allow more of the replica's log to be compacted."""
        needed_after = min(self._needed_after(replica), self._retention.needed_after(replica))
        return _applied_since_checkpoint(replica) and _checkpoint_index(replica) < needed_after


def _followers_needing_snapshot(replica: Replica) -> list[ReplicaId]:
    """Returns the followers whose disks are full, and would no longer be if a snapshot replaced their state."""
    return [key for key, size in replica.space.blocked_followers.items() if replica.space.state_bytes <= size]


def _checkpoint_index(replica: Replica) -> Index:
    """Returns the index of the last log entry that the replica's checkpoint includes, or 0 if it has none."""
    newest = replica.log.snapshot()
    return Index(0) if newest is None else newest.index


def _applied_since_checkpoint(replica: Replica) -> bool:
    """Returns whether the replica has applied entries since its checkpoint. An entry without data counts, because it
    also keeps a log segment from being deleted.
    """
    return replica.machine is not None and _checkpoint_index(replica) < replica.machine.applied_index
