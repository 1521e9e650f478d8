"""Gates hold writes back at a leader before they enter the log."""

import pytest

from raftcache.clock import NS_PER_MS
from raftcache.errors import DeadlineExpired
from raftcache.shard.replica.write_gates import WriteGate
from raftcache.shard.request import Request
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import GetResult, Put, WriteResult
from tests.framework.nodes.cluster import InProcessCluster


class KeyGate(WriteGate):
    """Blocks the puts of one key, until `key` is set to None."""

    def __init__(self, key: bytes) -> None:
        self.key: bytes | None = key

    def is_in_force(self) -> bool:
        return self.key is not None

    def blocks(self, request: Request) -> bool:
        return isinstance(request.operation, Put) and request.operation.key == self.key


@pytest.mark.interpreted
def test_gate_holds_back_a_write_and_those_behind_it() -> None:
    """A gate holds back a write and all later ones in order, while earlier writes and reads pass."""
    nodes = InProcessCluster(1)
    leader, gate = nodes.lead(), KeyGate(b"b")
    leader.replica().writes.gates.add(gate)
    before, blocked, behind = (nodes.put(leader, key) for key in (b"a", b"b", b"c"))
    nodes.tick(2)
    assert isinstance(before.result, WriteResult)
    assert isinstance(nodes.get(leader, b"b").result, GetResult)
    assert ([], []) == (blocked.replies, behind.replies)
    gate.key = None
    nodes.tick()
    assert isinstance(blocked.result, WriteResult)
    assert isinstance(behind.result, WriteResult)
    assert blocked.result.revision < behind.result.revision


@pytest.mark.interpreted
def test_blocked_write_fails_definitely_at_its_deadline() -> None:
    """A write that a gate blocks until its deadline fails definitely, and the writes behind it proceed."""
    nodes = InProcessCluster(1)
    leader = nodes.lead()
    leader.replica().writes.gates.add(KeyGate(b"b"))
    blocked, behind = nodes.put(leader, b"b", timeout_ns=150 * NS_PER_MS), nodes.put(leader, b"c")
    nodes.tick(3)
    assert isinstance(blocked.result, DeadlineExpired)
    assert isinstance(behind.result, WriteResult)


@pytest.mark.interpreted
def test_each_of_several_gates_holds_back_a_write() -> None:
    """A write that the first and the last gate let pass still waits for the one between them."""
    nodes = InProcessCluster(1)
    leader = nodes.lead()
    for key in (b"a", b"b", b"c"):
        leader.replica().writes.gates.add(KeyGate(key))
    assert [] == nodes.put(leader, b"b").replies


def test_eviction_gate_is_listed_once_and_holds_back_a_put() -> None:
    """The put waits until eviction has caught up, however often it was reported to be behind."""
    nodes = InProcessCluster(1)
    leader = nodes.lead()
    writes = leader.replica().writes
    for _ in range(2):
        writes.gates.set_evictions_only(True)
    assert len(set(writes.gates._listed)) == len(writes.gates._listed)
    writes.enqueue(Request(None, Put(b"k", b"v"), slot_of(b"k"), 0))
    assert not writes.can_propose()
    writes.gates.set_evictions_only(False)
    assert writes.can_propose()


def test_gates_leave_the_list_when_they_are_lifted() -> None:
    """A leader that holds nothing back has an empty list, so its writes pay for no gate."""
    nodes = InProcessCluster(1)
    leader = nodes.lead()
    writes = leader.replica().writes
    writes.gates.set_evictions_only(True)
    assert writes.gates.eviction.behind
    writes.gates.set_evictions_only(False)
    assert isinstance(nodes.put(leader, b"k").result, WriteResult)
    assert [] == writes.gates._listed


def test_leader_that_is_elected_again_waits_for_its_clock_again() -> None:
    """The clock gate, which was dropped in the first term, blocks writes in the next until the voters have responded."""
    nodes = InProcessCluster(3)
    first = nodes.make_leader(nodes[1])
    assert isinstance(nodes.put(first, b"k").result, WriteResult)
    second = nodes.make_leader(nodes[2])
    nodes.hold_calls = lambda call: call.origin is first
    second.engine.core.leader_transfers.transfer(second.replica(), first.replica().replica_id)
    nodes.until(first.leads, "the transfer")
    put = nodes.put(first, b"k")
    assert [] == put.replies
    nodes.hold_calls = lambda call: False
    nodes.until(lambda: bool(put.replies), "the clock to be synced")
    assert isinstance(put.result, WriteResult)
