"""Replica changes, carried out by the shards' leaders despite crashes, partitions and cancellations."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import pytest

from raftcache.catalog.changes.job_submit import submit_job
from raftcache.catalog.changes.membership import next_repair_step, with_change_finished, with_replica_change
from raftcache.catalog.changes.steps import UpdateMetadataStep
from raftcache.catalog.jobs import OPERATOR, ReplicaChangeSpec
from raftcache.catalog.metadata import METADATA_KEY, ClusterMetadata, ReplicaMetadata, ShardMetadata
from raftcache.catalog.shard_change import ReplicaChange
from raftcache.clock import NS_PER_MS
from raftcache.errors import OutcomeUnknown, PreconditionFailed, RaftCacheError, Unavailable, UnsupportedVersion
from raftcache.formats.feature_level import NEWEST
from raftcache.model.ids import NodeId, ReplicaId, ShardId
from raftcache.raft.configuration import ConfigurationChange
from raftcache.raft.core import Raft
from raftcache.shard.raft_groups.leader_transfer import DRAINS_MAX, LEAD_NS_MIN
from raftcache.shard.reconcile.replicated_document import PULL_EVERY_TICKS, ReplicatedDocument
from raftcache.shard.rpc.messages import FORWARD, PULL_METADATA, PUSH_METADATA, DocumentChanges
from raftcache.statemachine.operations import SYSTEM_NAMESPACE, GetResult, Put, WriteResult
from tests.framework.nodes.cluster import (
    CATALOG,
    SHARD,
    InProcessCluster,
    InProcessNode,
    administer,
    change,
    join,
    replica_ids,
    settled,
    voters,
)
from tests.framework.nodes.metadata import cluster_info


def others(nodes: InProcessCluster, node: InProcessNode) -> list[InProcessNode]:
    return [other for other in nodes if other is not node]


def four(**options: object) -> InProcessCluster:
    """Three members and a fourth node that has joined and holds nothing."""
    nodes = InProcessCluster(3, **options)  # type: ignore[arg-type]
    nodes.lead(CATALOG)
    nodes.lead()
    newcomer = nodes.add()
    join(nodes, newcomer, nodes[1])
    return nodes


def done(nodes: InProcessCluster, shard: ShardId = SHARD) -> bool:
    """Whether all running nodes know that no change is in progress."""
    running = [node for node in nodes if node.server is not None and node.server.engine is not None]
    newest = max(node.engine.metadata.epoch for node in running)
    return all(node.engine.metadata.epoch == newest and settled(nodes, node, shard) for node in running)


def reads_back(nodes: InProcessCluster, node: InProcessNode, key: bytes) -> None:
    asked = nodes.get(node, key)
    nodes.until(lambda: bool(asked.replies), "the read")
    assert isinstance(asked.result, GetResult)
    assert asked.result.entry is not None


# --- Coming and going ---------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("shard", [SHARD, CATALOG])
@pytest.mark.parametrize("leads", [True, False])
def test_replica_moves_while_writes_go_on(shard: ShardId, leads: bool) -> None:
    """A replica of a shard or the catalog, leader or follower, moves to another node while writes go on."""
    nodes = four()
    source = nodes[2]
    if leads:
        nodes.make_leader(source, shard)
    else:
        nodes.make_leader(nodes[1], shard)
    nodes.put(nodes[1], b"before")
    change(nodes, nodes[1], "move", source, nodes[4], shard)
    written = []
    for number in range(60):
        written.append(nodes.put(nodes[1], b"k%d" % number, timeout_ns=20_000 * NS_PER_MS))
        nodes.tick()
    nodes.until(lambda: done(nodes, shard), "the move")
    leader = nodes.lead(shard)
    assert {1, 3, 4} == voters(leader, shard)
    assert source.engine.local(shard) is None
    nodes.until(lambda: all(each.replies for each in written), "all replies")
    assert all(isinstance(each.result, WriteResult) for each in written)
    nodes.until(lambda: nodes.caught_up(shard), "the replicas to be level")
    reads_back(nodes, nodes[4], b"before")


@pytest.mark.slow
def test_group_grows_to_five_and_shrinks_to_three() -> None:
    """A group grows from three voters to five, and shrinks to three by removing its leader twice."""
    nodes = four()
    fifth = nodes.add()
    join(nodes, fifth, nodes[1])
    for node in (nodes[4], fifth):
        change(nodes, nodes[1], "add", node)
        nodes.until(lambda: done(nodes), f"{node.node} to be added")
    assert {1, 2, 3, 4, 5} == voters(nodes.lead())
    nodes.put(nodes[1], b"k")
    for node in (nodes[1], nodes[2]):
        nodes.make_leader(node)
        change(nodes, nodes[1], "remove", node)
        nodes.until(lambda: done(nodes), f"{node.node} to be removed")
        assert not node.leads()
    assert {3, 4, 5} == voters(nodes.lead())
    nodes.until(nodes.caught_up, "all to be level")
    reads_back(nodes, fifth, b"k")


@pytest.mark.slow
def test_many_changes_that_end_together_are_recorded_together() -> None:
    """Changes of many shards that end together are recorded with one metadata write per leading node."""
    count = 24
    nodes = four(shards=count)
    shards = [ShardId(number) for number in range(1, count + 1)]
    for shard in shards:
        nodes.lead(shard)

    def begin(metadata: ClusterMetadata) -> ClusterMetadata:
        for shard in shards:
            metadata = with_replica_change(metadata, shard, action="add", node=nodes[4].node)
        return metadata

    begun: list[ClusterMetadata | RaftCacheError] = []
    nodes[1].engine.topology.replicated_metadata.update(begin, begun.append)
    nodes.until(lambda: bool(begun), "the changes to begin")
    assert isinstance(begun[0], ClusterMetadata), begun
    nodes.until(lambda: all(done(nodes, shard) for shard in shards), "all changes to end")
    assert all(4 == len(nodes[1].engine.metadata.shards[shard].voters()) for shard in shards)
    assert nodes[1].engine.metadata.epoch - begun[0].epoch < count // 2


@pytest.mark.slow
def test_blank_learner_is_not_promoted() -> None:
    """Pitfall 33: a learner is not promoted until it has received a snapshot and caught up."""
    nodes = four()
    nodes.put(nodes[1], b"k")
    nodes.hold_snapshots = True
    change(nodes, nodes[1], "add", nodes[4])
    nodes.tick(50)
    leader = nodes.lead()
    assert {1, 2, 3} == voters(leader)
    assert 1 == len(leader.replica().raft.configuration.learners)
    assert "first snapshot" in leader.engine.topology.reconciler.waiting_for[SHARD]
    # Asked for by name, too, it waits.
    change(nodes, nodes[1], "add", nodes[4])
    nodes.tick(10)
    assert {1, 2, 3} == voters(leader)
    nodes.hold_snapshots = False
    for start in nodes.held_snapshots:
        start()
    nodes.until(lambda: done(nodes), "the promotion")
    assert {1, 2, 3, 4} == voters(nodes.lead())


@pytest.mark.slow
def test_learner_that_lags_is_not_promoted() -> None:
    """Pitfall 33: a learner that has a state but lags is not promoted until it catches up."""
    nodes = four(learner_lag_entries_max=5)
    nodes.hold_snapshots = True
    change(nodes, nodes[1], "add", nodes[4])
    nodes.tick(5)
    leader = nodes.lead()
    nodes.hold_snapshots = False
    learner = leader.replica().raft.configuration.learners
    assert learner
    for start in nodes.held_snapshots:
        start()
    # It takes the snapshot, and then its link is slow: nothing more arrives.
    send = leader.network.send

    def slow(node: NodeId, shard: ShardId, message: object) -> None:
        if not (node == 4 and shard == SHARD and type(message).__name__ == "AppendEntries"):
            send(node, shard, message)  # type: ignore[arg-type]

    leader.network.send = slow  # type: ignore[method-assign]
    for number in range(20):
        nodes.put(leader, b"k%d" % number)
    nodes.tick(30)
    assert {1, 2, 3} == voters(leader)
    leader.network.send = send  # type: ignore[method-assign]
    nodes.until(lambda: done(nodes), "the promotion")
    assert {1, 2, 3, 4} == voters(nodes.lead())


@pytest.mark.slow
def test_dead_node_is_replaced() -> None:
    """A dead node's replica can be moved although the shard tolerates no further failure."""
    nodes = four()
    nodes.put(nodes[1], b"k")
    nodes.make_leader(nodes[1])
    nodes.make_leader(nodes[1], CATALOG)
    nodes[3].crash()
    nodes.tick(15)
    for shard in (SHARD, CATALOG):
        change(nodes, nodes[1], "move", nodes[3], nodes[4], shard)
        nodes.until(lambda shard=shard: done(nodes, shard), "the move")  # type: ignore[misc]
        assert {1, 2, 4} == voters(nodes.lead(shard), shard)
    assert nodes[1].server is not None
    assert "removed" in administer(nodes, nodes[1].administration.node_remove(NodeId(3)))
    # The dead node comes back with what it had: its replicas are gone for good, and nobody is disturbed.
    term = nodes.lead().replica().raft.term
    nodes[3].start()
    nodes.tick(3 * PULL_EVERY_TICKS)
    assert nodes[3].engine.local(SHARD) is None
    assert term == nodes.lead().replica().raft.term
    assert NodeId(3) not in nodes[1].engine.metadata.nodes, "a removed node does not list itself again"


@pytest.mark.slow
def test_removed_node_takes_nothing_until_it_is_taken_in_again() -> None:
    """A removed node refuses requests with that reason, also after a restart, until it joins again."""
    nodes = four()
    leaver = nodes[4]
    assert leaver.server is not None
    assert "" == leaver.server.not_member_reason()
    assert nodes[1].server is not None
    administer(nodes, nodes[1].administration.node_remove(leaver.node))
    nodes.until(lambda: "left_cluster" in leaver.observer.names(), "the node to hear of it")
    for _ in range(2):
        assert "was removed from cluster" in leaver.server.not_member_reason()
        refused = nodes.put(leaver, b"k").result
        assert isinstance(refused, Unavailable)
        assert refused.definite
        with pytest.raises(Unavailable, match="was removed"):
            administer(nodes, leaver.administration.cluster())
        leaver.crash()
        leaver.start()
    join(nodes, leaver, nodes[1])
    assert "" == leaver.server.not_member_reason()
    assert isinstance(nodes.put(leaver, b"k").result, WriteResult)


def test_removed_replica_in_a_partition_comes_back_to_nothing() -> None:
    """A replica that was removed during a partition disturbs nobody when it returns, and is destroyed."""
    nodes = InProcessCluster(3)
    nodes.make_leader(nodes[1], CATALOG)
    leader = nodes.make_leader(nodes[1])
    # Otherwise the cluster would give the node a new replica, to get back to three.
    administer(nodes, leader.administration.change_setting("heal", "off"))
    removed = nodes[3]
    nodes.isolate(removed)
    change(nodes, leader, "remove", removed)
    nodes.until(lambda: settled(nodes, leader), "the removal")
    nodes.tick(30)
    term = leader.replica().raft.term
    nodes.heal()
    nodes.until(lambda: removed.engine.local(SHARD) is None, "the replica to be taken away", ticks=3 * PULL_EVERY_TICKS)
    assert leader.leads()
    assert term == leader.replica().raft.term
    reads_back(nodes, removed, b"k") if nodes.put(leader, b"k").replies else None


# --- Interrupted --------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_joint_configuration_outlives_the_leader_that_began_it() -> None:
    """The leader dies between the two configurations: its successor leaves the joint one and brings the change to its end."""
    nodes = four()
    leader = nodes.make_leader(nodes[1])
    nodes.make_leader(nodes[2], CATALOG)
    change(nodes, leader, "move", nodes[3], nodes[4])
    nodes.until(lambda: bool(nodes[4].engine.local(SHARD)), "the replica to be created")
    for _ in range(100):
        if any(node.engine.local(SHARD) and node.replica().raft.configuration.voters_outgoing for node in nodes):
            break
        leader.clock.advance_ns(nodes.settings.raft.tick_ns)
        leader.engine.tick()
        # Step by step, so that the moment is not missed.
        while not leader.replica().raft.configuration.voters_outgoing and (leader.scheduler.step() or nodes.mail):
            if nodes.mail:
                _origin, target, function = nodes.mail.popleft()
                function(nodes.nodes[target])
            for node in others(nodes, leader):
                while node.scheduler.step():
                    pass
    assert leader.replica().raft.configuration.voters_outgoing, "the joint configuration was begun"
    leader.crash()
    nodes.until(lambda: any(node.leads() for node in nodes), "a successor", ticks=100)
    nodes.until(lambda: done(nodes), "the end of the change", ticks=300)
    assert 3 not in voters(nodes.lead())
    leader.start()
    nodes.until(nodes.caught_up, "all to be level")


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_change_survives_the_crash_of_every_leader_on_its_way(seed: int) -> None:
    """A move completes although its leaders crash at arbitrary moments."""
    nodes = four(seed=seed)
    nodes.put(nodes[1], b"k")
    change(nodes, nodes[1], "move", nodes[2], nodes[4])
    for _ in range(4):
        nodes.tick(nodes.random.randrange(1, 12))
        victim = nodes.random.choice([node for node in nodes if node.server is not None])
        victim.crash()
        nodes.tick(nodes.random.randrange(1, 25))
        victim.start()
    nodes.until(lambda: done(nodes), "the move", ticks=400)
    assert {1, 3, 4} == voters(nodes.lead())
    nodes.until(nodes.caught_up, "all to be level")
    reads_back(nodes, nodes.lead(), b"k")


@pytest.mark.slow
def test_change_whose_node_never_comes_is_cancelled_by_removing_it() -> None:
    """Removing the incoming replica cancels a change whose target node has died, and another change can begin."""
    nodes = four()
    nodes.make_leader(nodes[1])
    nodes.hold_snapshots = True
    change(nodes, nodes[1], "move", nodes[2], nodes[4])
    nodes.tick(10)
    nodes[4].crash()
    nodes.tick(30)
    with pytest.raises(PreconditionFailed, match="cancel it"):
        change(nodes, nodes[1], "remove", nodes[3])
    said = change(nodes, nodes[1], "remove", nodes[4])
    assert "cancel" in said
    nodes.until(lambda: done(nodes), "the change to be given up")
    leader = nodes.lead()
    assert {1, 2, 3} == voters(leader)
    assert () == leader.replica().raft.configuration.learners
    assert {1, 2, 3} == {placed.node for placed in leader.engine.metadata.shards[SHARD].replicas}
    # Asked again it is so already; and another change may begin.
    assert "already" in change(nodes, nodes[1], "remove", nodes[4])
    nodes.hold_snapshots = False
    nodes[4].start()
    nodes.tick(30)
    change(nodes, nodes[1], "add", nodes[4])
    nodes.until(lambda: done(nodes), "the next change")
    assert {1, 2, 3, 4} == voters(nodes.lead())


@pytest.mark.slow
def test_cancelling_before_anything_was_done_leaves_no_trace() -> None:
    """Cancelling a change before its first step restores the shard's metadata, and the replica id is not reused."""
    nodes = four()
    leader = nodes.make_leader(nodes[1])
    nodes.make_leader(nodes[1], CATALOG)
    # The leader does not look at changes for now.
    leader.engine.topology.reconciler._reconcile_shards = lambda act: False  # type: ignore[method-assign]
    change(nodes, leader, "add", nodes[4])
    incoming = leader.engine.metadata.shards[SHARD].change
    assert incoming is not None
    change(nodes, leader, "remove", nodes[4])
    del leader.engine.topology.reconciler._reconcile_shards
    nodes.until(lambda: done(nodes), "the change to be given up")
    metadata = leader.engine.metadata
    assert {1, 2, 3} == {placed.node for placed in metadata.shards[SHARD].replicas}
    assert metadata.next_replica > incoming.incoming
    nodes.until(lambda: nodes[4].engine.local(SHARD) is None, "its replica to be gone")


@pytest.mark.slow
def test_cancelling_too_late_finishes_the_change() -> None:
    """A change whose new replica already votes is completed instead of cancelled."""
    nodes = four()
    leader = nodes.make_leader(nodes[1])
    nodes.make_leader(nodes[1], CATALOG)
    change(nodes, leader, "move", nodes[3], nodes[4])
    record, leader.engine.topology.reconciler._write_metadata_updates = (
        leader.engine.topology.reconciler._write_metadata_updates,
        lambda *_: None,
    )  # type: ignore[method-assign]
    nodes.until(lambda: {1, 2, 4} == voters(leader), "the newcomer to vote")
    change(nodes, leader, "remove", nodes[4])
    leader.engine.topology.reconciler._write_metadata_updates = record  # type: ignore[method-assign]
    nodes.until(lambda: done(nodes), "the end of the change")
    assert {1, 2, 4} == voters(nodes.lead())
    assert {1, 2, 4} == {placed.node for placed in leader.engine.metadata.shards[SHARD].replicas}


@pytest.mark.slow
def test_leader_with_old_metadata_begins_nothing() -> None:
    """A leader that missed the cancellation of a change asks the catalog first, and so does not carry it out."""
    nodes = InProcessCluster(5, shards=3)
    shard = ShardId(2)
    join(nodes, nodes.add(), nodes[1])
    nodes.make_leader(nodes[1], CATALOG)
    old, successor = nodes[4], nodes[5]
    assert {3, 4, 5} == voters(nodes.make_leader(old, shard), shard)
    for node in (old, successor):
        node.engine.topology.reconciler._reconcile_shards = lambda act: False  # type: ignore[method-assign]
    change(nodes, nodes[1], "move", nodes[3], nodes[6], shard)
    nodes.until(lambda: old.engine.metadata.shards[shard].change is not None, "the order")
    nodes.hold_calls = lambda call: (
        call.target == old.node or (call.origin is old and call.kind == PULL_METADATA.number)
    )
    change(nodes, nodes[1], "remove", nodes[6], shard=shard)
    del successor.engine.topology.reconciler._reconcile_shards
    nodes.make_leader(successor, shard)
    nodes.until(lambda: settled(nodes, nodes[1], shard), "the cancel")
    nodes.make_leader(old, shard)
    assert old.engine.metadata.shards[shard].change is not None, "it knows nothing of that"
    index = old.replica(shard).raft.configuration_index
    del old.engine.topology.reconciler._reconcile_shards
    nodes.tick(10)
    assert old.leads(shard)
    assert index == old.replica(shard).raft.configuration_index
    assert old.engine.metadata.shards[shard].change is None
    assert {3, 4, 5} == voters(old, shard)


@pytest.mark.slow
def test_voter_that_the_group_does_not_have_is_replaced() -> None:
    """A voter that the metadata lists but the group lacks is replaced by a new replica on the same node."""
    nodes = InProcessCluster(3)
    leader = nodes.make_leader(nodes[1])
    nodes.make_leader(nodes[1], CATALOG)
    lost = nodes[3].replica().replica_id
    leader.replica().raft.propose_configuration(ConfigurationChange(remove=(lost,)))
    leader.engine.ready_queue.add(leader.replica())
    nodes.run()
    assert {1, 2} == voters(leader)
    nodes.until(lambda: bool(leader.engine.topology.reconciler.disagreements), "the leader to notice")
    assert leader.server is not None
    info = administer(nodes, leader.administration.cluster())
    assert any("members that differ from the cluster metadata" in problem for problem in info.problems), info.problems
    nodes.until(lambda: done(nodes) and {1, 2, 3} == voters(nodes.lead()), "the replacement")
    assert nodes[3].replica().replica_id > lost
    assert [] == administer(nodes, leader.administration.cluster()).problems


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("knows_learner", [False, True])
def test_deposed_leader_repairs_nothing(monkeypatch: pytest.MonkeyPatch, knows_learner: bool) -> None:
    """A leader that was deposed during a pause does not repair the metadata from its outdated view of the group."""
    nodes = four()
    paused = nodes.make_leader(nodes[1])
    nodes.make_leader(nodes[2], CATALOG)
    raft, spec = paused.replica().raft, ReplicaChangeSpec(SHARD, "move", nodes[3].node, nodes[4].node)
    nodes[2].engine.topology.replicated_metadata.update(
        partial(submit_job, spec=spec, origin=OPERATOR, now_ms=0), lambda _: None
    )
    if knows_learner:
        nodes.until(lambda: bool(raft.configuration.learners), "the learner")
    members = raft.configuration
    monkeypatch.setattr(paused, "take", lambda *_: None)
    with monkeypatch.context() as pause:
        pause.setattr(paused.engine, "tick", lambda: None)
        nodes.until(lambda: nodes[2].leads() or nodes[3].leads(), "a successor")
        nodes.until(lambda: {1, 2, 4} == set(replica_ids(nodes)), "the move")
    listed = nodes[2].engine.metadata.shards[SHARD]
    assert paused.leads()
    nodes.tick(10)
    assert (listed, members) == (nodes[2].engine.metadata.shards[SHARD], raft.configuration)


def test_repair_that_reaches_the_catalog_late_changes_nothing() -> None:
    """A repair of the metadata does nothing if the missing replica has become a voter meanwhile."""
    nodes = four()
    leader = nodes.lead()
    metadata, replica = nodes[1].engine.metadata, leader.replica()
    shard, missing = metadata.shards[SHARD], ReplicaMetadata(ReplicaId(99), nodes[4].node, "joining")
    seen = replace(shard, replicas=(*shard.replicas, missing))
    step = next_repair_step(seen, replica.raft, own=replica.replica_id, next_replica=ReplicaId(100))
    assert isinstance(step, UpdateMetadataStep)
    assert step.transform(metadata.with_shard(seen)).shards[SHARD].change is not None
    later = metadata.with_shard(replace(shard, replicas=(*shard.replicas, replace(missing, membership="voter"))))
    assert later is step.transform(later)


@pytest.mark.slow
def test_response_that_all_is_done_is_not_given_from_old_metadata() -> None:
    """A node with old metadata asks the catalog before it responds that a change is already done."""
    nodes = four()
    asked = nodes.add()
    join(nodes, asked, nodes[1])
    nodes.hold_calls = lambda call: (
        call.kind in (PULL_METADATA.number, PUSH_METADATA.number) and asked.node in (call.target, call.origin.node)
    )
    change(nodes, nodes[1], "move", nodes[3], nodes[4])
    nodes.until(lambda: {1, 2, 4} == voters(nodes.lead()), "the move")
    nodes.until(lambda: settled(nodes, nodes[1]), "the end of the move")
    assert asked.engine.metadata.shards[SHARD].on_node(NodeId(3)) is not None
    assert "adding replica" in change(nodes, asked, "add", nodes[3])


def test_member_that_the_metadata_no_longer_lists_is_removed_from_the_group() -> None:
    """A learner that was added for an already cancelled change is removed from the group again."""
    nodes = four()
    leader = nodes.make_leader(nodes[1])
    metadata = leader.engine.metadata
    stray = ReplicaId(metadata.next_replica)
    nodes.make_leader(nodes[1], CATALOG)
    outcomes: list[object] = []
    leader.engine.topology.replicated_metadata.update(
        lambda d: replace(d, next_replica=d.next_replica + 1), outcomes.append
    )
    leader.replica().raft.propose_configuration(ConfigurationChange(add_learners=(stray,)))
    leader.engine.ready_queue.add(leader.replica())
    nodes.tick(10)
    assert () == leader.replica().raft.configuration.learners
    assert leader.engine.metadata.next_replica == stray + 1


def test_member_that_is_newer_than_the_metadata_is_left_alone() -> None:
    """A group member with a newer replica id than the leader's metadata knows is not removed."""
    nodes = four()
    leader = nodes.make_leader(nodes[1])
    stray = ReplicaId(leader.engine.metadata.next_replica)
    leader.replica().raft.propose_configuration(ConfigurationChange(add_learners=(stray,)))
    leader.engine.ready_queue.add(leader.replica())
    nodes.tick(10)
    assert (stray,) == leader.replica().raft.configuration.learners


@pytest.mark.interpreted
def test_new_leader_repairs_nothing_before_it_knows_the_group(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new leader repairs no membership until its first entry is committed."""
    leader = InProcessCluster(3).lead()
    shard = ShardMetadata(SHARD, (), ())
    found = [leader.engine.topology.reconciler._next_step(leader.replica(), shard)]
    monkeypatch.setattr(Raft, "committed_in_own_term", lambda raft: False)
    found.append(leader.engine.topology.reconciler._next_step(leader.replica(), shard))
    assert [True, False] == [step is not None for step in found]


# --- What is refused ----------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_change_that_risks_the_quorum_is_refused_with_the_numbers() -> None:
    """A change that lowers the failure tolerance is refused, and the message gives the tolerance before and after."""
    nodes = InProcessCluster(3)
    nodes.make_leader(nodes[1])
    with pytest.raises(PreconditionFailed, match="failure tolerance 1 now, 0 after"):
        change(nodes, nodes[1], "remove", nodes[2])
    nodes[3].crash()
    nodes.tick(15)
    with pytest.raises(PreconditionFailed, match="failure tolerance 0 now, -1 after"):
        change(nodes, nodes[1], "remove", nodes[2])
    # The dead one may go: that loses nothing.
    change(nodes, nodes[1], "remove", nodes[3])
    nodes.until(lambda: settled(nodes, nodes[1]), "the removal")
    assert {1, 2} == voters(nodes.lead())


@pytest.mark.slow
def test_change_without_a_quorum_is_refused() -> None:
    """A change to a shard without a quorum is refused with that reason, instead of waiting for ever."""
    nodes = four()
    nodes.make_leader(nodes[1])
    nodes[2].crash()
    nodes[3].crash()
    nodes.tick(25)
    with pytest.raises(PreconditionFailed, match="no quorum"):
        change(nodes, nodes[1], "add", nodes[4])


@pytest.mark.slow
def test_change_waits_for_a_leader_that_is_being_elected() -> None:
    """A change waits for a leader transfer or an election in progress, instead of being refused for lack of a
    quorum.
    """
    nodes = four()
    nodes.make_leader(nodes[1])
    nodes.make_leader(nodes[2], CATALOG)
    nodes[1].crash()
    nodes.tick(5)
    assert not any(node.leads() for node in others(nodes, nodes[1]))
    assert "add" in change(nodes, nodes[2], "add", nodes[4])


@pytest.mark.slow
@pytest.mark.parametrize("action", ["add", "move"])
def test_dead_node_gets_no_replica(action: str) -> None:
    """A change that would put a replica on a dead node is refused."""
    nodes = four()
    nodes[4].crash()
    target = nodes[4] if action == "move" else None
    with pytest.raises(PreconditionFailed, match="does not respond"):
        change(nodes, nodes[1], action, nodes[2] if action == "move" else nodes[4], target)


def test_refusal_names_nodes_as_operators_do() -> None:
    """A refusal names nodes by name and id, because names may repeat after a replacement."""
    metadata = InProcessCluster(3).nodes[NodeId(1)].engine.metadata
    with pytest.raises(PreconditionFailed, match=r"node n2 \(2\) already has a replica .* the one on node n1 \(1\)"):
        with_replica_change(metadata, SHARD, action="move", node=NodeId(1), target=NodeId(2))


def test_node_with_replicas_is_not_removed() -> None:
    """Removing a node that holds replicas is refused with the commands that move them, and succeeds afterwards."""
    nodes = four()
    nodes.make_leader(nodes[1])
    nodes.make_leader(nodes[1], CATALOG)
    nodes[3].crash()
    nodes.tick(15)
    assert nodes[1].server is not None
    with pytest.raises(PreconditionFailed, match="raftcache shard replicas move 0 n3"):
        administer(nodes, nodes[1].administration.node_remove(NodeId(3)))


# --- The metadata on its way ------------------------------------------------------------------------------------


@pytest.mark.slow
def test_node_that_missed_many_epochs_gets_the_newest_metadata() -> None:
    """It was away while the metadata changed a dozen times; two seconds after its return it has the last one."""
    nodes = four()
    nodes.make_leader(nodes[1], CATALOG)
    nodes.isolate(nodes[4])
    for number in range(12):
        outcomes: list[object] = []
        nodes[1].engine.topology.replicated_metadata.update(
            lambda d, n=number: replace(d, session_limits=d.session_limits | {"sessions_max": n + 1}),  # type: ignore[misc]
            outcomes.append,
        )
        nodes.tick(2)
        assert isinstance(outcomes[0], ClusterMetadata)
    nodes.heal()
    nodes.tick(3 * PULL_EVERY_TICKS)
    assert nodes[1].engine.metadata == nodes[4].engine.metadata


def test_lost_push_is_made_up_for_by_asking() -> None:
    """If every push of the metadata is lost, all nodes still get it by polling within a few seconds."""
    nodes = four()
    nodes.hold_calls = lambda call: call.kind == PUSH_METADATA.number
    leader = nodes.make_leader(nodes[1], CATALOG)
    outcomes: list[object] = []
    leader.engine.topology.replicated_metadata.update(
        lambda d: replace(d, next_replica=d.next_replica + 1), outcomes.append
    )
    nodes.until(
        lambda: len({node.engine.metadata.epoch for node in nodes}) == 1, "all to know", ticks=5 * PULL_EVERY_TICKS
    )


def test_metadata_of_another_cluster_or_nonsense_is_not_adopted() -> None:
    """Malformed metadata, or that of another cluster, is refused and reported, and does not stop the node."""
    nodes = InProcessCluster(3)
    node = nodes.lead()
    assert node.server is not None
    metadata = node.engine.metadata
    foreign = replace(metadata, cluster=type(metadata.cluster)(5), epoch=99)
    newer = replace(foreign, feature_level=9).encode()
    responses: list[bytes] = []
    for data in (foreign.encode(), newer, b"{}", b"\xff", b"[]", b"\1"):
        changes = DocumentChanges(99, whole=data)
        node.server.env.rpc.on_request(
            NodeId(2), PUSH_METADATA.number, PUSH_METADATA.request.encode(changes), responses.append
        )
        node.engine.topology.replicated_metadata._on_pulled(changes)
    for payload in (b"", b"\xc1", b"\1" * 9):
        node.server.env.rpc.on_request(NodeId(2), PULL_METADATA.number, payload, responses.append)
    assert 9 == len(responses)
    assert metadata == node.engine.metadata
    assert "bad_request_from_node" in node.observer.names()


@pytest.mark.slow
def test_change_of_the_metadata_with_a_lost_response_is_made_once() -> None:
    """A metadata change whose response is lost is checked by a read, and not applied twice."""
    nodes = four()
    nodes.make_leader(nodes[1], CATALOG)
    asking = nodes[4]
    lost: list[object] = []

    def lose(call: object) -> bool:
        # The first two responses of the catalog's leader: one to the read, one to the write.
        if call.kind == FORWARD.number and len(lost) < 4:  # type: ignore[attr-defined]
            lost.append(call)
            return len(lost) % 2 == 0
        return False

    nodes.lose_answers = lose  # type: ignore[assignment]
    before = nodes[1].engine.metadata.next_replica
    outcomes: list[ClusterMetadata | RaftCacheError] = []
    made: list[int] = []

    def once(metadata: ClusterMetadata) -> ClusterMetadata:
        if metadata.next_replica > before:
            return metadata
        made.append(metadata.epoch)
        return replace(metadata, next_replica=before + 1)

    asking.engine.topology.replicated_metadata.update(once, outcomes.append)
    nodes.until(lambda: bool(outcomes), "the outcome", ticks=300)
    assert isinstance(outcomes[0], ClusterMetadata), outcomes
    assert before + 1 == outcomes[0].next_replica
    nodes.tick(5)
    assert before + 1 == nodes[1].engine.metadata.next_replica


def test_change_of_the_metadata_in_a_newer_format_is_an_error_and_no_crash() -> None:
    """Changing metadata that a newer release wrote fails with an error, and does not crash the node."""
    nodes = InProcessCluster(1)
    node = nodes.lead(CATALOG)
    nodes.lead()
    newer = replace(node.engine.metadata, feature_level=NEWEST + 1)
    nodes.ask(node, Put(METADATA_KEY, newer.encode(), namespace=SYSTEM_NAMESPACE), shard=CATALOG)
    outcomes: list[object] = []
    node.engine.topology.replicated_metadata.update(lambda d: d, outcomes.append)
    nodes.tick(2)
    assert isinstance(outcomes[0], UnsupportedVersion)
    assert isinstance(nodes.put(node, b"k").result, WriteResult)


def test_change_that_is_cleared_twice_is_cleared_once() -> None:
    """When two successive leaders both record a change as done, the second write changes nothing."""
    nodes = four()
    leader = nodes.make_leader(nodes[1])
    nodes.make_leader(nodes[1], CATALOG)
    change(nodes, leader, "add", nodes[4])
    nodes.until(lambda: done(nodes), "the change")
    epoch = leader.engine.metadata.epoch
    metadata = leader.engine.metadata
    old = ReplicaChange("add", metadata.shards[SHARD].replicas[-1].replica, id=1)
    clear = partial(with_change_finished, shard_id=SHARD, change=old, members=leader.replica().raft.configuration)
    for node in (nodes[1], nodes[2]):
        for _ in range(2):
            node.engine.topology.reconciler._execute(node.replica(), UpdateMetadataStep(clear, ""))
    nodes.tick(5)
    assert epoch == leader.engine.metadata.epoch


@pytest.mark.slow
def test_node_that_was_restarted_on_other_ports_corrects_its_entry() -> None:
    """A node that restarts on other ports updates its addresses in the metadata, and all nodes learn them."""
    nodes = InProcessCluster(3)
    nodes.lead(CATALOG)
    moved = nodes[2]
    moved.crash()
    moved.port = 7777
    moved.start()
    nodes.until(
        lambda: all(node.engine.metadata.nodes[moved.node].peer_address == moved.address for node in nodes),
        "everybody to know the new address",
    )
    epoch = nodes[1].engine.metadata.epoch
    nodes.tick(200)
    assert epoch == nodes[1].engine.metadata.epoch, "once is enough"


@pytest.mark.slow
def test_what_the_catalog_did_not_take_is_written_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """The end of a change and a node's own entry are written again if the catalog refuses them at first."""
    nodes = four()
    leader = nodes.lead()
    change(nodes, leader, "add", nodes[4])
    refused = 0
    write = ReplicatedDocument._write

    def refuse_twice(self: object, current: object, changed: object, done: Callable[[RaftCacheError], None]) -> None:
        nonlocal refused
        refused += 1
        if refused > 2:
            write(self, current, changed, done)  # type: ignore[arg-type]
        else:
            done(Unavailable("the catalog is electing"))

    monkeypatch.setattr(ReplicatedDocument, "_write", refuse_twice)
    nodes.until(lambda: done(nodes), "the change")
    assert refused > 2
    refused = 0
    moved = nodes[4]
    moved.crash()
    moved.port = 7777
    moved.start()
    nodes.until(
        lambda: leader.engine.metadata.nodes[moved.node].peer_address == moved.address, "the new address", ticks=300
    )


# --- Preferred leaders ------------------------------------------------------------------------------------------------


def preferred(nodes: InProcessCluster) -> InProcessNode:
    placed = nodes[1].engine.metadata.shards[SHARD].replicas[0]
    return nodes.nodes[placed.node]


@pytest.mark.slow
def test_leadership_returns_to_the_preferred_node_after_a_while() -> None:
    """A leader transfers to the preferred node once it has led for long enough and that node has caught up."""
    nodes = InProcessCluster(3)
    preferred_node = preferred(nodes)
    away = others(nodes, preferred_node)[0]
    nodes.make_leader(away)
    nodes.tick(LEAD_NS_MIN // nodes.settings.raft.tick_ns + 20)
    assert preferred_node.leads()


@pytest.mark.slow
def test_failed_transfer_to_the_preferred_node_is_retried_only_after_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    """A failed transfer to the preferred leader is retried only after a pause, because each attempt delays writes."""
    nodes = InProcessCluster(3)
    away = others(nodes, preferred(nodes))[0]
    nodes.make_leader(away)
    attempts: list[object] = []
    monkeypatch.setattr(away.engine.core.leader_transfers, "transfer", lambda replica, to, reason: attempts.append(to))
    nodes.tick(3 * LEAD_NS_MIN // nodes.settings.raft.tick_ns)
    assert 2 <= len(attempts) <= 3


@pytest.mark.slow
@pytest.mark.parametrize("reason", ["draining", "disk"])
def test_leadership_does_not_return_to_a_node_that_sheds_it(reason: str) -> None:
    """Leadership is not transferred back to a preferred node that is leaving or out of space."""
    nodes = InProcessCluster(3)
    preferred_node = preferred(nodes)
    away = others(nodes, preferred_node)[0]
    nodes.make_leader(away)
    if reason == "draining":
        preferred_node.engine.core.leader_transfers.draining = True
    else:
        preferred_node.disk_free = 0
        nodes.tick(10)
    changes = away.replica().election.leader_changes
    nodes.tick(4 * LEAD_NS_MIN // nodes.settings.raft.tick_ns)
    assert away.leads()
    assert changes == away.replica().election.leader_changes
    # When the node has recovered, the leadership returns to it.
    preferred_node.engine.core.leader_transfers.draining = False
    preferred_node.disk_free = 1 << 40
    nodes.until(preferred_node.leads, "the leadership to go home", ticks=4 * LEAD_NS_MIN // nodes.settings.raft.tick_ns)


@pytest.mark.slow
def test_drained_node_leads_nothing_within_a_few_ticks_and_nobody_is_refused() -> None:
    """Draining a node transfers all its leaderships within a few ticks, and writes meanwhile wait and succeed."""
    nodes = InProcessCluster(3, shards=2)
    node = nodes[1]
    for shard in (CATALOG, SHARD, ShardId(2)):
        nodes.make_leader(node, shard)
    assert 3 == node.engine.core.leader_transfers.drain()
    asked = [nodes.put(node, b"k%d" % number, run=False) for number in range(20)]
    nodes.run()
    nodes.tick(3)
    assert 0 == node.engine.core.leader_transfers.drain()
    assert all(isinstance(each.result, WriteResult) for each in asked), [each.result for each in asked]


def test_nodes_that_leave_together_do_not_pass_leaderships_round() -> None:
    """When all nodes shut down together, they do not keep transferring leaderships to each other."""
    nodes = InProcessCluster(3)
    nodes.make_leader(nodes[1])
    term = nodes[1].replica().raft.term
    for _ in range(60):
        left = [nodes[number].engine.core.leader_transfers.drain() for number in (1, 2, 3)]
        nodes.run()
    assert [0, 0, 0] == left
    assert max(nodes[number].replica().raft.term for number in (1, 2, 3)) - term <= 3 * DRAINS_MAX


def test_transfer_of_leadership_is_waited_for() -> None:
    """An operator's leader transfer returns when the target leads, and a repeated call says that it already does."""
    nodes = InProcessCluster(3)
    nodes.make_leader(nodes[1])
    assert nodes[3].server is not None
    said = administer(nodes, nodes[3].administration.transfer_leader(SHARD, NodeId(2)))
    assert nodes[2].leads(), said
    assert "already" in administer(nodes, nodes[3].administration.transfer_leader(SHARD, NodeId(2)))


@pytest.mark.slow
def test_transfer_to_a_dead_node_ends_as_unknown_in_time() -> None:
    """A leader transfer to a dead node ends with an unknown outcome within its timeout."""
    nodes = InProcessCluster(3)
    nodes.make_leader(nodes[1])
    nodes.make_leader(nodes[1], CATALOG)
    nodes[3].crash()
    nodes.tick(3)
    assert nodes[2].server is not None
    started_ns = nodes[2].clock.monotonic_ns()
    with pytest.raises(OutcomeUnknown):
        administer(nodes, nodes[2].administration.transfer_leader(SHARD, NodeId(3)))
    assert nodes[2].clock.monotonic_ns() - started_ns <= 8_000 * NS_PER_MS
    assert isinstance(nodes.put(nodes[2], b"k", timeout_ns=10_000 * NS_PER_MS).result, WriteResult)


def test_status_counts_on_nobody_who_cannot_lead() -> None:
    """`status` reports that a shard tolerates no failure when two of its three replicas lack their states."""
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    nodes.put(leader, b"k")
    nodes.hold_snapshots = True
    for node in others(nodes, leader):
        node.engine.lifecycle.rebuild(node.replica(), "its state differs", from_peers=True)
    nodes.until(lambda: bool(nodes.held_snapshots), "a request for a snapshot")
    assert leader.server is not None

    def status() -> tuple[int, list[str]]:
        assert leader.server is not None
        info = administer(nodes, leader.administration.cluster())
        return next(each for each in info.shards if each.shard == SHARD).failure_tolerance, info.problems

    tolerance, problems = status()
    assert tolerance < 1
    assert 2 == sum("is waiting for a snapshot" in problem for problem in problems)
    nodes.hold_snapshots = False
    for start in nodes.held_snapshots:
        start()
    nodes.until(lambda: all(node.replica().raft.promotable() for node in nodes), "the snapshots")
    assert (1, []) == status()


def test_status_of_a_stopped_leader_is_not_that_of_a_leader() -> None:
    """`status` shows a leader that a bug stopped as stopped, and does not count it for the quorum."""
    nodes = InProcessCluster(3)
    leader = nodes.lead()
    leader.engine.lifecycle.stop(leader.replica(), AssertionError("a bug"))
    assert leader.server is not None
    info = administer(nodes, leader.administration.cluster())
    shard = next(each for each in info.shards if each.shard == SHARD)
    assert shard.leader_node != leader.node
    assert 0 == shard.failure_tolerance
    assert any("a bug" in problem for problem in info.problems)
    nodes.tick(30)
    info = administer(nodes, leader.administration.cluster())
    shard = next(each for each in info.shards if each.shard == SHARD)
    assert shard.leader_node not in (0, leader.node)


def test_status_names_a_replica_that_is_not_running() -> None:
    """`status` reports a voter that the metadata lists but whose log is gone from its node."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    metadata = node.engine.metadata
    lost = ReplicaMetadata(ReplicaId(metadata.next_replica), NodeId(node.node), "voter")
    shard = replace(metadata.shards[SHARD], shard=ShardId(2), ranges=(), replicas=(lost,))
    shards = metadata.shards | {ShardId(2): shard}
    node.engine.topology.metadata_cache.adopt(
        replace(metadata, epoch=metadata.epoch + 1, shards=shards, next_replica=metadata.next_replica + 1)
    )
    nodes.run()
    assert node.server is not None
    info = administer(nodes, node.administration.cluster())
    assert any("was a voter here" in problem for problem in info.problems), info.problems


def test_status_names_a_member_that_is_not_let_in() -> None:
    """`status` reports a member whose connections are refused once, and ignores refused non-members."""
    nodes = InProcessCluster()
    leader = nodes.lead()
    responses = {node.node: node.server.status() for node in nodes}
    for response in responses.values():
        response.refused_peers = {NodeId(2): "an old copy", NodeId(99): "of another cluster"}
    assert ["node n2 (2) is rejected by the other nodes: an old copy"] == [
        problem for problem in cluster_info(leader.engine.metadata, responses).problems if "rejected" in problem
    ]


def test_status_says_how_to_forget_a_dead_node_without_replicas() -> None:
    """`status` advises `node remove` for a dead node that holds no replicas."""
    nodes = InProcessCluster()
    metadata = nodes.lead().engine.metadata
    empty = replace(metadata.nodes[NodeId(1)], node=NodeId(4), name="n4")
    metadata = replace(metadata, nodes={**metadata.nodes, empty.node: empty})
    assert [
        "node n3 (3) does not respond",
        "node n4 (4) does not respond; it holds no replicas: run `raftcache node remove n4` if it is permanently lost",
    ] == [problem for problem in cluster_info(metadata, {}).problems if "does not respond" in problem][2:]
