"""Hits that followers serve count in the leader's choice of victims as its own do."""

import pytest

from raftcache.shard.cache.read_gossip import KEYS_PER_MESSAGE, SAMPLE_KEYS_PER_TICK
from raftcache.shard.rpc.messages import GOSSIP_READS
from tests.framework.eviction.cache import Cache
from tests.framework.eviction.traces import trace
from tests.framework.nodes.cluster import InProcessCluster


def test_busy_follower_tells_the_leader_all_its_hits_and_the_other_follower_a_sample() -> None:
    """Beyond the sample of a tick, the hits of a follower go only to the leader."""
    cache = Cache(InProcessCluster(3), "lru", keys_max=1_000_000)
    leader = cache.nodes.lead()
    reader, other = [node for node in cache.nodes if node is not leader]
    cache.put([b"k"])
    cache.readers = [reader]
    cache.nodes.hold_calls = lambda call: call.kind == GOSSIP_READS.number
    assert all(cache.read([b"k"] * 2 * SAMPLE_KEYS_PER_TICK))
    targets, messages = [call.target for call in cache.nodes.held], SAMPLE_KEYS_PER_TICK // KEYS_PER_MESSAGE
    assert (2 * messages, messages) == (targets.count(leader.node), targets.count(other.node))


@pytest.mark.slow
def test_hit_ratio_does_not_depend_on_which_nodes_serve_the_reads() -> None:
    """A small cache that is read on all three nodes has the hit ratio of one that is read at its leader."""
    requests, ratios = trace("zipf", keys=2_000, requests=4_000), []
    for spread in (False, True):
        cache = Cache(InProcessCluster(3), "lru", keys_max=200)
        cache.readers = list(cache.nodes) if spread else []
        ratios.append(100 * cache.play(requests, 64) / len(requests))
    assert 2_000 < sum(node.engine.pending.read_counts.by_follower for node in cache.nodes)
    assert abs(ratios[0] - ratios[1]) < 0.5
