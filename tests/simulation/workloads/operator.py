"""A simulated operator who joins nodes, moves replicas, transfers leaderships and cancels changes while faults go on.
Changes are written directly to the cluster metadata.

The operator keeps the rules that the admin API enforces: a group keeps three voters, and no node gets two replicas of
one shard.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING

from raftcache.catalog.changes.membership import with_replica_change
from raftcache.catalog.metadata import ClusterMetadata, ShardMetadata, with_node
from raftcache.catalog.shard_change import ReplicaChange
from raftcache.clock import NS_PER_MS
from raftcache.errors import PreconditionFailed, RaftCacheError
from raftcache.model.ids import NO_REPLICA, NodeId, ShardId
from raftcache.shard.reconcile.replicated_document import pack_document
from raftcache.shard.rpc.bootstrap import JOIN_CLUSTER

if TYPE_CHECKING:
    from tests.simulation.world.nodes import SimulatedNode
    from tests.simulation.world.world import World

VOTERS_MIN = 3

Transform = Callable[[ClusterMetadata], ClusterMetadata]


class Operator:
    """Makes a random change to the cluster now and then. Once the world heals, it only finishes the joins that it
    began.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._random = random.Random(f"operator {world.seed}")
        self.changes = 0
        """The number of membership changes that were written to the cluster metadata."""
        self.transfers = 0

    def start(self) -> None:
        if self._world.plan.operate_every_ms:
            self._again()

    def _again(self) -> None:
        world = self._world

        def act() -> None:
            if world.healed:
                self._finish_joins()
            else:
                self._act()
            self._again()

        world.after(self._random.randrange(world.plan.operate_every_ms) * NS_PER_MS, act)

    def _act(self) -> None:
        world, draw = self._world, self._random
        members = [node for node in world.nodes.values() if node.engine is not None]
        if not members:
            return
        through = draw.choice(members)
        strangers = [n for n in world.nodes.values() if n.server is not None and n.server.cluster is None]
        if strangers and draw.random() < 0.5:
            self.take_in(through, draw.choice(strangers))
        elif draw.random() < 0.4:
            self._transfer(draw.choice(members))
        else:
            self._change(through)

    def _finish_joins(self) -> None:
        """Repeats the joins that were interrupted, as the command line would, and begins no new ones."""
        for through in self._world.nodes.values():
            engine = through.engine
            if engine is None:
                continue
            for stranger in self._world.nodes.values():
                if (
                    stranger.server is not None
                    and stranger.server.cluster is None
                    and stranger.node in engine.metadata.nodes
                ):
                    self.take_in(through, stranger)
            return

    def take_in(self, through: SimulatedNode, stranger: SimulatedNode) -> None:
        """Joins `stranger` to the cluster through the member `through`, as `raftcache node join` does."""
        assert stranger.server is not None
        entry = stranger.server.entry
        engine = through.engine
        assert engine is not None

        def joined(metadata: ClusterMetadata) -> ClusterMetadata:
            return with_node(metadata, entry)

        def tell(outcome: ClusterMetadata | RaftCacheError) -> None:
            if isinstance(outcome, ClusterMetadata) and through.network is not None:
                payload = pack_document(outcome)
                deadline_ns = through.clock.monotonic_ns() + 1_000 * NS_PER_MS
                through.network.request(entry.node, JOIN_CLUSTER.number, payload, lambda _: None, deadline_ns)

        engine.topology.replicated_metadata.update(joined, tell)

    def _transfer(self, node: SimulatedNode) -> None:
        """Transfers a random leadership away from the node."""
        engine = node.engine
        assert engine is not None
        led = [replica for replica in engine.replicas.values() if replica.is_leader]
        if led:
            replica = self._random.choice(led)
            if engine.core.leader_transfers.transfer(replica) != NO_REPLICA:
                self.transfers += 1

    def _change(self, through: SimulatedNode) -> None:
        """Begins to add, remove or move a replica of a random shard."""
        draw = self._random
        engine = through.engine
        assert engine is not None
        shard_id = draw.choice(sorted(engine.metadata.shards))
        action, seed = draw.choice(["add", "move", "move", "remove"]), draw.random()

        def transform(metadata: ClusterMetadata) -> ClusterMetadata:
            return self._changed(metadata, shard_id, action, seed)

        def done(outcome: ClusterMetadata | RaftCacheError) -> None:
            if isinstance(outcome, ClusterMetadata):
                self.changes += 1

        engine.topology.replicated_metadata.update(transform, done)

    def _changed(self, metadata: ClusterMetadata, shard_id: ShardId, action: str, seed: float) -> ClusterMetadata:
        """Returns the metadata with the change begun. It must be pure, so all random choices come from `seed`."""
        if (shard := metadata.shards.get(shard_id)) is None:
            raise PreconditionFailed("the shard is gone after a split")
        here = [placed.node for placed in shard.replicas]
        free = [node for node in sorted(metadata.nodes) if node not in here]
        if shard.change is not None:
            return self._cancelled(metadata, shard, seed)
        node = here[int(seed * len(here))]
        if action == "remove":
            if len(shard.voters()) <= VOTERS_MIN:
                raise PreconditionFailed("too few would be left")
            return with_replica_change(metadata, shard_id, action="remove", node=node)
        if not free:
            raise PreconditionFailed("every node has a replica")
        target = free[int(seed * len(free))]
        if action == "add":
            return with_replica_change(metadata, shard_id, action="add", node=target)
        return with_replica_change(metadata, shard_id, action="move", node=node, target=target)

    def _cancelled(self, metadata: ClusterMetadata, shard: ShardMetadata, seed: float) -> ClusterMetadata:
        """Returns the metadata with the shard's change cancelled, for the plan's share of calls. The others raise
        `PreconditionFailed`.
        """
        coming = shard.replica(shard.change.incoming) if isinstance(shard.change, ReplicaChange) else None
        if coming is None or seed > self._world.plan.cancels:
            raise PreconditionFailed("there is a change in progress")
        return with_replica_change(metadata, shard.shard, action="remove", node=NodeId(coming.node))
