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
  need another snapshot, again and again while clients write. For that the log may grow to `REPAIR_LOGS` times its limit, if
  the disk has room;
- all replicas of a node share one log, and a single old entry keeps all segments after it. So each replica has its share of
  `log_bytes_max`. When the log is longer, the replica that holds the oldest segment compacts all it can, then takes a
  checkpoint.
"""

from raftcache.ids import NO_REPLICA, Index, ReplicaId
from raftcache.raft.configuration import decode_configuration
from raftcache.raft.messages import SnapshotMeta
from raftcache.shard.env import Surroundings
from raftcache.shard.raft_groups.leader_transfer import Leaderships
from raftcache.shard.raft_groups.lifecycle import Lifecycle
from raftcache.shard.raft_groups.log_writer import NodeLog
from raftcache.shard.raft_groups.registry import Places
from raftcache.shard.raft_groups.space_guard import starved
from raftcache.shard.replica.replica import Replica
from raftcache.shard.state.flusher import StateUpkeep
from raftcache.shard.state.snapshots import Snapshots
from raftcache.storage.state.store import CheckpointDamaged, CheckpointFailed, CheckpointResult, CheckpointVerified
from raftcache.storage.wal.wal import ReplicaWrite

REPLACE_EVERY_TICKS = 50
"""At most one live environment is replaced in five seconds: its replica has to replay the log."""
REPAIR_LOGS = 8
"""With the defaults 8 GiB: 10 GiB of state may take 20 minutes to arrive while clients write 6.5 MB/s."""
RESTS = 2
"""How long a node rests after a checkpoint, in multiples of its duration: checkpoints take a third of the time at most."""
RETRY_TICKS = 100
"""Ticks before a checkpoint that failed is tried again (10 s): a full disk or a killed verifier is seldom gone sooner."""


class Checkpointing:
    """See the module. One per node; everything runs on the loop."""

    def __init__(
        self,
        surroundings: Surroundings,
        places: Places,
        log: NodeLog,
        lifecycle: Lifecycle,
        leaderships: Leaderships,
        snapshots: Snapshots,
        upkeep: StateUpkeep,
    ) -> None:
        self._surroundings = surroundings
        self._settings = surroundings.settings
        self._observer = surroundings.observer
        self._places = places
        self._replicas = places.replicas
        self._log = log
        self._wal = log.wal
        self._lifecycle = lifecycle
        self._leaderships = leaderships
        self._snapshots = snapshots
        self._upkeep = upkeep
        self._running: ReplicaId = NO_REPLICA
        self._longest: ReplicaId = NO_REPLICA
        """The replica that was due last. It may sleep when the rest ends."""
        self._not_before: dict[ReplicaId, int] = {}
        self._ticks = self._begun = self._rest_until = 0
        self._grown: set[ReplicaId] = set()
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
        pinning = self._pinning()
        if pinning is not None:
            self._compact(pinning)
        if self.running:
            return
        if self._grown and self._ticks % REPLACE_EVERY_TICKS == 0:
            self._replace_grown()
        replica = self._most_urgent()
        if replica is not None:
            self.begin(replica)

    def _replace_grown(self) -> None:
        """Rebuilds one live environment that has grown past twice the size of its records.

        No client notices: a leader hands over first, and pending requests are answered before.
        """
        for replica_id in sorted(self._grown):
            replica = self._replicas.get(replica_id)
            if replica is None or replica.stopped:
                self._grown.discard(replica_id)
            elif replica.leads and len(replica.raft.configuration.voters) > 1:
                if replica.raft.lead_transferee == NO_REPLICA:
                    self._leaderships.transfer(replica, reason="its state is rebuilt to free disk space")
                return
            elif not replica.writes and not replica.reads:
                self._grown.discard(replica_id)
                self._lifecycle.rebuild(replica, "its live environment has grown past twice its records")
                return

    def _most_urgent(self) -> Replica | None:
        candidates = [replica for replica in self._places.tended() if self._may_begin(replica)]
        for replica in candidates:
            newest = replica.log.snapshot()
            if newest is None:
                # It was found damaged: a crash now would cost the state.
                return replica
            if replica.leads and replica.raft.checkpoint_wanted > newest.index:
                # A follower needs a snapshot, and the newest checkpoint is older than the log that is left.
                return replica
            if newest.index < replica.log.unreadable <= replica.raft.applied:
                # Only the live state has what a damaged entry did.
                return replica
        pinning = self._pinning()
        if pinning is not None and self._may_begin(pinning) and self._would_free(pinning):
            return pinning
        if (known := self._replicas.get(self._longest)) is not None and self._may_begin(known):
            candidates.append(known)
        longest = max(candidates, key=lambda replica: replica.checkpoint_log_bytes, default=None)
        if longest is None or longest.checkpoint_log_bytes < self._due_bytes(longest):
            return None
        self._longest = longest.replica_id
        return longest if self._ticks >= self._rest_until else None

    def _may_begin(self, replica: Replica) -> bool:
        due = self._not_before.get(replica.replica_id, 0) <= self._ticks
        return due and replica.machine is not None and not replica.stopped

    def _is_too_long(self) -> bool:
        """Whether the log exceeds its limit, not counting segments that can be deleted."""
        wal, bytes_max = self._wal, self._settings.log_bytes_max
        return wal.log_bytes > bytes_max and wal.bytes_needed() > bytes_max

    def _pinning(self) -> Replica | None:
        """The replica that holds the oldest segment, if the log is too long."""
        if not self._is_too_long():
            return None
        pinning = self._wal.pinned_by()
        return None if pinning is None else self._replicas.get(pinning)

    def _share(self, part: int) -> int:
        """A replica's share of a `part`th of the longest log."""
        return max(1, self._settings.log_bytes_max // (part * max(1, len(self._replicas))))

    def _due_bytes(self, replica: Replica) -> int:
        """Bytes of log after which a checkpoint is due. The three replicas of a group have consecutive ids, and one of them takes
        the full limit, the others an eighth and two eighths less."""
        limit = min(self._settings.log_bytes_per_checkpoint, self._share(2))
        return limit - limit * (replica.replica_id % 3) // 8

    def begin(self, replica: Replica) -> None:
        """Begins a checkpoint of the state as it will be in a moment; does nothing if the disk has no room."""
        if starved(self._surroundings):
            return
        self._begun = self._ticks
        self._set_running(replica.replica_id)
        self._upkeep.flush(replica, lambda: self._copy(replica))

    def _copy(self, replica: Replica) -> None:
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
        self._log.beside_checkpoint = self.running

    def _on_checkpoint(self, replica: Replica, result: CheckpointResult) -> None:
        self._set_running(NO_REPLICA)
        self._rest_until = self._ticks + RESTS * (self._ticks - self._begun)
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
                self._grown.discard(replica.replica_id)
                if replica.state.needs_compaction():
                    self._grown.add(replica.replica_id)
            case CheckpointDamaged():
                self._lifecycle.rebuild(replica, f"the checkpoint of the live state does not add up: {result.found}")
            case CheckpointFailed():
                self._not_before[replica.replica_id] = self._ticks + RETRY_TICKS
                self._observer.event(
                    "checkpoint_failed", shard=replica.shard, index=result.meta.index, error=str(result.error)
                )
                if result.fatal:
                    self._surroundings.fatal(f"checkpoint of shard {replica.shard}: {result.error}")

    def _compact(self, replica: Replica) -> None:
        """Compacts the log below the newest checkpoint. The trailing part stays, unless the log is too long."""
        newest = replica.log.snapshot()
        if newest is None:
            return
        compact_to = min(newest.index, replica.log.last_index(), self._needed_after(replica))
        if not self._is_too_long():
            trailing = min(self._settings.trailing_log_bytes, self._share(4))
            compact_to = replica.log.index_keeping(trailing, upto=compact_to)
        if compact_to >= replica.log.first_index():
            self._log.write_later(ReplicaWrite(replica.replica_id, compact_to=compact_to))

    def _needed_after(self, replica: Replica) -> Index:
        """The index after which other replicas need this log; its last index if they need nothing, or cannot have it."""
        settings, last = self._settings, replica.log.last_index()
        if self._wal.log_bytes > REPAIR_LOGS * settings.log_bytes_max:
            return last
        if self._is_too_long() and self._surroundings.disk_free() < 2 * settings.disk_free_bytes_min:
            # Compact now, before the node has to refuse writes.
            return last
        return min((last, *self._snapshots.sending(replica), *([replica.raft.needed_after()] if replica.leads else [])))

    def _would_free(self, replica: Replica) -> bool:
        """Whether a new checkpoint would allow more compaction than the newest one does."""
        newest = replica.log.snapshot()
        return _is_behind(replica) and (newest is None or newest.index < self._needed_after(replica))


def _is_behind(replica: Replica) -> bool:
    """Whether entries were applied since the newest checkpoint. One without data counts: it keeps a segment, too."""
    newest = replica.log.snapshot()
    return replica.machine is not None and (newest is None or newest.index < replica.machine.applied_index)
