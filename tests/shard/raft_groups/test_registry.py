"""What a node's registry knows of its own replicas, without a pass over all shards of the cluster."""

from raftcache.model.ids import ShardId
from tests.framework.nodes.cluster import InProcessCluster, InProcessNode, change, join


def visited(node: InProcessNode) -> list[list[ShardId]]:
    """Returns the shards that periodic work visits in each of three ticks."""
    return [[replica.shard for replica in node.engine.registry.round_robin(tick, 3)] for tick in range(3)]


def test_periodic_work_follows_a_replica_that_moves() -> None:
    """Each replica is visited once in a period, on the node that has it now."""
    nodes = InProcessCluster(3, shards=4)
    old, new = nodes[3], nodes.add()
    nodes.lead(ShardId(0))
    join(nodes, new, nodes[1])
    assert ([[0, 3], [2], [1, 4]], [[], [], []]) == (visited(old), visited(new))
    nodes.lead(ShardId(4))
    change(nodes, nodes[1], "move", old, new, ShardId(4))
    nodes.until(lambda: old.engine.local(ShardId(4)) is None, "the replica to leave")
    assert ([[0, 3], [2], [1]], [[], [], [4]]) == (visited(old), visited(new))
    assert ({0, 1, 2, 3}, {4}) == (old.engine.registry.assigned, new.engine.registry.assigned)
