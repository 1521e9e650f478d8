"""Replicas whose states differ at the same index notice it, and the one that is wrong is repaired or stops."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from raftcache.errors import InvalidRequest
from raftcache.model.ids import Index, ReplicaId, Term
from raftcache.shard.repair.consistency_check import (
    COMPARE_EVERY_TICKS,
    state_of_majority,
)
from raftcache.shard.rpc.messages import STATE_SUMMARY, DivergenceVerdict
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.layout import DEFAULT_PREFIX, RECORD_HEAD, seal
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import OpenSession, Result, SessionResult, SessionStamp
from tests.framework.fakes.state import PagedVerifier
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode, RecordedRpc, administer
from tests.framework.nodes.replica_state import KEY, checkpoint, machine_of, value

ROUND = COMPARE_EVERY_TICKS + STATE_SUMMARY.timeout_ms // 100 + 1
"""Ticks within which a round has begun and ended."""


def alter(machine: StateMachine) -> None:
    """Changes a value on one replica, with matching checksum, counts and hashes, so that the replica passes
    verification.
    """
    record_key, keys = DEFAULT_PREFIX + KEY, machine._keys
    record = keys.records.get(record_key)
    assert record is not None
    wrong = seal(record_key, record[: RECORD_HEAD.size] + b"wrong")
    keys.records.put(record_key, wrong)
    keys.usage[0].count(len(KEY), record, -1, 0, 0)
    keys.usage[0].count(len(KEY), wrong, 1, 0, 0)
    tally = keys.hashes.touch(slot_of(KEY))
    tally.subtract(record)
    tally.add(wrong)


def written(count: int = 3) -> tuple[InProcessCluster, InProcessNode, list[InProcessNode]]:
    """Nodes that have a value, their leader, and its followers."""
    nodes = InProcessCluster(count)
    leader = nodes.lead()
    nodes.put(leader, KEY)
    nodes.until(nodes.caught_up, "all to have it")
    return nodes, leader, [node for node in nodes if node is not leader]


def agree(nodes: InProcessCluster) -> Callable[[], bool]:
    """Whether the leader has found all replicas equal since now."""
    before = {node.node: count_of(node, "replicas_agree") for node in nodes}
    return lambda: any(count_of(node, "replicas_agree") > before[node.node] for node in nodes)


def count_of(node: InProcessNode, event: str) -> int:
    return sum(fields.get("shard") == SHARD for fields in node.observer.of(event))


@pytest.mark.slow
@pytest.mark.parametrize("leads", [False, True], ids=["follower", "leader"])
def test_minority_fetches_the_state_of_the_majority(leads: bool) -> None:
    """A replica that differs from the majority fetches the majority's state, even if it leads or its checkpoint is
    wrong too.
    """
    nodes, leader, followers = written()
    wrong = leader if leads else followers[0]
    alter(machine_of(wrong))
    checkpoint(nodes, wrong)
    nodes.until(lambda: "state_lost" in wrong.observer.names(), "the difference to be noticed", ROUND)
    assert 1 == count_of(leader, "replicas_differ")
    assert [[slot_of(KEY)]] == [fields["slots"] for fields in leader.observer.of("slots_differ")]
    agreed = agree(nodes)
    nodes.until(lambda: nodes.caught_up() and agreed(), "the replicas to agree", 2 * ROUND)
    assert "snapshot_installed" in wrong.observer.names()
    assert [b"v"] * 3 == [value(nodes, node) for node in nodes]
    assert nodes.make_leader(wrong).leads()


@pytest.mark.slow
@pytest.mark.parametrize("part", ["sessions", "namespaces", "ownership"])
def test_tables_beside_the_records_are_compared(part: str) -> None:
    """Replicas with equal records but a different stored reply, count or epoch are found to differ."""
    nodes, leader, (wrong, _) = written()
    opened = nodes.ask(leader, OpenSession(), shard=SHARD).result
    assert isinstance(opened, SessionResult)
    nodes.put(leader, KEY, stamp=SessionStamp(opened.session, 1, 1))
    nodes.until(nodes.caught_up, "all to have it")
    machine = machine_of(wrong)
    if part == "sessions":
        session = machine._sessions._sessions[opened.session]
        session.unfold_runs()
        session.replies[1] = 999
    elif part == "namespaces":
        machine.table.usage[0].record_bytes += 1
    else:
        machine.ownership.aborted_split += 1
    nodes.until(agree(nodes), "the replicas to agree", 3 * ROUND)
    assert [[part]] == [fields["parts"] for fields in leader.observer.of("replicas_differ")]
    assert "snapshot_installed" in wrong.observer.names()


@pytest.mark.slow
@pytest.mark.interpreted
def test_replica_that_applies_differently_is_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    """A replica that diverges again soon after a repair is stopped, and one that diverges much later is repaired
    again.
    """
    nodes, leader, followers = written()
    wrong = followers[1]
    apply, broken = StateMachine.apply, True

    def apply_differently(machine: StateMachine, index: Index, term: Term, data: bytes, work_max: int) -> list[Result]:
        results = apply(machine, index, term, data, work_max)
        if broken and wrong.replica().machine is machine:
            alter(machine)
        return results

    monkeypatch.setattr(StateMachine, "apply", apply_differently)
    for healed in (True, False):
        nodes.put(leader, b"another")
        nodes.until(lambda: "snapshot_installed" in wrong.observer.names(), "the first new state", 2 * ROUND)
        assert not wrong.replica().stopped
        if healed:
            broken = False
            nodes.put(leader, KEY)
            nodes.until(agree(nodes), "the replicas to agree", 2 * ROUND)
            nodes.put(leader, b"so that the next question tells it")
            nodes.until(agree(nodes), "the replicas to agree again", 2 * ROUND)
            wrong.observer.events.clear()
            broken = True
    nodes.put(leader, KEY)
    nodes.until(lambda: bool(wrong.replica().stopped), "the defect to be noticed", 2 * ROUND)
    assert "differs again" in wrong.replica().stopped
    nodes.tick(ROUND)
    assert "differs again" in wrong.replica().stopped
    assert b"v" == value(nodes, leader)


@pytest.mark.slow
def test_of_two_that_differ_the_one_that_does_not_add_up_is_wrong() -> None:
    """If only two replicas are up and they differ, the one that fails its own verification is rebuilt from its
    checkpoint and log.
    """
    nodes, leader, followers = written()
    followers[0].crash()
    machine_of(leader)._keys.hashes.touch(slot_of(KEY)).low += 1
    nodes.until(lambda: "state_lost" in leader.observer.names(), "the damage to be found", 2 * ROUND)
    nodes.until(nodes.caught_up, "the two to be level", 2 * ROUND)
    assert "state_lost" not in followers[1].observer.names()
    assert "snapshot_installed" not in leader.observer.names()
    assert b"v" == value(nodes, followers[1])


@pytest.mark.slow
def test_verification_waits_for_space_on_the_disk() -> None:
    """A replica without disk space to flush its state verifies itself once there is space."""
    nodes, leader, followers = written()
    followers[0].crash()
    machine_of(followers[1])._keys.hashes.touch(slot_of(KEY)).low += 1
    followers[1].disk_free = 0
    nodes.until(
        lambda: bool(leader.engine.repair.consistency_check.undecided), "the difference to be noticed", 2 * ROUND
    )
    nodes.tick(ROUND)
    followers[1].disk_free = 1 << 40
    nodes.until(lambda: "state_lost" in followers[1].observer.names(), "the damage to be found", 3 * ROUND)


@pytest.mark.slow
def test_without_a_majority_nobody_is_replaced_until_there_is_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two differing replicas that both pass verification are reported by `status`, and the third decides when it
    returns.
    """
    nodes, leader, followers = written()
    followers[0].crash()
    alter(machine_of(followers[1]))
    nodes.until(
        lambda: bool(leader.engine.repair.consistency_check.undecided), "the difference to be noticed", 2 * ROUND
    )
    assert leader.server is not None
    info = administer(nodes, leader.administration.cluster())
    assert 1 == sum("contain different data" in problem for problem in info.problems)
    with monkeypatch.context() as patch:
        patch.setattr(PagedVerifier, "verify", lambda *arguments: pytest.fail("a replica verifies its state again"))
        nodes.tick(3 * ROUND)
    assert [] == [node.node for node in (leader, followers[1]) if "state_lost" in node.observer.names()]
    followers[0].start()
    nodes.until(
        lambda: nodes.caught_up() and not leader.engine.repair.consistency_check.undecided,
        "the third to decide",
        4 * ROUND,
    )
    assert b"v" == value(nodes, followers[1])
    assert "snapshot_installed" in followers[1].observer.names()


@pytest.mark.slow
@pytest.mark.parametrize("power_cut", [False, True])
def test_state_that_differed_does_not_come_back_after_a_restart(power_cut: bool) -> None:
    """A replica whose intact checkpoint differs from the majority's state refuses it for good, from the verdict on."""
    nodes, leader, (wrong, _) = written()
    alter(machine_of(wrong))
    checkpoint(nodes, wrong)
    replica = wrong.replica()
    verdict = DivergenceVerdict(SHARD, replica.replica_id, replica.raft.applied, certain=True)
    wrong.engine.repair.consistency_check.on_verdict(leader.node, verdict, lambda _: None)
    (wrong.crash if power_cut else wrong.kill)()
    wrong.start()
    assert wrong.replica().has_lost_state
    nodes.until(nodes.caught_up, "a snapshot")
    wrong.crash()
    wrong.start()
    assert b"v" == value(nodes, nodes.make_leader(wrong))


def test_verdict_of_a_former_leader_is_ignored() -> None:
    """A late verdict from a former leader is ignored, because a second verdict would stop an already repaired
    replica.
    """
    nodes, leader, (replaced, other) = written()
    replica = replaced.replica()
    verdict = DivergenceVerdict(SHARD, replica.replica_id, replica.raft.applied, certain=True)
    replaced.engine.repair.consistency_check.on_verdict(other.node, verdict, lambda _: None)
    assert not replica.stopped
    replaced.engine.repair.consistency_check.on_verdict(leader.node, verdict, lambda _: None)
    assert replica.rebuilding
    nodes.until(nodes.caught_up, "the new state")


@pytest.mark.slow
@pytest.mark.parametrize("with_error", [True, False])
def test_no_response_is_no_agreement(with_error: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """A replica that is silent or responds with an error counts as unknown, and the others are still compared."""
    nodes, leader, followers = written()
    silent = followers[0].node

    def hold(call: RecordedRpc) -> bool:
        if call.kind != STATE_SUMMARY.number or call.target != silent:
            return False
        if with_error:
            call.answer(InvalidRequest(f"unknown kind of request between nodes: {call.kind}"))
        return True

    nodes.hold_calls = hold
    agreed = agree(nodes)
    nodes.put(leader, KEY)
    nodes.tick(2 * ROUND)
    assert not agreed()
    alter(machine_of(followers[1]))
    nodes.put(leader, b"another")
    nodes.until(
        lambda: bool(leader.engine.repair.consistency_check.undecided), "the difference to be noticed", 2 * ROUND
    )


@pytest.mark.slow
def test_states_are_compared_while_clients_write() -> None:
    """Replicas are compared at a future index, so writes need not pause."""
    nodes, leader, _ = written()
    agreed = agree(nodes)
    for number in range(ROUND):
        nodes.put(leader, b"k%d" % number)
        nodes.tick()
    assert agreed()


@pytest.mark.slow
def test_an_idle_shard_is_compared_once() -> None:
    """A shard without writes since its last consistency check is not checked again."""
    nodes = written()[0]
    nodes.until(agree(nodes), "the replicas to agree", ROUND)
    agreed = agree(nodes)
    nodes.tick(3 * ROUND)
    assert not agreed()


@pytest.mark.parametrize(
    ("states", "expected"),
    [
        ("aab", b"a"),
        ("ab-", None),
        ("a--", None),
        ("aa-", b"a"),
        ("abc", None),
        ("aabb", None),
        ("aaab-", b"a"),
        ("aab--", None),
        ("a", b"a"),
    ],
)
def test_majority_is_of_all_voters(states: str, expected: bytes | None) -> None:
    """A majority state needs a majority of all voters, including silent ones (`-`), and learners do not count."""
    voters = tuple(ReplicaId(number) for number in range(len(states)))
    responses = {voter: state.encode() for voter, state in zip(voters, states, strict=True) if state != "-"}
    assert expected == state_of_majority(responses, voters)
    assert expected == state_of_majority(responses | {ReplicaId(99): b"learner"}, voters)


@pytest.mark.slow
def test_leader_that_comes_back_does_not_tell_of_an_old_difference() -> None:
    """A re-elected leader has forgotten the undecided difference that it saw in its earlier term."""
    nodes, leader, followers = written()
    leader.engine.repair.consistency_check.undecided[SHARD] = [leader.replica().replica_id]
    nodes.make_leader(followers[0])
    nodes.tick(ROUND)
    nodes.make_leader(leader)
    assert not leader.engine.repair.consistency_check.undecided
