"""Leaders remove the records of dropped namespaces, with log entries that name their keys.

No client can read these keys any more, so removal only frees space. It has the same rate limit as the removal of
expired keys (`expiry`), and a new leader continues with what is left.
"""

from functools import partial

from raftcache.errors import NotCached, RaftCacheError
from raftcache.shard.cache.expiry import BYTES_PER_ENTRY, KEYS_PER_ENTRY, REMOVALS_PER_TICK
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import SpaceGuard
from raftcache.shard.replica.replica import Replica
from raftcache.shard.routing.internal_proposals import InternalProposals
from raftcache.statemachine.operations import Purge, Result


class NamespaceGc:
    """Proposes the removal of the keys of dropped namespaces, at a limited rate, in the shards that this node leads."""

    def __init__(
        self,
        env: Env,
        registry: ReplicaRegistry,
        lifecycle: ReplicaLifecycle,
        space: SpaceGuard,
        proposals: InternalProposals,
    ) -> None:
        self._prefetcher = env.prefetcher
        self._registry = registry
        self._lifecycle = lifecycle
        self._space = space
        self._proposals = proposals
        self._budget_keys = 0
        """The number of keys that all shards together may still remove before the next tick."""
        self._in_flight: set[Replica] = set()

    def tick(self) -> None:
        """Resets the per-tick limit, and proposes a removal in each shard that has keys of a dropped namespace."""
        self._budget_keys = REMOVALS_PER_TICK
        if self._registry.metadata.namespaces.epoch:
            for replica in self._registry.to_visit():
                if replica.machine is not None:
                    replica.machine.table.forget_unused()
                self._remove_some(replica)

    def _remove_some(self, replica: Replica) -> None:
        """Proposes a `Purge` of the next keys of a dropped namespace, if `replica` leads. It does nothing while a purge
        is in flight, the rate limit is reached, or the log has no space.
        """
        machine = replica.machine
        if machine is None or not (machine.is_open and replica.is_leader) or replica in self._in_flight:
            return
        leftovers = machine.namespaces.dropped_with_keys()
        if not leftovers or self._budget_keys <= 0 or self._space.delete_refusal(replica):
            return
        most = min(KEYS_PER_ENTRY, machine.namespaces.keys_within(leftovers[0], BYTES_PER_ENTRY))
        try:
            keys = machine.first_keys(leftovers[0], most)
        except NotCached:
            self._in_flight.add(replica)
            self._prefetcher.wait_in_background(partial(self._continue, replica, None))
            return
        except Exception as error:  # noqa: BLE001 - the supervisor of replicas
            self._lifecycle.on_error(replica, error)
            return
        self._budget_keys -= KEYS_PER_ENTRY
        self._in_flight.add(replica)
        purge = Purge(replica.raft.term, keys, leftovers[0])
        self._proposals.propose(replica.shard, purge, partial(self._continue, replica))

    def _continue(self, replica: Replica, outcome: Result | RaftCacheError | None) -> None:
        """Goes on after a proposal with this `outcome`, or after a wait for the disk."""
        self._in_flight.discard(replica)
        if not isinstance(outcome, RaftCacheError):
            self._remove_some(replica)
