"""Shards that are created while the cluster runs: each exactly once, whatever fails meanwhile."""

import errno
from functools import partial

import pytest

from raftcache.catalog.changes.membership import with_replica_change
from raftcache.catalog.changes.new_shard import next_step, with_new_shard
from raftcache.catalog.changes.steps import UpdateMetadataStep
from raftcache.catalog.metadata import ClusterMetadata, NodeMetadata, initial_metadata
from raftcache.catalog.shard_change import NewShard
from raftcache.errors import InvalidRequest, PreconditionFailed, RaftCacheError
from raftcache.ids import ClusterId, NodeId, ShardId, Slot
from raftcache.node.admin.cluster_status import cluster_info
from raftcache.node.admin.model import ClusterInfo
from raftcache.statemachine.operations import SetOwnership, WriteResult
from tests.framework.fakes.disk import SimulatedCrash
from tests.framework.nodes.cluster import CATALOG, InProcessCluster, InProcessNode, ProcessEnded

NEW = ShardId(2)


def create_shard(nodes: InProcessCluster, through: InProcessNode, on: list[int]) -> None:
    outcomes: list[ClusterMetadata | RaftCacheError] = []
    transform = partial(with_new_shard, shard=NEW, nodes=[NodeId(number) for number in on])
    through.engine.replicated_metadata.update(transform, outcomes.append)
    nodes.until(lambda: bool(outcomes), "the new shard to be listed")
    assert isinstance(outcomes[0], ClusterMetadata), outcomes


def grown(nodes: InProcessCluster) -> bool:
    """Whether every node knows the shard as complete."""
    listed = [node.engine.metadata.shards.get(NEW) for node in nodes]
    return all(shard and not shard.change and len(shard.voters()) == len(shard.replicas) for shard in listed)


def status(nodes: InProcessCluster) -> ClusterInfo:
    responses = {node.node: node.server.status() for node in nodes}
    return cluster_info(nodes[1].engine.metadata, responses)


def test_new_shard_gets_its_replicas_and_then_its_slots() -> None:
    """A new shard begins with one voter, grows to three, and owns no slots until it is given some."""
    nodes = InProcessCluster(4)
    nodes.lead(CATALOG)
    create_shard(nodes, nodes[1], [4, 2, 3])

    def grown_in_health() -> bool:
        info = status(nodes)
        assert (info.healthy, info.failure_tolerance) == (True, 1), info.problems
        return grown(nodes)

    nodes.until(grown_in_health, "the shard to be complete")
    leader = nodes.lead(NEW)
    assert [4, 2, 3] == [placed.node for placed in leader.engine.metadata.shards[NEW].replicas]
    assert () == leader.replica(NEW).machine.ranges  # type: ignore[union-attr]
    results: list[object] = []
    leader.engine.internal_proposals.propose(NEW, SetOwnership(((Slot(0), Slot(100)),), epoch=9), results.append)
    nodes.until(lambda: bool(results) and nodes.caught_up(NEW), "the replicas to be level")
    assert isinstance(results[0], WriteResult)
    assert {((0, 100),)} == {nodes[number].replica(NEW).machine.ranges for number in (2, 3, 4)}  # type: ignore[union-attr]


@pytest.mark.slow
def test_crash_of_the_founder_at_any_step_is_made_good_by_its_restart() -> None:
    """If a new shard's first node crashes at any disk operation, the shard is still created exactly once."""
    crashed = 0
    for step in range(0, 400, 7):
        nodes = InProcessCluster(3)
        nodes.make_leader(nodes[1], CATALOG)
        founder = nodes[2]
        founder.disk.crash_at = founder.disk.operations + step
        try:
            create_shard(nodes, nodes[1], [2, 1, 3])
            nodes.until(lambda: grown(nodes), "the shard to be complete", ticks=60)  # noqa: B023 - it returns
        except (AssertionError, SimulatedCrash, ProcessEnded):
            crashed += 1
        else:
            break
        founder.crash(power_cut=bool(step % 2))
        founder.start()
        nodes.until(lambda: grown(nodes), f"the shard to be complete after a crash at {step}")  # noqa: B023 - it returns
        nodes.lead(NEW)
        nodes.until(lambda: nodes.caught_up(NEW), "the replicas to be level")  # noqa: B023 - it returns
    assert crashed > 5, "the birth was interrupted at many steps"


@pytest.mark.interpreted
def test_damaged_state_of_a_founder_that_never_was_is_written_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """A damaged first state from an interrupted shard creation is written again, and does not crash every later
    start.
    """
    nodes = InProcessCluster(3)
    nodes.make_leader(nodes[1], CATALOG)
    founder = nodes[2]

    def ends(*_: object) -> None:
        raise ProcessEnded

    monkeypatch.setattr(founder.engine.wal, "create", ends)
    create_shard(nodes, nodes[1], [2, 1, 3])
    nodes.until(lambda: founder.server is None, "the founder's node to end")
    manifests = [path for path in founder.disk.paths() if "/7/checkpoint.json" in path]
    assert 2 == len(manifests)
    for path in manifests:
        founder.disk.flip_bit(path, 100, 3)
    founder.start()
    nodes.until(lambda: grown(nodes), "the shard to be complete")


@pytest.mark.slow
def test_founder_without_space_on_its_disk_waits_for_it() -> None:
    """A node whose disk is full at any step of creating a shard waits for space, and keeps serving its other
    replicas.
    """
    for operation in ("mkdir", "pwrite", "rename"):
        nodes = InProcessCluster(3)
        nodes.make_leader(nodes[1], CATALOG)
        nodes[2].disk.inject(operation, errno.ENOSPC, path_part="replicas/7", times=5)
        create_shard(nodes, nodes[1], [2, 1, 3])
        nodes.until(lambda: grown(nodes), "the shard to be complete")  # noqa: B023 - it returns
        assert 1 == nodes[2].observer.names().count("disk_low")


def test_shard_that_cannot_be_is_refused() -> None:
    """A new shard on no node, an unknown node or the same node twice is refused, and a repeated request changes
    nothing.
    """
    entries = [NodeMetadata(NodeId(number), f"n{number}", "", "", "") for number in (1, 2, 3)]
    metadata = initial_metadata(ClusterId(7), entries, 1)
    for on in ([], [1, 1], [1, 9]):
        with pytest.raises(InvalidRequest, match="different nodes"):
            with_new_shard(metadata, NEW, [NodeId(number) for number in on])
    once = with_new_shard(metadata, NEW, [NodeId(3), NodeId(1)])
    assert once is with_new_shard(once, NEW, [NodeId(3), NodeId(1)]), "the answer was lost, and it is asked again"
    with pytest.raises(PreconditionFailed, match=r"shows what it waits for\)$"):
        with_replica_change(once, NEW, action="remove", node=NodeId(3))
    with pytest.raises(PreconditionFailed, match="the next shard is 3"):
        with_new_shard(once, NEW, [NodeId(2)])


def test_founder_is_recorded_once() -> None:
    """A new shard's first replica is recorded only once, so a late leader cannot end a later change or reuse an id."""
    entries = [NodeMetadata(NodeId(number), f"n{number}", "", "", "") for number in (1, 2, 3)]
    metadata = with_new_shard(initial_metadata(ClusterId(7), entries, 1), NEW, [NodeId(3), NodeId(1)])
    shard = metadata.shards[NEW]
    assert max(placed.replica for placed in shard.replicas) < metadata.next_replica
    assert isinstance(shard.change, NewShard)
    step = next_step(shard.change, NEW)
    assert isinstance(step, UpdateMetadataStep)
    created = step.transform(metadata)
    assert created.shards[NEW].change is None
    growing = with_replica_change(created, NEW, action="add", node=NodeId(2))
    assert growing is step.transform(growing)
