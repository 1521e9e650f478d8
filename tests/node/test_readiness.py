"""Readiness and the standard health check of nodes that are full, cut off or removed."""

from itertools import product

import pytest

from raftcache.catalog.jobs import DecommissionSpec, ReplicaChangeSpec
from raftcache.errors import StorageFull
from raftcache.model.ids import NodeId
from raftcache.server.http.readiness import is_serving, readiness_checks
from raftcache.statemachine.operations import Delete
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode, administer, join, voters
from tests.framework.nodes.job_cluster import SPARE, cluster, submit


def unmet(node: InProcessNode) -> list[str]:
    """The names of the checks that make the node answer `/readyz` with 503."""
    return [check.name for check in readiness_checks(node.server, draining=False) if not check.ok]


@pytest.mark.slow
@pytest.mark.parametrize("restarted", [False, True], ids=["running", "restarted"])
@pytest.mark.parametrize("resource", ["disk_free", "memory_free"])
@pytest.mark.parametrize("share", [2, 100], ids=["below its reserve", "nearly used up"])
def test_a_full_cluster_stays_ready(resource: str, share: int, restarted: bool) -> None:
    """Nodes stay ready when all of them are full, so that a load balancer still passes on reads and deletes."""
    nodes = InProcessCluster(3)
    nodes.put(nodes.lead(), b"k")
    reserve = (
        nodes.settings.storage.disk_free_bytes_min if resource == "disk_free" else nodes.settings.memory_reserve_bytes
    )
    for node in nodes:
        setattr(node, resource, reserve // share)
        if restarted:
            node.stop()
            node.start()
    nodes.until(lambda: all(node.engine.core.space_guard.write_refusal for node in nodes), "every node to be full")
    leader = nodes.lead()
    nodes.until(lambda: not any(unmet(node) for node in nodes), "every node to be ready")
    assert isinstance(nodes.put(leader, b"more").result, StorageFull)
    assert b"v" == nodes.get(leader, b"k").result.entry.value
    assert any("is full" in check.detail for check in readiness_checks(leader.server, draining=False))


def test_a_full_node_among_others_serves_every_request() -> None:
    """A full node stays ready and serves every request by forwarding it to leaders with free space."""
    nodes = InProcessCluster(3)
    full = nodes.lead()
    full.disk_free = nodes.settings.storage.disk_free_bytes_min // 2
    nodes.until(lambda: not full.leads() and not unmet(full), "it to hand over, and be ready")
    nodes.lead()
    assert nodes.put(full, b"k").result.succeeded
    assert nodes.ask(full, Delete(b"k")).result.succeeded


@pytest.mark.slow
def test_a_node_stays_ready_when_its_lagging_learner_is_promoted() -> None:
    """Under load, a learner may be in sync without ever having applied the leader's latest commit."""
    nodes = cluster()
    spare = nodes[SPARE]
    submit(nodes, ReplicaChangeSpec(SHARD, "move", NodeId(3), SPARE))
    nodes.until(lambda: bool(spare.engine.replicas) and SPARE in voters(spare), "the promotion")
    spare.replica().staleness.caught_up_ns = None
    assert [] == unmet(spare)


def serves(node: InProcessNode) -> bool:
    return is_serving(readiness_checks(node.server, draining=False))


@pytest.mark.slow
@pytest.mark.parametrize("has_replicas", [True, False], ids=["the leader", "a node without replicas"])
def test_only_the_node_that_is_cut_off_stops_serving(has_replicas: bool) -> None:
    """A node fails the health check while it is cut off, and the others pass it throughout the election."""
    nodes = InProcessCluster(3)
    join(nodes, nodes.add(), nodes.lead())
    alone = nodes.lead() if has_replicas else nodes[4]
    nodes.isolate(alone)
    for _ in range(30):
        nodes.tick()
        assert all(serves(node) for node in nodes if node is not alone)
    assert not serves(alone)
    nodes.heal()
    assert serves(alone)


@pytest.mark.slow
def test_a_minority_stops_serving_although_it_has_the_quorum_of_a_shard() -> None:
    """Each side of the partition lacks some shards, and clients are sent to the larger one."""
    nodes = InProcessCluster(5, shards=3)
    minority = [nodes[each.node] for each in nodes.lead().engine.metadata.shards[1].voters()[:2]]
    majority = [node for node in nodes if node not in minority]
    for pair in product(minority, majority):
        nodes.cut(*pair)
    nodes.tick(30)
    assert majority == [node for node in nodes if serves(node)]


@pytest.mark.slow
def test_a_decommissioned_node_stops_serving() -> None:
    """A node that has left the cluster fails the health check although it still reaches the others."""
    nodes = InProcessCluster(3)
    join(nodes, nodes.add(), nodes.lead())
    administer(nodes, nodes[1].administration.jobs.submit(DecommissionSpec((nodes[3].node,))))
    assert serves(nodes[3])
    nodes.until(lambda: not serves(nodes[3]), "the node to learn of its removal")
