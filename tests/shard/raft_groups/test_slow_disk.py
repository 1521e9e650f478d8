"""A disk that hangs or crawls: leaderships go to a better one, and come back when it has been sound for a while."""

import pytest

from raftcache.catalog.jobs import DrainSpec
from raftcache.clock import NS_PER_MS
from raftcache.errors import OutcomeUnknown
from raftcache.model.ids import NodeId, ShardId
from raftcache.raft.messages import Message, TimeoutNow
from raftcache.shard.raft_groups.log_latency import (
    SLOW_NS,
    WORST_WINDOW_NS,
    LatencyReport,
    LogLatency,
    is_much_slower,
    may_return_to_preferred,
)
from raftcache.statemachine.operations import WriteResult
from tests.framework.fakes.clock import ManualClock
from tests.framework.nodes.cluster import SETTINGS, InProcessCluster, InProcessNode, administer
from tests.framework.nodes.slow_disk_cluster import HOME_TICKS, SHARDS, cluster


def crawl(nodes: InProcessCluster, slow: list[InProcessNode], syncs: int, sync_ticks: int = 7) -> None:
    """Runs client writes while each sync on the given nodes is slow."""
    for number in range(syncs):
        for node in slow:
            node.scheduler.hold = True
        leader = nodes.lead()
        nodes.put(leader, b"k%d" % number)
        nodes.tick(sync_ticks)
        for node in slow:
            node.scheduler.hold = False
        nodes.run()


def test_leader_whose_disk_hangs_gives_way_within_an_election_timeout() -> None:
    """A leader whose disk hangs transfers its leadership within an election timeout, although its heartbeats still
    work.
    """
    nodes, hung = cluster()
    terms = {shard: hung.replica(shard).raft.term for shard in SHARDS}
    hung.scheduler.hold = True
    asked = nodes.put(hung, b"k", timeout_ns=30_000 * NS_PER_MS)
    nodes.put(hung, b"given up before", timeout_ns=100 * NS_PER_MS)
    nodes.tick(SETTINGS.raft.election_timeout_ticks)
    assert not any(hung.leads(shard) for shard in SHARDS)
    assert isinstance(asked.result, OutcomeUnknown)
    for shard in SHARDS:
        assert terms[shard] + 1 == nodes.lead(shard).replica(shard).raft.term, "handed over, and not elected by silence"
    assert isinstance(nodes.put(hung, b"k").result, WriteResult), "its gateway goes on"


@pytest.mark.slow
@pytest.mark.parametrize("which", [0, 1])
def test_leader_whose_disk_hangs_tries_another_voter_after_a_failed_transfer(
    which: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A voter that never takes over, such as one that needs a snapshot from the hanging disk, is not chosen for ever."""
    nodes, hung = cluster()
    unable, send = [node for node in nodes if node is not hung][which], hung.network.send

    def send_but_timeout_now(node: NodeId, shard: ShardId, message: Message) -> None:
        if node != unable.node or not isinstance(message, TimeoutNow):
            send(node, shard, message)

    monkeypatch.setattr(hung.network, "send", send_but_timeout_now)
    hung.scheduler.hold = True
    nodes.put(hung, b"k")
    nodes.tick(3 * SETTINGS.raft.election_timeout_ticks)
    assert not any(hung.leads(shard) for shard in SHARDS)


@pytest.mark.slow
def test_leaders_return_to_the_preferred_node_when_the_disk_has_been_sound_for_a_while() -> None:
    """Leadership returns to the preferred node only after its disk has been fast for a while, even if the node is
    idle.
    """
    nodes, preferred = cluster()
    preferred.scheduler.hold = True
    nodes.put(preferred, b"k")
    nodes.tick(30)
    preferred.scheduler.hold = False
    nodes.tick(WORST_WINDOW_NS // SETTINGS.raft.tick_ns - 1)
    assert not preferred.leads()
    nodes.until(preferred.leads, "the leadership to go home", ticks=HOME_TICKS)


@pytest.mark.slow
def test_nobody_is_given_a_leadership_while_its_disk_is_slow() -> None:
    """A node whose syncs take 0.7 s loses its leadership, and does not get it back while they stay slow."""
    nodes, preferred = cluster()
    crawl(nodes, [preferred], 3)
    assert not preferred.leads()
    term = nodes.lead().replica().raft.term
    crawl(nodes, [preferred], 60)
    assert (False, term) == (preferred.leads(), nodes.lead().replica().raft.term)


@pytest.mark.slow
def test_leaderships_do_not_circle_where_all_disks_are_slow() -> None:
    """No leadership is transferred when all disks are equally slow."""
    nodes, leader = cluster()
    term = leader.replica().raft.term
    crawl(nodes, list(nodes), 60)
    assert (True, term) == (leader.leads(), leader.replica().raft.term)


@pytest.mark.slow
def test_leader_transfer_that_failed_goes_to_another_voter_next() -> None:
    """After a leader transfer to a voter with a hanging disk fails, the next attempt chooses another voter."""
    nodes, leader = cluster()
    hung, drained = (node for node in nodes if node is not leader)
    administer(nodes, leader.administration.jobs.submit(DrainSpec((drained.node,))))
    hung.scheduler.hold = True
    nodes.put(leader, b"k")

    def transferred() -> bool:
        leader.engine.core.leader_transfers.drain()
        return drained.leads()

    nodes.until(transferred, "the drained voter to lead", ticks=2 * SETTINGS.raft.election_timeout_ticks)


@pytest.mark.slow
def test_node_whose_disk_hangs_does_not_campaign() -> None:
    """A node whose disk hangs does not campaign, because it could not save its own vote and would waste those of
    others.
    """
    nodes, leader = cluster()
    hung = next(node for node in nodes if node is not leader)
    elections = hung.replica().election.campaigns
    hung.scheduler.hold = True
    nodes.put(leader, b"k")
    nodes.tick(6)
    leader.crash()
    nodes.tick(60)
    assert elections == hung.replica().election.campaigns
    hung.scheduler.hold = False
    assert isinstance(nodes.put(nodes.lead(), b"k").result, WriteResult)


@pytest.mark.slow
def test_status_names_the_slow_disk() -> None:
    """`status` names the node with a slow disk, and is healthy again once the disk is fast."""
    nodes, preferred = cluster()
    other = next(node for node in nodes if node is not preferred)
    assert other.server is not None
    preferred.scheduler.hold = True
    nodes.put(preferred, b"k")
    nodes.tick(12)
    info = administer(nodes, other.administration.cluster())
    (problem,) = info.problems
    assert f"the disk of node n{preferred.node}" in problem
    preferred.scheduler.hold = False
    nodes.tick(150)
    assert administer(nodes, other.administration.cluster()).healthy


def test_delay_of_a_log_is_its_age_while_it_is_silent() -> None:
    """A log's delay is the age of its pending sync, and afterwards a short-lived mean and a maximum kept for 30 s."""
    clock = ManualClock()
    delay = LogLatency(clock, hang_ns=500 * NS_PER_MS, cpu_ns=lambda: 0, read_pending_ns=lambda: 0)
    delay.on_started(clock.monotonic_ns())
    clock.advance_ns(400 * NS_PER_MS)
    assert (400 * NS_PER_MS, 0, False) == (delay.pending_ns(), delay.current_ns(), delay.is_slow())
    clock.advance_ns(200 * NS_PER_MS)
    assert (600 * NS_PER_MS, True, True) == (delay.current_ns(), delay.is_hanging(), delay.is_slow())
    delay.on_finished(synced=True)
    assert (150 * NS_PER_MS, 600 * NS_PER_MS, False, True) == (
        delay.current_ns(),
        delay.worst_ns(),
        delay.is_hanging(),
        delay.hung_recently(),
    )
    for _ in range(4):
        delay.on_started(clock.monotonic_ns())
        delay.on_finished(synced=True)
    assert (False, 600 * NS_PER_MS) == (delay.is_slow(), delay.worst_ns())
    clock.advance_ns(WORST_WINDOW_NS + 1)
    assert (False, True) == (delay.hung_recently(), delay.worst_ns() < SLOW_NS)


def test_a_log_that_is_left_is_not_gone_back_to() -> None:
    """For any measured latencies, a node that would transfer a leadership away at once does not receive it."""
    measured = [0, *(SLOW_NS * factor // 4 for factor in (1, 3, 4, 5, 9, 16, 17, 40, 400))]
    delays = [LatencyReport(now_ns, worst_ns) for now_ns in measured for worst_ns in measured if now_ns <= worst_ns]
    for here in delays:
        for preferred in delays:
            if may_return_to_preferred(here=here, preferred=preferred):
                assert not is_much_slower(here_ns=preferred.current_ns, there_ns=here.current_ns)


@pytest.mark.slow
def test_leader_leaves_a_disk_that_hangs_for_one_that_hung_before() -> None:
    """A leader whose disk hangs transfers to a voter whose disk works now, even if that disk hung earlier."""
    nodes, _ = cluster()
    for _ in nodes:
        hung = nodes.lead()
        hung.scheduler.hold = True
        nodes.put(hung, b"k", timeout_ns=30_000 * NS_PER_MS)
        nodes.tick(SETTINGS.raft.election_timeout_ticks)
        assert not hung.leads()
        hung.scheduler.hold = False
        nodes.tick(5)


@pytest.mark.slow
def test_disk_that_was_slow_is_written_to_until_it_is_fast() -> None:
    """An idle node keeps probing a disk that was slow, so that leaderships return only when it is really fast."""
    nodes, leader = cluster()
    node = next(node for node in nodes if node is not leader)
    nodes.tick(30)
    _, saves = node.engine.log.wal.durable()
    nodes.tick(10)
    assert saves == node.engine.log.wal.durable()[1], "it rests"
    node.engine.log.latency._mean_ns = 100 * SLOW_NS
    nodes.tick(10)
    assert saves + 1 == node.engine.log.wal.durable()[1]


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize(("replaying", "current"), [(2, 3), (3, 2)])
def test_a_draining_leader_avoids_a_follower_that_still_applies_its_log(
    monkeypatch: pytest.MonkeyPatch, replaying: int, current: int
) -> None:
    """Its log is complete, but as leader it would serve nothing for seconds."""
    nodes = InProcessCluster()
    nodes.make_leader(nodes[1])
    slow = nodes[replaying].replica()
    monkeypatch.setattr(type(slow), "is_replaying", property(lambda replica: replica is slow))
    for _ in range(12):
        nodes.put(nodes[1], b"k")
        nodes.tick()
    nodes[1].engine.core.leader_transfers.drain()
    nodes.run()
    assert nodes[current].leads()
