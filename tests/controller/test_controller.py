"""The controller starts and stops its parts with the catalog's term."""

from dataclasses import replace

import pytest

from raftcache.catalog.namespaces import NamespaceChange
from raftcache.model.ids import CATALOG_SHARD
from raftcache.shard.rpc.messages import NAMESPACE_USAGE
from tests.framework.nodes.cluster import InProcessCluster, administer


def running(nodes: InProcessCluster) -> list[int]:
    """Returns the ids of the nodes whose controller has running parts."""
    return [node.node for node in nodes if node.engine.topology.controller.parts is not None]


@pytest.mark.slow
def test_parts_run_on_the_catalogs_leader_only() -> None:
    """Only the catalog's leader runs the controller's parts, and it runs them for its current term."""
    nodes = InProcessCluster()
    leader = nodes.lead(CATALOG_SHARD)
    nodes.tick()
    assert [leader.node] == running(nodes)
    assert leader.engine.local(CATALOG_SHARD).raft.term == leader.engine.topology.controller.parts.term


def test_parts_stop_with_the_term_and_start_on_the_next_leader() -> None:
    """A leader that is cut off stops its parts, and the next one runs its own in a later term."""
    nodes = InProcessCluster()
    old = nodes.lead(CATALOG_SHARD)
    nodes.tick()
    term = old.engine.topology.controller.parts.term
    nodes.isolate(old)
    nodes.until(lambda: running(nodes) and old.node not in running(nodes), "another node to take over")
    [new] = running(nodes)
    assert nodes[new].engine.topology.controller.parts.term > term


def test_balancer_runs_only_while_it_is_needed() -> None:
    """The balancer stops when healing and balancing are off, and starts when either is turned on."""
    nodes = InProcessCluster()
    leader = nodes.lead(CATALOG_SHARD)
    for name in ("heal", "balance", "balance.leaders"):
        administer(nodes, leader.administration.change_setting(name, "off"))
    nodes.tick()
    assert leader.engine.topology.controller.parts.balancer is None
    administer(nodes, leader.administration.change_setting("heal", "on"))
    nodes.tick()
    assert leader.engine.topology.controller.parts.balancer is not None


def test_quota_round_of_a_deposed_leader_allocates_nothing() -> None:
    """The usage reports that it asked for arrive after its term has ended."""
    nodes = InProcessCluster()
    old, shard_leader = nodes.make_leader(nodes[1], CATALOG_SHARD), nodes.make_leader(nodes[3])
    nodes.hold_calls = lambda call: call.kind == NAMESPACE_USAGE.number
    namespaces = old.engine.metadata.namespaces.with_new("cache", NamespaceChange(keys_max=5))
    old.engine.topology.replicated_metadata.update(
        lambda metadata: replace(metadata, namespaces=namespaces), lambda _: None
    )
    nodes.until(lambda: bool(nodes.held), "a round")
    late = list(nodes.held)
    nodes.make_leader(nodes[2], CATALOG_SHARD)
    nodes.tick()
    commit = shard_leader.replica().raft.commit
    for call in late:
        nodes.let_go(call)
    nodes.run()
    assert commit == shard_leader.replica().raft.commit
