"""Ops that copy replicas are refused if the data does not fit, and choose only nodes on which it does."""

from dataclasses import replace

import pytest

from raftcache.catalog.changes.disk_space import COPIES, Space, check_capacity
from raftcache.catalog.changes.job_steps import Facts, advance
from raftcache.catalog.changes.job_submit import with_cancel
from raftcache.catalog.jobs import Decommission, Drain, Goal, Label, OpState, Replace, Replicas
from raftcache.catalog.metadata import Directory
from raftcache.errors import PreconditionFailed
from raftcache.shard.settings import MIB
from tests.catalog.changes.test_job_steps import ONE, TWO, A, B, C, D, E, cluster, file
from tests.controller.balancer.test_balancer import cluster as running_cluster
from tests.framework.nodes.cluster import SHARD, administer

SIZES = {ONE: 100 * MIB, TWO: 100 * MIB}
REPLICA_BYTES = COPIES * 100 * MIB
ROOM_FOR_ONE = REPLICA_BYTES + MIB


def check(directory: Directory, goal: Goal, free_bytes: dict[int, int]) -> None:
    """Checks the filing of `goal` in a cluster with two shards of 100 MiB."""
    check_capacity(before=directory, after=file(directory, goal), space=Space(free_bytes, SIZES))


@pytest.mark.parametrize("dry_run", [False, True])
@pytest.mark.parametrize("lack", ["disk_free", "memory_free"])
@pytest.mark.parametrize("command", ["decommission", "move", "add", "replace"])
def test_no_op_is_filed_whose_only_receiver_is_full(command: str, lack: str, dry_run: bool) -> None:
    """Each command that copies replicas refuses, and leaves the directory as it was."""
    nodes = running_cluster()
    setattr(nodes[4], lack, 0)
    nodes.tick(10)
    asked, epoch = nodes[1].administration, nodes[1].engine.directory.epoch
    calls = {
        "decommission": lambda: asked.ops.file(Decommission((C,)), dry_run=dry_run),
        "move": lambda: asked.change_replicas(Replicas(SHARD, "move", C, D), dry_run=dry_run),
        "add": lambda: asked.change_replicas(Replicas(SHARD, "add", D), dry_run=dry_run),
        "replace": lambda: asked.node_replace([C], nodes[4].address, dry_run=dry_run, force=True),
    }
    with pytest.raises(PreconditionFailed, match="no room for the replicas of shards"):
        administer(nodes, calls[command]())
    assert epoch == nodes[1].engine.directory.epoch


def test_a_fresh_successor_needs_room_for_the_measured_shards() -> None:
    """It is no member yet and its disk is not full, but has less room than the lost node's data takes."""
    nodes = running_cluster(spares=0)
    nodes.put(nodes.make_leader(nodes[1]), b"k")
    nodes[3].crash()
    nodes[1].replica().state_bytes = 100 * MIB
    fresh = nodes.add()
    fresh.disk_free = nodes.settings.disk_free_bytes_min + 200 * MIB
    with pytest.raises(PreconditionFailed, match="shards 1, which take 300 MiB"):
        administer(nodes, nodes[1].administration.node_replace([C], fresh.address))


def test_a_decommission_needs_room_for_all_its_replicas() -> None:
    """Two nodes with room for one replica each are enough, unless they share a disk."""
    free_bytes = {D: ROOM_FOR_ONE, E: ROOM_FOR_ONE}
    check(cluster(), Decommission((A,)), free_bytes)
    with pytest.raises(PreconditionFailed, match="shards 2, which take 300 MiB"):
        check(file(cluster(), Label((D, E), {"host": "h"})), Decommission((A,)), free_bytes)
    with pytest.raises(PreconditionFailed, match="shards 2, which take 300 MiB"):
        check(cluster(), Replace(A, D), free_bytes)


@pytest.mark.parametrize("begun", [False, True])
def test_room_that_an_older_op_needs_is_not_promised_again(begun: bool) -> None:
    """The older move counts once, whether it is queued or running."""
    directory = file(cluster(), Replicas(ONE, "move", A, D))
    if begun:
        directory = advance(directory, Facts(2, set(directory.nodes)))
    check(directory, Replicas(TWO, "move", A, D), {D: REPLICA_BYTES + ROOM_FOR_ONE})
    with pytest.raises(PreconditionFailed, match="shards 2"):
        check(directory, Replicas(TWO, "move", A, D), {D: ROOM_FOR_ONE})


def test_an_older_op_that_no_longer_fits_does_not_refuse_a_new_one() -> None:
    """The receiver of a queued move has become full, and the new move goes elsewhere."""
    check(file(cluster(), Replicas(ONE, "move", A, D)), Replicas(TWO, "move", A, E), {D: 0, E: ROOM_FOR_ONE})


def test_an_op_that_is_being_cancelled_needs_no_room_for_what_it_has_not_begun() -> None:
    """The decommission is taking back one of its two moves, and will never begin the other."""
    directory = file(cluster(empty=1), Decommission((A,)))
    directory = advance(directory, replace(Facts(2, set(directory.nodes)), space=Space({D: ROOM_FOR_ONE}, SIZES)))
    (op,) = directory.open_ops()
    directory = with_cancel(directory, op.id, 3, "")
    assert OpState.CANCELLING is directory.ops[op.id].state
    check(directory, Replicas(TWO, "move", B, D), {D: ROOM_FOR_ONE})


def test_a_move_in_progress_is_no_lack_of_room() -> None:
    """Its shard has replicas on all four nodes for the moment."""
    directory = file(cluster(empty=1), Replicas(ONE, "move", A, D))
    check(advance(directory, Facts(2, set(directory.nodes))), Decommission((B,)), {D: 3 * REPLICA_BYTES})


def test_a_drain_needs_a_voter_with_room_to_lead() -> None:
    """A full node accepts no leadership, so the drain would never end."""
    check(cluster(), Drain((A,)), {B: 0, C: 1})
    with pytest.raises(PreconditionFailed, match="shards 0-2 have no room"):
        check(cluster(), Drain((A,)), {B: 0, C: 0})


def test_a_running_decommission_fills_no_disk() -> None:
    """The only receiver has room for one more replica, so the other one waits."""
    directory = file(cluster(empty=1), Decommission((A,)))
    facts = replace(Facts(2, set(directory.nodes)), space=Space({D: ROOM_FOR_ONE}, SIZES))
    shards = advance(directory, facts).shards
    assert (D, None) == (shards[ONE].receiver(), shards[TWO].receiver())
