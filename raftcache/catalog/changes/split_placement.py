"""Chooses the nodes of the two shards that a split creates, so that the balancer need not move them afterwards."""

from collections import Counter
from collections.abc import Collection
from typing import Final

from raftcache.catalog.metadata import ClusterMetadata, ShardMetadata
from raftcache.catalog.placement import choose_node, missing_label
from raftcache.catalog.shard_change import ClosedShard, Split
from raftcache.model.ids import CATALOG_SHARD, NodeId, ShardId, Slot
from raftcache.statemachine.model.slots import is_pinned, pinned_slot

CLUSTER_PORT_NAMESPACE: Final = "redis-0"
"""The namespace that Redis Cluster clients use. If it is pinned, the leader of its shard is their only master."""


def place_children(
    metadata: ClusterMetadata, parent: ShardMetadata, eligible: Collection[NodeId]
) -> list[list[NodeId]] | None:
    """Chooses the nodes for the two children of `parent`. Returns one list per child, or None if the `eligible` nodes
    are on too few hosts. A list's first node is the *preferred leader*, which should lead that child.

    Each child has as many voters as `parent`. The first child keeps the parent's preferred leader, because Redis
    Cluster clients drop their connections to a node that ceases to be a master. The second child gets the node that is
    the preferred leader of the fewest shards.

    The other replicas go to the nodes with the fewest replicas, in different failure domains. If the setting `balance`
    is off, an operator has placed the replicas, and so they stay on the nodes of `parent`.
    """
    own = set(parent.voter_nodes())
    if not metadata.settings.balance and own.issubset(eligible):
        eligible = own
    if not eligible:
        return None
    placer = _ChildPlacer(metadata, parent.shard)
    # Both leaders are counted first, so that the second one's node does not also get a follower that another could take.
    first = [placer.add_leader(eligible, preferred=parent.replicas[0].node)]
    second = [placer.add_leader(eligible)]
    if not placer.add_followers(second, eligible, voters=len(own)):
        return None
    if first[0] in own and own.isdisjoint(second) and own.issubset(eligible):
        # One half leaves the parent's nodes altogether. The other one stays, so that they get no new peers.
        eligible = own
    return [first, second] if placer.add_followers(first, eligible, voters=len(own)) else None


class _ChildPlacer:
    """Chooses nodes one at a time, and counts each node's replicas and leaderships as they will be after the split."""

    def __init__(self, metadata: ClusterMetadata, parent: ShardId) -> None:
        self._localities = metadata.localities()
        self._lasting = [
            shard
            for shard in metadata.shards.values()
            if shard.shard not in (CATALOG_SHARD, parent) and not isinstance(shard.change, (Split, ClosedShard))
        ]
        """The data shards that will remain once the splits have ended."""
        self._leaders = Counter([shard.replicas[0].node for shard in self._lasting])
        self._replicas = Counter([placed.node for shard in self._lasting for placed in shard.replicas])

    def add_leader(self, eligible: Collection[NodeId], *, preferred: NodeId | None = None) -> NodeId:
        """Returns the node that is to lead a child: `preferred` if possible, or else the one that leads the fewest."""
        _, lacking = missing_label(self._localities)
        labelled = [node for node in eligible if node not in lacking]
        # A node without a label may be in any zone or rack. It must not come first where the others are in different ones.
        if len({self._localities[node]._replace(host="") for node in labelled}) > 1:
            eligible = labelled
        least_loaded = min(eligible, key=lambda node: (self._leaders[node], self._replicas[node], node))
        leader = preferred if preferred is not None and preferred in eligible else least_loaded
        self._leaders[leader] += 1
        self._replicas[leader] += 1
        return leader

    def add_followers(self, nodes: list[NodeId], eligible: Collection[NodeId], *, voters: int) -> bool:
        """Extends `nodes`, which has a child's leader, to `voters` nodes. Returns False if there are too few hosts."""
        peers = {placed.node for shard in self._lasting if shard.on_node(nodes[0]) for placed in shard.replicas}
        while len(nodes) < voters:
            # Of nodes with equally many replicas, one that leads nothing goes last: a later split may give it a leader.
            # Then the leader's peers go first, because the messages of all shards between two nodes share their frames.
            ranks = {
                node: 4 * self._replicas[node] + 2 * (not self._leaders[node]) + (node not in peers)
                for node in eligible
            }
            node = choose_node(self._localities, ranks, beside=nodes)
            if node is None:
                return False
            nodes.append(node)
            self._replicas[node] += 1
        return True


def in_slot_order(metadata: ClusterMetadata, placement: list[list[NodeId]], at: Slot) -> list[list[NodeId]]:
    """Orders the two node lists from `place_children` as [lower child, upper child] for a split at the slot `at`.

    The first list has the parent's preferred leader. If the namespace of Redis Cluster clients is pinned, the child
    that holds it gets that list, so that these clients keep their master.
    """
    namespace = metadata.namespaces.by_name.get(CLUSTER_PORT_NAMESPACE)
    if namespace is not None and is_pinned(namespace.number) and pinned_slot(namespace.number) >= at:
        return placement[::-1]
    return placement
