"""Leaders delete the pages that no collection uses any more, such as those of a deleted or expired hash.

Removing a collection's key only notes its pages as garbage, which takes constant time and frees its quota at once. The
pages are then deleted through the log, one entry at a time in each shard. A new leader continues with what is left.

No page is deleted while a backup is being restored, because a repeated step of the restore could write it again.
"""

from functools import partial
from typing import Final

from raftcache.errors import NotCached, RaftCacheError
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.raft_groups.space_guard import SpaceGuard
from raftcache.shard.replica.replica import Replica
from raftcache.shard.routing.internal_proposals import InternalProposals
from raftcache.statemachine.model.collection_records import GARBAGE
from raftcache.statemachine.operations import CollectGarbage, Result

PAGES_PER_ENTRY_MIN: Final = 256
"""The number of pages that one log entry deletes while the backlog of unused pages is small. Deleting them takes each
replica about 2 ms.
"""

PAGES_PER_ENTRY_MAX: Final = 4096
"""The most pages that one log entry deletes. By default one commit of client writes can add just as many, so garbage
cannot grow faster than it is deleted.
"""

RECORDS_PER_ENTRY_MAX: Final = 512
"""The most garbage records that one log entry cleans up. A garbage record lists unused pages of one collection."""


class PageGc:
    """Proposes the deletion of the unused pages of collections, in the shards that this node leads."""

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
        self._in_flight: set[Replica] = set()

    def tick(self) -> None:
        """Proposes a deletion of pages in each shard that this node leads and that has garbage."""
        if self._registry.restoring:
            return
        for replica in self._registry.to_visit():
            self._delete_some(replica)

    def _delete_some(self, replica: Replica) -> None:
        """Proposes a leader's next `CollectGarbage`, if none is in flight and the log has free space."""
        machine = replica.machine
        if machine is None or not (machine.is_open and replica.is_leader) or replica in self._in_flight:
            return
        waiting = machine.keys_in(GARBAGE)
        if not waiting or self._space.delete_refusal(replica):
            return
        pages_max = min(PAGES_PER_ENTRY_MAX, PAGES_PER_ENTRY_MIN + 16 * waiting)
        try:
            keys = machine.first_keys(GARBAGE, min(RECORDS_PER_ENTRY_MAX, pages_max // 4))
        except NotCached:
            self._in_flight.add(replica)
            self._prefetcher.wait_in_background(partial(self._continue, replica, None))
            return
        except Exception as error:  # noqa: BLE001 - the supervisor of replicas
            self._lifecycle.on_error(replica, error)
            return
        self._in_flight.add(replica)
        collect = CollectGarbage(replica.raft.term, keys, pages_max)
        self._proposals.propose(replica.shard, collect, partial(self._continue, replica))

    def _continue(self, replica: Replica, outcome: Result | RaftCacheError | None) -> None:
        """Goes on after a proposal with this `outcome`, or after a wait for the disk."""
        self._in_flight.discard(replica)
        if not isinstance(outcome, RaftCacheError) and not self._registry.restoring:
            self._delete_some(replica)
