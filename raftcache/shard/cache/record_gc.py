"""The loop by which leaders remove records that no client can read any more."""

from functools import partial

from raftcache.errors import NotCached, RaftCacheError
from raftcache.shard.cache.removal_pacer import RemovalPacer
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import SpaceGuard
from raftcache.shard.replica.replica import Replica
from raftcache.shard.routing.internal_proposals import InternalProposals
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.operations import Operation, Result


class RecordGc:
    """Proposes removals one after another in each shard that this node leads. A subclass chooses the records."""

    def __init__(
        self,
        env: Env,
        registry: ReplicaRegistry,
        lifecycle: ReplicaLifecycle,
        space: SpaceGuard,
        proposals: InternalProposals,
        pacer: RemovalPacer,
    ) -> None:
        self._env = env
        self._registry = registry
        self._lifecycle = lifecycle
        self._space = space
        self._proposals = proposals
        self._pacer = pacer
        self._in_flight: set[Replica] = set()

    def _next_removal(self, replica: Replica, machine: StateMachine) -> Operation | None:
        """Returns the operation to propose, or None if there is none for now. Raises: `NotCached`, `Corruption`."""
        raise NotImplementedError

    def _remove_some(self, replica: Replica) -> None:
        machine = replica.machine
        if machine is None or not (machine.is_open and replica.is_leader) or replica in self._in_flight:
            return
        try:
            removal = machine.table.records.read_intact(partial(self._next_removal, replica, machine))
        except NotCached:
            self._begin_step(replica)
            self._env.prefetcher.wait_in_background(partial(self._continue, replica, None))
        except Exception as error:  # noqa: BLE001 - the supervisor of replicas
            self._lifecycle.on_error(replica, error)
        else:
            if removal is not None:
                self._begin_step(replica)
                self._proposals.propose(replica.shard, removal, partial(self._continue, replica))

    def _begin_step(self, replica: Replica) -> None:
        self._in_flight.add(replica)
        self._pacer.begin(replica, self)

    def _continue(self, replica: Replica, outcome: Result | RaftCacheError | None) -> None:
        """Goes on after a proposal with this `outcome`, or after a wait for the disk."""
        self._in_flight.discard(replica)
        self._pacer.end(replica, self)
        if not isinstance(outcome, RaftCacheError):
            self._remove_some(replica)
