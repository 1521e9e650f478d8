"""Operations that a shard's leader proposes by itself, without a client."""

import pytest

from raftcache.errors import NotLeader, Overloaded, RaftCacheError
from raftcache.shard.routing.internal_proposals import IN_FLIGHT_MAX
from raftcache.statemachine.operations import AbortSplit, InternalResult, Result, WriteResult
from raftcache.statemachine.operations.operation import REQUEST_OVERHEAD_BYTES
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode, at_end_nothing_in_flight


class Proposals:
    """Commands that one node proposes, each to abort the split with its number, and what came of each."""

    def __init__(self, node: InProcessNode) -> None:
        self._node = node
        self.results: dict[int, Result | RaftCacheError] = {}

    def propose(self, number: int) -> None:
        def done(result: Result | RaftCacheError) -> None:
            assert number not in self.results, f"two results: {self.results[number]} and {result}"
            self.results[number] = result

        self._node.engine.core.internal_proposals.propose(SHARD, AbortSplit(number), done)


def aborted_split_of(node: InProcessNode) -> int:
    machine = node.replica().machine
    assert machine is not None
    return machine.ownership.aborted_split


def test_a_leader_proposes_while_it_refuses_the_writes_of_clients() -> None:
    """A leader's internal proposal succeeds while client writes are refused for lack of space."""
    nodes = InProcessCluster(3)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        leader.replica().space.local_refusal = "the state is full"
        assert isinstance(nodes.put(leader, b"k").result, RaftCacheError)
        proposals = Proposals(leader)
        proposals.propose(7)
        nodes.run()
        assert isinstance(proposals.results[7], InternalResult)
        nodes.until(lambda: {7} == {aborted_split_of(node) for node in nodes}, "all to apply it")


def test_only_the_leader_proposes() -> None:
    """An internal proposal on a follower fails with `NotLeader` and a hint, and is not forwarded."""
    nodes = InProcessCluster(3)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        follower = next(node for node in nodes if node is not leader)
        proposals = Proposals(follower)
        proposals.propose(7)
        nodes.run()
        refusal = proposals.results[7]
        assert isinstance(refusal, NotLeader)
        assert str(leader.node) == refusal.metadata["leader_node"]
        assert 0 == follower.engine.router.forwarded


def test_a_proposal_ends_with_its_term() -> None:
    """An internal proposal that was not appended when its leader stepped down is never appended, even if that node
    leads again.
    """
    nodes = InProcessCluster(3, batches_in_flight_max=1, leader_timeout_ms=60_000)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        before, proposals = aborted_split_of(leader), Proposals(leader)
        nodes.isolate(leader)
        nodes.put(leader, b"k")
        proposals.propose(7)
        nodes.until(lambda: not leader.leads(), "the leader to step down")
        nodes.heal()
        nodes.make_leader(leader)
        assert isinstance(proposals.results[7], NotLeader)
        assert before == aborted_split_of(leader)


@pytest.mark.slow
def test_a_proposal_does_not_follow_a_leadership_that_is_transferred() -> None:
    """An internal proposal during a leader transfer fails with `NotLeader`, and does not reach the new leader."""
    nodes = InProcessCluster(3)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        before, proposals = aborted_split_of(leader), Proposals(leader)
        leader.engine.core.leader_transfers.transfer(leader.replica())
        proposals.propose(7)
        nodes.until(lambda: bool(proposals.results), "the answer")
        assert isinstance(proposals.results[7], NotLeader)
        nodes.tick(5)
        assert {before} == {aborted_split_of(node) for node in nodes}


@pytest.mark.slow
def test_own_proposals_are_bounded() -> None:
    """Internal proposals beyond their limit in flight are refused, and clients are still served."""
    nodes = InProcessCluster(3)
    with at_end_nothing_in_flight(nodes):
        leader = nodes.lead()
        proposals = Proposals(leader)
        for number in range(1, IN_FLIGHT_MAX + 3):
            proposals.propose(number)
        assert leader.engine.pending.bytes.total >= IN_FLIGHT_MAX * REQUEST_OVERHEAD_BYTES, (
            "log entries are filled by it"
        )
        put = nodes.put(leader, b"k")
        refused = [number for number, result in proposals.results.items() if isinstance(result, Overloaded)]
        assert [IN_FLIGHT_MAX + 1, IN_FLIGHT_MAX + 2] == refused
        assert isinstance(put.result, WriteResult)


def test_who_proposes_again_at_once_stops_no_node() -> None:
    """A caller that proposes again from its callback blocks neither other requests nor the node's shutdown."""
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    follower = next(node for node in nodes if node is not leader)
    refused = 0

    def propose() -> None:
        follower.engine.core.internal_proposals.propose(SHARD, AbortSplit(7), again)

    def again(result: Result | RaftCacheError) -> None:
        nonlocal refused
        refused += 1
        assert refused < 1_000, "the turn does not end"
        propose()

    propose()
    follower.engine.turn()
    follower.engine.turn()
    assert 2 == refused
    follower.engine.pending.close()
    assert 3 == refused
