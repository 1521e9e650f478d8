"""Chooses the nodes of the two shards that a split creates, so that the balancer need not move them afterwards."""

from collections import Counter
from collections.abc import Collection
from typing import Final

from raftcache.catalog.metadata import ClusterMetadata, ShardMetadata
from raftcache.catalog.placement import choose_node, missing_label
from raftcache.catalog.shard_change import ClosedShard, Split
from raftcache.model.ids import CATALOG_SHARD, NodeId, Slot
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
    own = {voter.node for voter in parent.voters()}
    if not metadata.settings.balance and own.issubset(eligible):
        eligible = own
    lasting = [
        shard
        for shard in metadata.shards.values()
        if shard.shard not in (CATALOG_SHARD, parent.shard) and not isinstance(shard.change, (Split, ClosedShard))
    ]
    leaders = Counter([shard.replicas[0].node for shard in lasting])
    replicas = Counter([placed.node for shard in lasting for placed in shard.replicas])
    localities = {node.node: node.locality for node in metadata.nodes.values()}
    if not eligible:
        return None
    _, lacking = missing_label(localities)
    labelled = [node for node in eligible if node not in lacking]
    # A node without a label may be in any zone or rack. It must not come first where the others are in different ones.
    first_choice = labelled if len({localities[node]._replace(host="") for node in labelled}) > 1 else eligible
    # Both leaders are counted first, so that the second one's node does not also get a follower that another could take.
    placement: list[list[NodeId]] = []
    for _ in range(2):
        leader = parent.replicas[0].node
        if placement or leader not in first_choice:
            leader = min(first_choice, key=lambda node: (leaders[node], replicas[node], node))
        leaders[leader] += 1
        replicas[leader] += 1
        placement.append([leader])
    for nodes in reversed(placement):
        if nodes[0] in own and own.isdisjoint(placement[1]) and own.issubset(eligible):
            # One half leaves the parent's nodes altogether. The other one stays, so that they get no new peers.
            eligible = own
        peers = {placed.node for shard in lasting if shard.on_node(nodes[0]) for placed in shard.replicas}
        while len(nodes) < len(own):
            # Of nodes with equally many replicas, one that leads nothing goes last: a later split may give it a leader.
            # Then the leader's peers go first, because the messages of all shards between two nodes share their frames.
            ranks = {node: 4 * replicas[node] + 2 * (not leaders[node]) + (node not in peers) for node in eligible}
            node = choose_node(localities, ranks, beside=nodes)
            if node is None:
                return None
            nodes.append(node)
            replicas[node] += 1
    return placement


def in_slot_order(metadata: ClusterMetadata, placement: list[list[NodeId]], at: Slot) -> list[list[NodeId]]:
    """Orders the two node lists from `place_children` as [lower child, upper child] for a split at the slot `at`.

    The first list has the parent's preferred leader. If the namespace of Redis Cluster clients is pinned, the child
    that holds it gets that list, so that these clients keep their master.
    """
    namespace = metadata.namespaces.by_name.get(CLUSTER_PORT_NAMESPACE)
    if namespace is not None and is_pinned(namespace.number) and pinned_slot(namespace.number) >= at:
        return placement[::-1]
    return placement
