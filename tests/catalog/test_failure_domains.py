"""Labels that only some nodes have move no data, and `status` reports a lost spread."""

from dataclasses import replace

import pytest

from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata, initial_metadata
from raftcache.catalog.placement import Locality
from raftcache.controller.balancer.cluster_view import MoveReplica
from raftcache.model.ids import ClusterId, NodeId
from tests.framework.nodes.metadata import cluster_info
from tests.framework.nodes.model_cluster import ModelCluster, in_three_zones


@pytest.mark.slow
@pytest.mark.parametrize("label", ["zone", "rack", "host"])
@pytest.mark.parametrize("values", ["a", "ab", "abc"])
def test_the_first_labels_move_nothing(label: str, values: str) -> None:
    """The first one, two or three of six nodes get a label, and all replicas stay where they are."""
    cluster = ModelCluster(6, 15)
    cluster.settle()
    cluster.site = lambda node: Locality(**{label: values[node : node + 1]})
    assert [] == cluster.settle()


@pytest.mark.parametrize("lone", [Locality(zone="a"), Locality()])
def test_a_node_is_no_better_place_because_it_alone_has_or_lacks_a_zone(lone: Locality) -> None:
    """A node that alone has a zone, or alone lacks one, gets as many replicas as the others in a new cluster."""
    others = Locality() if lone.zone else Locality(zone="a")
    assert [8] * 6 == ModelCluster(6, 15, lambda node: others if node else lone).carried()


def test_a_node_without_a_zone_takes_no_replica_out_of_its_zone() -> None:
    """A node without a zone gets no replicas from nodes with one until it is labelled."""
    cluster = ModelCluster(6, 15, lambda node: in_three_zones(node) if node < 6 else Locality())
    cluster.grow(1)
    assert [] == [each for each in cluster.settle() if isinstance(each, MoveReplica)]
    cluster.site = in_three_zones
    cluster.settle()
    assert cluster.carried()[6] > 0


def test_replicas_leave_a_shared_host_while_zones_are_missing() -> None:
    """A missing zone does not delay the rule that two replicas never share a host."""
    cluster = ModelCluster(6, 15)
    cluster.site = lambda node: Locality(zone="a", host="h") if node < 2 else Locality()
    cluster.settle()
    assert [] == [voters for voters in cluster.voters.values() if {0, 1} <= set(voters)]


def labelled(label: str, values: str) -> ClusterMetadata:
    """Returns a cluster whose first three nodes hold both shards. Each node has one letter of `values` as its label, or none for `-`."""
    entries = [NodeMetadata(NodeId(n), f"n{n}", "", "", "") for n in range(1, len(values) + 1)]
    nodes = [entry.with_labels({label: value.strip("-")}) for entry, value in zip(entries, values, strict=True)]
    return replace(initial_metadata(ClusterId(1), entries[:3], 1), nodes={entry.node: entry for entry in nodes})


@pytest.mark.parametrize("label", ["zone", "rack", "host"])
def test_status_reports_shards_that_depend_on_one_failure_domain(label: str) -> None:
    """`status` reports a shard that has two of its three voters in one failure domain."""
    assert [f"a failure of {label} a would stop shards 0-1: it holds at least half of their voters"] == cluster_info(
        labelled(label, "aabc"), {}
    ).notices


@pytest.mark.parametrize("values", ["abca", "aaaa", "----"])
def test_status_is_silent_where_no_spread_is_lost(values: str) -> None:
    """`status` has no notice if the voters are in three zones, or the cluster has one zone or none."""
    assert [] == cluster_info(labelled("zone", values), {}).notices


@pytest.mark.parametrize("label", ["zone", "rack"])
def test_status_names_the_nodes_that_lack_a_label(label: str) -> None:
    """`status` names the nodes that lack a label that other nodes have."""
    [notice] = cluster_info(labelled(label, "a-b-"), {}).notices
    assert notice.startswith(f"the label {label} is missing on n2, n4:")
