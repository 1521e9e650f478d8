"""What hostile or dead caching clients can take from other users, and from the node's event loop."""

import pytest

from raftcache.statemachine.operations import OpenSession, PutMany, SessionStamp
from raftcache.v1.cache_pb2 import CacheRequest
from tests.framework.auth import AuthBench
from tests.framework.nodes.caching_client import MISS, SteppedCachingClient, configure
from tests.framework.nodes.cluster import SHARD, InProcessCluster


@pytest.mark.slow
def test_one_user_cannot_take_all_places_copies_or_send_buffers() -> None:
    """Its 50 clients read nothing, and another user still gets a large value."""
    node, auth = InProcessCluster(1).lead(), AuthBench()
    configure(node, client_cache_clients_max=50, client_cache_copies_max=200)
    node.nodes.put(node, b"large", bytes(1 << 20))
    greedy, polite = auth.add_user("greedy", "readwrite"), auth.add_user("polite", "readwrite")
    clients = [SteppedCachingClient(node, login=greedy, authorizer=auth.authorizer) for _ in range(50)]
    for each in clients:
        each.ask(b"{large}1", b"{large}2", b"{large}3", b"large")
        node.nodes.run()
    for each in clients:
        each.ask(*[b"%d" % number for number in range(10)])
    totals = node.engine.caching.client_caches.totals
    assert (44, 173, 28) == (totals.clients, totals.copies, totals.unsent_bytes >> 20)
    SteppedCachingClient(node, login=polite, authorizer=auth.authorizer).hold(b"large")


@pytest.mark.slow
def test_fetches_that_were_dropped_again_count_against_their_client() -> None:
    """Otherwise one client could fill the queues of the node with a single copy."""
    node = InProcessCluster(1).lead()
    configure(node, client_cache_copies_max=40)
    SteppedCachingClient(node).request(*[CacheRequest(delegation=1, shard=1, dropped=[b"k"], fetch=[b"k"])] * 50)
    assert 10 == node.engine.caching.client_caches.totals.fetches


@pytest.mark.slow
def test_a_write_of_very_many_copies_ends_their_delegations_and_they_are_freed_in_steps() -> None:
    """That bounds the work of one event-loop iteration."""
    node, keys = InProcessCluster(1).lead(), [b"{t}%d" % number for number in range(1000)]
    clients, totals = (
        [SteppedCachingClient(node).hold(*keys) for _ in range(10)],
        node.engine.caching.client_caches.totals,
    )
    write = node.nodes.ask(node, PutMany(keys, keys), shard=SHARD)
    for each in clients:
        each.receive()
        each.request(*[request for request in each.protocol.take_requests() if request.release])
    assert ({MISS}, [], 8190) == ({each.read(keys[-1]) for each in clients}, write.replies, totals.recalls)
    node.engine.turn()
    assert 5000 <= totals.copies < 10_000
    node.nodes.run()
    assert (0, 1000) == (totals.copies, write.result.count)


def test_the_metrics_get_the_whole_wait_of_a_write_that_is_retried() -> None:
    """Each attempt is refused at once, which would hide a dead client."""
    node, waits_ns = InProcessCluster(1).lead(), []
    node.observer.awaited_caches = lambda took_ns, grace: waits_ns.append(took_ns)
    session = node.nodes.ask(node, OpenSession(), shard=SHARD).result.session
    SteppedCachingClient(node).hold(b"k")
    for sequence in range(1, 35):
        node.nodes.put(node, b"k", stamp=SessionStamp(session, sequence, sequence))
        node.nodes.tick()
    assert [1_900_000_000] == waits_ns


def test_a_refused_record_of_the_slots_is_not_proposed_again_in_a_busy_loop() -> None:
    """A second transfer is asked for during the first, when Raft refuses all proposals."""
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    client, target = SteppedCachingClient(leader).hold(b"k"), next(node for node in nodes if node is not leader)
    nodes.isolate(target)
    leader.engine.core.leader_transfers.transfer(leader.replica(), target.replica().replica_id)
    nodes.tick(3)
    client.step()
    leader.engine.core.leader_transfers.transfer(leader.replica(), target.replica().replica_id)
    assert not all(leader.scheduler.step() for _ in range(100))
