"""What an operator is told when the catalog has no majority."""

from dataclasses import replace

import pytest

from raftcache.catalog.metadata import ClusterMetadata, with_node
from raftcache.errors import DeadlineExpired, OutcomeUnknown, RaftCacheError
from tests.framework.nodes.cluster import CATALOG, InProcessCluster, administer


def test_change_without_a_majority_names_the_catalog(monkeypatch: pytest.MonkeyPatch) -> None:
    """A metadata change without a majority fails with an error that names the catalog."""
    nodes = InProcessCluster(3)
    leader = nodes.lead(CATALOG)
    nodes.isolate(leader)
    nodes.tick(40)
    # The deadline passes before the router gives up, as it does on real nodes.
    monkeypatch.setattr("raftcache.shard.reconcile.replicated_document.UPDATE_TIMEOUT_NS", 1)
    with pytest.raises(DeadlineExpired, match=r"the catalog .* needs a majority"):
        administer(nodes, leader.administration.change_setting("heal", "off"))


@pytest.mark.slow
def test_change_that_loses_its_majority_midway_has_an_unknown_outcome() -> None:
    """A metadata change that loses its majority midway reports `OutcomeUnknown`, and commits when the majority
    returns.
    """
    nodes = InProcessCluster(3)
    leader = nodes.lead(CATALOG)
    nodes.tick(5)
    others = [node for node in nodes if node is not leader]

    def change(metadata: ClusterMetadata) -> ClusterMetadata:
        for node in others:
            node.kill()
        return with_node(metadata, replace(metadata.nodes[others[0].node], admin_address="moved:1"))

    outcomes: list[ClusterMetadata | RaftCacheError] = []
    leader.engine.topology.replicated_metadata.update(change, outcomes.append)
    nodes.until(lambda: bool(outcomes), "an answer")
    others[1].start()
    nodes.until(lambda: "moved:1" == others[1].engine.metadata.nodes[others[0].node].admin_address, "the commit")
    assert [OutcomeUnknown] == [type(outcome) for outcome in outcomes]
