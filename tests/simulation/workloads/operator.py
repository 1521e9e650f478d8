"""An operator of the simulated cluster: takes nodes in, moves replicas and leaderships about, changes his mind; all through
the nodes' shared directory, and whatever else fails at the same time.

He breaks no rule that the administration would hold him to: groups keep three voters, and no node gets two of one.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING

from raftcache.catalog.changes.membership import with_replica_change
from raftcache.catalog.changes.new_shard import with_new_shard
from raftcache.catalog.metadata import ClusterMetadata, ShardMetadata, with_node
from raftcache.catalog.shard_change import ReplicaChange
from raftcache.errors import PreconditionFailed, RaftCacheError
from raftcache.ids import NO_REPLICA, NodeId, ShardId
from raftcache.shard.reconcile.replicated_document import pack_document
from raftcache.shard.rpc.bootstrap import JOIN_CLUSTER
from raftcache.shard.settings import MS

if TYPE_CHECKING:
    from tests.simulation.world.nodes import SimulatedNode
    from tests.simulation.world.world import World

VOTERS_MIN = 3
PAUSE_MS = 300
"""Before something is asked for again."""

Transform = Callable[[ClusterMetadata], ClusterMetadata]


class Operator:
    """Does something every now and then; once the world heals he only finishes what he began."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._random = random.Random(f"operator {world.seed}")
        self.changes = 0
        """Membership changes that were written down."""
        self.transfers = 0

    def start(self) -> None:
        if self._world.plan.operate_every_ms:
            self._again()
        for at_ms in self._world.plan.births_ms:
            self._world.after(at_ms * MS, lambda: self._insist("births", _new_shard))

    def _again(self) -> None:
        world = self._world

        def act() -> None:
            if world.healed:
                self._finish_joins()
            else:
                self._act()
            self._again()

        world.after(self._random.randrange(world.plan.operate_every_ms) * MS, act)

    def _act(self) -> None:
        world, draw = self._world, self._random
        members = [node for node in world.nodes.values() if node.engine is not None]
        if not members:
            return
        through = draw.choice(members)
        strangers = [n for n in world.nodes.values() if n.host is not None and n.host.cluster is None]
        if strangers and draw.random() < 0.5:
            self.take_in(through, draw.choice(strangers))
        elif draw.random() < 0.4:
            self._transfer(draw.choice(members))
        else:
            self._change(through)

    def _finish_joins(self) -> None:
        """A join that was interrupted is repeated, as the command line would; nothing new is begun."""
        for through in self._world.nodes.values():
            engine = through.engine
            if engine is None:
                continue
            for stranger in self._world.nodes.values():
                if (
                    stranger.host is not None
                    and stranger.host.cluster is None
                    and stranger.node in engine.metadata.nodes
                ):
                    self.take_in(through, stranger)
            return

    def take_in(self, through: SimulatedNode, stranger: SimulatedNode) -> None:
        """`raftcache node join`."""
        assert stranger.host is not None
        entry = stranger.host.entry
        engine = through.engine
        assert engine is not None

        def joined(directory: ClusterMetadata) -> ClusterMetadata:
            return with_node(directory, entry)

        def tell(outcome: ClusterMetadata | RaftCacheError) -> None:
            if isinstance(outcome, ClusterMetadata) and through.network is not None:
                payload = pack_document(outcome)
                deadline_ns = through.clock.monotonic_ns() + 1_000 * MS
                through.network.request(entry.node, JOIN_CLUSTER.number, payload, lambda _: None, deadline_ns)

        engine.replicated_metadata.update(joined, tell)

    def _insist(self, what: str, wanted: Callable[[ClusterMetadata, random.Random], Transform]) -> None:
        """Changes the directory through some node; again and again, until it is done or the cluster heals."""
        world = self._world
        draw = random.Random(f"{what} {world.seed} {world.now_ns}")
        engines = [node.engine for node in world.nodes.values() if node.engine is not None]

        def again() -> None:
            world.after(PAUSE_MS * MS, lambda: self._insist(what, wanted))

        def done(outcome: ClusterMetadata | RaftCacheError) -> None:
            if isinstance(outcome, ClusterMetadata):
                world.ghost.count(what)
            else:
                again()

        if world.healed:
            return
        if engines:
            engine = draw.choice(engines)
            engine.replicated_metadata.update(wanted(engine.metadata, draw), done)
        else:
            again()

    def _transfer(self, node: SimulatedNode) -> None:
        """`raftcache shard transfer`."""
        engine = node.engine
        assert engine is not None
        led = [replica for replica in engine.replicas.values() if replica.is_leader]
        if led:
            replica = self._random.choice(led)
            if engine.leader_transfers.transfer(replica) != NO_REPLICA:
                self.transfers += 1

    def _change(self, through: SimulatedNode) -> None:
        """`raftcache shard replicas add | remove | move`."""
        draw = self._random
        engine = through.engine
        assert engine is not None
        shard_id = draw.choice(sorted(engine.metadata.shards))
        action, seed = draw.choice(["add", "move", "move", "remove"]), draw.random()

        def transform(directory: ClusterMetadata) -> ClusterMetadata:
            return self._changed(directory, shard_id, action, seed)

        def done(outcome: ClusterMetadata | RaftCacheError) -> None:
            if isinstance(outcome, ClusterMetadata):
                self.changes += 1

        engine.replicated_metadata.update(transform, done)

    def _changed(self, directory: ClusterMetadata, shard_id: ShardId, action: str, seed: float) -> ClusterMetadata:
        """A pure function, as a transform must be: the dice were thrown before."""
        shard = directory.shards[shard_id]
        here = [placed.node for placed in shard.replicas]
        free = [node for node in sorted(directory.nodes) if node not in here]
        if shard.change is not None:
            return self._cancelled(directory, shard, seed)
        node = here[int(seed * len(here))]
        if action == "remove":
            if len(shard.voters()) <= VOTERS_MIN:
                raise PreconditionFailed("too few would be left")
            return with_replica_change(directory, shard_id, action="remove", node=node)
        if not free:
            raise PreconditionFailed("every node has a replica")
        target = free[int(seed * len(free))]
        if action == "add":
            return with_replica_change(directory, shard_id, action="add", node=target)
        return with_replica_change(directory, shard_id, action="move", node=node, target=target)

    def _cancelled(self, directory: ClusterMetadata, shard: ShardMetadata, seed: float) -> ClusterMetadata:
        """Some changes are cancelled on their way."""
        coming = shard.replica(shard.change.incoming) if isinstance(shard.change, ReplicaChange) else None
        if coming is None or seed > self._world.plan.cancels:
            raise PreconditionFailed("there is a change in progress")
        return with_replica_change(directory, shard.shard, action="remove", node=NodeId(coming.node))


def _new_shard(directory: ClusterMetadata, draw: random.Random) -> Transform:
    shard, nodes = ShardId(max(directory.shards) + 1), draw.sample(sorted(directory.nodes), VOTERS_MIN)
    return lambda directory: with_new_shard(directory, shard, nodes)
