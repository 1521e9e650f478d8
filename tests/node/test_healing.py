"""Whole nodes notice and repair failures other than a dead node: lost shards, stopped replicas and broken links."""

from unittest.mock import Mock

from raftcache.server.sampling import sample
from tests.node.nodes import SHARD, change, replica_ids, settled
from tests.node.test_planning import cluster


def test_a_shard_without_a_living_replica_is_exported_by_the_other_nodes() -> None:
    """The survivors hold no replica of the shard, and count it from the loss of its majority on."""
    nodes = cluster("balance off", spares=3)
    for old in (1, 2, 3):
        change(nodes, nodes[1], "move", nodes[old], nodes[old + 3])
        nodes.until(lambda: settled(nodes, nodes[1]), "the move")
    assert {4, 5, 6} == set(replica_ids(nodes, SHARD))
    exported = []
    for holder in (4, 5, 6):
        nodes[holder].crash()
        exported.append(sample(nodes[1].host, Mock(status=list), 0).shards_without_quorum)
    assert [0, 1, 1] == exported
