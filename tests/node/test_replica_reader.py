"""A follower is read only in a state that its read index allows."""

from dataclasses import replace

import pytest

from raftcache.errors import Unavailable
from raftcache.node.replica_reader import ReplicaReader
from raftcache.shard.request import Consistency
from raftcache.statemachine.operations import Put
from tests.framework.nodes.cluster import SHARD, InProcessCluster


@pytest.mark.parametrize("flaw", ["one entry behind", "no time", "another state machine", "unconfirmed"])
def test_follower_refuses_a_read_index_that_it_cannot_serve(flaw: str) -> None:
    """A key has a TTL, so the follower needs the leader's time as well as its entries."""
    nodes = InProcessCluster(3)
    leader, follower = nodes.make_leader(nodes[1]), nodes[2]
    index = nodes.ask(leader, Put(b"k", b"v", ttl_ms=10_000)).reply.index
    nodes.get(follower, b"k")
    now_ns = follower.clock.monotonic_ns()
    unconfirmed = follower.engine.router.begin_read(SHARD, Consistency.LINEARIZABLE)
    valid = replace(unconfirmed, index=index, shard_time_ms=leader.replica().clock.now_ms(now_ns))
    assert ReplicaReader(follower.engine, SHARD, now_ns, valid).is_stored(b"k", 0)
    flawed = {
        "one entry behind": replace(valid, index=index + 1),
        "no time": replace(valid, shard_time_ms=0),
        "another state machine": replace(valid, machine=leader.replica().machine),
        "unconfirmed": replace(unconfirmed, shard_time_ms=valid.shard_time_ms),
    }
    with pytest.raises(Unavailable, match="lags behind"):
        ReplicaReader(follower.engine, SHARD, now_ns, flawed[flaw])
