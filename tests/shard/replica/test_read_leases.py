"""Linearizable reads by the leader's lease: without a round, and never after somebody else may lead."""

import pytest

from raftcache.catalog.metadata import ClusterMetadata, ClusterSettings, with_setting
from raftcache.errors import InvalidRequest, PreconditionFailed
from raftcache.raft.messages import Heartbeat
from raftcache.statemachine.operations import GetResult, WriteResult
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode, administer
from tests.framework.settings import with_settings
from tests.simulation.zoo import broken


def switch(nodes: InProcessCluster, value: str, *, asked: int = 1) -> str:
    return administer(nodes, nodes[asked].administration.change_setting("read-leases", value)).description


@pytest.fixture
def nodes() -> InProcessCluster:
    """A cluster that reads by lease, and has a key."""
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    assert "read-leases is on in the whole cluster" == switch(nodes, "on")
    nodes.until(lambda: all(node.engine.metadata.settings.read_leases for node in nodes), "all to know the setting")
    nodes.put(leader, b"k", b"old")
    nodes.tick(nodes.settings.raft.heartbeat_ticks)
    return nodes


def value(result: object) -> bytes | None:
    assert isinstance(result, GetResult), result
    return result.entry.value if result.entry is not None else None


def heartbeats(node: InProcessNode) -> int:
    return sum(isinstance(message, Heartbeat) for _, _, message in node.network.sent)


def test_read_by_lease_asks_nobody(nodes: InProcessCluster) -> None:
    """A lease read sends no heartbeats, also beside writes, and with leases off each read sends a round again."""
    leader = nodes.lead()
    before = heartbeats(leader)
    written = nodes.put(leader, b"k", b"new", run=False)
    read = nodes.get(leader, b"k")
    assert b"new" == value(nodes.get(leader, b"k").result)
    assert value(read.result) in (b"old", b"new")
    assert written.reply.result is not None
    assert before == heartbeats(leader)
    switch(nodes, "off")
    nodes.until(lambda: not leader.engine.metadata.settings.read_leases, "the leader to know")
    before = heartbeats(leader)
    assert b"new" == value(nodes.get(leader, b"k").result)
    assert before + 2 == heartbeats(leader)


def test_leader_that_is_cut_off_reads_only_while_its_lease_holds(nodes: InProcessCluster) -> None:
    """An isolated leader serves reads until its lease ends, and none afterwards."""
    leader = nodes.lead()
    nodes.isolate(leader)
    assert b"old" == value(nodes.get(leader, b"k").result)
    leader.clock.advance_ns(nodes.settings.raft.election_timeout_ns)
    assert not nodes.get(leader, b"k").replies


def test_read_is_answered_by_a_round_where_the_lease_has_ended(nodes: InProcessCluster) -> None:
    """After a failed leader transfer or a pause has ended the lease, reads succeed through a round of heartbeats."""
    leader = nodes.lead()
    leader.clock.advance_ns(nodes.settings.raft.election_timeout_ns)
    before = heartbeats(leader)
    assert b"old" == value(nodes.get(leader, b"k").result)
    assert before + 2 == heartbeats(leader)


def test_lease_is_checked_by_the_clock_after_the_read_has_come(nodes: InProcessCluster) -> None:
    """The lease is checked against the clock after the read has arrived, not against the start of the event-loop
    iteration.
    """
    leader = nodes.lead()
    nodes.isolate(leader)
    began_ns = leader.clock.monotonic_ns()
    leader.clock.advance_ns(nodes.settings.raft.election_timeout_ns)
    read, reads = nodes.get(leader, b"k", run=False), leader.replica().reads
    assert reads.rounds.has_queued
    reads.rounds.start(began_ns, by_lease=True)
    nodes.run()
    assert not read.replies


# --- The setting --------------------------------------------------------------------------------------------------------


def test_setting_survives_the_metadata_encoding(nodes: InProcessCluster) -> None:
    """The `read-leases` setting survives the metadata's encoding, and setting it again changes nothing."""
    changed = with_setting(nodes[1].engine.metadata, "read-leases", "on")
    assert ClusterSettings(read_leases=True, split=False) == ClusterMetadata.decode(changed.encode(), 2).settings
    assert changed is with_setting(changed, "read-leases", "on")


@pytest.mark.slow
@pytest.mark.parametrize(("name", "value"), [("read_leases", "on"), ("read-leases", "maybe"), ("", "on")])
def test_unknown_settings_and_values_are_refused(nodes: InProcessCluster, name: str, value: str) -> None:
    """An unknown setting or value is refused with a message that lists the valid ones."""
    with pytest.raises(InvalidRequest, match=r"read-leases|on or off"):
        administer(nodes, nodes[1].administration.change_setting(name, value))


def test_leases_need_the_same_election_timeout_everywhere() -> None:
    """Read leases cannot be switched on while nodes have different election timeouts."""
    nodes = InProcessCluster(3)
    nodes[3].stop()
    nodes[3].settings = with_settings(nodes.settings, election_timeout_ticks=7)
    nodes[3].start()
    nodes.lead()
    with pytest.raises(PreconditionFailed, match=r"different election timeouts \(n1 \d+ ms, n2 \d+ ms, n3 \d+ ms\)"):
        switch(nodes, "on")
    assert "read-leases is off in the whole cluster" == switch(nodes, "off")


def reads_stale_beside_a_voter_with(election_timeout_ticks: int) -> bool:
    """The leader's lease rests on that voter alone, and another one campaigns at every tick."""
    nodes = InProcessCluster(3, quiesce_after_ticks=0)
    leader = nodes.make_leader(nodes[nodes[1].engine.metadata.shards[SHARD].replicas[0].node])
    rival, voter = [node for node in nodes if node is not leader]
    switch(nodes, "on")
    nodes.put(leader, b"k", b"old")
    voter.stop()
    voter.settings = with_settings(nodes.settings, election_timeout_ticks=election_timeout_ticks)
    voter.start()
    nodes.tick(10)
    nodes.cut(leader, rival)
    nodes.tick(25)
    nodes.isolate(leader)

    def elected() -> bool:
        rival.replica().raft.campaign(rival.clock.monotonic_ns())
        rival.engine.ready_queue.add(rival.replica())
        nodes.run()
        return rival.leads() or voter.leads()

    nodes.until(elected, "a successor")
    assert isinstance(nodes.put(rival if rival.leads() else voter, b"k", b"new").result, WriteResult)
    return any(isinstance(reply.result, GetResult) for reply in nodes.get(leader, b"k").replies)


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("election_timeout_ticks", [3, 5])
def test_voter_that_restarts_with_a_shorter_timeout_allows_no_stale_read(election_timeout_ticks: int) -> None:
    """A voter that restarts with a shorter election timeout does not allow a stale lease read."""
    assert not reads_stale_beside_a_voter_with(election_timeout_ticks)
    with broken("lease_by_own_timeout"):
        assert reads_stale_beside_a_voter_with(election_timeout_ticks)
