"""Opens, creates, rebuilds and destroys the replicas of one node.

    the log has it ──open──► running without a state ──its checkpoint is checked──► running
    running ──a damaged record──► `RecordRepair`; only work that cannot wait for that stops the replica
    running ──other damage──► stopped ──open──► as above; if the checkpoint is damaged too, the leader sends a snapshot
    the metadata adds it ──create──► running and empty, until its leader sends a snapshot
    the metadata drops it, and its group has removed it ──destroy──► a tombstone in the log, and no files

Rules of this file:
- the write-ahead log says which replicas are here, and the cluster metadata says which should be;
- a replica is destroyed only if the metadata is newer than it and no longer lists it, *and* its group has committed a
  configuration without it (`ReplicaGc`). The metadata may be out of date, and does not prove that a replica has no
  vote. The exception is a shard that the metadata has dropped as a whole after a split, which is gone for good;
- a node has at most one replica of a shard. The next one is created when the previous one is gone;
- a replica that the metadata lists as a *voter* is never created. It was here, has voted and is lost, and a blank one
  in its place could vote twice in one term. It stays absent until it is replaced;
- a replica that cannot be opened stops no other. It is retried with exponential backoff;
- replicas are created and destroyed between two syncs of the log.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial

from raftcache.catalog.metadata import ShardMetadata
from raftcache.catalog.shard_change import NewShard
from raftcache.errors import Corruption, RecordDamaged, StorageFull, Unavailable, UnsupportedVersion
from raftcache.model.ids import NO_REPLICA, Index, ReplicaId, ShardId
from raftcache.raft.core import Raft, RaftConfig
from raftcache.raft.messages import Configuration
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.bootstrap import create_first_replica
from raftcache.shard.raft_groups.log_writer import LogWriter
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.replica_gc import ReplicaGc
from raftcache.shard.raft_groups.state_verification import VerificationQueue
from raftcache.shard.replica.pending_requests import PendingRequests
from raftcache.shard.replica.replica import Replica
from raftcache.statemachine.machine import StateMachine
from raftcache.storage.state.engine import PageDamaged, StateLost
from raftcache.storage.state.manifest import SyncFailed
from raftcache.storage.state.snapshot_file import SnapshotFile
from raftcache.storage.state.store import StateStore
from raftcache.storage.wal.wal import ReplicaLog, ReplicaWrite

NEVER = 1 << 62
"""A tick that is never reached. It marks an absent replica for which no retry is scheduled."""
BACKOFF_TICKS_MIN = 10
"""The shortest backoff (1 s) between two attempts to open or rebuild a replica."""
BACKOFF_TICKS_MAX = 600
"""The longest backoff (1 min) for opening or rebuilding a replica, as on a full disk or after repeated failures."""


@dataclass(slots=True)
class AbsentReplica:
    """A replica that should run on this node and does not, because it failed to open or its log is lost."""

    shard: ShardId
    reason: str
    due_tick: int = NEVER
    """The tick of the next attempt to open the replica, or `NEVER`."""
    attempts: int = 0


class ReplicaLifecycle:
    """Manages this node's replicas, and rebuilds or stops those that fail. It is used only on the event loop."""

    def __init__(
        self, env: Env, registry: ReplicaRegistry, ready_queue: ReadyQueue, log: LogWriter, pending: PendingRequests
    ) -> None:
        self.absent: dict[ReplicaId, AbsentReplica] = {}
        """The replicas that should run here and do not, each with the reason, which the node's status shows."""
        self._replica_gc = ReplicaGc(env, registry, on_left=self.match_metadata_soon)
        self.verifications = VerificationQueue(env, registry, self._on_verified)
        self._env = env
        self._observer = env.observer
        self._registry = registry
        self._ready_queue = ready_queue
        self._log = log
        self._wal = log.wal
        self._pending = pending
        self._timers = env.timers
        self._state_losses: dict[ReplicaId, tuple[Index, int]] = {}
        """`(applied index, repeats)` for each replica that has lost its state. The index is the highest that it had
        reached at a loss. `repeats` counts the later losses that came before it got further, and sets the rebuild's
        backoff.
        """
        self._rebuild_ticks: dict[ReplicaId, int] = {}
        """The tick at which each stopped replica is rebuilt next."""
        self._match_failed = False
        """Whether a full disk has kept replicas from being created or destroyed. That is retried every second."""

    def open_all(self) -> Iterator[None]:
        """Opens every replica that the write-ahead log knows, and yields after each so that the event loop can run.

        Raises: `UnsupportedVersion` if a newer release wrote the files.
        """
        for replica_id in self._wal.replicas():
            self._try_open(replica_id, self._wal.shard(replica_id), attempts=0)
            yield

    def start_timers(self) -> None:
        """Starts the timers that retry failed attempts to open, rebuild, create or destroy a replica."""
        self._timers.every(1, self._retry_due)
        self._timers.every(1, self.verifications.tick)
        self._replica_gc.start_timers()
        self._timers.every(BACKOFF_TICKS_MIN, self._retry_failed_match)

    def _retry_due(self) -> None:
        """Tries again to open or rebuild the replicas whose backoff has ended."""
        for replica_id, absent in list(self.absent.items()):
            if absent.due_tick <= self._timers.now:
                absent.due_tick = NEVER
                self._log.between_syncs(f"open {replica_id}", partial(self._retry_open, replica_id))
        for replica_id, due_tick in list(self._rebuild_ticks.items()):
            if due_tick <= self._timers.now:
                del self._rebuild_ticks[replica_id]
                replica = self._registry.replicas.get(replica_id)
                if replica is not None:
                    self._reopen_soon(replica)

    def _retry_failed_match(self) -> None:
        if self._match_failed:
            self.match_metadata_soon()

    def not_serving(self) -> list[tuple[ShardId, str]]:
        """Returns the shards whose replica on this node is stopped or absent, each with the reason."""
        stopped = [(replica.shard, replica.stopped) for replica in self._registry.replicas.values() if replica.stopped]
        return stopped + [(absent.shard, absent.reason) for absent in self.absent.values()]

    def without_state(self) -> list[tuple[ShardId, str]]:
        """Returns the shards whose replica on this node is verifying its state or has lost it, each with a phrase that
        says which. Replicas that are joining or leaving their group do not count, nor do shards without slots.
        """
        return [
            (replica.shard, "verifying its state" if replica.is_verifying else "waiting for a snapshot")
            for replica in self._registry.replicas.values()
            if (replica.is_verifying or replica.has_lost_state) and self._should_serve(replica)
        ]

    def leaderless(self) -> list[ShardId]:
        """Returns the shards with slots whose replica here knows no leader, unless it is joining or leaving."""
        return [
            replica.shard
            for replica in self._registry.replicas.values()
            if replica.raft.leader == NO_REPLICA and self._should_serve(replica)
        ]

    def _should_serve(self, replica: Replica) -> bool:
        """Returns whether the cluster needs the replica's shard, and the replica is neither joining nor leaving it."""
        is_leaving = replica.replica_id in self._replica_gc.unconfirmed
        return self._registry.is_needed(replica.shard) and not is_leaving and not self._is_joining(replica)

    def _is_joining(self, replica: Replica) -> bool:
        """Returns whether the replica is being added to its group, and is not a voter yet."""
        listed = self._registry.metadata.shards.get(replica.shard)
        votes = replica.replica_id in replica.raft.configuration.voters
        return not votes and listed is not None and self._registry.node in listed.receiving_nodes()

    def catching_up(self) -> list[ShardId]:
        """Returns the shards whose voter on this node is catching up with a leader: it needs a snapshot, or has never
        caught up since it was opened. A voter that merely lags is left out, so that an overload does not take nodes out
        of service. So is a promoted learner, which its leader has found in sync.
        """
        return [
            replica.shard
            for replica in self._registry.replicas.values()
            if (
                (replica.was_opened_as_voter and replica.staleness.caught_up_ns is None)
                or replica.raft.behind_compaction
            )
            and replica.raft.leader not in (NO_REPLICA, replica.replica_id)
            and replica.replica_id in replica.raft.configuration.voters
            and self._should_serve(replica)
        ]

    # --- Opening ------------------------------------------------------------------------------------------------------

    def _try_open(self, replica_id: ReplicaId, shard: ShardId, *, attempts: int) -> None:
        """Opens a replica. If that fails, it records the replica as absent and schedules a retry; `attempts` counts the
        earlier retries.

        Raises: `UnsupportedVersion` if a newer release wrote the files.
        """
        try:
            self._open(replica_id, shard)
        except UnsupportedVersion:
            raise
        except SyncFailed as error:
            self._env.fatal(f"the state of shard {shard}: {error}")
        except Exception as error:  # noqa: BLE001 - the supervisor of replicas
            self._set_absent(replica_id, AbsentReplica(shard, f"{type(error).__name__}: {error}", 0, attempts))

    def _set_absent(self, replica_id: ReplicaId, absent: AbsentReplica) -> None:
        """Records and reports an absent replica, and schedules a retry unless `absent.due_tick` is `NEVER`."""
        if absent.due_tick != NEVER:
            absent.due_tick = self._timers.now + _backoff_ticks(absent.attempts + 1)
        self.absent[replica_id] = absent
        self._observer.event("replica_stopped", shard=absent.shard, replica=replica_id, reason=absent.reason)

    def _retry_open(self, replica_id: ReplicaId) -> None:
        """Tries again to open a replica that failed to open earlier, unless it has been destroyed meanwhile."""
        absent = self.absent.pop(replica_id, None)
        if absent is not None and replica_id in self._wal.replicas():
            self._try_open(replica_id, absent.shard, attempts=absent.attempts + 1)

    def _open(self, replica_id: ReplicaId, shard: ShardId, state: StateStore | None = None) -> Replica:
        """Builds a running replica from what is on disk, and registers it. Its state machine is that of its checkpoint,
        and the log after that is applied later. If the checkpoint must be verified first, it has no state machine yet.
        """
        settings = self._env.settings
        log = self._wal.log(replica_id)
        state = state or self._env.open_state(replica_id, shard)
        try:
            if log.unreadable:
                self._log.cut_at_damage(replica_id)
            machine = self._load_state(replica_id, shard, log, state)
            self._wal.reattach_remnants(replica_id)
            checkpoint = state.checkpoints.newest() if machine is not None or state.verification.is_needed else None
            configuration = Configuration() if checkpoint is None else checkpoint.configuration
            applied = Index(0) if machine is None else machine.applied_index
            configured_at = checkpoint.index if checkpoint is not None and machine is None else applied
            raft = Raft(
                RaftConfig(replica_id, settings.raft, push_commits=settings.push_commits),
                log,
                hard_state=self._wal.hard_state(replica_id),
                configuration=configuration,
                configurations=log.configurations(after=configured_at),
                applied=applied,
                committed=min(log.committed, log.last_index()),
                vote_floor=self._wal.floor(replica_id),
                state_unverified=state.verification.is_needed,
                random=self._env.random,
                now_ns=self._env.clock.monotonic_ns(),
            )
        except BaseException:
            state.close()
            raise
        replica = Replica(
            self._env, self._pending, self._ready_queue.add, raft=raft, log=log, state=state, machine=machine
        )
        self._registry.add(replica)
        self._ready_queue.remove(replica_id)
        self._observer.event(
            "replica_opened", shard=shard, replica=replica_id, applied=applied, last_index=log.last_index()
        )
        if replica.is_verifying:
            self.verifications.add(replica)
        return replica

    def _load_state(
        self, replica_id: ReplicaId, shard: ShardId, log: ReplicaLog, state: StateStore
    ) -> StateMachine | None:
        """Opens a replica's state machine at its checkpoint, and makes its log consistent with it. Returns None if the
        replica is new, its checkpoint must be verified first, or its state is lost.

        If the state is lost, the log and the vote are still intact. The Raft core then asks its leader for a snapshot;
        until that is installed it votes and acknowledges, but neither campaigns nor serves.
        """
        log.forget_snapshot()
        state.files.on_damage = partial(self._on_damage, shard)
        try:
            records, checkpoint = state.open(), state.checkpoints.newest()
            if checkpoint is None or (records is None and not state.verification.has_passed):
                return None
            machine = None if records is None else self._env.load_machine(state, records)
        except Corruption as damage:
            self._observer.event("state_lost", shard=shard, replica=replica_id, reason=str(damage))
            state.close()
            return None
        if machine is not None:
            log.set_snapshot(checkpoint)
        if log.term(checkpoint.index) != checkpoint.term and checkpoint.index > log.start_index:
            # A crash came between installing a snapshot and recording it in the log, or damage has cut the log below
            # the checkpoint. Restart the log there, which only a usable state justifies. (If the checkpoint is
            # *before* the log's start, the Raft core treats the state as lost.)
            self._wal.write([ReplicaWrite(replica_id, snapshot=checkpoint)])
            self._wal.sync()
        return machine

    def _on_damage(self, shard: ShardId, path: str, found: str) -> None:
        self._observer.event("damage_found", shard=shard, file=path, reason=found)

    def _on_verified(self, replica: Replica) -> None:
        """Schedules reopening a replica whose verification has ended, whether or not its checkpoint is intact."""

        def reopen() -> None:
            if self._registry.is_running(replica) and replica.is_verifying:
                self._stop_for_rebuild(replica, "its checkpoint has been verified")
                self._reopen(replica)

        self._log.between_syncs(f"verified {replica.replica_id}", reopen)

    # --- Following the cluster metadata -------------------------------------------------------------------------------

    def match_metadata_soon(self) -> None:
        """Schedules creating and destroying replicas, so that this node has those that the metadata assigns to it."""
        self._log.between_syncs("match", self._match_metadata)

    def _match_metadata(self) -> None:
        """Destroys the replicas that have left their groups, and creates the newly assigned ones."""
        reported, self._match_failed = self._match_failed, False
        metadata = self._registry.metadata
        wanted = {
            placed.replica: (shard, placed.membership)
            for shard in [metadata.shards[number] for number in self._registry.assigned]
            for placed in shard.replicas
            if placed.node == self._registry.node
        }
        here = {replica_id: self._wal.shard(replica_id) for replica_id in self._wal.replicas()}
        unlisted = {r: shard for r, shard in here.items() if r not in wanted and r < metadata.next_replica}
        try:
            for replica_id in [
                *self._replica_gc.collectable(unlisted),
                *sorted(self.absent.keys() - here.keys() - wanted.keys()),
            ]:
                self._destroy(replica_id)
                here.pop(replica_id, None)
            occupied = set(here.values())
            for replica_id in sorted(wanted.keys() - here.keys() - self.absent.keys() - self._wal.removed()):
                shard, membership = wanted[replica_id]
                if shard.shard in occupied:
                    continue
                if membership == "voter":
                    reason = "it was a voter here and its log is gone: replace it (`raftcache shard replicas move`)"
                    self._set_absent(replica_id, AbsentReplica(shard.shard, reason))
                else:
                    self._create(replica_id, shard)
        except SyncFailed as error:
            self._env.fatal(error.message)
        except (StorageFull, StateLost) as full:
            self._match_failed = True
            if not reported:
                self._observer.event("disk_low", reason=full.message)

    def _create(self, replica_id: ReplicaId, shard: ShardMetadata) -> None:
        """Creates and opens a replica. A new member of a running group starts empty, and its leader sends it a
        snapshot. A replica of a shard that a split creates gets the initial state.

        Raises: `StorageFull`, or `StateLost` if the initial state cannot be written. The replica then does not exist.
        After `SyncFailed` the process must exit.
        """
        if isinstance(shard.change, NewShard):
            create_first_replica(self._registry.metadata, shard, replica_id, self._wal, self._env)
        else:
            self._wal.create(replica_id, shard.shard, None)
        self._wal.sync()
        self._try_open(replica_id, shard.shard, attempts=0)

    def _destroy(self, replica_id: ReplicaId) -> None:
        """Writes a durable tombstone for a replica that its group has removed, then fails its requests and deletes its
        files.

        Raises: `StorageFull`, in which case nothing was done.
        """
        absent = self.absent.get(replica_id)
        if replica_id in self._wal.replicas():
            self._wal.remove(replica_id)
            self._wal.sync()
        self.absent.pop(replica_id, None)
        self._replica_gc.on_destroyed(replica_id)
        self._state_losses.pop(replica_id, None)
        self._rebuild_ticks.pop(replica_id, None)
        replica = self._registry.replicas.get(replica_id)
        if replica is None:
            assert absent is not None, f"replica {replica_id} is neither running nor absent"
            self._env.open_state(replica_id, absent.shard).destroy()
            return
        self._registry.remove(replica)
        self._ready_queue.remove(replica_id)
        self._log.drop(replica)
        replica.fail_requests(Unavailable(f"shard {replica.shard} left this node"))
        replica.state.destroy()
        self._observer.event("replica_removed", shard=replica.shard, replica=replica_id)

    # --- Damage -------------------------------------------------------------------------------------------------------

    def rebuild(self, replica: Replica, reason: str, *, from_peers: bool = False, is_damaged: bool = True) -> None:
        """Stops a replica that has lost its state, and starts it again from its checkpoint and log, as after a crash.

        If the state `is_damaged`, the whole checkpoint is verified first, and the leader sends a snapshot if that fails.
        `from_peers` forces a snapshot and bans the checkpoint for good. It is for a checkpoint that would pass
        verification but holds wrong data.

        The first attempt starts at once. If the state is lost again without progress (an entry that cannot be applied,
        a full disk), the attempts back off. The first of those verifies the checkpoint in any case, because a full disk
        does not rule out damage.
        """
        if replica.stopped:
            return
        self._observer.event("state_lost", shard=replica.shard, replica=replica.replica_id, reason=reason)
        self._stop_for_rebuild(replica, reason, from_peers=from_peers)
        if from_peers:
            # At once, so that no restart brings the wrong state back. If this fails, `_reopen` tries again.
            with suppress(StateLost, SyncFailed):
                replica.state.refuse(reason)
        applied, repeats = self._state_losses.get(replica.replica_id, (Index(0), 0))
        repeats = 0 if replica.raft.applied > applied else repeats + 1
        self._state_losses[replica.replica_id] = (max(applied, replica.raft.applied), repeats)
        if is_damaged or repeats == 1:
            replica.state.verification.suspect_damage()
        if repeats:
            self._rebuild_ticks[replica.replica_id] = self._timers.now + _backoff_ticks(repeats)
        else:
            self._reopen_soon(replica)

    def give_up_state(self, replica: Replica, reason: str) -> None:
        """Restarts a replica without its state, whose damage cannot be repaired in place. It then asks for a snapshot."""
        if not replica.stopped:
            replica.state.verification.mark_damaged(reason)
            self.restart(replica, reason)

    def replace_state(self, replica: Replica, snapshot: SnapshotFile) -> None:
        """Restarts a replica from `snapshot`, a compact copy of one of its own checkpoints, to free disk space.

        Its log must still hold the entries after that snapshot.
        """
        self._stop_for_rebuild(replica, "its database is replaced by a compact copy")
        try:
            replica.state.replace_by(snapshot)
            self._observer.event("state_compacted", shard=replica.shard, bytes=snapshot.size)
        except (StateLost, SyncFailed) as error:
            # Reopening goes back to whichever database the manifest names, or ends the process after a failed sync.
            self._observer.event("state_lost", shard=replica.shard, replica=replica.replica_id, reason=error.message)
        self._reopen_soon(replica)

    def restart(self, replica: Replica, reason: str) -> None:
        """Stops an intact replica, and soon opens it again from its checkpoint and log."""
        self._stop_for_rebuild(replica, reason)
        self._reopen_soon(replica)

    def discard_state(self, replica: Replica, *, outdated: bool) -> None:
        """Takes the next step to delete a replica's state. If that is in use, the replica restarts without it, and the
        next call deletes it.
        """
        try:
            if replica.machine is None and not replica.is_verifying:
                self._observer.event("state_discarded", shard=replica.shard, bytes=replica.state.files.file_bytes())
                replica.state.discard()
                return
            self._stop_for_rebuild(
                replica, "its database is discarded to free space for a snapshot", from_peers=not outdated
            )
            self._reopen_soon(replica)
            if outdated:
                replica.state.mark_outdated()
        except (StateLost, SyncFailed) as error:
            self.on_error(replica, error)

    def discard_entries(self, replica: Replica, index: Index) -> None:
        """Restarts a replica that has no state, and drops its committed entries up to `index` meanwhile."""

        def compact_and_reopen() -> None:
            if self._registry.replicas.get(replica.replica_id) is replica:
                with suppress(StorageFull):  # The next offer of a snapshot repeats the attempt.
                    self._wal.write([ReplicaWrite(replica.replica_id, compact_to=index)], use_reserve=True)
                    self._wal.sync()
            self._reopen(replica)

        self._stop_for_rebuild(replica, "its old log entries are discarded to free space for a snapshot")
        self._log.between_syncs(f"reopen {replica.replica_id}", compact_and_reopen)

    def _stop_for_rebuild(self, replica: Replica, reason: str, *, from_peers: bool = False) -> None:
        """Stops a replica that is about to be opened again, and fails its requests so that they go to another node."""
        replica.stop_for_rebuild(reason, from_peers=from_peers)
        self._log.drop(replica)
        replica.fail_requests(Unavailable(f"shard {replica.shard} is rebuilding its database on this node: {reason}"))

    def _reopen_soon(self, replica: Replica) -> None:
        """Schedules opening a stopped replica again from its checkpoint, between two syncs of the log."""
        self._log.between_syncs(f"reopen {replica.replica_id}", partial(self._reopen, replica))

    def _reopen(self, replica: Replica) -> None:
        """Replaces a stopped replica with one opened anew from disk. If that fails, it schedules another attempt."""
        if self._registry.replicas.get(replica.replica_id) is not replica:
            return
        try:
            if replica.rebuilds_from_peers:
                replica.state.refuse(replica.stopped)
            replica.state.close()
            if replica.machine is not None:
                replica.machine.table.free_indexes()
            self._open(replica.replica_id, replica.shard, replica.state).inherit_counters(replica)
        except SyncFailed as error:
            self._env.fatal(f"the state of shard {replica.shard}: {error}")
        except Exception as error:  # noqa: BLE001 - the supervisor of replicas
            replica.stop(f"{type(error).__name__}: {error}")
            applied, repeats = self._state_losses.get(replica.replica_id, (Index(0), 0))
            self._state_losses[replica.replica_id] = (applied, repeats + 1)
            self._rebuild_ticks[replica.replica_id] = self._timers.now + _backoff_ticks(repeats + 1)
            self._observer.event(
                "replica_stopped", shard=replica.shard, replica=replica.replica_id, reason=replica.stopped
            )

    @contextmanager
    def supervise(self, replica: Replica) -> Iterator[None]:
        """Passes any exception of the `with` block to `on_error`. It takes a microsecond, so the data path does not use it."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - the supervisor of replicas
            self.on_error(replica, error)

    def on_read_error(self, replica: Replica, error: Exception) -> None:
        """Like `on_error`, for work that has changed nothing. The replica keeps running if its damage can be repaired."""
        if not replica.state.verification.note_damage(error):
            self.on_error(replica, error)

    def on_error(self, replica: Replica, error: Exception) -> None:
        """Handles an exception that a replica's code has raised. Damage to its state starts a rebuild, and a failed
        sync ends the process. Anything else is a bug, and stops the replica.

        After a damaged record, the rebuild waits for its repair. If no replica has a copy of it, the state is given up.
        """
        if isinstance(error, PageDamaged):
            error = error.damage
        if isinstance(error, SyncFailed):
            self._env.fatal(f"the state of shard {replica.shard}: {error}")
        elif isinstance(error, RecordDamaged) and replica.state.verification.note_damage(error):
            if replica.state.known_damage.add_stop(error).is_lost_everywhere:
                self.give_up_state(replica, f"{error}; no replica has an intact copy")
            else:
                # The error may have interrupted a change, but it is no reason to verify everything before the restart.
                self.rebuild(replica, str(error), is_damaged=False)
        elif isinstance(error, (Corruption, StateLost)):
            # LMDB does not always say why a commit has failed, but a full disk is no reason to suspect its pages.
            is_disk_full = self._env.disk_free() < self._env.settings.storage.segment_bytes
            self.rebuild(replica, str(error), is_damaged=isinstance(error, Corruption) or not is_disk_full)
        else:
            self.stop(replica, error)

    def stop(self, replica: Replica, error: BaseException) -> None:
        """Stops one replica until the node restarts, because of the bug that raised `error`, and fails its requests."""
        replica.stop(f"{type(error).__name__}: {error}")
        self._log.drop(replica)
        replica.fail_requests(Unavailable(f"shard {replica.shard} stopped on this node: {replica.stopped}"))
        self._observer.event("replica_stopped", shard=replica.shard, replica=replica.replica_id, reason=replica.stopped)


def _backoff_ticks(attempts: int) -> int:
    """Returns the ticks to wait after `attempts` failures in a row."""
    assert attempts > 0, attempts
    return int(min(BACKOFF_TICKS_MIN << min(attempts - 1, 16), BACKOFF_TICKS_MAX))
