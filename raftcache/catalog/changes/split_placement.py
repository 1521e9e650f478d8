"""Chooses the nodes of the two shards that a split creates, so that the balancer need not move them afterwards."""

from collections import Counter
from collections.abc import Collection

from raftcache.catalog.metadata import ClusterMetadata, ShardMetadata
from raftcache.catalog.placement import choose_node
from raftcache.catalog.shard_change import ClosedShard, Split
from raftcache.ids import CATALOG_SHARD, NodeId


def place_children(
    metadata: ClusterMetadata, parent: ShardMetadata, eligible: Collection[NodeId]
) -> list[list[NodeId]] | None:
    """Returns the nodes of each of the two shards into which `parent` is to be split, with the preferred leader first,
    or None if the `eligible` nodes are on too few hosts.

    Each new shard has as many voters as `parent`. Its preferred leader is the node that is preferred by the fewest
    shards, and its other replicas go to the nodes with the fewest replicas, in different failure domains. If the
    setting `balance` is off, an operator has placed the replicas, and so they stay on the nodes of `parent`.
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
    placement: list[list[NodeId]] = []
    for _ in range(2):
        nodes = sorted(eligible, key=lambda node: (leaders[node], replicas[node], node))[:1]
        while nodes and len(nodes) < len(own):
            node = choose_node(localities, {node: replicas[node] for node in eligible}, beside=nodes)
            if node is None:
                return None
            nodes.append(node)
        if not nodes:
            return None
        leaders[nodes[0]] += 1
        replicas.update(nodes)
        placement.append(nodes)
    return placement
