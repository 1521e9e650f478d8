"""Finds the disk space for a snapshot that a leader offers, if need be by discarding the state that it will replace.

A replica is *outdated* if its group has committed an entry without it. A majority then has all that its state holds.

Rules of this file:
- a state is discarded only if the snapshot fits in its place, and not beside it. The vote and the log's end stay;
- an outdated replica discards its state, unless a voter that has lost its own could continue it with its log. It then
  accepts no entries until it has a state again, so that it is part of no majority on which another replica relies;
- any other state that needs a snapshot is damaged, or its log is. It stays for `raftcache debug recover` until
  `OTHER_STATES_MIN` other voters have a state;
- a replica without a state takes no checkpoints, so its log grows until the snapshot arrives. If that leaves no room for
  the snapshot, it drops the entries that `OTHER_STATES_MIN` other voters have in their checkpoints.

Discarding an outdated state loses no acknowledged write. The snapshot's last entry was committed by a majority without
this replica, and so are all later entries, even if it restarts. For the same reason, several outdated replicas need not
coordinate. If the sender dies, another member of that majority is elected, and sends its own snapshot.

Caveat: an outdated replica discards its state even while the third voter is down, because the shard could not serve
otherwise. If both other disks are then lost, `raftcache debug recover` finds no data instead of old data.
"""

from functools import partial
from typing import Final

from raftcache.config.quantities import MIB
from raftcache.errors import RaftCacheError, StorageFull
from raftcache.model.ids import Index, NodeId, ReplicaId, ShardId
from raftcache.raft.messages import SnapshotMeta
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import margin_bytes, usable_bytes
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.messages import STORED_DATA, StoredData

OTHER_STATES_MIN: Final = 2
"""The sender's state, and one more in case the sender dies or turns out to be damaged."""
MANIFEST_BYTES: Final = 8 << 10
"""The free space without which a state cannot be marked as outdated: a block for each copy of the manifest."""


class SnapshotSpace:
    """Decides whether this node has room for an offered snapshot, and makes room where that is safe."""

    def __init__(self, env: Env, registry: ReplicaRegistry, lifecycle: ReplicaLifecycle) -> None:
        self._env = env
        self._registry = registry
        self._lifecycle = lifecycle
        self._asking: set[ReplicaId] = set()
        """The replicas that wait to hear what the other voters store."""

    def require(self, size: int) -> None:
        """Raises `StorageFull` unless `size` more bytes of snapshots fit on the disk."""
        if (lacking := size - self._room_bytes()) > 0:
            raise StorageFull(f"it needs {lacking // MIB + 1} MiB more of free disk space")

    def drop_unwritten_entries(self, replica: Replica, meta: SnapshotMeta) -> None:
        """Restarts a replica that has the entries up to a snapshot only in memory, because its disk is full. It has
        acknowledged none of them, and would otherwise turn down the snapshot that frees its disk.

        Raises: `StorageFull` if it has done so. The leader then offers the snapshot again.
        """
        if replica.log.last_index() < meta.index <= replica.raft.last_index and not usable_bytes(self._env):
            self._lifecycle.restart(replica, "a snapshot replaces the entries that its full disk does not accept")
            raise StorageFull("the replica is making room for it")

    def admit(self, replica: Replica, meta: SnapshotMeta, *, size: int, promised: int) -> None:
        """Raises `StorageFull` unless the snapshot fits beside the `promised` bytes that other transfers will still
        write. It may then discard the replica's state or old entries, so that one of the leader's next offers fits.
        """
        room, discardable = self._room_bytes(), replica.state.files.file_bytes()
        if replica.has_lost_state:
            discardable += replica.log.bytes_between(Index(0), meta.index)
        if replica.replica_id not in self._asking and room < size <= room - promised + discardable:
            self._asking.add(replica.replica_id)
            listed = self._registry.metadata.shards.get(replica.shard)
            others = [node for node in listed.voter_nodes() if node != self._registry.node] if listed else []
            self._env.rpc.call_all(others, STORED_DATA, replica.shard, partial(self._on_responses, replica, meta))
        self.require(size + promised)

    def stored_data(self, shard: ShardId) -> StoredData | None:
        """Serves `STORED_DATA`."""
        replica = self._registry.local(shard)
        if replica is None:
            return None
        has_state = self._registry.has_state(replica) and not replica.raft.snapshot_wanted
        checkpoint = replica.log.snapshot() if has_state else None
        checkpoint_index = Index(0) if checkpoint is None else checkpoint.index
        return StoredData(has_state, replica.log.start_index, replica.log.last_index(), checkpoint_index)

    def _room_bytes(self) -> int:
        """Returns the space for snapshots. It includes most of the reserve, or a full node could never catch up."""
        return self._env.disk_free() - margin_bytes(self._env)

    def _on_responses(
        self, replica: Replica, meta: SnapshotMeta, responses: dict[NodeId, StoredData | RaftCacheError | None]
    ) -> None:
        self._asking.remove(replica.replica_id)
        others = [each for each in responses.values() if isinstance(each, StoredData)]
        if not self._registry.is_running(replica):
            return
        if replica.has_lost_state and not replica.state.files.file_bytes():
            if (index := _last_unneeded_index(replica, meta, others)) > replica.log.start_index:
                self._lifecycle.discard_entries(replica, index)
            return
        is_able = replica.has_lost_state or self._env.disk_free() >= MANIFEST_BYTES
        if is_able and _may_discard(replica, meta, others):
            self._lifecycle.discard_state(replica, outdated=_lacks(replica, meta))


def _last_unneeded_index(replica: Replica, meta: SnapshotMeta, others: list[StoredData]) -> Index:
    """Returns the index up to which a replica without a state may drop its log, so that the snapshot `meta` fits."""
    raft = replica.raft
    covered = sorted([each.checkpoint_index for each in others], reverse=True)
    if len(covered) < OTHER_STATES_MIN or raft.log.restoring or raft.log_incomplete or replica.log.unreadable:
        return Index(0)
    # Beyond its own commit index, the log may hold entries that a leader has yet to overwrite.
    return min(covered[OTHER_STATES_MIN - 1], meta.index, raft.commit, raft.log.durable)


def _may_discard(replica: Replica, meta: SnapshotMeta, others: list[StoredData]) -> bool:
    """Returns whether the replica needs the snapshot `meta`, and nothing depends on the state that it has."""
    raft, lacks = replica.raft, _lacks(replica, meta)
    if raft.log.restoring or not (lacks or replica.has_lost_state):
        return False
    reach = meta.index if lacks else replica.log.start_index
    ahead = [each for each in others if each.last_index >= reach]
    if replica.state.was_outdated or sum(each.has_state for each in ahead) >= OTHER_STATES_MIN:
        return True
    # The replica may have acknowledged the entries that damage has removed from its log.
    outdated = lacks and not (raft.vote_floor is not None and raft.vote_floor >= (meta.term, meta.index))
    is_needed = any(not each.has_state and each.start_index <= raft.last_index for each in ahead)
    return outdated and (replica.has_lost_state or not is_needed)


def _lacks(replica: Replica, meta: SnapshotMeta) -> bool:
    """Returns whether the replica lacks the last entry of the snapshot `meta`, which is committed."""
    return meta.index > replica.raft.commit and replica.raft.log.term(meta.index) != meta.term
