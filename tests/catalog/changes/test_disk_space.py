"""Jobs that copy replicas are refused if the data does not fit, and choose only nodes on which it does."""

from dataclasses import replace

import pytest

from raftcache.catalog.changes.disk_space import SpaceUsage, check_in_steps, replica_bytes
from raftcache.catalog.changes.job_steps import NodeConditions, advance_jobs
from raftcache.catalog.changes.job_submit import cancel_job
from raftcache.catalog.jobs import (
    DecommissionSpec,
    DrainSpec,
    JobSpec,
    JobState,
    LabelSpec,
    ReplaceSpec,
    ReplicaChangeSpec,
)
from raftcache.catalog.metadata import ClusterMetadata
from raftcache.errors import PreconditionFailed
from raftcache.shard.settings import MIB
from tests.framework.nodes.balanced_cluster import cluster as running_cluster
from tests.framework.nodes.cluster import SHARD, administer
from tests.framework.nodes.metadata import ONE, TWO, A, B, C, D, E, cluster, submit

SIZES = {ONE: 100 * MIB, TWO: 100 * MIB}
REPLICA_BYTES = replica_bytes(100 * MIB)
SPACE_FOR_ONE = REPLICA_BYTES + MIB


def check(metadata: ClusterMetadata, spec: JobSpec, free_bytes: dict[int, int]) -> None:
    """Checks the submission of `spec` in a cluster with two shards of 100 MiB."""
    list(check_in_steps(before=metadata, after=submit(metadata, spec), space=SpaceUsage(free_bytes, SIZES)))


@pytest.mark.slow
@pytest.mark.parametrize("dry_run", [False, True])
@pytest.mark.parametrize("lack", ["disk_free", "memory_free"])
@pytest.mark.parametrize("command", ["decommission", "move", "add", "replace"])
def test_no_job_is_submitted_whose_only_receiver_is_full(command: str, lack: str, dry_run: bool) -> None:
    """Each command that copies replicas refuses, and leaves the metadata as it was."""
    nodes = running_cluster()
    setattr(nodes[4], lack, 0)
    nodes.tick(10)
    asked, epoch = nodes[1].administration, nodes[1].engine.metadata.epoch
    calls = {
        "decommission": lambda: asked.jobs.submit(DecommissionSpec((C,)), dry_run=dry_run),
        "move": lambda: asked.change_replicas(ReplicaChangeSpec(SHARD, "move", C, D), dry_run=dry_run),
        "add": lambda: asked.change_replicas(ReplicaChangeSpec(SHARD, "add", D), dry_run=dry_run),
        "replace": lambda: asked.node_replace([C], nodes[4].address, dry_run=dry_run, force=True),
    }
    with pytest.raises(PreconditionFailed, match=r"not enough space for the replicas of (shard 1|shards 0-1),"):
        administer(nodes, calls[command]())
    assert epoch == nodes[1].engine.metadata.epoch


def test_a_fresh_successor_needs_space_for_the_measured_shards() -> None:
    """A replacement is refused if the new node has less free space than the lost node's data needs."""
    nodes = running_cluster(spares=0)
    nodes.put(nodes.make_leader(nodes[1]), b"k")
    nodes[3].crash()
    nodes[1].replica().space.state_bytes = 100 * MIB
    fresh = nodes.add()
    fresh.disk_free = nodes.settings.storage.disk_free_bytes_min + REPLICA_BYTES
    with pytest.raises(PreconditionFailed, match="shard 1, which use 112 MiB"):
        administer(nodes, nodes[1].administration.node_replace([C], fresh.address))


def test_a_decommission_needs_space_for_all_its_replicas() -> None:
    """Two nodes with space for one replica each are enough for a decommission, unless they share a disk."""
    free_bytes = {D: SPACE_FOR_ONE, E: SPACE_FOR_ONE}
    check(cluster(), DecommissionSpec((A,)), free_bytes)
    with pytest.raises(PreconditionFailed, match="shard 2, which use 112 MiB"):
        check(submit(cluster(), LabelSpec((D, E), {"host": "h"})), DecommissionSpec((A,)), free_bytes)
    with pytest.raises(PreconditionFailed, match="shard 2, which use 112 MiB"):
        check(cluster(), ReplaceSpec(A, D), free_bytes)


@pytest.mark.parametrize("begun", [False, True])
def test_space_that_an_older_job_needs_is_not_promised_again(begun: bool) -> None:
    """Space for an older move is reserved exactly once, whether that move is queued or running."""
    metadata = submit(cluster(), ReplicaChangeSpec(ONE, "move", A, D))
    if begun:
        metadata = advance_jobs(metadata, NodeConditions(2, set(metadata.nodes)))
    check(metadata, ReplicaChangeSpec(TWO, "move", A, D), {D: REPLICA_BYTES + SPACE_FOR_ONE})
    with pytest.raises(PreconditionFailed, match="shard 2"):
        check(metadata, ReplicaChangeSpec(TWO, "move", A, D), {D: SPACE_FOR_ONE})


def test_an_older_job_that_no_longer_fits_does_not_refuse_a_new_one() -> None:
    """A new move is accepted although the target of an older queued move has become full."""
    check(
        submit(cluster(), ReplicaChangeSpec(ONE, "move", A, D)),
        ReplicaChangeSpec(TWO, "move", A, E),
        {D: 0, E: SPACE_FOR_ONE},
    )


def test_a_job_that_is_being_cancelled_needs_no_space_for_what_it_has_not_begun() -> None:
    """A decommission that is being cancelled reserves no space for moves that it has not begun."""
    metadata = submit(cluster(empty=1), DecommissionSpec((A,)))
    metadata = advance_jobs(
        metadata, replace(NodeConditions(2, set(metadata.nodes)), space=SpaceUsage({D: SPACE_FOR_ONE}, SIZES))
    )
    (job,) = metadata.open_jobs()
    metadata = cancel_job(metadata, job.id, 3, "")
    assert JobState.CANCELLING is metadata.jobs[job.id].state
    check(metadata, ReplicaChangeSpec(TWO, "move", B, D), {D: SPACE_FOR_ONE})


def test_a_move_in_progress_is_no_lack_of_space() -> None:
    """A decommission is accepted while a move in progress gives one shard a replica on every node."""
    metadata = submit(cluster(empty=1), ReplicaChangeSpec(ONE, "move", A, D))
    check(
        advance_jobs(metadata, NodeConditions(2, set(metadata.nodes))), DecommissionSpec((B,)), {D: 3 * REPLICA_BYTES}
    )


def test_a_drain_needs_a_voter_with_space_to_lead() -> None:
    """A drain is refused if all other voters are out of disk space, because they would accept no leadership."""
    check(cluster(), DrainSpec((A,)), {B: 0, C: 1})
    with pytest.raises(PreconditionFailed, match="shards 0-2 are out of disk space"):
        check(cluster(), DrainSpec((A,)), {B: 0, C: 0})


def test_a_running_decommission_fills_no_disk() -> None:
    """A decommission starts only as many moves as its target has space for."""
    metadata = submit(cluster(empty=1), DecommissionSpec((A,)))
    facts = replace(NodeConditions(2, set(metadata.nodes)), space=SpaceUsage({D: SPACE_FOR_ONE}, SIZES))
    shards = advance_jobs(metadata, facts).shards
    assert ((D,), ()) == (shards[ONE].receiving_nodes(), shards[TWO].receiving_nodes())
