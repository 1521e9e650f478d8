"""A lost disk write stays on its node: no client is answered from it, and that replica alone is repaired."""

import pytest

from raftcache.errors import RaftCacheError
from raftcache.statemachine.model.layout import DEFAULT_PREFIX
from raftcache.statemachine.operations import Increment, OpenSession, SessionStamp
from tests.framework.nodes.cluster import SHARD, InProcessCluster
from tests.framework.nodes.replica_state import KEY, checkpoint, machine_of, value


@pytest.mark.slow
@pytest.mark.parametrize("leads", [False, True], ids=["follower", "leader"])
def test_increment_of_an_outdated_counter_gets_the_result_of_the_majority(leads: bool) -> None:
    """The damaged replica stops in the entry without a response, and the client's retry gets the right sum."""
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    damaged = leader if leads else next(node for node in nodes if node is not leader)
    stored, versions = machine_of(damaged).table.records.stored, []
    for _ in range(2):
        nodes.ask(leader, Increment(KEY, 1))
        nodes.until(nodes.caught_up, "all to have it")
        checkpoint(nodes, damaged)
        versions.append(stored.get(DEFAULT_PREFIX + KEY))
    stored.put(DEFAULT_PREFIX + KEY, versions[0])
    checkpoint(nodes, damaged)

    stamp = SessionStamp(nodes.ask(leader, OpenSession(), shard=SHARD).result.session, 1, 1)
    first = nodes.ask(leader, Increment(KEY, 1), stamp=stamp).result
    assert not first.definite if isinstance(first, RaftCacheError) else 3 == first.value
    nodes.until(lambda: nodes.caught_up() and not damaged.replica().state.known_damage.records, "the repair")
    assert 3 == nodes.ask(nodes.lead(), Increment(KEY, 1), stamp=stamp).result.value
    assert [b"3"] * 3 == [value(nodes, node) for node in nodes]
    assert [damaged] == [node for node in nodes if "state_lost" in node.observer.names()]
    assert not any("replicas_differ" in node.observer.names() for node in nodes)


def test_a_restarted_replica_refuses_a_record_from_before_its_restart() -> None:
    """The verification at its start has given it the checksum of every record."""
    nodes = InProcessCluster(3)
    damaged, versions = nodes.lead(), []
    for each in (b"old", b"new"):
        nodes.put(damaged, KEY, each)
        checkpoint(nodes, damaged)
        versions.append(machine_of(damaged).table.records.stored.get(DEFAULT_PREFIX + KEY))
    damaged.stop()
    damaged.start()
    nodes.tick(5)
    nodes.make_leader(damaged)
    machine_of(damaged).table.records.stored.put(DEFAULT_PREFIX + KEY, versions[0])
    read = nodes.get(damaged, KEY)
    nodes.until(lambda: bool(read.replies), "the reply")
    assert isinstance(read.result, RaftCacheError) or b"new" == read.result.entry.value
