"""Decides how far each replica's log is compacted behind its checkpoint, and keeps the node's shared log within its target.

Rules of this file:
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

from raftcache.model.ids import Index, ReplicaId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.log_writer import LogWriter
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import is_disk_starved
from raftcache.shard.replica.replica import Replica
from raftcache.shard.state.compaction import StateCompactor
from raftcache.shard.state.log_retention import LogRetention
from raftcache.shard.state.snapshots import SnapshotTransfers
from raftcache.shard.state.write_pacer import CATCH_UP_LOG_FACTOR
from raftcache.storage.wal.wal import ReplicaWrite

LOG_SEGMENTS_MIN = 3
"""Even on a full disk, the log may keep its current segment, the one before it and the spare. It gives up the older one
if the disk is starved, because no write would be accepted to move the log on.
"""


class LogCompactor:
    """Compacts the logs of this node's replicas. `Checkpointer` drives it, and takes the checkpoints that it needs."""

    def __init__(
        self,
        env: Env,
        registry: ReplicaRegistry,
        log: LogWriter,
        snapshots: SnapshotTransfers,
        compactor: StateCompactor,
    ) -> None:
        self.log_bytes_max = env.settings.storage.log_bytes_max
        """The size beyond which the log is compacted."""
        self.log_room_bytes: int | None = None
        """The room that caches leave to the log on a small disk, or None. `SpaceLimiter` sets it."""
        self._env = env
        self._settings = env.settings
        self._replicas = registry.replicas
        self._log = log
        self._wal = log.wal
        self._snapshots = snapshots
        self._compactor = compactor
        self._retention = LogRetention(env, registry, log.wal, snapshots, self.compact)

    def tick(self) -> None:
        """Compacts the log that holds the oldest segment, if the shared log exceeds its target."""
        self._retention.tick()
        target_bytes = self.target_bytes()
        if (oldest_owner := self.oldest_segment_owner(target_bytes)) is not None:
            self.compact(oldest_owner)
        if target_bytes < self.log_bytes_max and self._wal.log_bytes - self._wal.bytes_needed() > target_bytes // 4:
            self._log.housekeep()  # Within the next second, a fast client could fill a small disk.

    def compact(self, replica: Replica) -> None:
        """Compacts the replica's log up to its checkpoint, except for entries that other replicas need. Some trailing
        entries also stay, unless the log exceeds its target.
        """
        newest = replica.log.snapshot()
        # A stopped replica may reopen from an older checkpoint than this one, as it does after `StateCompactor`'s switch.
        if newest is None or replica.stopped:
            return
        # Other limits come second, or the retention would stop calling back while a voter is still catching up.
        compact_to = self._retention.limit_compaction(replica, min(newest.index, replica.log.last_index()))
        compact_to = min(compact_to, self._needed_after(replica))
        if not (self._log_exceeds(self.target_bytes()) or followers_needing_snapshot(replica)):
            trailing = min(self._settings.storage.trailing_log_bytes, self.share_bytes(4))
            compact_to = replica.log.index_keeping(trailing, upto=compact_to)
        if compact_to >= replica.log.first_index():
            self._compactor.on_log_compacted(replica, compact_to)
            self._log.write_later(ReplicaWrite(replica.replica_id, compact_to=compact_to))

    def kept_after(self, replica: Replica) -> Index:
        """Returns the index after which entries stay for other replicas, however new the replica's checkpoint is."""
        return min(self._needed_after(replica), self._retention.needed_after(replica))

    def _needed_after(self, replica: Replica) -> Index:
        """Returns the index up to which the log can be compacted without dropping entries that followers need. That is
        the last index if they need none, or if there is no space to keep entries for them.
        """
        settings, last = self._settings, replica.log.last_index()
        if self._wal.log_bytes > CATCH_UP_LOG_FACTOR * settings.storage.log_bytes_max:
            return last
        if self._log_exceeds(self._limit_bytes()) and self._env.disk_free() < 2 * settings.storage.disk_free_bytes_min:
            # Compact now, before the node has to refuse writes.
            return last
        is_long = self._log_exceeds(self.target_bytes())
        ignored = list(replica.space.blocked_followers) if is_long else followers_needing_snapshot(replica)
        return min(
            (
                last,
                *self._snapshots.indexes_being_sent(replica),
                *self._compactor.indexes_needed(replica),
                *([replica.raft.log_needed_after(ignored)] if replica.is_leader else []),
            )
        )

    # --- The size of the shared log -----------------------------------------------------------------------------------

    def _limit_bytes(self) -> int:
        """Returns `log_bytes_max`, or the room that caches leave to the log if that is less."""
        return min(self.log_bytes_max, self.log_room_bytes or self.log_bytes_max)

    def target_bytes(self) -> int:
        """Returns the size to which checkpoints keep the log: its limit, or what fits outside the disk's reserve."""
        storage = self._settings.storage
        fitting = self._wal.log_bytes + self._env.disk_free() - storage.disk_free_bytes_min
        segments_min = LOG_SEGMENTS_MIN - 1 if is_disk_starved(self._env) else LOG_SEGMENTS_MIN
        return min(self._limit_bytes(), max(fitting, segments_min * storage.segment_bytes))

    def _log_exceeds(self, size_bytes: int) -> bool:
        """Returns whether the log is larger than `size_bytes`, not counting segments that can already be deleted."""
        return self._wal.log_bytes > size_bytes and self._wal.bytes_needed() > size_bytes

    def oldest_segment_owner(self, target_bytes: int) -> Replica | None:
        """Returns the replica that holds the oldest log segment, or None if the log is within `target_bytes`."""
        if not self._log_exceeds(target_bytes):
            return None
        oldest_owner = self._wal.retained_by()
        return None if oldest_owner is None else self._replicas.get(oldest_owner)

    def share_bytes(self, part: int) -> int:
        """Returns one replica's equal share of `log_bytes_max`, divided by `part`."""
        return max(1, self._settings.storage.log_bytes_max // (part * max(1, len(self._replicas))))


def followers_needing_snapshot(replica: Replica) -> list[ReplicaId]:
    """Returns the followers whose disks are full, and would no longer be if a snapshot replaced their state."""
    return [key for key, size in replica.space.blocked_followers.items() if replica.space.state_bytes <= size]
