"""A read that waits for the disk gets one right reply, whatever happens to its replica meanwhile."""

import pytest

from raftcache.statemachine.model.layout import DEFAULT_PREFIX
from tests.framework.nodes.cluster import InProcessCluster, InProcessNode, at_end_nothing_in_flight
from tests.framework.nodes.replica_state import KEY, machine_of, make_cold, value


def with_cold_key() -> tuple[InProcessCluster, InProcessNode]:
    """Returns three nodes and their leader."""
    nodes = InProcessCluster()
    nodes.put(nodes.lead(), KEY, b"precious")
    make_cold(nodes)
    return nodes, nodes.lead()


@pytest.mark.slow
def test_damaged_cold_record_is_never_served() -> None:
    """The read finds the damage once its page has arrived, and the replica is repaired."""
    nodes, leader = with_cold_key()
    replica, stored = leader.replica(), machine_of(leader).table.records.stored
    stored.put(DEFAULT_PREFIX + KEY, stored.get(DEFAULT_PREFIX + KEY).replace(b"precious", b"Precious"))
    leader.page_cache.drop()
    assert b"precious" == value(nodes, leader)
    assert leader.page_cache.prefetcher.reads > 0
    nodes.until(lambda: "record_repaired" in leader.observer.names(), "the repair")
    assert leader.replica() is replica


def test_parked_read_moves_on_when_its_replica_is_rebuilt() -> None:
    """The page that arrives afterwards does not bring it back to the old replica."""
    nodes, leader = with_cold_key()
    follower = next(node for node in nodes if node is not leader)
    replica = follower.replica()
    with at_end_nothing_in_flight(nodes):
        with follower.page_cache.hanging():
            read = nodes.get(follower, KEY)
            assert (True, []) == (bool(replica.reads), read.replies)
            follower.engine.lifecycle.rebuild(replica, "a test")
        nodes.until(lambda: bool(read.replies), "the read")
    assert (b"precious", False) == (read.result.entry.value, bool(replica.reads))
