"""`init` picks the number of shards, and places their replicas by the nodes' labels."""

from collections import Counter
from dataclasses import replace

import pytest

from raftcache.catalog.metadata import NodeMetadata, initial_metadata
from raftcache.errors import Unavailable
from raftcache.model.ids import ClusterId, NodeId
from raftcache.shard.rpc.bootstrap import INIT_NODE
from tests.framework.nodes.cluster import DATA, InProcessCluster, RecordedRpc, administer


def entries(hosts: int, processes: int) -> list[NodeMetadata]:
    """Neighbouring ids share a host, and neighbouring hosts a zone."""
    return [
        NodeMetadata(
            NodeId(n + 1), f"n{n}", "", "", "", host=f"h{n // processes}", zone=f"z{n // processes * 3 // hosts}"
        )
        for n in range(hosts * processes)
    ]


@pytest.mark.parametrize("hosts", [1, 2, 3, 6])
def test_replicas_share_neither_host_nor_zone(hosts: int) -> None:
    """A shard's replicas share neither host nor zone, fewer than three hosts give fewer replicas, and leaders are
    spread evenly.
    """
    plan = initial_metadata(ClusterId(1), entries(hosts, 4), 47)
    for shard in plan.shards.values():
        nodes = [plan.nodes[placed.node] for placed in shard.replicas]
        assert min(3, hosts) == len(nodes) == len({n.host for n in nodes}) == len({n.zone for n in nodes})
    assert {12 // hosts} == set(Counter(shard.replicas[0].node for shard in plan.shards.values()).values())


@pytest.mark.parametrize(
    ("count", "replicas", "shards"), [(1, 3, 1), (2, 3, 1), (3, 3, 1), (4, 3, 2), (6, 3, 2), (5, 5, 1), (3, 1, 3)]
)
def test_default_is_the_fewest_shards_that_give_each_node_one(count: int, replicas: int, shards: int) -> None:
    """The number of shards follows from the nodes and the replica count, and no node holds only the catalog."""
    unlabelled = [replace(each, host="", zone="") for each in entries(count, 1)]
    plan = initial_metadata(ClusterId(1), unlabelled, None, replicas=replicas)
    assert shards == len(plan.owners())
    assert set(plan.nodes) == {placed.node for shard in plan.owners() for placed in plan.shards[shard].replicas}


@pytest.mark.parametrize(("hosts", "processes"), [(1, 4), (2, 4), (3, 2), (3, 8), (6, 4), (9, 1)])
def test_each_process_of_a_host_holds_one_shard_by_default(hosts: int, processes: int) -> None:
    """The labels of hosts and zones leave no node without a data shard, and give none two."""
    plan = initial_metadata(ClusterId(1), entries(hosts, processes), None)
    assert sorted(plan.nodes) == sorted(each.node for shard in plan.owners() for each in plan.shards[shard].replicas)


def test_nodes_of_one_host_serve_every_key() -> None:
    """Two nodes on one host get one shard each by default, and serve every key."""
    nodes = InProcessCluster(2, init=False)
    for node in nodes:
        assert node.server is not None
        node.server.entry = replace(node.server.entry, host="only")
    addresses = [node.address for node in nodes]
    cluster = administer(nodes, nodes[1].administration.init(addresses, 0))
    assert cluster == administer(nodes, nodes[2].administration.init(addresses, 0))
    assert [2, 1] == [len(node.engine.replicas) for node in nodes]
    nodes.tick(25)
    puts = [nodes.put(nodes[2], b"%d" % number) for number in range(20)]
    nodes.tick(2)
    assert not any(isinstance(put.result, Exception) for put in puts)


def test_asked_node_works_beside_the_others_and_enters_last() -> None:
    """The node that runs `init` becomes a member last, so that `init` can be repeated on it if another node fails."""
    nodes = InProcessCluster(2, init=False)
    asked, addresses = nodes[1], [node.address for node in nodes]
    assert asked.server is not None

    def cut_at_init(call: RecordedRpc) -> bool:
        if call.kind == INIT_NODE.number:
            nodes.isolate(asked)
        return False

    nodes.hold_calls = cut_at_init
    with pytest.raises(Unavailable):
        administer(nodes, asked.administration.init(addresses, 1))
    assert asked.disk.listdir(f"{DATA}/replicas")
    assert asked.server.cluster is None
    nodes.hold_calls = lambda call: False
    nodes.heal()
    assert administer(nodes, asked.administration.init(addresses, 2)) == asked.server.cluster
