"""Reads the keys of a shard that this node leads straight from its state machine, for a protocol server that computes
writes from them.

Such a read waits for nothing, and proves nothing: this node may have been deposed without knowing it. Before a client
learns of the result, the caller must do one of these:

- Commit on the condition that the keys are unchanged (`OptimisticCommit`).
- Compare them by a linearizable read (`CheckUnchanged`).
- Have a read index from before the first read, and find that `LeaderReader.is_snapshot` holds.
"""

from raftcache.errors import Corruption, Unavailable, UnsupportedVersion
from raftcache.ids import ShardId, Slot
from raftcache.node.engine import Engine
from raftcache.statemachine.model.result_codec import error_of
from raftcache.statemachine.operations import Failure, Get, GetResult, KeyEntry
from raftcache.storage.state.engine import StateLost


class LeaderReader:
    """Reads keys from the state machine of a shard's leader on this node, during one term and as of one time. The reads
    are not linearizable by themselves, and the state may advance between them.
    """

    def __init__(self, engine: Engine, shard: ShardId, now_ns: int) -> None:
        """Prepares to read from this node's replica of `shard`. The reads judge expiry as of the monotonic time
        `now_ns`.

        Raises: `Unavailable` unless the replica leads, and has agreed the time with its voters. It has then also
        applied all entries of earlier terms.
        """
        replica = engine.local(shard)
        machine = None if replica is None else replica.machine
        if replica is None or machine is None or not replica.is_clock_synced:
            raise Unavailable(f"node {engine.registry.node} does not lead shard {shard}, or has only just been elected")
        self._engine = engine
        self._replica = replica
        self._machine = machine
        self._term = replica.raft.term
        self._shard_time_ms = replica.clock.now_ms(now_ns)
        self.time_of_day_ms: int = replica.clock.time_of_day(now_ns)[0]
        """The time of the reads by the wall clocks of a majority of the shard's voters, in milliseconds since 1970."""
        self.revision: int = machine.revision
        """The shard's revision before the first read."""
        self.is_snapshot = True
        """Whether all reads so far saw the same state, and none has hidden a key whose expiry the log has not reached
        yet.
        """
        self._index = -1
        """The applied index at the last read, or -1 before the first."""
        self._pauses = 0
        """How often the state machine had paused within its partly applied entry at the last read; 0 between entries.
        A change means that more of that entry was applied.
        """

    def check_leader(self) -> None:
        """Raises `Unavailable` unless the replica still runs here, and leads in the same term with the same state."""
        replica = self._replica
        if (
            not replica.is_leader
            or replica.raft.term != self._term
            or replica.machine is not self._machine
            or self._engine.pending.closed
            or self._engine.local(replica.shard) is not replica
        ):
            raise Unavailable(f"node {self._engine.registry.node} no longer leads shard {replica.shard}")

    def get(self, key: bytes, namespace: int, slot: Slot) -> KeyEntry | None:
        """Returns the entry of `key`, which lies in `slot`, or None if the key is absent or due to expire. The read
        counts for eviction and in the namespace's statistics, but does not renew a sliding TTL.

        Raises: `Unavailable` if the replica no longer leads or its state is damaged; `WrongShard`; `NamespaceNotFound`.
        """
        self.check_leader()
        machine = self._machine
        try:
            result = machine.read(Get(key, namespace), slot, self._shard_time_ms)
        except (Corruption, StateLost, UnsupportedVersion) as error:
            self._engine.lifecycle.on_error(self._replica, error)
            raise Unavailable(f"the state of shard {self._replica.shard} cannot be read on this node") from error
        if isinstance(result, Failure):
            raise error_of(result.reason, result.message, definite=True)
        assert isinstance(result, GetResult), f"a get returned {type(result).__name__}"
        moved = self._index >= 0 and (self._index != machine.applied_index or self._pauses != machine.pauses)
        if moved or machine.hid_early:
            self.is_snapshot = False
        self._index, self._pauses = machine.applied_index, machine.pauses
        machine.namespaces.count_get(namespace, hit=result.entry is not None)
        return result.entry

    def default_ttl_ms(self, namespace: int) -> int:
        """Returns the TTL that `namespace` gives to keys that are written without one, or 0 if it gives none."""
        share = self._machine.namespaces.shares.get(namespace)
        return 0 if share is None else share.namespace.default_ttl_ms

    def may_have_put(self, namespace: int, since: dict[bytes, int]) -> bool:
        """Returns whether any key in `since` was put after the revision given for it. It also returns True if this
        node's history of the shard's changes does not reach back far enough to tell.
        """
        history = self._engine.watches.histories.of(self._replica.shard)
        return history is None or history.may_have_put(namespace, since)
