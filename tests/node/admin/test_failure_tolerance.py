"""Status, readiness, metrics, transfers and jobs agree on which voters count, and say why one does not."""

import errno

import pytest

from raftcache.catalog.changes.membership import learner_lag
from raftcache.catalog.jobs import DecommissionSpec, DrainSpec, JobSpec, ReplicaChangeSpec
from raftcache.errors import PreconditionFailed
from raftcache.model.ids import NodeId
from raftcache.node.admin.model import ClusterInfo
from raftcache.raft.messages import AppendEntries
from raftcache.raft.progress import FollowerHealth
from raftcache.server.http.readiness import readiness_checks
from raftcache.shard.rpc.messages import TransferLeaderRequest
from tests.framework.nodes.cluster import (
    CATALOG,
    SHARD,
    InProcessCluster,
    InProcessNode,
    administer,
    change,
    join,
    settled,
    voters,
)
from tests.framework.nodes.job_cluster import SPARE, cluster, submit
from tests.framework.nodes.metadata import cluster_info


def status(nodes: InProcessCluster) -> ClusterInfo:
    return cluster_info(nodes[1].engine.metadata, {node.node: node.server.status() for node in nodes})


def led_by_first() -> InProcessCluster:
    nodes = InProcessCluster(3, trailing_log_bytes=0)
    for shard in (CATALOG, SHARD):
        nodes.make_leader(nodes[1], shard)
    return nodes


def deny_snapshots(node: InProcessNode) -> None:
    node.disk.inject("create", errno.ENOSPC, path_part="/snapshot-", times=1 << 30)
    node.disk.inject("export", errno.EMFILE, times=1 << 30)


def leave_behind(nodes: InProcessCluster, *, full: int = 1) -> None:
    """Makes the third node need a snapshot from the first, which fails at the node `full`."""
    deny_snapshots(nodes[full])
    nodes.isolate(nodes[3])
    nodes.tick(25)
    nodes.put(nodes[1], b"k")
    nodes[1].engine.storage.checkpointer.begin(nodes[1].replica())
    nodes.until(lambda: nodes[1].replica().log.start_index > nodes[3].replica().raft.last_index, "the compaction")
    nodes.heal()
    nodes.tick(6)


def is_ready(node: InProcessNode) -> bool:
    return all(check.ok for check in readiness_checks(node.server, draining=False))


@pytest.mark.slow
@pytest.mark.parametrize(("full", "cause"), [(1, "node n1 cannot make"), (3, "node n3 cannot receive")])
def test_follower_whose_snapshots_fail_does_not_count(full: int, cause: str) -> None:
    """Also between two attempts, the status names the follower and the cause, until a snapshot has arrived.

    This checks the guarantee that the failure tolerance counts only replicas that are up to date.
    """
    nodes = led_by_first()
    leave_behind(nodes, full=full)
    for _ in range(5):
        nodes.tick()
        info = status(nodes)
        assert (False, 0) == (info.healthy, info.failure_tolerance)
        assert (
            f"on node n3 is behind and is waiting for a snapshot; {cause} a snapshot of shard 1: " in info.problems[0]
        )
    nodes[full].disk.clear_faults()
    nodes.until(lambda: status(nodes).healthy and is_ready(nodes[3]), "the follower to catch up")
    assert (1, {}) == (status(nodes).failure_tolerance, nodes[full].engine.storage.snapshots.failures())


def test_node_that_needs_a_snapshot_is_not_ready_and_its_shard_is_under_replicated() -> None:
    """Orchestrators and alerts learn of a follower that has fallen behind without a restart."""
    nodes = led_by_first()
    leave_behind(nodes)
    assert (False, [SHARD]) == (is_ready(nodes[3]), nodes[1].engine.registry.under_replicated_shards())


def test_follower_that_needs_a_snapshot_gets_no_leadership() -> None:
    """A transfer to it is refused, because writes would pause in vain."""
    nodes = led_by_first()
    leave_behind(nodes)
    with pytest.raises(PreconditionFailed, match="waiting for a snapshot"):
        nodes[1].engine.core.leader_transfers.on_transfer_request(TransferLeaderRequest(SHARD, NodeId(3)))


def test_member_that_needs_a_snapshot_is_not_fit_for_promotion() -> None:
    """A lag of a single entry is too much if that entry is compacted."""
    nodes = led_by_first()
    leave_behind(nodes)
    assert "to receive a snapshot" in learner_lag(nodes[1].replica().raft, nodes[3].replica().replica_id, 64)


@pytest.mark.slow
def test_no_voter_is_removed_in_reliance_on_one_that_is_behind() -> None:
    """The command refuses to remove the only follower in sync, and the leader does so for a job that was queued."""
    nodes = led_by_first()
    leave_behind(nodes)
    job = administer(nodes, nodes[1].administration.jobs.submit(ReplicaChangeSpec(SHARD, "remove", NodeId(2)))).job
    nodes.until(lambda: not nodes[1].engine.metadata.jobs[job.id].is_open, "the job to fail")
    assert {1, 2, 3} == voters(nodes[1])
    with pytest.raises(PreconditionFailed, match="without a quorum"):
        change(nodes, nodes[1], "remove", nodes[2])


@pytest.mark.slow
def test_voter_that_is_behind_can_be_replaced() -> None:
    """A replica whose node has no space for a snapshot can be moved away, which restores the tolerance."""
    nodes = led_by_first()
    join(nodes, nodes.add(), nodes[1])
    leave_behind(nodes, full=3)
    change(nodes, nodes[1], "move", nodes[3], nodes[4])
    nodes.until(lambda: settled(nodes, nodes[1]), "the move")
    assert ({1, 2, 4}, 1) == (voters(nodes[1]), status(nodes).failure_tolerance)


@pytest.mark.slow
def test_follower_that_answers_only_heartbeats_stops_counting() -> None:
    """A burst of writes that a follower has missed changes nothing at first, but it does if the lag lasts."""
    nodes = led_by_first()
    network, send = nodes[1].network, nodes[1].network.send
    network.send = lambda to, shard, message: (
        None if (to, type(message)) == (3, AppendEntries) else send(to, shard, message)
    )
    nodes.put(nodes[1], b"k")
    nodes.tick(2 * nodes.settings.raft.election_timeout_ticks)
    assert status(nodes).healthy
    nodes.until(lambda: status(nodes).failure_tolerance == 0, "the lag to be noticed")
    assert "on node n3 is behind and cannot keep up" in status(nodes).problems[0]
    network.send = send
    nodes.until(nodes.caught_up, "the follower to catch up")
    assert status(nodes).healthy


@pytest.mark.parametrize("restarts", [False, True])
def test_returning_follower_does_not_count_just_after_an_election(restarts: bool) -> None:
    """A new leader takes every follower for in sync, but the status compares their logs."""
    nodes = InProcessCluster(3, trailing_log_bytes=1 << 20)
    nodes.make_leader(nodes[1], CATALOG)
    nodes.make_leader(nodes[1])
    nodes.isolate(nodes[3])
    nodes.put(nodes[1], b"k")
    nodes.make_leader(nodes[2])
    network, send = nodes[2].network, nodes[2].network.send
    network.send = lambda to, shard, message: (
        None if (to, type(message)) == (3, AppendEntries) else send(to, shard, message)
    )
    if restarts:
        nodes[3].kill()
        nodes[3].start()
    nodes.heal()
    nodes.tick(3)
    follower, progress = nodes[3].replica(), nodes[2].replica().raft.progress
    if restarts:
        # The leader has found where the logs agree, but not yet that the follower is slow to get the rest.
        progress[follower.replica_id].match = follower.raft.last_index
    assert FollowerHealth.IN_SYNC is nodes[2].replica().raft.health_of(follower.replica_id)
    info = status(nodes)
    assert ([f"replica {follower.replica_id} of shard 1 on node n3 is catching up"], 0) == (
        info.problems,
        info.failure_tolerance,
    )
    network.send = send
    nodes.until(nodes.caught_up, "the follower to catch up")
    assert (True, 1) == (status(nodes).healthy, status(nodes).failure_tolerance)


@pytest.mark.slow
def test_followers_that_cannot_reach_each_other_do_not_survive_their_leader() -> None:
    """A broken link costs the tolerance although every voter has every entry."""
    nodes = led_by_first()
    nodes.cut(nodes[2], nodes[3])
    nodes.until(lambda: status(nodes).failure_tolerance == 0, "the link to be missed")
    assert ["node n2 (2) cannot connect to n3", "node n3 (3) cannot connect to n2"] == sorted(status(nodes).problems)


def test_follower_whose_log_takes_no_entries_is_no_spare() -> None:
    """A follower without any disk space does not count, even in a shard that nobody writes to."""
    nodes = led_by_first()
    nodes[3].disk_free = 0
    nodes.until(lambda: status(nodes).failure_tolerance == 0, "the full disk to be noticed")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("spec", "full", "cause"),
    [
        (DecommissionSpec((NodeId(3),)), 1, "node n1 cannot make a snapshot"),
        (ReplicaChangeSpec(SHARD, "move", NodeId(3), SPARE), SPARE, "node n4 cannot receive a snapshot"),
    ],
)
def test_job_says_where_its_snapshot_fails(spec: JobSpec, full: int, cause: str) -> None:
    """The note of a job names the node and its error, and its steps name the learner's node."""
    nodes = cluster()
    deny_snapshots(nodes[full])
    submit(nodes, spec)
    nodes.until(lambda: cause in status(nodes).jobs[0].note, "the cause")
    assert "to receive its first snapshot (on n4)" in status(nodes).shards[SHARD].change


@pytest.mark.slow
def test_drain_says_which_voters_cannot_take_over() -> None:
    """The note of a drain names the nodes on which the shard's other voters are not in sync."""
    nodes = cluster()
    nodes.hold_snapshots = True
    for number in (2, 3):
        nodes[number].engine.lifecycle.rebuild(nodes[number].replica(), "a test", from_peers=True)
    submit(nodes, DrainSpec((NodeId(1),)))
    nodes.until(lambda: "shard 1 is down or behind on n2, n3" in status(nodes).jobs[0].note, "the cause")


def test_status_names_a_node_that_waits_to_join() -> None:
    """A further node of a member's host is a notice, with the command that adds it, until it has joined."""
    nodes = led_by_first()
    nodes[1].server.siblings = {"n4": "127.0.0.1:7004"}
    notice = "node n1 (1): its host also runs n4, waiting to join the cluster: `raftcache node join 127.0.0.1:7001`"
    assert [notice] == status(nodes).notices
    join(nodes, nodes.add(), nodes[1])
    assert [] == status(nodes).notices
