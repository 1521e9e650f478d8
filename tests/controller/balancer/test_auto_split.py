"""Automatic splits in whole nodes: from the load reports to the jobs, the events and `raftcache status`."""

from collections import Counter
from unittest.mock import Mock

import pytest

from raftcache.catalog.jobs import JobState
from raftcache.catalog.settings import DEFAULTS
from raftcache.server.metric_samples import sample_node
from raftcache.statemachine.model.slots import slot_of
from tests.framework.nodes.balanced_cluster import cluster, configure, planned
from tests.framework.nodes.cluster import CATALOG, InProcessCluster, administer, join


def leaders(nodes: InProcessCluster) -> Counter[int]:
    """Returns how many shards with slots each node leads."""
    owners = nodes[1].engine.metadata.owners()
    return Counter(node.node for node in nodes for shard in owners if node.leads(shard))


@pytest.mark.slow
def test_cluster_splits_by_itself_until_each_node_that_joined_holds_a_shard() -> None:
    """Three nodes with one shard grow to nine with three, by two splits and without a replica move."""
    assert DEFAULTS.split
    nodes = cluster("balance.after 1s", "split on", spares=0)
    for node in [nodes.add() for _ in range(6)]:
        said = str(administer(nodes, nodes[1].administration.node_join(node.address)))
        assert "a shard will be split for it after 1s, unless one Redis database" in said
    keys = [b"key-%d" % number for number in range(20)]
    for key in keys:
        nodes.put(nodes[1], key, key)
    nodes.until(lambda: len(leaders(nodes)) == 3, "three leaders")
    nodes.tick(30)
    assert [("split", JobState.DONE)] * 2 == [(job.kind, job.state) for job in planned(nodes)]
    owners = nodes[1].engine.metadata.owners()
    assert [1] * 9 == [sum(node.engine.local(shard) is not None for shard in owners) for node in nodes]
    assert "node n4 holds no shard" == nodes[1].observer.of("job_submitted")[0]["reason"]
    assert [True] * 2 == ["paused_ms" in event for node in nodes for event in node.observer.of("split_opened")]
    assert 3 == sample_node(nodes[6].server, Mock(status=list), 0).cluster_shards
    reads = [nodes.get(nodes[6], key) for key in keys]
    nodes.tick(3)
    assert keys == [read.result.entry.value for read in reads]


@pytest.mark.slow
def test_node_that_joins_enough_shards_gets_one_without_a_split() -> None:
    """The balancer, and no split, gives a new node its share if there is a shard for each node."""
    nodes = cluster("balance.after 1s", "split on", shards=6, spares=0)
    nodes.tick(30)
    join(nodes, nodes.add(), nodes[1])
    nodes.until(lambda: len(leaders(nodes)) == 4, "a leader on each node")
    nodes.tick(30)
    assert {"replicas"} == {job.kind for job in planned(nodes)}


@pytest.mark.slow
def test_large_slot_is_split_off_once_and_then_reported() -> None:
    """A shard with two large slots is split between them. The one that is still too large is reported once."""
    nodes = cluster("balance.after 1s", "split.size 1MiB", shards=3, spares=0, memtable_bytes=64 << 10)
    assert max(slot_of(b"b"), slot_of(b"f")) < 16384 // 3
    for key in [b"{b}%d" % number for number in range(24)] + [b"{f}%d" % number for number in range(9)]:
        nodes.put(nodes[1], key, bytes(60_000))
    configure(nodes, "split on")
    nodes.until(lambda: bool(nodes.lead(CATALOG).engine.topology.controller.split_notices()), "a notice")
    nodes.tick(50)
    (job,) = [job for job in planned(nodes) if job.kind == "split"]
    assert (JobState.DONE, True) == (job.state, "split.size is 1MiB" in job.origin.reason)
    (finding,) = administer(nodes, nodes[2].administration.cluster()).findings
    assert ("not_splitting", True) == (finding.code, f"slot {slot_of(b'b')} has most of its data" in finding.text)
    assert finding.text.startswith("shard ")
    assert 1 == len(nodes[1].observer.of("split_blocked"))


@pytest.mark.slow
def test_hot_shard_is_split_between_its_hot_keys() -> None:
    """A shard that keeps its leader busy with two keys is split between them."""
    nodes = cluster("balance.after 1s", "split on", shards=3, spares=0)
    hot = nodes.make_leader(nodes[2])
    for _ in range(100):
        hot.engine.topology.load_reporter.cpu_percent = 95
        for key in [b"b", b"f"] * 20:
            nodes.get(hot, key, run=False)
        nodes.tick()
        if planned(nodes):
            break
    (job,) = planned(nodes)
    assert slot_of(b"f") < job.spec.at <= slot_of(b"b")
    assert "uses 95% of a core" in job.origin.reason
