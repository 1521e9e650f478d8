"""Keeps the log entries that an absent voter has missed, so that it can catch up without a snapshot.

Followers keep these entries too, because one of them may be the leader by the time the voter returns. Only a leader learns
from Raft how far the others are, so every replica asks the other voters where their logs end. A voter that does not
respond keeps the position that it reported last.

The entries are given up, and the voter will then need a snapshot, as soon as one of these is true:

- they are larger than the shard, so that a snapshot is cheaper;
- the node's log is larger than `CATCH_UP_LOG_FACTOR` times `log_bytes_max`;
- the log takes more disk space than is still free beyond twice the reserve, or a snapshot does not fit on this node;
- the index of the log takes too much memory.

So these entries are released long before the node has to reject a write.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from raftcache.errors import RaftCacheError
from raftcache.model.ids import Index, ReplicaId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.messages import STORED_DATA, StoredData
from raftcache.shard.state.snapshots import SnapshotTransfers
from raftcache.shard.state.write_pacer import CATCH_UP_LOG_FACTOR
from raftcache.storage.wal.replica_log import INDEX_BYTES_PER_ENTRY
from raftcache.storage.wal.wal import Wal

POLL_EVERY_TICKS: Final = 10
POLLS_PER_TRAILING_LOG: Final = 4
"""A replica asks the other voters for their positions each time its log has grown by `trailing_log_bytes` divided by
this number, but at most once a second. That limits how outdated the last position of a failed voter is.
"""
MEMORY_DIVISOR: Final = 8
"""The index of the log may take the free memory divided by this number."""


@dataclass(slots=True)
class _VoterPositions:
    """What one local replica knows about the logs of the other voters."""

    last_indexes: dict[ReplicaId, Index] = field(default_factory=dict)
    asked: set[ReplicaId] = field(default_factory=set)
    """The voters whose response is outstanding."""
    polled_bytes: int = 0
    """The size of the replica's own log when it last asked."""


class LogRetention:
    """Decides how much of each replica's log stays for other voters. A `trailing_log_bytes` of 0 turns that off."""

    def __init__(
        self,
        env: Env,
        registry: ReplicaRegistry,
        wal: Wal,
        snapshots: SnapshotTransfers,
        compact: Callable[[Replica], None],
    ) -> None:
        """`compact` is called with a replica whose log may no longer be needed."""
        self._env = env
        self._registry = registry
        self._wal = wal
        self._snapshots = snapshots
        self._compact = compact
        self._positions: dict[ReplicaId, _VoterPositions] = {}
        self._holding: dict[Replica, None] = {}
        """The replicas whose last compaction has kept entries for another voter."""

    def limit_compaction(self, replica: Replica, index: Index) -> Index:
        """Returns how far the log may be compacted: up to `index`, or less if another voter may need those entries. In
        that case `compact` is called again whenever a voter has reported its position.
        """
        needed = self.needed_after(replica)
        if needed > index or needed == replica.log.last_index():
            self._holding.pop(replica, None)
        elif replica not in self._holding:
            self._holding[replica] = None
            self._poll(replica)
        return min(index, needed)

    def needed_after(self, replica: Replica) -> Index:
        """Returns the index after which entries are kept for other voters, or the last index if none are."""
        log = replica.log
        if not self._env.settings.storage.trailing_log_bytes:
            return log.last_index()
        known = self._positions_of(replica).last_indexes
        # A follower whose disk is full cannot take these entries, and may be waiting for a snapshot instead.
        voters = [voter for voter in _other_voters(replica) if voter not in replica.space.blocked_followers]
        # A voter that has not responded since this node started may need the whole log.
        indexes = [known.setdefault(voter, log.start_index) for voter in voters]
        indexes += self._snapshots.indexes_interrupted(replica)
        for index in sorted(each for each in indexes if log.start_index <= each < log.last_index()):
            missed_bytes = log.data_bytes - log.bytes_between(log.start_index, index)
            if missed_bytes <= replica.space.state_bytes and self._has_room():
                return index
        return log.last_index()

    def tick(self) -> None:
        """Releases the kept entries if the node is short of room, and renews the positions of the voters."""
        registry = self._registry
        if self._holding and not self._has_room():
            for replica in filter(registry.is_running, list(self._holding)):
                self._compact(replica)
            self._holding.clear()
        if not self._env.timers.is_due(POLL_EVERY_TICKS):
            return
        self._positions = {key: each for key, each in self._positions.items() if key in registry.replicas}
        self._holding = dict.fromkeys(filter(registry.is_running, self._holding))
        for replica in self._holding | dict.fromkeys(filter(self._has_grown, registry.active.values())):
            self._poll(replica)

    def _positions_of(self, replica: Replica) -> _VoterPositions:
        return self._positions.setdefault(replica.replica_id, _VoterPositions())

    def _has_grown(self, replica: Replica) -> bool:
        """Returns whether the log has changed so much since the last poll that the known positions are outdated."""
        step_bytes = self._env.settings.storage.trailing_log_bytes // POLLS_PER_TRAILING_LOG
        return 0 < step_bytes <= abs(replica.log.data_bytes - self._positions_of(replica).polled_bytes)

    def _has_room(self) -> bool:
        env, wal, storage = self._env, self._wal, self._env.settings.storage
        disk_room = env.disk_free() - 2 * storage.disk_free_bytes_min
        if wal.log_bytes > min(disk_room, CATCH_UP_LOG_FACTOR * storage.log_bytes_max) or self._snapshots.lacks_space:
            return False
        return wal.entry_count() * INDEX_BYTES_PER_ENTRY <= env.memory_free() // MEMORY_DIVISOR

    def _poll(self, replica: Replica) -> None:
        positions = self._positions_of(replica)
        positions.polled_bytes = replica.log.data_bytes
        for voter in _other_voters(replica):
            node = self._registry.node_of(voter)
            if voter not in positions.asked and node is not None and self._env.network.connected(node):
                positions.asked.add(voter)
                self._env.rpc.call(node, STORED_DATA, replica.shard, partial(self._on_response, replica, voter))

    def _on_response(self, replica: Replica, voter: ReplicaId, response: StoredData | RaftCacheError | None) -> None:
        positions = self._positions_of(replica)
        positions.asked.discard(voter)
        if isinstance(response, StoredData):
            positions.last_indexes[voter] = response.last_index
            if replica in self._holding and self._registry.is_running(replica):
                self._compact(replica)


def _other_voters(replica: Replica) -> list[ReplicaId]:
    configuration = replica.raft.configuration
    return sorted({*configuration.voters, *configuration.voters_outgoing} - {replica.replica_id})
