"""Runs the background work on the expiry indexes of a node's replicas, leaders and followers alike.

`statemachine/expiry_maintenance.py` describes that work. The node takes one step at a time, with I/O in between, round-
robin over its replicas. Like applying, the steps stay within the memtables' memory and the allowance of
`checkpoint_space`.
"""

from typing import Final

from raftcache.errors import NotCached
from raftcache.feature_level import STORED_EXPIRY_INDEX
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import SpaceGuard, margin_bytes
from raftcache.shard.replica.replica import Replica
from raftcache.shard.state.checkpoint_space import CheckpointSpace
from raftcache.shard.state.checkpoints import Checkpointer
from raftcache.shard.state.flusher import Flusher
from raftcache.statemachine.machine import StateMachine

STEPS_PER_TICK: Final = 32
"""Limits the work to about a third of the event loop's time, in which a rebuild reads 80,000 keys a second."""


class ExpiryIndexer:
    """Builds, converts and trims the expiry indexes of this node."""

    def __init__(
        self,
        env: Env,
        registry: ReplicaRegistry,
        lifecycle: ReplicaLifecycle,
        guard: SpaceGuard,
        flusher: Flusher,
        space: CheckpointSpace,
        checkpointer: Checkpointer,
    ) -> None:
        self._env = env
        self._registry = registry
        self._lifecycle = lifecycle
        self._guard = guard
        self._flusher = flusher
        self._space = space
        self._checkpointer = checkpointer
        self._busy: dict[Replica, None] = {}
        """The replicas that have work, in the order of their next steps."""
        self._resting: list[Replica] = []
        """The replicas whose work waits for the next tick. They are checked then even if they are quiesced."""
        self._steps_left = 0
        self._is_scheduled = False

    def tick(self) -> None:
        """Finds the replicas that have work, and lets them take their next steps."""
        may_store = self._registry.metadata.feature_level >= STORED_EXPIRY_INDEX
        resting, self._resting = self._resting, []
        for replica in resting + self._registry.to_visit():
            if (machine := replica.machine) is not None:
                if may_store:
                    machine.expiry_maintenance.begin_storing()
                if machine.expiry_maintenance.has_work(machine.clock_ms):
                    self._busy[replica] = None
        self._steps_left = STEPS_PER_TICK
        if not self._is_scheduled:
            self._continue()

    def close(self) -> None:
        """Gives up the remaining work."""
        self._busy.clear()

    def _continue(self) -> None:
        self._is_scheduled = False
        if not self._busy or not self._steps_left or self._flusher.is_behind:
            return
        replica = next(iter(self._busy))
        del self._busy[replica]
        if replica.machine is not None and self._registry.is_running(replica):
            try:
                if self._step(replica, replica.machine):
                    self._busy[replica] = None
                    self._steps_left -= 1
                else:
                    self._resting.append(replica)
            except NotCached:
                self._busy[replica] = None
            except Exception as error:  # noqa: BLE001 - the supervisor of replicas
                self._lifecycle.on_error(replica, error)
        if self._busy:
            self._is_scheduled = True
            self._env.prefetcher.wait_in_background(self._continue)

    def _step(self, replica: Replica, machine: StateMachine) -> bool:
        """Is `ExpiryMaintenance.step`, unless the replica needs a checkpoint first. Raises also: `StateLost`."""
        work, env = machine.expiry_maintenance, self._env
        if work.is_stored and work.is_large and self._space.is_used_up(replica):
            self._checkpointer.request(replica)
            return False
        now_ms = replica.clock.now_ms(env.clock.monotonic_ns()) if replica.is_clock_synced else machine.clock_ms
        before_bytes, was_ready = machine.write_back.unstored_bytes, work.percent == 100
        try:
            for namespace, damage in work.begin_rebuilds().items():
                env.observer.event("expiry_index_damaged", shard=replica.shard, namespace=namespace, reason=damage)
            has_more = work.step(now_ms, has_room=self._guard.room_bytes(replica.shard) > margin_bytes(env))
        finally:
            self._flusher.on_memtable_changed(replica, before_bytes)
        if not was_ready and work.percent == 100 and work.is_stored and work.is_large:
            self._checkpointer.request(replica)  # An idle replica would otherwise repeat the work at each start.
        return has_more
