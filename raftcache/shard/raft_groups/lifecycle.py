"""The life of the replicas of one node: found at the start, created, rebuilt, removed.

    log knows it ──open──► running ──damage──► stopped ──rebuild──► running        (checkpoint, then the log after it)
    directory gives it ──create──► running, empty: its leader sends a snapshot
    directory takes it, group has let it go ──destroy──► tombstone in the log, no files

Rules of this file:
- the log says which replicas are here; the directory says which should be;
- a replica is destroyed only if the directory is newer than it and no longer lists it, *and* its group has committed a
  configuration without it (`ReplicaGc`). A directory may be an old copy, and does not prove that a replica has no vote;
- a node has at most one replica of a shard. The next one is created when the one before is gone;
- a replica that the directory lists as a *voter* is never created. It was here, voted, and is lost: a blank one in its place
  could vote twice in one term (pitfall 35). It stays absent until an operator replaces it;
- a replica that cannot be opened stops no other. It is tried again, with growing pauses;
- replicas are created and destroyed between two syncs of the log.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

from raftcache.catalog.metadata import ShardMetadata
from raftcache.catalog.shard_change import NewShard
from raftcache.errors import Corruption, StorageFull, Unavailable, UnsupportedVersion
from raftcache.ids import NO_REPLICA, Index, ReplicaId, ShardId
from raftcache.raft.configuration import decode_configuration
from raftcache.raft.core import Raft, RaftConfig
from raftcache.raft.messages import Configuration, SnapshotMeta
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.bootstrap import create_first_replica
from raftcache.shard.raft_groups.log_writer import LogWriter
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.replica_gc import ReplicaGc
from raftcache.shard.replica.pending_requests import PendingRequests
from raftcache.shard.replica.replica import Replica
from raftcache.statemachine.machine import StateMachine
from raftcache.storage.state.checkpoints import SyncFailed
from raftcache.storage.state.store import StateLost, StateStore
from raftcache.storage.wal.wal import ReplicaLog, ReplicaWrite

NEVER = 1 << 62
BACKOFF_TICKS_MIN = 10
"""Pause before a replica is rebuilt again without having made progress (1 s). The first attempt is made at once."""
BACKOFF_TICKS_MAX = 600
"""The longest pause, after doubling (1 min): the disk is full, or every attempt fails alike."""


@dataclass(slots=True)
class AbsentReplica:
    """A replica that should be here, and is not."""

    shard: ShardId
    reason: str
    due_tick: int = NEVER
    """When it is tried again."""
    attempts: int = 0


class ReplicaLifecycle:
    """See the module. One per node; everything runs on the loop."""

    def __init__(
        self, env: Env, registry: ReplicaRegistry, ready_queue: ReadyQueue, log: LogWriter, requests: PendingRequests
    ) -> None:
        self.absent: dict[ReplicaId, AbsentReplica] = {}
        """Not opened, and why; for the status."""
        self._replica_gc = ReplicaGc(env, registry, on_left=self.match_metadata_soon)
        self._env = env
        self._observer = env.observer
        self._registry = registry
        self._ready_queue = ready_queue
        self._log = log
        self._wal = log.wal
        self._pending = requests
        self._ticks = 0
        self._state_losses: dict[ReplicaId, tuple[Index, int]] = {}
        """The highest applied index at which the state was given up, and how often in a row it had not grown."""
        self._rebuild_ticks: dict[ReplicaId, int] = {}
        """Stopped replicas, and the tick at which each is rebuilt."""
        self._match_failed = False
        """The disk had no room to create or destroy what the directory wants; tried again every second."""

    def open_all(self) -> Iterator[None]:
        """Opens every replica that the log knows, one in each step. Raises: `UnsupportedVersion`: files of a newer release."""
        for replica_id in self._wal.replicas():
            self._try_open(replica_id, self._wal.shard(replica_id), attempts=0)
            yield

    def tick(self) -> None:
        """Tries again what is due."""
        self._ticks += 1
        for replica_id, absent in list(self.absent.items()):
            if absent.due_tick <= self._ticks:
                absent.due_tick = NEVER
                self._log.between_syncs(f"open {replica_id}", lambda r=replica_id: self._retry_open(r))  # type: ignore[misc]
        for replica_id, due_tick in list(self._rebuild_ticks.items()):
            if due_tick <= self._ticks:
                del self._rebuild_ticks[replica_id]
                replica = self._registry.replicas.get(replica_id)
                if replica is not None:
                    self._reopen_soon(replica)
        self._replica_gc.tick()
        if self._match_failed and self._ticks % BACKOFF_TICKS_MIN == 0:
            self.match_metadata_soon()

    def not_serving(self) -> list[tuple[ShardId, str]]:
        """The shards whose replica on this node does not work, each with the reason."""
        stopped = [(replica.shard, replica.stopped) for replica in self._registry.replicas.values() if replica.stopped]
        return stopped + [(absent.shard, absent.reason) for absent in self.absent.values()]

    def leaderless(self) -> list[ShardId]:
        """The shards whose replica on this node knows no leader. A replica that is coming or leaving does not count."""
        return [
            replica.shard
            for replica in self._registry.replicas.values()
            if replica.raft.leader == NO_REPLICA
            and replica.replica_id not in self._replica_gc.unconfirmed
            and not self._is_joining(replica)
        ]

    def _is_joining(self, replica: Replica) -> bool:
        """Whether it is being filled, and has no vote yet."""
        listed = self._registry.metadata.shards.get(replica.shard)
        votes = replica.replica_id in replica.raft.configuration.voters
        return not votes and listed is not None and listed.receiving_node() == self._registry.node

    def catching_up(self) -> list[ShardId]:
        """The shards whose voter on this node follows a leader, and has not been level with one since it was opened."""
        return [
            replica.shard
            for replica in self._registry.replicas.values()
            if replica.staleness.caught_up_ns is None
            and replica.raft.leader not in (NO_REPLICA, replica.replica_id)
            and replica.replica_id in replica.raft.configuration.voters
            and replica.replica_id not in self._replica_gc.unconfirmed
        ]

    # --- Opening ------------------------------------------------------------------------------------------------------

    def _try_open(self, replica_id: ReplicaId, shard: ShardId, *, attempts: int) -> None:
        try:
            self._open(replica_id, shard)
        except UnsupportedVersion:
            raise
        except Exception as error:  # noqa: BLE001 - the supervisor of replicas: one that cannot be opened stops no other
            self._set_absent(replica_id, AbsentReplica(shard, f"{type(error).__name__}: {error}", 0, attempts))

    def _set_absent(self, replica_id: ReplicaId, absent: AbsentReplica) -> None:
        if absent.due_tick != NEVER:
            absent.due_tick = self._ticks + _backoff_ticks(absent.attempts + 1)
        self.absent[replica_id] = absent
        self._observer.event("replica_stopped", shard=absent.shard, replica=replica_id, reason=absent.reason)

    def _retry_open(self, replica_id: ReplicaId) -> None:
        absent = self.absent.pop(replica_id, None)
        if absent is not None and replica_id in self._wal.replicas():
            self._try_open(replica_id, absent.shard, attempts=absent.attempts + 1)

    def _open(self, replica_id: ReplicaId, shard: ShardId, state: StateStore | None = None) -> Replica:
        """Builds a running replica from what is durable: a clean live state or a checkpoint, then the log after it."""
        settings = self._env.settings
        log = self._wal.log(replica_id)
        state = state or self._env.open_state(replica_id, shard)
        try:
            if log.unreadable:
                self._log.cut_at_damage(replica_id)
            machine = self._load_state(replica_id, shard, log, state)
            self._wal.reattach_remnants(replica_id)
            applied, configuration = Index(0), Configuration()
            if machine is not None:
                applied, configuration = machine.applied_index, decode_configuration(machine.configuration)
            raft = Raft(
                RaftConfig(
                    replica=replica_id,
                    election_timeout_ticks=settings.election_timeout_ticks,
                    heartbeat_ticks=settings.heartbeat_ticks,
                    tick_ns=settings.tick_ns,
                    append_bytes_max=settings.append_bytes_max,
                    inflight_messages_max=settings.inflight_messages_max,
                    inflight_bytes_max=settings.inflight_bytes_max,
                    uncommitted_bytes_max=settings.uncommitted_bytes_max,
                    committed_bytes_max_per_ready=settings.committed_bytes_per_ready,
                    reads_pending_max=settings.reads_pending_max,
                    push_commits=settings.push_commits,
                ),
                log,
                hard_state=self._wal.hard_state(replica_id),
                configuration=configuration,
                configurations=log.configurations(after=applied),
                applied=applied,
                committed=min(log.committed, log.last_index()),
                vote_floor=self._wal.floor(replica_id),
                random=self._env.random,
                now_ns=self._env.clock.monotonic_ns(),
            )
        except BaseException:
            state.discard_live()
            raise
        replica = Replica(self._env, self._pending, raft=raft, log=log, state=state, machine=machine)
        newest = log.snapshot()
        replica.checkpoint_log_bytes = log.bytes_between(newest.index if newest is not None else Index(0), applied)
        self._registry.add(replica)
        self._ready_queue.remove(replica_id)
        self._observer.event(
            "replica_opened", shard=shard, replica=replica_id, applied=applied, last_index=log.last_index()
        )
        return replica

    def _load_state(
        self, replica_id: ReplicaId, shard: ShardId, log: ReplicaLog, state: StateStore
    ) -> StateMachine | None:
        """The state that the log goes on from; None for a newcomer, and where the state is lost.

        Lost: the log and the vote are intact. The core sees a log that begins after the state and asks its leader for a
        snapshot; until that is installed it votes and acknowledges, but neither campaigns nor serves.
        """
        log.forget_snapshot()
        state.report_damage_to(partial(self._on_damage, log))
        try:
            machine = self._open_machine(state)
            usable = (
                machine is None
                or not state.resumed
                or _log_continues_state(machine, log)
                or self._checkpoint_resumed_state(machine, log, state)
            )
            state.drop_marker()
            if not usable:
                # The clean marker vouched for the state, and the log is not the one it was made from.
                state.discard_live()
                machine = self._open_machine(state)
        except Corruption as damage:
            self._observer.event("state_lost", shard=shard, replica=replica_id, reason=str(damage))
            state.drop_marker()
            state.discard_live()
            return None
        newest = state.newest()
        if newest is not None:
            log.set_snapshot(newest)
        if machine is not None and not _log_continues_state(machine, log) and machine.applied_index > log.start_index:
            # A crash came between installing a snapshot and the log's record of it, or damage has cut the log below
            # the checkpoint: the log goes on from there. (A state *before* the log's beginning, from an older checkpoint,
            # is another matter: the core takes it for lost.)
            assert newest is not None, f"a state at {machine.applied_index} that no checkpoint vouches for"
            assert newest.index == machine.applied_index, f"state {machine.applied_index}, checkpoint {newest.index}"
            self._wal.write([ReplicaWrite(replica_id, snapshot=newest)])
            self._wal.sync()
        return machine

    def _checkpoint_resumed_state(self, machine: StateMachine, log: ReplicaLog, state: StateStore) -> bool:
        """Makes a checkpoint of a resumed state if damage has cut the log below it: it may be the last copy of those entries."""
        newest = state.newest()
        covered = max(log.start_index, newest.index if newest is not None else 0)
        if self._wal.floor(log.replica) is None or machine.applied_index <= covered:
            return False
        configuration = decode_configuration(machine.configuration)
        try:
            return state.checkpoint_resumed(SnapshotMeta(machine.applied_index, machine.applied_term, configuration))
        except SyncFailed as error:
            self._env.fatal(f"checkpoint of shard {log.shard}: {error}")

    def _on_damage(self, log: ReplicaLog, path: str, found: str) -> None:
        """Without a checkpoint the log is not compacted, and `Checkpointer` takes a new one."""
        log.forget_snapshot()
        self._observer.event("damage_found", shard=log.shard, file=path, reason=found)

    def _open_machine(self, state: StateStore) -> StateMachine | None:
        records = state.open(keep_marker=True)
        return StateMachine(records, self._env.limits) if records is not None else None

    # --- As the directory wants it ------------------------------------------------------------------------------------

    def match_metadata_soon(self) -> None:
        """Creates the replicas that the directory gives this node and destroys those that have left, between two syncs."""
        self._log.between_syncs("match", self._match_metadata)

    def _match_metadata(self) -> None:
        reported, self._match_failed = self._match_failed, False
        metadata = self._registry.metadata
        wanted = {
            placed.replica: (shard, placed.membership)
            for shard in metadata.shards.values()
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
        except (StorageFull, StateLost) as full:
            self._match_failed = True
            if not reported:
                self._observer.event("disk_low", reason=full.message)

    def _create(self, replica_id: ReplicaId, shard: ShardMetadata) -> None:
        """A new member of a running group: an empty log, no state, no configuration; the leader sends the rest. Or the founder of
        a new group, with the first state.

        Raises: `StorageFull`, `StateLost` (the disk refuses the founder's state): the replica does not exist then.
        """
        if isinstance(shard.change, NewShard) and shard.change.founder == replica_id:
            create_first_replica(self._registry.metadata, shard, replica_id, self._wal, self._env)
        else:
            self._wal.create(replica_id, shard.shard, None)
        self._wal.sync()
        self._try_open(replica_id, shard.shard, attempts=0)

    def _destroy(self, replica_id: ReplicaId) -> None:
        """Its group removed it: leave a durable tombstone, then delete its files. Raises: `StorageFull`, nothing done."""
        absent = self.absent.get(replica_id)
        if replica_id in self._wal.replicas():
            self._wal.remove(replica_id)
            self._wal.sync()
        self.absent.pop(replica_id, None)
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

    def rebuild(self, replica: Replica, reason: str, *, from_peers: bool = False) -> None:
        """Discards a damaged live state and rebuilds it from checkpoint and log, as after a restart. With `from_peers` the
        checkpoints are discarded as well, and the leader sends a snapshot.

        The first attempt is made at once. If the state is lost again without progress (an entry that cannot be applied, a
        full disk), the pauses between attempts grow.
        """
        if replica.stopped:
            return
        self._observer.event("state_lost", shard=replica.shard, replica=replica.replica_id, reason=reason)
        replica.stopped = reason
        replica.rebuilding = True
        replica.refetching = from_peers
        self._log.drop(replica)
        replica.fail_requests(Unavailable(f"shard {replica.shard} rebuilds its state on this node: {reason}"))
        applied, repeats = self._state_losses.get(replica.replica_id, (Index(0), 0))
        repeats = 0 if replica.raft.applied > applied else repeats + 1
        self._state_losses[replica.replica_id] = (max(applied, replica.raft.applied), repeats)
        if repeats:
            self._rebuild_ticks[replica.replica_id] = self._ticks + _backoff_ticks(repeats)
        else:
            self._reopen_soon(replica)

    def _reopen_soon(self, replica: Replica) -> None:
        """Reopens the replica in two steps: copying the checkpoint takes long, and the other shards must go on meanwhile."""
        between_syncs, name = self._log.between_syncs, f"reopen {replica.replica_id}"

        def begin() -> None:
            if self._registry.replicas.get(replica.replica_id) is replica:
                replica.state.discard_live()
                replica.state.begin_open(
                    lambda: between_syncs(name, lambda: self._reopen(replica)), afresh=replica.refetching
                )

        between_syncs(name, begin)

    def _reopen(self, replica: Replica) -> None:
        if self._registry.replicas.get(replica.replica_id) is not replica:
            return
        try:
            self._open(replica.replica_id, replica.shard, replica.state).inherit_counters(replica)
        except Exception as error:  # noqa: BLE001 - the supervisor of replicas
            replica.stopped = f"{type(error).__name__}: {error}"
            applied, repeats = self._state_losses[replica.replica_id]
            self._state_losses[replica.replica_id] = (applied, repeats + 1)
            self._rebuild_ticks[replica.replica_id] = self._ticks + _backoff_ticks(repeats + 1)
            self._observer.event(
                "replica_stopped", shard=replica.shard, replica=replica.replica_id, reason=replica.stopped
            )

    def on_error(self, replica: Replica, error: Exception) -> None:
        """An exception left the replica's code: its state is lost, or it has a bug."""
        if isinstance(error, (Corruption, StateLost)):
            self.rebuild(replica, str(error))
        else:
            self.stop(replica, error)

    def stop(self, replica: Replica, error: BaseException) -> None:
        """Stops a replica for good, because a bug was caught in it. The other replicas of the node go on."""
        replica.stopped = f"{type(error).__name__}: {error}"
        self._log.drop(replica)
        replica.fail_requests(Unavailable(f"shard {replica.shard} stopped on this node: {replica.stopped}"))
        self._observer.event("replica_stopped", shard=replica.shard, replica=replica.replica_id, reason=replica.stopped)


def _log_continues_state(machine: StateMachine, log: ReplicaLog) -> bool:
    """Whether the log holds the last entry that the state has applied, in the same term."""
    return log.term(machine.applied_index) == machine.applied_term


def _backoff_ticks(attempts: int) -> int:
    assert attempts > 0, attempts
    return int(min(BACKOFF_TICKS_MIN << min(attempts - 1, 16), BACKOFF_TICKS_MAX))
