"""Whole nodes notice and repair failures other than a dead node: lost shards, stopped replicas and broken links."""

from unittest.mock import Mock

import pytest

from raftcache.catalog.jobs import DecommissionSpec, JobState
from raftcache.errors import PreconditionFailed
from raftcache.server.metric_samples import sample_node
from raftcache.statemachine.operations import GetResult
from tests.framework.nodes.balanced_cluster import cluster, configure, planned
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

GIVE_UP_TICKS = 900
"""A blocked move is given up after a minute, and the survey needs three rounds to see it."""


def test_a_shard_without_a_living_replica_is_exported_by_the_other_nodes() -> None:
    """Nodes without a replica of a lost shard export it as unavailable, counting from the loss of its majority."""
    nodes = cluster("balance off", spares=3)
    for old in (1, 2, 3):
        change(nodes, nodes[1], "move", nodes[old], nodes[old + 3])
        nodes.until(lambda: settled(nodes, nodes[1]), "the move")
    assert {4, 5, 6} == set(replica_ids(nodes, SHARD))
    exported = []
    for holder in (4, 5, 6):
        nodes[holder].crash()
        exported.append(len(sample_node(nodes[1].server, Mock(status=list), 0).shards_without_quorum))
    assert [0, 1, 1] == exported


# --- Broken links -------------------------------------------------------------------------------------------------


def with_broken_link(*settings: str, spares: int) -> InProcessCluster:
    """Returns a cluster in which node 2 leads the shard and cannot reach the spare node 4. Node 1 leads the catalog."""
    nodes = cluster("balance off", "balance.leaders off", *settings, spares=spares)
    nodes.make_leader(nodes[2])
    nodes.cut(nodes[2], nodes[4])
    return nodes


@pytest.mark.slow
@pytest.mark.parametrize("heal", ["on", "off"])
def test_a_decommission_leaves_a_target_that_the_shards_leader_cannot_reach(heal: str) -> None:
    """The job names the link while it waits, and ends on a spare that joins later, whether or not the planner is on."""
    nodes = with_broken_link(f"heal {heal}", spares=1)
    job = administer(nodes, nodes[1].administration.jobs.submit(DecommissionSpec((nodes[3].node,)))).job
    link = "a connection between node n4 and the shard's leader n2"
    nodes.until(lambda: link == nodes[1].engine.metadata.jobs[job.id].note, "the note to name the link")
    join(nodes, nodes.add(), nodes[1])
    nodes.until(lambda: not nodes[1].engine.metadata.open_jobs(), "the job to end", GIVE_UP_TICKS)
    assert {1, 2, 5} == voters(nodes[2])


@pytest.mark.slow
def test_an_operators_move_over_a_broken_link_ends_with_the_reason() -> None:
    """An operator's move to a node that the leader cannot reach is cancelled with that reason, and the voters stay."""
    nodes = with_broken_link(spares=1)
    change(nodes, nodes[1], "move", nodes[3], nodes[4])
    nodes.until(lambda: not nodes[1].engine.metadata.open_jobs(), "the job to end", GIVE_UP_TICKS)
    [job] = nodes[1].engine.metadata.jobs.values()
    assert JobState.CANCELLED is job.state
    assert "it timed out waiting for a connection between node n4 and the shard's leader n2" == job.note
    assert {1, 2, 3} == set(replica_ids(nodes))


@pytest.mark.slow
def test_a_move_ends_if_the_link_works_and_new_connections_fail() -> None:
    """A move ends if a firewall passes the existing link but blocks the new connection that its snapshot needs."""
    nodes = cluster("balance off", "balance.leaders off", spares=1)
    nodes.make_leader(nodes[2])
    change(nodes, nodes[1], "move", nodes[3], nodes[4])
    nodes.no_new_connections.add((nodes[2].node, nodes[4].node))
    nodes.until(lambda: not nodes[1].engine.metadata.open_jobs(), "the job to end", GIVE_UP_TICKS)
    [job] = nodes[1].engine.metadata.jobs.values()
    assert "it timed out waiting for a connection between node n4 and the shard's leader n2" == job.note


@pytest.mark.slow
def test_healing_avoids_a_node_that_the_shards_leader_cannot_reach() -> None:
    """Healing skips a spare that the shard's leader cannot reach, and `status` names the link until another node
    joins.
    """
    nodes = with_broken_link("heal.after 1s", spares=1)
    nodes[3].crash()
    nodes.until(
        lambda: any("between node n4 and" in each for each in nodes[1].engine.topology.controller.notices()), "a notice"
    )
    join(nodes, nodes.add(), nodes[1])
    nodes.until(lambda: {1, 2, 5} == voters(nodes[2]), "healing")


# --- Stopped replicas ---------------------------------------------------------------------------------------------


def stop_replica(node: InProcessNode) -> None:
    """Stops the node's replica of the shard, as a bug in its code does."""
    node.engine.lifecycle.stop(node.replica(), AssertionError("a bug"))


def until_healed(nodes: InProcessCluster, *members: int) -> None:
    """Waits until the shard has working voters on exactly these nodes."""

    def healed() -> bool:
        info = administer(nodes, nodes[1].administration.cluster())
        return not info.jobs and 1 == info.failure_tolerance

    nodes.until(healed, "three working voters")
    assert set(members) == voters(nodes.lead()) == set(replica_ids(nodes))


@pytest.mark.slow
@pytest.mark.parametrize("stopped", [2, 3], ids=["leader", "follower"])
@pytest.mark.parametrize("spares", [0, 1])
def test_a_stopped_replica_is_rebuilt_after_heal_after(spares: int, stopped: int) -> None:
    """A stopped replica is rebuilt with its data after `heal.after`, on a spare if there is one and else on its own
    node.
    """
    nodes = cluster("heal.after 5s", "balance off", spares=spares)
    nodes.put(nodes.make_leader(nodes[2]), b"k")
    nodes.tick(40)
    stop_replica(nodes[stopped])
    nodes.tick(45)
    assert [] == planned(nodes)
    home = 4 if spares else stopped
    until_healed(nodes, 1, 5 - stopped, home)
    assert [f"the replica on node n{stopped} has stopped"] == [job.origin.reason for job in planned(nodes)]
    result = nodes.get(nodes.make_leader(nodes[home]), b"k").result
    assert isinstance(result, GetResult)
    assert b"v" == result.entry.value


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "stopped", "reason"), [("heal off", [3], "is off"), ("heal on", [2, 3], "no majority")]
)
def test_a_stopped_replica_is_kept_if_it_must_not_be_replaced(setting: str, stopped: list[int], reason: str) -> None:
    """A stopped replica of a shard without a majority is kept, because it may hold the only copy of a write, and
    `status` says so.
    """
    nodes = cluster("heal.after 1s", "balance off", setting)
    for node in stopped:
        stop_replica(nodes[node])
    nodes.tick(80)
    assert [] == planned(nodes)
    notice = nodes[1].engine.topology.controller.notices()[0]
    assert notice.startswith("the stopped replicas of node")
    assert reason in notice


@pytest.mark.slow
def test_a_move_whose_new_replica_stops_goes_elsewhere() -> None:
    """A decommission chooses another target when the new replica stops on the first one."""
    nodes = cluster("balance off", spares=1)
    nodes.hold_snapshots = True
    administer(nodes, nodes[1].administration.jobs.submit(DecommissionSpec((nodes[3].node,))))
    nodes.until(lambda: nodes[4].engine.local(SHARD) is not None, "the new replica")
    stop_replica(nodes[4])
    join(nodes, nodes.add(), nodes[1])
    nodes.hold_snapshots = False
    while nodes.held_snapshots:
        nodes.held_snapshots.pop()()
    nodes.until(lambda: not nodes[1].engine.metadata.open_jobs(), "the job to end", GIVE_UP_TICKS)
    assert ({1, 2, 5}, {1, 2, 4}) == (voters(nodes[1]), voters(nodes[1], CATALOG))


@pytest.mark.slow
def test_a_rebuild_whose_node_dies_goes_on_elsewhere() -> None:
    """If a node dies while its replica is rebuilt in place, the job continues on another node."""
    nodes = cluster("heal.after 1s", "balance off", spares=0)
    nodes.make_leader(nodes[1])
    nodes.hold_snapshots = True
    stop_replica(nodes[3])
    nodes.until(lambda: bool(nodes.held_snapshots), "the rebuild to begin")
    with pytest.raises(PreconditionFailed, match="one voter too few"):
        administer(nodes, nodes[1].administration.jobs.cancel(planned(nodes)[0].id))
    nodes[3].crash()
    nodes.hold_snapshots = False
    configure(nodes, "heal.after 20s")
    join(nodes, nodes.add(), nodes[1])
    nodes.until(lambda: {1, 2, 4} == voters(nodes[1]), "a third voter", GIVE_UP_TICKS)
    until_healed(nodes, 1, 2, 4)
