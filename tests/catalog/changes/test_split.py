"""The job that splits a shard, as the cluster metadata records it: when it begins, where the new shards go, and how it
ends.
"""

from collections import Counter
from dataclasses import replace

import pytest

from raftcache.catalog.changes.disk_space import SpaceUsage, check_in_steps
from raftcache.catalog.changes.job_steps import NodeConditions, advance_jobs
from raftcache.catalog.changes.job_submit import cancel_job, submit_job
from raftcache.catalog.changes.split import RETRIES_MAX, new_shard_step, with_split_aborted, with_split_finished
from raftcache.catalog.changes.steps import UpdateMetadataStep, WaitStep
from raftcache.catalog.jobs import (
    OPERATOR,
    DecommissionSpec,
    DrainSpec,
    JobSpec,
    JobState,
    ReplaceSpec,
    ReplicaChangeSpec,
    SplitSpec,
)
from raftcache.catalog.metadata import (
    ClusterMetadata,
    NodeMetadata,
    ReplicaMetadata,
    initial_metadata,
    with_node,
    with_setting,
)
from raftcache.catalog.shard_change import ClosedShard, Split
from raftcache.errors import PreconditionFailed
from raftcache.model.ids import SHARD_ID_MAX, ClusterId, NodeId, ReplicaId, ShardId, Slot
from raftcache.redis.commands.arguments import namespace_of_database
from raftcache.statemachine.model.slots import PINNED, pinned_slot
from raftcache.statemachine.tables.namespaces import Namespace
from tests.framework.raft.single_replica import Solo

PARENT, JOB = ShardId(1), 1
SPLIT = SplitSpec(PARENT, Slot(100))


def cluster(*, joined: int = 0, shards: int = 1, zones: str = "") -> ClusterMetadata:
    """Returns a cluster of three nodes that `joined` more have joined. `zones` has each node's zone as a letter."""
    nodes = [NodeMetadata(NodeId(n), f"n{n}", "", "", "", zone=zones[n - 1 : n]) for n in range(1, 4 + joined)]
    metadata = initial_metadata(ClusterId(7), nodes[:3], shards)
    for node in nodes[3:]:
        metadata = with_node(metadata, node)
    return metadata


def submit(metadata: ClusterMetadata, spec: JobSpec = SPLIT) -> ClusterMetadata:
    return submit_job(metadata, spec, OPERATOR, 1)


def step(metadata: ClusterMetadata, *, down: int = 0, **conditions: object) -> ClusterMetadata:
    """Advances the jobs while all nodes but `down` are up."""
    return advance_jobs(metadata, NodeConditions(2, set(metadata.nodes) - {down}, **conditions))  # type: ignore[arg-type]


def split_of(metadata: ClusterMetadata) -> Split:
    change = metadata.shards[PARENT].change
    assert isinstance(change, Split), change
    return change


def abort(metadata: ClusterMetadata, *, first_child: int = 0, may_retry: bool = True) -> ClusterMetadata:
    first = ShardId(first_child or split_of(metadata).first_child)
    return with_split_aborted(metadata, parent=PARENT, first_child=first, why="why", may_retry=may_retry, now_ms=3)


def finish(metadata: ClusterMetadata, *, first_child: int = 0) -> ClusterMetadata:
    first = ShardId(first_child or split_of(metadata).first_child)
    return with_split_finished(metadata, parent=PARENT, first_child=first, now_ms=3)


def nodes_of_children(metadata: ClusterMetadata) -> list[list[NodeId]]:
    return [[placed.node for placed in metadata.shards[child].replicas] for child in split_of(metadata).children]


def test_children_go_to_new_nodes_in_different_zones() -> None:
    """One new shard uses the nodes with the fewest replicas. Both have a replica in each zone, and different leaders."""
    metadata = step(submit(cluster(joined=3, shards=2, zones="abcabc")))
    placement = nodes_of_children(metadata)
    assert [["a", "b", "c"]] * 2 == [sorted(metadata.nodes[node].zone for node in nodes) for nodes in placement]
    assert [{1, 2, 3}, {4, 5, 6}] == [set(nodes) for nodes in placement]
    leaders = Counter(shard.replicas[0].node for shard in metadata.shards.values() if shard.shard > PARENT)
    assert {1} == set(leaders.values())


@pytest.mark.parametrize("child", [0, 1])
def test_pinned_database_of_cluster_clients_keeps_its_leader(child: int) -> None:
    """Whichever child gets Redis' database 0 has the parent's preferred leader, although empty nodes have joined."""
    metadata = cluster(joined=3, shards=2)
    name, number = namespace_of_database(0), PINNED | 2
    while not 0 < pinned_slot(number) < 8000:
        number += 1
    namespaces = replace(metadata.namespaces, by_name={name: Namespace(number, name)})
    spec = SplitSpec(PARENT, Slot(pinned_slot(number) + 1 - child))
    placement = nodes_of_children(step(submit(replace(metadata, namespaces=namespaces), spec)))
    assert metadata.shards[PARENT].replicas[0].node == placement[child][0]
    assert placement[1 - child][0] in {4, 5, 6}


def test_children_stay_where_an_operator_has_placed_the_parent() -> None:
    """With balancing off, the new shards are on the nodes of the old one."""
    metadata = step(submit(with_setting(cluster(joined=3, shards=2), "balance", "off")))
    assert [{1, 2, 3}] * 2 == [set(nodes) for nodes in nodes_of_children(metadata)]


@pytest.mark.parametrize(
    ("conditions", "note"),
    [
        ({"down": 2}, "node n2 to respond"),
        ({"full": {3}}, "node n3 to have free space"),
        ({"space": SpaceUsage({NodeId(1): 10}, {PARENT: 10})}, "with space for a copy"),
    ],
)
def test_split_waits_without_blocking_its_shard(conditions: dict[str, object], note: str) -> None:
    """While a node of the shard is down or lacks space, the job stays queued and the shard has no change."""
    metadata = step(submit(cluster()), **conditions)  # type: ignore[arg-type]
    assert (JobState.QUEUED, True) == (metadata.jobs[JOB].state, note in metadata.jobs[JOB].note)
    assert None is metadata.shards[PARENT].change


def test_node_takes_part_in_one_split_at_a_time() -> None:
    """A second split on the same nodes waits for the first, and the same shard cannot get a second job."""
    metadata = step(submit(submit(cluster(shards=2)), SplitSpec(ShardId(2), Slot(9000))))
    assert [JobState.RUNNING, JobState.QUEUED] == [job.state for job in metadata.open_jobs()]
    with pytest.raises(PreconditionFailed, match="already being split"):
        submit(metadata, SplitSpec(PARENT, Slot(101)))
    assert JobState.RUNNING is step(finish(metadata)).jobs[2].state


def test_lost_node_ends_the_attempt_through_the_leader() -> None:
    """If a node is gone, the split is only marked as cancelled. The children stay until the leader has aborted it."""
    running = step(submit(cluster()))
    assert not split_of(step(running, down=3)).cancelled
    marked = step(running, down=3, gone={3})
    assert (True, running.shards.keys()) == (split_of(marked).cancelled, marked.shards.keys())
    assert JobState.QUEUED is abort(marked).jobs[JOB].state


@pytest.mark.parametrize("spec", [ReplaceSpec(NodeId(3), NodeId(4)), DecommissionSpec((NodeId(3),))])
def test_split_does_not_wait_for_a_dead_node_that_is_leaving(spec: JobSpec) -> None:
    """The attempt ends at once, so that the parent's replica there can be rebuilt. A live node lets the split end."""
    leaving = submit(step(submit(cluster(joined=1))), spec)
    assert not split_of(step(leaving)).cancelled
    assert split_of(step(leaving, down=3)).cancelled


def test_lost_node_of_a_child_ends_the_attempt_too() -> None:
    """The split is cancelled although the node that is gone has no replica of the parent."""
    running = step(submit(cluster(joined=3, shards=2, zones="abcabc")))
    assert None is running.shards[PARENT].on_node(NodeId(4))
    assert split_of(step(running, down=4, gone={4})).cancelled


def test_child_gets_voters_only_when_all_its_replicas_have_responded() -> None:
    """A majority is not enough, because no node creates a replica that is listed as a voter."""
    child, leader = step(submit(cluster())).shards[ShardId(2)], Solo()
    leader.lead()
    leader.acknowledge(2)
    assert WaitStep("replica 3 to start", 3) == new_shard_step(child, leader.raft)
    leader.acknowledge(3)
    assert isinstance(new_shard_step(child, leader.raft), UpdateMetadataStep)


def test_job_begins_again_a_limited_number_of_times() -> None:
    """Each attempt has new shard ids, late reports of earlier attempts change nothing, and at last the job fails."""
    metadata = submit(cluster())
    for attempt in range(RETRIES_MAX + 1):
        metadata = step(metadata)
        assert 2 + 2 * attempt == split_of(metadata).first_child
        if attempt:
            assert metadata is abort(metadata, first_child=2) is finish(metadata, first_child=2)
        metadata = abort(metadata)
    assert (JobState.FAILED, {0, 1}) == (metadata.jobs[JOB].state, set(metadata.shards))


def test_cancelled_job_does_not_begin_again() -> None:
    """A job that an operator has cancelled ends when its attempt is aborted."""
    cancelling = step(cancel_job(step(submit(cluster())), JOB, 2))
    assert JobState.CANCELLING is cancelling.jobs[JOB].state
    assert JobState.CANCELLED is abort(cancelling).jobs[JOB].state


def test_closed_shard_ends_its_queued_jobs_and_is_only_removed() -> None:
    """A move that has waited for the split is cancelled, and a decommission moves no replica of the closed shard."""
    running = step(submit(with_setting(cluster(joined=1), "jobs.moves-max", "0")))
    waiting = submit(
        with_setting(cluster(joined=1), "jobs.moves-max", "0"), ReplicaChangeSpec(PARENT, "move", NodeId(1), NodeId(4))
    )
    closed = finish(running).with_job(replace(waiting.jobs[JOB], id=50))
    assert JobState.CANCELLED is step(closed).jobs[50].state
    leaving = step(submit(with_setting(finish(running), "jobs.moves-max", "8"), DecommissionSpec((NodeId(1),))))
    assert isinstance(leaving.shards[PARENT].change, ClosedShard)
    assert {0, 2, 3} == set(step(leaving, retention_over={PARENT, 2}).shards)


def test_closed_shard_needs_no_hosts_in_a_decommission() -> None:
    """A closed shard that still has five replicas does not keep the cluster from shrinking to three nodes."""
    metadata = finish(step(submit(cluster(joined=2))))
    five = tuple(ReplicaMetadata(ReplicaId(100 + node), node, "voter") for node in metadata.nodes)
    metadata = metadata.with_shard(replace(metadata.shards[PARENT], replicas=five))
    assert 1 == len(submit(metadata, DecommissionSpec((NodeId(4), NodeId(5)))).open_jobs())


def test_closed_shard_needs_no_space_in_a_decommission() -> None:
    """A decommission is accepted although the closed shard would fit on no other node."""
    before = finish(step(submit(cluster(joined=1))))
    space = SpaceUsage(dict.fromkeys(before.nodes, 1 << 30), {PARENT: 1 << 30})
    list(check_in_steps(before=before, after=submit(before, DecommissionSpec((NodeId(1),))), space=space))


def test_move_of_a_closed_shard_is_referred_to_its_children() -> None:
    """The refusal names the new shards, and does not tell the operator to wait."""
    with pytest.raises(PreconditionFailed, match=r"shards 2 and 3.*the new shards instead"):
        submit(finish(step(submit(cluster(joined=1)))), ReplicaChangeSpec(PARENT, "move", NodeId(1), NodeId(4)))


def test_node_is_drained_while_new_shards_start() -> None:
    """New shards that have no voters yet do not make the cluster refuse a drain."""
    starting = step(submit(cluster()))
    draining = submit(starting, DrainSpec((NodeId(1),)))
    list(check_in_steps(before=starting, after=draining, space=SpaceUsage()))
    assert 2 == len(draining.open_jobs())


def test_shard_ids_never_outgrow_session_ids() -> None:
    """The last split gets the highest id that a session id can hold, and the next one is refused."""
    assert SHARD_ID_MAX == split_of(step(submit(replace(cluster(), next_shard=SHARD_ID_MAX - 1)))).children[1]
    with pytest.raises(PreconditionFailed, match="used up its shard ids"):
        submit(replace(cluster(), next_shard=SHARD_ID_MAX))


def test_a_split_waits_for_children_that_came_to_its_nodes_in_the_same_step() -> None:
    """The two parents share no node, but a child of the first goes to the nodes of the second."""
    metadata = cluster(joined=3, shards=2)
    other = metadata.shards[ShardId(2)]
    other = replace(other, replicas=tuple(replace(each, node=NodeId(each.node + 3)) for each in other.replicas))
    metadata = replace(metadata, shards=metadata.shards | {other.shard: other})
    metadata = step(submit(submit(metadata), SplitSpec(other.shard, Slot(10_000))))
    assert max(map(max, nodes_of_children(metadata))) > 3
    assert metadata.shards[other.shard].change is None
