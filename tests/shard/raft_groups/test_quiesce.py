"""Idle groups quiesce, and keep every guarantee of active groups."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from raftcache.clock import NS_PER_MS
from raftcache.model.ids import ShardId
from raftcache.raft.progress import ProgressState
from raftcache.shard.raft_groups.coalesced_heartbeats import DIGEST_BYTES, QuiescedLeaders
from raftcache.shard.request import Consistency
from raftcache.shard.rpc.messages import COALESCED_HEARTBEAT
from raftcache.statemachine.operations import GetResult, Put, WriteResult
from tests.framework.nodes.cluster import SETTINGS, SHARD, InProcessCluster, InProcessNode
from tests.simulation.zoo import broken

TIMEOUT_TICKS = SETTINGS.raft.election_timeout_ticks
Fault = Callable[[InProcessCluster, InProcessNode], None]


def all_quiesced(nodes: InProcessCluster) -> bool:
    return all(node.replica().is_quiesced for node in nodes if node.server is not None)


def quiesce(nodes: InProcessCluster) -> None:
    nodes.until(lambda: all_quiesced(nodes), "the group to quiesce")


def stay_quiesced(nodes: InProcessCluster, ticks: int) -> None:
    for _ in range(ticks):
        nodes.tick()
        assert all_quiesced(nodes)


def quiesced_group(ttl_ms: int = 0) -> tuple[InProcessCluster, InProcessNode, list[InProcessNode]]:
    """A group that holds the key `k`, its preferred leader, and the followers."""
    nodes = InProcessCluster(3, quiesce_after_ticks=3)
    leader = nodes.make_leader(nodes[nodes[1].engine.metadata.shards[SHARD].replicas[0].node])
    nodes.ask(leader, Put(b"k", b"v", ttl_ms=ttl_ms))
    quiesce(nodes)
    return nodes, leader, [node for node in nodes if node is not leader]


def age_ms(nodes: InProcessCluster, node: InProcessNode) -> int:
    return nodes.get(node, b"k", consistency=Consistency.STALE).reply.age_ms


@pytest.mark.slow
def test_no_timer_unquiesces_a_group() -> None:
    """Neither a consistency check nor a key with a TTL unquiesces a group, and its heartbeats are digests only."""
    nodes, leader, _ = quiesced_group(ttl_ms=3_600_000)
    leader.network.sent.clear()
    stay_quiesced(nodes, 150)
    assert SHARD not in {shard for _, shard, _ in leader.network.sent}
    assert {"shard": SHARD, "index": leader.replica().raft.last_index} in leader.observer.of("replicas_agree")
    nodes.hold_calls = lambda call: call.kind == COALESCED_HEARTBEAT.number
    nodes.tick(SETTINGS.raft.heartbeat_ticks)
    assert [DIGEST_BYTES] * 2 == [len(call.payload) for call in nodes.held]


def test_a_request_needs_no_tick_and_no_election() -> None:
    """A quiesced group serves writes and reads at once in its old term, and coalesced heartbeats give it no lease."""
    nodes, leader, followers = quiesced_group()
    term = leader.replica().raft.term
    assert isinstance(nodes.put(followers[0], b"k").result, WriteResult)
    nodes.tick(3 * TIMEOUT_TICKS)
    assert all_quiesced(nodes)
    assert leader.replica().raft.lease_ends_ns() < leader.clock.monotonic_ns()
    assert isinstance(nodes.get(followers[0], b"k").result, GetResult)
    assert {term} == {node.replica().raft.term for node in nodes}


def crashed(nodes: InProcessCluster, leader: InProcessNode) -> None:
    leader.crash()


def restarted(nodes: InProcessCluster, leader: InProcessNode) -> None:
    leader.crash()
    leader.start()


def stopped(nodes: InProcessCluster, leader: InProcessNode) -> None:
    leader.engine.lifecycle.stop(leader.replica(), AssertionError("a bug"))


def mute(nodes: InProcessCluster, leader: InProcessNode) -> None:
    nodes.cuts |= {(leader.node, node.node) for node in nodes}


@pytest.mark.slow
@pytest.mark.parametrize("fault", [crashed, restarted, stopped, mute])
def test_failover_takes_no_longer(fault: Fault) -> None:
    """After a quiesced leader fails, a follower is elected within its election timeout, without any request."""
    nodes, leader, (first, second) = quiesced_group()
    first.replica().raft.randomized_timeout_ticks = TIMEOUT_TICKS
    second.replica().raft.randomized_timeout_ticks = 2 * TIMEOUT_TICKS - 1
    fault(nodes, leader)
    nodes.tick(TIMEOUT_TICKS)
    assert first.leads(), "no failover"


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("bug", "fault"),
    [("quiesced_through_silence", mute), ("silence_forgotten", crashed), ("heartbeat_outlives_leader", stopped)],
)
def test_slow_failover_is_caught(bug: str, fault: Fault) -> None:
    """`test_failover_takes_no_longer` fails for builds with a slow failover."""
    with broken(bug), pytest.raises(AssertionError, match="no failover"):
        test_failover_takes_no_longer(fault)


def test_a_deaf_leader_steps_down() -> None:
    """A quiesced leader whose heartbeats get no responses steps down within two election timeouts."""
    nodes, leader, _ = quiesced_group()
    nodes.cuts |= {(node.node, leader.node) for node in nodes}
    nodes.tick(2 * TIMEOUT_TICKS)
    assert not leader.leads()
    assert nodes.lead() is not leader


@pytest.mark.slow
def test_a_leader_without_running_followers_steps_down() -> None:
    """A quiesced leader steps down if its followers' replicas have stopped, although their nodes still respond."""
    nodes, leader, followers = quiesced_group()
    for follower in followers:
        stopped(nodes, follower)
    nodes.tick(2 * TIMEOUT_TICKS)
    assert not leader.leads()


@pytest.mark.slow
def test_a_follower_that_hears_nothing_deposes_nobody() -> None:
    """A follower that hears no heartbeats cannot depose a quiesced leader, because the other follower refuses its
    vote.
    """
    nodes, leader, (deaf, _) = quiesced_group()
    term = leader.replica().raft.term
    nodes.cuts.add((leader.node, deaf.node))
    nodes.tick(8 * TIMEOUT_TICKS)
    assert (True, term) == (leader.leads(), leader.replica().raft.term)


@pytest.mark.slow
def test_a_group_quiesces_beside_a_dead_node_and_refills_it() -> None:
    """A group quiesces although one node is dead, and brings that node's log and clock up to date when it returns."""
    nodes, leader, (away, _) = quiesced_group(ttl_ms=3_600_000)
    peer = away.replica().replica_id
    nodes.away(away)
    assert not leader.replica().raft.is_transfer_candidate(peer)
    nodes.put(leader, b"missed")
    quiesce(nodes)
    stay_quiesced(nodes, 3 * TIMEOUT_TICKS)
    away.start()
    nodes.until(nodes.caught_up, "the node to catch up", TIMEOUT_TICKS)
    restarted(nodes, away)
    quiesce(nodes)
    assert away.replica().clock.has_leader_time


@pytest.mark.slow
def test_the_age_of_a_quiesced_replica_is_that_of_the_last_heartbeat() -> None:
    """A quiesced replica's age counts from the last coalesced heartbeat, and a stale read unquiesces only that
    follower.
    """
    nodes, leader, (reader, cut_off) = quiesced_group()
    stay_quiesced(nodes, 2 * TIMEOUT_TICKS)
    assert all(node.engine.core.watches.histories.age_ns(SHARD) <= 200 * NS_PER_MS for node in nodes)
    for _ in range(3 * TIMEOUT_TICKS):
        assert age_ms(nodes, reader) <= 200
        nodes.tick()
        assert leader.replica().is_quiesced
    nodes.isolate(cut_off)
    nodes.tick(7)
    assert 700 <= age_ms(nodes, cut_off)


def age_after_a_pause_ms() -> int:
    nodes, leader, _ = quiesced_group()
    nodes.isolate(leader)
    leader.clock.advance_ns(60_000 * NS_PER_MS)
    nodes.tick()
    return age_ms(nodes, leader)


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_pause_counts_as_age() -> None:
    """A process pause counts towards a quiesced leader's age, because the leader may have been replaced meanwhile."""
    assert 60_000 <= age_after_a_pause_ms()
    with broken("quiesced_through_pause"):
        assert age_after_a_pause_ms() < 60_000


@pytest.mark.slow
def test_a_key_is_removed_in_the_tick_in_which_it_is_due() -> None:
    """A group stays quiesced until a key expires, and removes the key in that very tick."""
    nodes, leader, _ = quiesced_group()
    nodes.ask(leader, Put(b"k", b"v", ttl_ms=8_000))
    machine = leader.replica().machine
    assert machine is not None
    nodes.tick(79)
    assert (True, 1) == (all_quiesced(nodes), machine.table.indexes.expiring)
    nodes.tick()
    assert 0 == machine.table.indexes.expiring


@pytest.mark.slow
def test_the_log_of_a_quiesced_replica_learns_of_clocks_that_were_set() -> None:
    """A quiesced group logs a change of the wall clocks, so that the next outage does not expire keys early."""
    nodes, leader, _ = quiesced_group(ttl_ms=600_000)
    machine = leader.replica().machine
    assert machine is not None
    for node in nodes:
        node.clock.jump_wall_ms(3_600_000)
    set_ms = leader.clock.wall_ms()
    nodes.until(lambda: machine.table.clock.latest_time_of_day_ms >= set_ms, "an entry with the new time")


@pytest.mark.slow
@pytest.mark.parametrize("strayed_ms", [500, -500])
def test_a_followers_time_does_not_stay_wrong(strayed_ms: int) -> None:
    """A quiesced follower's shard time is corrected if it drifts, so that keys expire on time should it become
    leader.
    """
    nodes, leader, (_, follower) = quiesced_group(ttl_ms=3_600_000)

    def time_ms(node: InProcessNode) -> int:
        return node.replica().clock.now_ms(node.clock.monotonic_ns())

    follower.replica().clock.reset(time_ms(leader) + strayed_ms, follower.clock.monotonic_ns())
    nodes.until(lambda: time_ms(leader) == time_ms(follower), "an entry with the time")


def test_a_quiesced_replica_whose_disk_hangs_takes_no_leadership(monkeypatch: pytest.MonkeyPatch) -> None:
    """A quiesced replica whose disk hangs does not campaign on a leader transfer (TiKV #16368)."""
    nodes, leader, (hung, _) = quiesced_group()
    term = leader.replica().raft.term
    monkeypatch.setattr(hung.engine.log.latency, "_hang_ns", 0)
    nodes.tick()
    leader.engine.core.leader_transfers.transfer(leader.replica(), hung.replica().replica_id)
    nodes.run()
    assert term == hung.replica().raft.term


def test_nobody_quiesces_where_it_is_not_allowed() -> None:
    """With `quiesce_after_ticks=0`, no replica quiesces."""
    nodes = InProcessCluster(3, quiesce_after_ticks=0)
    nodes.lead()
    nodes.tick(2 * TIMEOUT_TICKS)
    assert not any(node.replica().is_quiesced for node in nodes)


def test_heartbeats_for_other_groups_do_not_vouch_for_one_that_unquiesced(monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower that misses a write's Raft messages grows stale, although coalesced heartbeats for other groups
    arrive.
    """
    nodes = InProcessCluster(3, shards=2, quiesce_after_ticks=3)
    leader, deaf = nodes[1], nodes[2]
    for shard in (SHARD, ShardId(2)):
        nodes.make_leader(leader, shard)
    nodes.until(lambda: all_quiesced(nodes) and deaf.replica(ShardId(2)).is_quiesced, "both groups to quiesce")
    monkeypatch.setattr(deaf, "take", lambda *_: None)
    nodes.put(leader, b"k")
    nodes.tick(7)
    assert 700 <= age_ms(nodes, deaf)


def test_a_heartbeat_that_waited_through_a_pause_vouches_for_nothing() -> None:
    """A coalesced heartbeat that was queued during a process pause does not make a replica look fresh."""
    nodes, _, (paused, _) = quiesced_group()
    nodes.hold_calls = lambda call: call.kind == COALESCED_HEARTBEAT.number and call.target == paused.node
    nodes.tick(SETTINGS.raft.heartbeat_ticks)
    paused.clock.advance_ms(60_000)
    nodes.let_go(nodes.held[0])
    nodes.run()
    assert 60_000 <= age_ms(nodes, paused)


def test_a_follower_that_missed_the_commit_refuses_the_heartbeat() -> None:
    """A follower that has the last entry but not its commit does not count as caught up (TiKV #18233)."""
    nodes, leader, (follower, _) = quiesced_group()
    nodes.put(leader, b"k")
    raft = follower.replica().raft
    assert raft.commit < raft.last_index
    assert not raft.is_caught_up_at(raft.term, raft.last_index)


def test_a_broken_connection_leaves_no_follower_probed() -> None:
    """After a broken connection, a group quiesces only once the follower is back in REPLICATE (CockroachDB #103828)."""
    nodes, leader, (follower, _) = quiesced_group()
    leader.engine.on_disconnected(follower.node)
    quiesce(nodes)
    assert ProgressState.REPLICATE is leader.replica().raft.progress[follower.replica().replica_id].state


def refuses_heartbeat(follower: InProcessNode, leader: InProcessNode, *, sender: InProcessNode) -> bool:
    """The heartbeat names the group as its leader has it now."""
    leaders, responses = QuiescedLeaders(), []
    leaders.add(follower.replica().replica_id, leader.replica())
    follower.engine.quiescer.on_heartbeat(sender.node, leaders.encode_heartbeat(), responses.append)
    return [leader.replica()] == leaders.on_response(responses[0])


def test_only_the_leaders_node_vouches_for_a_group() -> None:
    """A follower accepts a coalesced heartbeat only from its leader's node, even if term and index are right."""
    _, leader, (follower, other) = quiesced_group()
    assert not refuses_heartbeat(follower, leader, sender=leader)
    assert refuses_heartbeat(follower, leader, sender=other)


@pytest.mark.slow
def test_a_quiesced_replica_refuses_a_heartbeat_that_names_a_newer_index(monkeypatch: pytest.MonkeyPatch) -> None:
    """A quiesced replica that missed a write refuses a coalesced heartbeat with the newer index."""
    nodes, leader, (deaf, _) = quiesced_group()
    monkeypatch.setattr(deaf, "take", lambda *_: None)
    nodes.put(leader, b"k")
    assert deaf.replica().is_quiesced
    assert refuses_heartbeat(deaf, leader, sender=leader)


def test_a_node_that_has_forgotten_the_list_of_groups_gets_it_again() -> None:
    """A coalesced heartbeat is only a digest once the peer has confirmed it, and the whole list again if the peer
    forgets it.
    """
    _, leader, (follower, _) = quiesced_group()
    leaders = QuiescedLeaders()
    leaders.add(follower.replica().replica_id, leader.replica())
    whole = leaders.encode_heartbeat()
    leaders.on_response(whole[:DIGEST_BYTES])
    assert whole[:DIGEST_BYTES] == leaders.encode_heartbeat()
    leaders.on_response(b"")
    assert whole == leaders.encode_heartbeat()


@pytest.mark.slow
def test_a_leader_stays_active_for_a_silent_replica_on_a_live_node() -> None:
    """A leader does not quiesce while a replica on a live node is silent, because only Raft heartbeats notice its
    return.
    """
    nodes, leader, (follower, _) = quiesced_group()
    stopped(nodes, follower)
    nodes.tick(3 * TIMEOUT_TICKS)
    nodes.hold_calls = lambda call: call.kind == COALESCED_HEARTBEAT.number
    nodes.tick(TIMEOUT_TICKS)
    assert (False, []) == (leader.replica().is_quiesced, nodes.held)


def test_a_leader_unquiesces_when_the_metadata_changes_its_shard() -> None:
    """A leader unquiesces in the next tick when the metadata gives its shard another preferred leader."""
    nodes, leader, _ = quiesced_group()
    shard = leader.engine.metadata.shards[SHARD]
    changed = replace(shard, replicas=shard.replicas[::-1])
    leader.engine.topology.replicated_metadata.update(lambda metadata: metadata.with_shard(changed), lambda _: None)
    nodes.run()
    nodes.tick()
    assert not leader.replica().is_quiesced
