"""Recomputes a record for another replica, which was the only one to store that version and has lost it.

Suppose that all replicas are damaged, each in a different key that clients keep overwriting. The two with the older
checkpoints need versions that nobody has any more, and wait for a snapshot. The third needs a version that the others
never reached, so it could never send one. One of the two therefore applies its log to a temporary view of its damaged
checkpoint (`statemachine/recompute.py`), up to the third one's checkpoint, and offers the resulting records.

This is a last resort. It costs as much as the replay after a crash, and holds all that the entries write in memory.
So a node runs one recomputation at a time, in a thread, and keeps its result only while it is being asked for.
"""

from dataclasses import dataclass
from functools import partial
from typing import Final

from raftcache.errors import Corruption, RaftCacheError, Unavailable, UnsupportedVersion
from raftcache.model.ids import Index, ReplicaId
from raftcache.raft.messages import LogEntry
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica
from raftcache.statemachine.indexes.memtable import Memtable

LOG_BYTES_MAX: Final = 256 << 20
"""The longest log that is applied, which is four times the default distance between two checkpoints."""
READ_BYTES: Final = 1 << 20
"""How much of the log is read in one iteration of the event loop."""
KEEP_TICKS: Final = 100
"""A result is dropped when nobody has asked for it for this long (10 s)."""
RETRY_TICKS: Final = 30
"""The pause (3 s) after an attempt that has failed for a temporary reason, such as a lack of memory."""


@dataclass(slots=True)
class Recomputation:
    """The attempt to compute what one replica's log has written between its checkpoint and a later index."""

    end_tick: int | None = None
    """When this attempt is forgotten, or None while it runs."""
    is_final: bool = False
    """Whether it has succeeded, or has failed for a reason that a retry cannot remove."""
    records: Memtable | None = None
    """The result, or None if the attempt is unfinished or has failed."""


class RecordRecomputations:
    """The recomputations of this node's replicas."""

    def __init__(self, env: Env, registry: ReplicaRegistry) -> None:
        self._env = env
        self._registry = registry
        self._by_target: dict[tuple[ReplicaId, Index], Recomputation] = {}

    def tick(self) -> None:
        for target, each in list(self._by_target.items()):
            if each.end_tick is not None and each.end_tick < self._env.timers.now:
                del self._by_target[target]

    def request(self, replica: Replica, index: Index) -> Recomputation | None:
        """Returns the recomputation of the replica's state at `index`, and starts it unless another one is running.
        The caller asks again until it `is_final`.

        Returns None if the replica lacks the checkpoint or the log for that.
        """
        target = replica.replica_id, index
        if (recomputation := self._by_target.get(target)) is not None:
            if recomputation.is_final:
                recomputation.end_tick = self._env.timers.now + KEEP_TICKS
            return recomputation
        if not _has_entries(replica, index):
            return None
        recomputation = Recomputation()
        if all(each.end_tick is not None for each in self._by_target.values()):
            self._by_target[target] = recomputation
            self._read_entries(replica, replica.state.checkpoints.index, index, [])
        return recomputation

    def _read_entries(self, replica: Replica, checkpoint_index: Index, index: Index, entries: list[LogEntry]) -> None:
        """Appends the next part of the log to `entries`, and starts the computation after the last."""
        finish = partial(self._finish, replica, index)
        is_unchanged = self._registry.is_running(replica) and replica.state.checkpoints.index == checkpoint_index
        if not (is_unchanged and _has_entries(replica, index)):
            finish(Unavailable("the replica has changed"))
            return
        try:
            entries += replica.log.entries(Index(checkpoint_index + len(entries) + 1), Index(index + 1), READ_BYTES)
        except Corruption as damage:
            finish(Unavailable(damage.message))  # The log is about to be repaired.
            return
        if entries[-1].index < index:
            self._env.scheduler.call_soon(partial(self._read_entries, replica, checkpoint_index, index, entries))
        else:
            replica.state.repairs.begin_recomputation(entries, finish)

    def _finish(self, replica: Replica, index: Index, outcome: Memtable | RaftCacheError) -> None:
        # A shortage of memory or a failed read may pass, and must not make the other replica give up its state.
        is_final = not isinstance(outcome, RaftCacheError) or isinstance(outcome, Corruption | UnsupportedVersion)
        end_tick = self._env.timers.now + (KEEP_TICKS if is_final else RETRY_TICKS)
        records, reason = (None, outcome.message) if isinstance(outcome, RaftCacheError) else (outcome, "")
        self._by_target[replica.replica_id, index] = Recomputation(end_tick, is_final, records)
        self._env.observer.event("records_recomputed", shard=replica.shard, index=index, reason=reason)


def _has_entries(replica: Replica, index: Index) -> bool:
    """Returns whether the replica has a checkpoint before `index`, and a short enough log from there up to `index`."""
    log, start = replica.log, replica.state.checkpoints.index
    has_log = max(1, log.start_index) <= start < index <= log.last_index()
    return has_log and log.bytes_between(start, index) <= LOG_BYTES_MAX
