"""Jobs are submitted, queued, cancelled and ended: the pure functions, without Raft."""

from collections import Counter
from dataclasses import replace

import pytest

from raftcache.catalog.changes.job_steps import WAITS_FOR_MOVE_SLOT, NodeConditions, advance_jobs
from raftcache.catalog.changes.job_submit import cancel_job
from raftcache.catalog.changes.membership import with_change_finished, with_replica_change
from raftcache.catalog.jobs import (
    HISTORY_MAX,
    DecommissionSpec,
    DrainSpec,
    JobOrigin,
    JobSpec,
    LabelSpec,
    ReplaceSpec,
    ReplicaChangeSpec,
    UndrainSpec,
)
from raftcache.catalog.metadata import (
    ClusterMetadata,
    NodeState,
    with_node,
    with_setting,
    without_node,
)
from raftcache.catalog.restore import RestoreSpec, RestoreStage
from raftcache.errors import InvalidRequest, PreconditionFailed
from raftcache.model.ids import NodeId, ShardId
from raftcache.raft.messages import Configuration
from tests.framework.nodes.metadata import ONE, TWO, A, B, C, D, E, cluster, submit
from tests.simulation.zoo import broken

MOVE = ReplicaChangeSpec(ONE, "move", A, D)


def step(metadata: ClusterMetadata, *dead: NodeId, gone: bool = False) -> ClusterMetadata:
    return advance_jobs(metadata, NodeConditions(2, set(metadata.nodes) - set(dead), set(dead if gone else ())))


def carried_out(metadata: ClusterMetadata) -> ClusterMetadata:
    """Returns the metadata after the shards' leaders have completed all changes in progress."""
    for shard in metadata.shards.values():
        if shard.change is not None:
            voters = tuple(sorted(r.replica for r in shard.replicas if r.replica != shard.change.leaving))
            metadata = with_change_finished(
                metadata, shard_id=shard.shard, change=shard.change, members=Configuration(voters)
            )
    return metadata


def receivers(metadata: ClusterMetadata) -> list[NodeId]:
    return [node for shard in metadata.shards.values() for node in shard.receiving_nodes()]


def test_every_kind_of_job_survives_the_metadata_format() -> None:
    """Metadata with every kind of job, and the labels and node states that they set, round-trips through its
    encoding.
    """
    specs = (
        MOVE,
        DrainSpec((B,)),
        UndrainSpec((B,)),
        LabelSpec((B,), {"zone": "z"}),
        DecommissionSpec((C,)),
        ReplaceSpec(A, E),
    )
    metadata = step(submit(cluster(), *specs, RestoreSpec(7, 8, RestoreStage.LOADING)))
    read = ClusterMetadata.decode(metadata.encode(), 1)
    assert (metadata, 7, True) == (read, len(read.jobs), read.restoring)


def test_a_job_with_a_key_is_submitted_once_even_after_it_was_undone() -> None:
    """A job with a key is submitted only once, even after it was undone, and one without a key only matches an open
    job.
    """
    mine = JobOrigin(key="ticket-7")
    once = submit(cluster(), DrainSpec((A,)), origin=mine)
    assert once is submit(once, DrainSpec((A,)))
    undone = step(submit(once, UndrainSpec((A,))))
    assert ([], undone) == (undone.open_jobs(), submit(undone, DrainSpec((A,)), origin=mine))
    with pytest.raises(PreconditionFailed, match="choose another one"):
        submit(undone, DrainSpec((B,)), origin=mine)


@pytest.mark.parametrize(
    ("first", "second", "why"),
    [
        (MOVE, ReplicaChangeSpec(ONE, "move", B, E), "jobs cancel 1"),
        (DrainSpec((D,)), MOVE, "is drained"),
        (DecommissionSpec((D,)), MOVE, "is leaving"),
        (LabelSpec((B, D), {"host": "h"}), MOVE, "host h already has a replica"),
        (DrainSpec((A, B)), DrainSpec((C,)), "no active node"),
        (DecommissionSpec((A,)), UndrainSpec((A,)), "jobs cancel 1"),
        (ReplaceSpec(A, D), DecommissionSpec((A, B)), "jobs cancel 1"),
        (DecommissionSpec((A, B)), DecommissionSpec((C,)), "too few hosts"),
        (DecommissionSpec((A, B)), DecommissionSpec((D,)), "too few hosts"),
        (LabelSpec((D, E), {"host": "h"}), DecommissionSpec((A, B)), "too few hosts"),
    ],
)
def test_the_second_of_two_operators_is_refused(first: JobSpec, second: JobSpec, why: str) -> None:
    """Of two jobs that are each valid alone but conflict, the second is refused."""
    submit(cluster(), second)
    metadata = submit(cluster(), first)
    with pytest.raises(PreconditionFailed, match=why):
        submit(metadata, second)


@pytest.mark.parametrize(
    "spec", [DrainSpec(()), DrainSpec((NodeId(9),)), LabelSpec((A,), {"row": "1"}), LabelSpec((A,), {"zone": "a\n"})]
)
def test_invalid_job_is_refused(spec: JobSpec) -> None:
    """An invalid job spec raises `InvalidRequest`."""
    with pytest.raises(InvalidRequest):
        submit(cluster(), spec)


def test_decommission_moves_each_replica_once_within_the_limit() -> None:
    """Decommissioning three of ten nodes leaves the rest balanced, and never puts two replicas of a shard on one
    host.
    """
    leaving, host = (A, B, C), (NodeId(9), NodeId(10))
    metadata = submit(cluster(shards=79, full=8), LabelSpec(host, {"host": "h"}), DecommissionSpec(leaving))
    first_replica = metadata.next_replica
    for _ in range(20):
        metadata = step(metadata)
        assert metadata is step(metadata), "jobs that wait write nothing"
        assert len(receivers(metadata)) <= metadata.settings.jobs_moves_max
        assert not any(all(map(shard.on_node, host)) for shard in metadata.shards.values())
        metadata = carried_out(metadata)
    held = Counter(r.node for shard in metadata.shards.values() for r in shard.voters())
    assert ("done", 90, 90) == (metadata.jobs[2].state, metadata.jobs[2].done, metadata.next_replica - first_replica)
    assert (240, set(range(4, 11))) == (held.total(), set(metadata.nodes))
    assert max(held.values()) <= 1.2 * 240 / 7


def test_single_moves_go_first_and_a_stuck_one_blocks_nobody() -> None:
    """Single moves get free move slots before a decommission, and a move that is stuck on a dead node blocks no
    other.
    """
    metadata = step(submit(with_setting(cluster(), "jobs.moves-max", "1"), DecommissionSpec((C,)), MOVE))
    assert ([D], WAITS_FOR_MOVE_SLOT) == (receivers(metadata), metadata.jobs[1].note)
    metadata = step(metadata, D)
    assert ([E, D], "node n4 to respond") == (receivers(metadata), metadata.jobs[2].note)


def test_moves_to_a_node_that_is_gone_are_given_up() -> None:
    """When a move's target is gone, a single move is cancelled and a decommission chooses another node."""
    metadata = step(submit(cluster(), MOVE, DecommissionSpec((C,))), E)
    assert [D, D, D] == receivers(metadata)
    metadata = step(carried_out(step(metadata, D, gone=True)), D, gone=True)
    assert [E, E, E] == receivers(metadata)
    assert ("cancelled", "node n4 is down, full or stuck") == (metadata.jobs[1].state, metadata.jobs[1].note)


def test_a_queued_job_is_checked_again_when_it_begins() -> None:
    """A queued job fails when it begins if its target has left or another voter has died meanwhile."""
    metadata = step(without_node(submit(cluster(), MOVE, ReplicaChangeSpec(TWO, "remove", A)), D), B)
    assert ["failed", "failed"] == [job.state for job in metadata.jobs.values()]


@pytest.mark.interpreted
def test_build_that_trusts_a_queued_removal_is_caught() -> None:
    """`test_a_queued_job_is_checked_again_when_it_begins` fails for a build that ignores dead voters."""
    with broken("queue_ignores_the_dead"), pytest.raises(AssertionError, match="running"):
        test_a_queued_job_is_checked_again_when_it_begins()


def test_a_shard_without_a_majority_waits() -> None:
    """A job waits, with a note, while its shard has no majority, and then moves the dead replica first."""
    metadata = step(submit(cluster(), DecommissionSpec((A, B))), B, C)
    assert ([], "a majority of shard 0 to respond (down: n2, n3)") == (receivers(metadata), metadata.jobs[1].note)
    assert [] == carried_out(step(metadata, B)).shards_on((B,))


def test_a_cancelled_decommission_keeps_what_has_moved() -> None:
    """A cancelled decommission makes the node active at once, undoes its running move and keeps the finished ones."""
    metadata = submit(with_setting(cluster(), "jobs.moves-max", "1"), DecommissionSpec((A,)))
    metadata = step(cancel_job(step(carried_out(step(metadata))), 1, 3))
    assert ("cancelling", NodeState.ACTIVE) == (metadata.jobs[1].state, metadata.nodes[A].state)
    metadata = step(carried_out(metadata))
    assert ("cancelled", 1, 2) == (metadata.jobs[1].state, metadata.jobs[1].done, len(metadata.shards_on((A,))))
    assert metadata is cancel_job(metadata, 1, 4)


def test_what_cannot_be_taken_back_refuses_a_cancel() -> None:
    """Cancelling is refused for a removal that has begun, and for a job that has ended."""
    metadata = step(submit(cluster(), ReplicaChangeSpec(ONE, "remove", A)))
    for late, why in ((metadata, "last step"), (carried_out(metadata), "already ended: done")):
        with pytest.raises(PreconditionFailed, match=why):
            cancel_job(late, 1, 3)


def test_a_change_without_a_job_gets_one() -> None:
    """A replica change that a leader began by itself gets a job, so that operators can see and cancel it."""
    metadata = step(with_replica_change(cluster(), ONE, action="move", node=A, target=D))
    assert [(MOVE, "cluster")] == [(job.spec, job.origin.by) for job in metadata.open_jobs()]


def test_the_history_is_bounded_and_keeps_what_matters() -> None:
    """The job history is bounded, planner jobs push out no operator's job, and a cancelled restore is always kept."""
    metadata = cancel_job(submit(cluster(), RestoreSpec(7, 8, RestoreStage.LOADING)), 1, 0)
    for by in ("operator", "planner"):
        metadata = submit(
            metadata, *[LabelSpec((A,), {"rack": f"r{n}"}) for n in range(HISTORY_MAX + 5)], origin=JobOrigin(by)
        )
    assert {"operator": HISTORY_MAX + 1, "planner": HISTORY_MAX} == Counter(
        job.origin.by for job in metadata.jobs.values()
    )
    assert metadata.restoring


def test_the_job_of_a_dead_node_overtakes_that_of_a_live_one() -> None:
    """The decommission of a dead node gets move slots before an older one of a live node."""
    metadata = submit(with_setting(cluster(), "jobs.moves-max", "1"), ReplaceSpec(A, D), ReplaceSpec(B, E))
    assert ([D], [E]) == (receivers(step(metadata)), receivers(step(metadata, B)))


def test_a_node_that_left_and_joined_again_is_no_part_of_its_old_job() -> None:
    """A node that left and joined again is not decommissioned a second time by its old job."""
    metadata = submit(cluster(), DecommissionSpec((A, D)))
    metadata = with_node(without_node(metadata, D), cluster().nodes[D])
    for _ in range(2):
        metadata = carried_out(step(metadata, E))
    assert ("done", {B, C, D, E}) == (metadata.jobs[1].state, set(metadata.nodes))


def test_an_addition_on_a_node_that_is_gone_is_given_up_unless_it_is_a_repair() -> None:
    """Adding a replica on a node that is gone is cancelled, unless the job is the repair of a missing voter."""
    metadata = with_replica_change(submit(cluster(), ReplicaChangeSpec(ONE, "add", D)), TWO, action="add", node=D)
    assert ["cancelling", "running"] == [job.state for job in step(step(metadata), D, gone=True).open_jobs()]


def test_a_cancelled_drain_leaves_a_later_decommission_alone() -> None:
    """Cancelling a drain leaves the node in the LEAVING state that a later decommission gave it."""
    assert (
        NodeState.LEAVING is cancel_job(submit(cluster(), DrainSpec((A,)), DecommissionSpec((A,))), 1, 2).nodes[A].state
    )


@pytest.mark.parametrize(
    "healing", [[ReplicaChangeSpec(ShardId(n), "move", B, E) for n in (2, 3)], [DecommissionSpec((B,))]]
)
def test_stuck_moves_leave_one_slot_to_healing(healing: list[JobSpec]) -> None:
    """Stuck moves leave one move slot free for healing, unless the limit is 0."""
    stuck = submit(step(submit(with_setting(cluster(shards=3), "jobs.moves-max", "1"), MOVE)), *healing)
    assert 1 == len(receivers(step(stuck)))
    assert 2 == len(receivers(step(step(stuck, B), B)))
    assert 1 == len(receivers(step(with_setting(stuck, "jobs.moves-max", "0"), B)))


def test_a_job_that_is_being_cancelled_does_not_stand_for_a_new_one() -> None:
    """Submitting a decommission while an equal one is being cancelled creates a new job."""
    metadata = submit(cancel_job(step(submit(cluster(), DecommissionSpec((A,)))), 1, 3), DecommissionSpec((A,)))
    assert ["cancelling", "queued"] == [job.state for job in metadata.open_jobs()]
    assert NodeState.LEAVING is metadata.nodes[A].state


def test_a_restore_that_is_loaded_refuses_a_cancel() -> None:
    """A restore cannot be cancelled once it is loaded, because some shards may already be open."""
    with pytest.raises(PreconditionFailed, match="last step"):
        cancel_job(submit(cluster(), RestoreSpec(7, 8, RestoreStage.LOADED)), 1, 2)


def test_only_a_move_may_go_to_a_host_that_has_a_replica() -> None:
    """A host that has a replica of a shard may receive that replica by a move, but not a second one by an addition."""
    metadata = submit(cluster(), LabelSpec((A, D), {"host": "h"}))
    assert [D] == receivers(step(submit(metadata, MOVE)))
    with pytest.raises(PreconditionFailed, match="host h already has a replica"):
        submit(metadata, ReplicaChangeSpec(ONE, "add", D))


def test_a_drained_node_is_no_space_for_a_decommission() -> None:
    """A decommission is refused if its only possible target is a drained node."""
    with pytest.raises(PreconditionFailed, match="too few hosts"):
        submit(cluster(empty=1), DrainSpec((D,)), DecommissionSpec((A,)))


def test_a_move_to_a_node_that_begins_to_leave_is_given_up() -> None:
    """A move is cancelled when its target begins to be decommissioned."""
    metadata = step(submit(step(submit(cluster(), MOVE)), DecommissionSpec((D,))))
    assert ("cancelling", "node n4 is leaving") == (metadata.jobs[1].state, metadata.jobs[1].note)


def test_a_successor_gets_no_replica_that_its_host_has_already() -> None:
    """In a node replacement, a replica goes to another node if the successor's host already has one of that shard."""
    metadata = step(submit(cluster(), LabelSpec((B, D), {"host": "h"}), ReplaceSpec(A, D)))
    assert [E, E, E] == receivers(metadata)


def test_a_queued_job_waits_for_a_repair_of_its_shard() -> None:
    """A queued job waits, instead of failing, while a repair of its shard is in progress."""
    metadata = step(with_replica_change(submit(cluster(), MOVE), ONE, action="add", node=E))
    assert ("queued", "job 2 to finish with shard 1") == (metadata.jobs[1].state, metadata.jobs[1].note)
    assert [D] == receivers(step(carried_out(metadata)))


@pytest.mark.parametrize(("blocked", "reached"), [(D, E), (E, D)])
def test_a_decommission_chooses_a_receiver_that_the_shards_leader_reaches(blocked: NodeId, reached: NodeId) -> None:
    """A decommission chooses a target that the shard's leader can reach."""
    metadata = submit(cluster(), DecommissionSpec((A,)))
    facts = replace(
        NodeConditions(2, set(metadata.nodes)), blocked={shard: {blocked: "a link"} for shard in metadata.shards}
    )
    shards = advance_jobs(metadata, facts).shards
    assert [reached, reached] == [*shards[ONE].receiving_nodes(), *shards[TWO].receiving_nodes()]
