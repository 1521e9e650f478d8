"""When a follower that never applies the leader's latest commit counts as caught up."""

import pytest

from raftcache.clock import NS_PER_MS
from raftcache.model.ids import Index, Term
from raftcache.shard.replica.staleness import Staleness
from tests.framework.nodes.cluster import InProcessCluster

ENTRY_NS = 100 * NS_PER_MS


@pytest.mark.parametrize(("lag", "catches_up"), [(0, True), (3, True), (30, False)])
def test_a_follower_with_a_small_steady_lag_catches_up(lag: int, catches_up: bool) -> None:
    """It never claims a time whose commit it has not applied, and that time keeps advancing."""
    staleness = Staleness(InProcessCluster(1).lead().replica().raft, pause_ns=10 * ENTRY_NS)
    for commit in range(100, 201):
        staleness.on_leader_commit(Index(commit), Term(1), commit * ENTRY_NS)
        staleness.on_applied(Index(commit - lag), Term(1))
        assert (staleness.caught_up_ns or 0) <= (commit - lag) * ENTRY_NS
    assert catches_up == ((staleness.caught_up_ns or 0) >= (200 - 2 * lag) * ENTRY_NS)
