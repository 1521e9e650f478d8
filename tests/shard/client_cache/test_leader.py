"""The leader's side of the client cache, in virtual time: recalls, delegations, new leaders and limits."""

from dataclasses import replace

import pytest

from raftcache.clock import NS_PER_MS
from raftcache.errors import DeadlineExpired, Overloaded, RecallPending
from raftcache.shard.client_cache.cached_keys import HOLDERS_MAX
from raftcache.shard.client_cache.cached_slots import CachedSlots, decode_slots
from raftcache.shard.client_cache.delegations import CLIENT_UNSENT_BYTES_MAX
from raftcache.shard.client_cache.leader import SHRINK_EVERY_NS
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import Append, OpenSession, PutMany, SessionStamp, WriteResult
from raftcache.v1.cache_pb2 import CacheRequest
from tests.framework.nodes.caching_client import MISS, SteppedCachingClient, configure
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode, PendingRequest
from tests.framework.statemachine.shard import token

DELEGATION_TICKS = 20


@pytest.fixture
def nodes() -> InProcessCluster:
    return InProcessCluster(3)


@pytest.fixture
def leader(nodes: InProcessCluster) -> InProcessNode:
    nodes.put(nodes.lead(), b"k", b"old")
    return nodes.lead()


@pytest.fixture
def follower(nodes: InProcessCluster, leader: InProcessNode) -> InProcessNode:
    return next(node for node in nodes if node is not leader)


@pytest.fixture
def client(leader: InProcessNode) -> SteppedCachingClient:
    """A client that has just got a copy of `k`."""
    return SteppedCachingClient(leader).hold(b"k")


def ticks_until(nodes: InProcessCluster, write: PendingRequest, *live: SteppedCachingClient) -> int:
    """Returns after how many ticks `write` has succeeded, while the `live` clients keep responding."""
    for ticks in range(100):
        for each in live:
            each.step()
        if write.replies:
            assert isinstance(write.result, WriteResult), write.result
            return ticks
        nodes.tick()
    raise AssertionError("the write got no reply")


def cached_slots(node: InProcessNode) -> set[int]:
    return decode_slots(node.replica().machine.ownership.cached_slots)


def test_a_write_stays_out_of_the_log_until_every_copy_is_dropped(nodes, leader, client) -> None:
    """One of two acknowledgements is not enough."""
    other, last_index = SteppedCachingClient(leader).hold(b"k"), leader.replica().raft.last_index
    write = nodes.put(leader, b"k", b"new")
    client.step()
    assert (MISS, b"old", last_index) == (client.read(b"k"), other.read(b"k"), leader.replica().raft.last_index)
    assert 0 == ticks_until(nodes, write, other)


def test_a_stopped_client_delays_one_write_by_one_delegation_and_no_other_key(nodes, leader, client) -> None:
    """The client stops serving first, and its other copies are void afterwards."""
    client.hold(b"second")
    write = nodes.put(leader, b"k")
    assert 0 == ticks_until(nodes, nodes.put(leader, b"{k}same slot"))
    nodes.tick(DELEGATION_TICKS * 8 // 10)
    assert (MISS, []) == (client.read(b"k"), write.replies)
    assert 0 < ticks_until(nodes, write) <= DELEGATION_TICKS * 2 // 10
    assert 0 == ticks_until(nodes, nodes.put(leader, b"second"))
    client.live(10)
    assert (MISS, 1) == (client.read(b"second"), leader.engine.caching.client_caches.totals.revocations)


def test_a_client_that_never_acknowledges_gets_no_more_time(nodes, leader, client) -> None:
    """It keeps asking for time, and the write still waits for only one delegation."""
    client.acknowledges = False
    assert DELEGATION_TICKS == ticks_until(nodes, nodes.put(leader, b"k"), client)


def test_a_write_of_several_keys_waits_for_a_copy_of_any_of_them(nodes, leader, client) -> None:
    """The cached key is neither the first nor the last one of the write."""
    write = nodes.ask(leader, PutMany([b"a", b"k", b"z"], [b"new"] * 3, 0), shard=SHARD)
    assert [] == write.replies
    client.step()
    assert (MISS, b"new") == (client.read(b"k"), nodes.get(leader, b"k").result.entry.value)


def test_an_acknowledgement_does_not_cover_a_later_recall(nodes, leader, client) -> None:
    """The client still serves the key of a recall that it has not received."""
    client.hold(b"second")
    first = nodes.put(leader, b"k")
    client.receive()
    second = nodes.put(leader, b"second")
    client.request(*client.protocol.take_requests())
    nodes.run()
    assert (1, []) == (len(first.replies), second.replies)


def test_a_delegation_that_the_leader_has_ended_gets_no_more_time(nodes, leader, client) -> None:
    """That also holds for a request for time that was queued before the end."""
    nodes.tick(5)
    client.request(CacheRequest(delegation=1, extend_at=client.store.now()))
    leader.engine.caching.client_caches.pause_caching(leader.replica())
    assert DELEGATION_TICKS - 5 == ticks_until(nodes, nodes.put(leader, b"k"))


def test_the_slot_of_a_waiting_write_gets_no_new_copies(nodes, leader, client) -> None:
    """Otherwise a write of several keys could wait for one client after another."""
    nodes.put(leader, b"k")
    assert "written" == SteppedCachingClient(leader).refusal_of(b"{k}2")


def test_a_stream_that_was_full_reads_acknowledgements_again(nodes, leader, client) -> None:
    """Otherwise one large copy would make writers wait until the delegation runs out."""
    nodes.put(leader, b"{k}large", bytes(CLIENT_UNSENT_BYTES_MAX))
    client.ask(b"{k}large")
    nodes.run()
    assert not client.handler.reading
    client.receive()
    assert client.handler.reading


def test_a_lost_stream_frees_its_copies_only_when_the_client_says_so(nodes, leader, client) -> None:
    """The hello of the next stream names the lost one."""
    client.handler.cancel()
    write = nodes.put(leader, b"k")
    nodes.tick(5)
    assert [] == write.replies
    client.connect()
    assert (0, MISS) == (ticks_until(nodes, write, client), client.read(b"k"))


def test_a_copy_includes_the_writes_that_were_in_the_log_before_its_fetch(nodes, leader, client) -> None:
    """The write has passed the gate, and cannot commit while the leader is cut off."""
    nodes.isolate(leader)
    nodes.put(leader, b"{k}2", b"in flight")
    client.ask(b"{k}2")
    client.live(1)
    assert MISS == client.read(b"{k}2")
    nodes.heal()
    client.live(5)
    assert b"in flight" == client.read(b"{k}2")


def test_a_write_does_not_wait_for_a_copy_that_has_not_left(nodes, leader, client) -> None:
    """The fetch is refused instead."""
    client.ask(b"{k}2")
    assert 0 == ticks_until(nodes, nodes.put(leader, b"{k}2"))
    client.step()
    assert (MISS, "written") == (client.read(b"{k}2"), client.responses[-1].refused.reason)


def test_a_fetch_that_a_write_has_cancelled_does_not_answer_the_next_fetch(nodes, leader, client) -> None:
    """The first fetch is still queued, and is due before that write is applied."""
    for key in (b"elsewhere", b"{k}2"):
        nodes.put(leader, key, b"new", run=False)
        while leader.scheduler.step():
            continue
        leader.clock.advance_ns(1_000 * NS_PER_MS)  # The cooldown ends.
        client.receive()
        client.ask(b"{k}2")
    client.step()
    assert [b"new"] == [each.copy.entry.value for each in client.responses if each.copy.key == b"{k}2"]


def test_a_write_that_times_out_while_it_waits_has_no_effect(nodes, leader, client) -> None:
    """Its error is definite, and it is not proposed when the copy is gone."""
    write = nodes.put(leader, b"k", timeout_ns=300 * NS_PER_MS)
    nodes.tick(DELEGATION_TICKS + 5)
    assert (DeadlineExpired, b"old") == (type(write.result), nodes.get(leader, b"k").result.entry.value)


def test_a_write_with_an_idempotency_key_waits_for_the_recall(nodes, leader, follower, client) -> None:
    """Two attempts wait at different nodes, and get the same result."""
    writes = [
        nodes.ask(node, Append(b"k", b"+"), idempotency=token(1), timeout_ns=60_000 * NS_PER_MS)
        for node in (leader, follower)
    ]
    nodes.tick(2)
    assert [[], []] == [write.replies for write in writes]
    nodes.until(lambda: all(write.replies for write in writes), "both attempts end")
    assert (writes[0].result, b"old+") == (writes[1].result, nodes.get(leader, b"k").result.entry.value)


def test_a_write_in_a_session_is_refused_and_its_slot_gets_no_copies_until_the_retry(nodes, leader, client) -> None:
    """A retry that would have to wait again is refused at once."""
    session = nodes.ask(leader, OpenSession(), shard=SHARD).result.session
    write = nodes.put(leader, b"k", stamp=SessionStamp(session, 1, 1))
    assert [] == write.replies
    nodes.tick()
    assert isinstance(write.result, RecallPending)
    assert isinstance(nodes.put(leader, b"k", stamp=SessionStamp(session, 2, 2)).result, RecallPending)
    assert "written" == client.refusal_of(b"{k}2")
    assert 0 == ticks_until(nodes, nodes.put(leader, b"k", stamp=SessionStamp(session, 3, 3)))


@pytest.mark.slow
@pytest.mark.parametrize("ordered", [False, True])
def test_a_forwarded_write_does_not_hold_up_those_that_were_forwarded_with_it(nodes, follower, client, ordered) -> None:
    """Both are submitted together at a follower, and the waiting one is applied once."""
    waiting, other = nodes.put(follower, b"x"), nodes.put(follower, b"y")
    requests = [
        replace(waiting.request, operation=Append(b"k", b"+"), slot=slot_of(b"k"), ordered=ordered),
        replace(other.request),
    ]
    for request in requests:
        request.replied = request.started = False
    replies = []
    follower.engine.submit(requests, type("Sink", (), {"deliver": staticmethod(replies.extend)}))
    nodes.tick(2)
    assert [other.request.token] == [reply.token for reply in replies]
    nodes.tick(DELEGATION_TICKS)
    assert (2, b"old+") == (len(replies), nodes.get(follower, b"k").result.entry.value)


@pytest.mark.slow
@pytest.mark.parametrize("through", ["leader", "follower"])
def test_ordered_writes_of_one_slot_keep_their_order(nodes, client, through, request) -> None:
    """Only the first has a copy to wait for, and the writes of other slots pass them."""
    node = request.getfixturevalue(through)
    writes = [nodes.put(node, key, ordered=True) for key in (b"k", b"{k}2", b"{k}3")]
    assert 0 == ticks_until(nodes, nodes.put(node, b"elsewhere", ordered=True))
    ticks_until(nodes, writes[-1], client)
    revisions = [write.result.revision for write in writes]
    assert sorted(revisions) == revisions


@pytest.mark.slow
@pytest.mark.parametrize("cached_count", [1, 2])
def test_ordered_writes_that_return_to_a_stalled_queue_run_once_and_in_order(nodes, leader, cached_count) -> None:
    """The clients acknowledge one after the other, while the leader can propose no further entry."""
    keys = [b"k", b"{k}2", b"{k}3"]
    clients = [SteppedCachingClient(leader).hold(key) for key in keys[:cached_count]]
    writes = [nodes.put(leader, key, ordered=True) for key in keys[:cached_count]]
    nodes.isolate(leader)
    for _ in range(nodes.settings.raft.batches_in_flight_max):
        nodes.put(leader, b"elsewhere")
    writes.append(nodes.put(leader, keys[-1], ordered=True))
    for each in clients:
        each.step()
    nodes.heal()
    nodes.tick(5)
    revisions = [write.result.revision for write in writes]
    assert list(range(revisions[0], leader.replica().machine.revision + 1)) == revisions


def test_waiting_ordered_writes_reach_the_next_leader_in_their_order(nodes, leader, follower, client) -> None:
    """The old leader takes them back from its gate, and forwards them."""
    writes = [nodes.put(leader, b"k", value, ordered=True) for value in (b"first", b"last")]
    nodes.make_leader(follower)
    for write in writes:
        ticks_until(nodes, write)
    assert b"last" == nodes.get(follower, b"k").result.entry.value


def test_a_leader_that_is_too_busy_to_confirm_its_leadership_grants_no_time(leader) -> None:
    """A refused read does not prove that there is no newer leader."""
    client = SteppedCachingClient(leader)
    client.ask(b"k")
    [confirmation] = leader.replica().reads.rounds.take_queued()
    leader.engine.pending.refuse(confirmation, Overloaded("too many reads are pending"))
    client.step()
    assert ["copy"] == [each.WhichOneof("notice") for each in client.responses]


def test_a_leader_that_is_cut_off_grants_no_time_and_its_successor_waits_for_cached_slots(
    nodes, leader, client
) -> None:
    """Reads, and the writes of other slots, do not wait."""
    nodes.isolate(leader)
    client.responses.clear()
    while nodes.lead() is leader:
        client.live(1)
    assert not any(each.HasField("grant") for each in client.responses)
    successor = nodes.lead()
    assert b"old" == nodes.get(successor, b"k").result.entry.value
    assert 0 == ticks_until(nodes, nodes.put(successor, b"elsewhere"))
    assert DELEGATION_TICKS == ticks_until(nodes, nodes.put(successor, b"{k}same slot"))


@pytest.mark.slow
def test_a_leader_in_its_grace_period_passes_the_slots_and_the_longer_duration_on(nodes, leader, client) -> None:
    """The second leader has a shorter duration, and records a slot of its own."""
    configure(leader, client_cache_delegation_ms=500)
    nodes.tick(2)
    leader.crash()
    second = nodes.lead()
    SteppedCachingClient(second).hold(b"elsewhere")
    third = nodes.make_leader(next(node for node in nodes if node not in (leader, second)))
    assert DELEGATION_TICKS == ticks_until(nodes, nodes.put(third, b"k"))


def test_a_slot_is_not_recorded_once_its_removal_is_proposed(leader, client) -> None:
    """The next leader would not wait for a copy that left while the removal was in flight."""
    slots = leader.engine.caching.client_caches.leaders[SHARD].slots
    assert {slot_of(b"k")} == slots.recorded
    slots.propose([], 2_000, lambda: None)
    assert set() == slots.recorded


def test_a_slot_is_not_recorded_if_its_proposal_fails(nodes, follower) -> None:
    """The next leader would not wait for the copies of a slot that the log lacks."""
    slots = CachedSlots(follower.replica().machine.ownership, follower.engine.core.internal_proposals, 0)
    slots.propose([slot_of(b"k")], 2_000, lambda: None)
    nodes.run()
    assert (False, set()) == (slots.is_proposing, slots.recorded)


def test_the_cached_slots_shrink_to_those_that_have_copies(nodes, leader, client) -> None:
    """The periodic cleanup must keep every slot for which the next leader has to wait."""
    client.hold(b"dropped").store.drop(b"dropped")
    leader.engine.caching.client_caches.leaders[SHARD]._shrink_at_ns -= SHRINK_EVERY_NS
    client.live(1)
    assert {slot_of(b"k")} == cached_slots(leader)


@pytest.mark.slow
def test_the_cached_slots_survive_a_checkpoint_and_a_restart(nodes, client) -> None:
    """The first leader afterwards has a grace period."""
    for node in nodes:
        node.stop()
    for node in nodes:
        node.start()
    assert DELEGATION_TICKS == ticks_until(nodes, nodes.put(nodes.lead(), b"k"))


def test_after_a_transfer_only_the_slots_of_silent_clients_wait(nodes, leader, follower, client) -> None:
    """A write that waited at the old leader goes on waiting at the new one."""
    SteppedCachingClient(leader).hold(b"silent")
    waiting = nodes.put(leader, b"silent")
    leader.engine.core.leader_transfers.transfer(leader.replica(), follower.replica().replica_id)
    client.live(2)
    assert (True, MISS, {slot_of(b"silent")}) == (follower.leads(), client.read(b"k"), cached_slots(follower))
    assert 0 == ticks_until(nodes, nodes.put(follower, b"k"))
    assert DELEGATION_TICKS <= ticks_until(nodes, waiting)


def test_a_transfer_takes_no_longer_if_all_clients_respond(leader, follower, client) -> None:
    """It needs no tick, and the new leader has no gate."""
    leader.engine.core.leader_transfers.transfer(leader.replica(), follower.replica().replica_id)
    client.step()
    assert (True, {}) == (follower.leads(), follower.engine.caching.client_caches.leaders)


def test_nothing_is_left_when_the_last_client_has_gone(nodes, leader, client) -> None:
    """The shard's writes then pass no gate, and the copies have taken no revision."""
    client.protocol.end_all("cold")
    client.step()
    client.handler.half_close()
    nodes.tick(2)
    hub, replica = leader.engine.caching.client_caches, leader.replica()
    assert ({}, {}, set(), None) == (hub.clients, hub.leaders, cached_slots(leader), replica.writes._key_gate)
    assert (0, 0, 0, 1) == (hub.totals.copies, hub.totals.fetches, hub.totals.unsent_bytes, replica.machine.revision)


@pytest.mark.slow
def test_the_cooldown_doubles_for_a_key_that_is_written_often_and_is_reset_by_a_pause(nodes, leader, client) -> None:
    """The refusal tells the client how long the cooldown lasts."""
    cooldowns_ms = []
    for pause_ticks in (0, 0, 25, 0):
        ticks_until(nodes, nodes.put(leader, b"k"), client)
        assert "written" == client.refusal_of(b"k")
        cooldowns_ms.append(max(each.refused.retry_ms for each in client.responses))
        client.live(cooldowns_ms[-1] // 100 + pause_ticks)
        client.hold(b"k")
    assert [1000, 2000, 4000, 1000] == cooldowns_ms


@pytest.mark.slow
@pytest.mark.parametrize(("delays_ticks", "reason"), [((1, 0, 1), ""), ((0, 1, 1), "slow")])
def test_a_client_that_is_slow_twice_in_a_row_gets_no_copies(nodes, leader, client, delays_ticks, reason) -> None:
    """A new stream does not help it."""
    client.hold(b"0", b"1", b"2")
    for number, ticks in enumerate(delays_ticks):
        nodes.put(leader, b"%d" % number)
        nodes.tick(ticks)
        client.step()
    client.connect()
    assert reason == client.refusal_of(b"k")


@pytest.mark.slow
def test_of_a_thousand_clients_on_one_key_256_get_a_copy_and_a_write_recalls_them_all(nodes, leader) -> None:
    """The others are refused, and would read from the cluster."""
    clients = [SteppedCachingClient(leader) for _ in range(1000)]
    for each in clients:
        each.ask(b"k")
    nodes.tick(2)
    for each in clients:
        each.receive()
    assert [b"old"] * HOLDERS_MAX + [MISS] * (1000 - HOLDERS_MAX) == [each.read(b"k") for each in clients]
    assert 0 == ticks_until(nodes, nodes.put(leader, b"k"), *clients[:HOLDERS_MAX])
    assert {MISS} == {each.read(b"k") for each in clients}


def test_the_limits_on_copies_and_clients_hold(leader) -> None:
    """One client gets at most a quarter of the copies."""
    configure(leader, client_cache_copies_max=4, client_cache_clients_max=5)
    clients = [SteppedCachingClient(leader) for _ in range(6)]
    assert "5 caching clients" in clients.pop().finished[0].message
    assert "limit" == clients[0].hold(b"k").refusal_of(b"more than a quarter")
    assert ["", "", "", "limit"] == [each.refusal_of(b"k") for each in clients[1:]]


def test_an_operator_can_turn_the_cache_off_and_change_the_duration(nodes, leader, client) -> None:
    """Both settings take effect without a restart or a new leader."""
    configure(leader, client_cache=False, client_cache_delegation_ms=1000)
    client.live(8)
    assert (MISS, "disabled") == (client.read(b"k"), client.responses[-1].ended.reason)
    configure(leader, client_cache=True)
    SteppedCachingClient(leader).hold(b"k")
    assert 10 == ticks_until(nodes, nodes.put(leader, b"k"))


def test_a_follower_gives_no_copies(follower) -> None:
    """It would not see a write before that enters the log."""
    assert "unavailable" == SteppedCachingClient(follower).refusal_of(b"k")


@pytest.mark.slow
@pytest.mark.parametrize("fields", [{"delegation": 0}, {"fetch": [b"k"] * 513}, {"dropped": [bytes(449)]}])
def test_an_invalid_request_ends_the_stream_and_frees_no_copy(nodes, leader, client, fields) -> None:
    """The client may go on serving its copy, so the write waits."""
    client.request(CacheRequest(**{"delegation": 1} | fields))
    assert [3] == [status.code for status in client.finished]
    assert DELEGATION_TICKS == ticks_until(nodes, nodes.put(leader, b"k"))
