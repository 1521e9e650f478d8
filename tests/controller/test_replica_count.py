"""Whole nodes carry out a change of the replica count."""

from unittest.mock import Mock

from raftcache.server.metric_samples import sample_node
from tests.framework.nodes.balanced_cluster import cluster, configure
from tests.framework.nodes.cluster import CATALOG, SHARD, InProcessCluster


def finish(nodes: InProcessCluster) -> set[int]:
    """Runs the cluster until no job is open, and returns the numbers of voters that its groups had on the way."""
    seen = set()

    def done() -> bool:
        for shard in (CATALOG, SHARD):
            members = nodes.lead(shard).replica(shard).raft.configuration
            seen.update(len(half) for half in (members.voters, members.voters_outgoing) if half)
        return not nodes.lead(CATALOG).engine.metadata.open_jobs()

    nodes.until(done, "the end of the job")
    return seen


def under_replicated(nodes: InProcessCluster) -> int:
    return len(sample_node(nodes.lead(CATALOG).server, Mock(status=list), 0).shards_under_replicated)


def test_groups_go_to_five_voters_and_down_to_one_without_an_even_count() -> None:
    """Both groups skip four and two voters, a leader that is removed hands over, and the metric counts what is missing."""
    nodes = cluster("balance off", "balance.leaders off", "jobs.moves-max 0", "replicas 5", spares=2)
    assert 2 == under_replicated(nodes)
    configure(nodes, "jobs.moves-max 8")
    assert ({3, 5}, 0) == (finish(nodes), under_replicated(nodes))
    nodes[2].crash()
    assert 2 == under_replicated(nodes)
    configure(nodes, "replicas 3")
    assert ({3, 5}, 0) == (finish(nodes), under_replicated(nodes))
    configure(nodes, "jobs.moves-max 0", "replicas 1")
    last = nodes.lead(CATALOG).engine.metadata.shards[SHARD].replicas[-1].node
    nodes.make_leader(next(nodes[number] for number in (1, 3, 4, 5) if nodes[number].node == last))
    configure(nodes, "jobs.moves-max 8")
    assert {1, 3} == finish(nodes)
