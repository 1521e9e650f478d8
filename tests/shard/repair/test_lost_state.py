"""A shard in which one replica has no state, because it is damaged or still being verified, while others are down."""

from collections.abc import Callable

import pytest

from raftcache.errors import PreconditionFailed
from raftcache.model.ids import Index
from raftcache.node.admin.model import ClusterInfo
from raftcache.raft.configuration import ConfigurationChange, is_joint
from raftcache.server.http.readiness import readiness_checks
from raftcache.server.metric_samples import _sample_replica
from raftcache.shard.repair.log_refill import LogRefill
from raftcache.shard.rpc.messages import TransferLeaderRequest
from raftcache.statemachine.operations import WriteResult
from raftcache.storage.state.verification import StateVerification
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode, change, join, settled
from tests.framework.nodes.metadata import cluster_info
from tests.framework.nodes.replica_state import (
    KEY,
    checkpoint,
    machine_of,
    restart_verifying,
    restart_without_state,
    value,
)


def status(nodes: InProcessCluster) -> ClusterInfo:
    responses = {node.node: node.server.status() for node in nodes if node.server is not None}
    return cluster_info(nodes[min(responses)].engine.metadata, responses)


def findings(nodes: InProcessCluster) -> dict[str, str]:
    """Returns the text of each finding about the shard, by its code."""
    return {finding.code: finding.text for finding in status(nodes).findings if finding.shard == SHARD}


def unready(node: InProcessNode) -> list[str]:
    assert node.server is not None
    return [check.name for check in readiness_checks(node.server, draining=False) if not check.ok]


def write(nodes: InProcessCluster, node: InProcessNode, data: bytes) -> None:
    assert isinstance(nodes.put(node, KEY, data).result, WriteResult)


def with_third_behind(count: int = 3) -> InProcessCluster:
    """Returns nodes of which node 1 leads, and node 3 is cut off and lacks the last acknowledged write."""
    nodes = InProcessCluster(count)
    write(nodes, nodes.make_leader(nodes[1]), b"old")
    nodes.isolate(nodes[3])
    write(nodes, nodes[1], b"acknowledged")
    return nodes


@pytest.mark.slow
@pytest.mark.parametrize("restart", [restart_without_state, restart_verifying])
def test_follower_without_a_state_has_the_longest_log_while_the_leader_is_dead(
    restart: Callable[[InProcessNode], None],
) -> None:
    """The replica that is behind fetches the entries of the one without a state, leads, and loses no write."""
    nodes = with_third_behind()
    nodes[1].crash()
    restart(nodes[2])
    nodes.heal()
    assert nodes[3] is nodes.lead()
    assert b"acknowledged" == value(nodes, nodes[2])
    write(nodes, nodes[2], b"new")
    assert "log_offered" in nodes[3].observer.names()
    nodes[2].disk.clear_faults()
    nodes.until(nodes.caught_up, "node 2 to have a state")
    assert (restart is restart_without_state) == ("snapshot_installed" in nodes[2].observer.names())


@pytest.mark.slow
@pytest.mark.interpreted
def test_shard_stops_if_the_log_is_not_offered(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the offer, neither of the two running replicas can be elected."""
    monkeypatch.setattr(LogRefill, "_offer_log", lambda self, replica: None)
    nodes = with_third_behind()
    nodes[1].crash()
    restart_without_state(nodes[2])
    nodes.heal()
    nodes.tick(60)
    assert not any(node.leads() for node in nodes)


@pytest.mark.slow
def test_divergent_tail_gives_way_to_the_log_of_the_replica_without_a_state() -> None:
    """A former leader replaces its longer tail of uncommitted entries by the offered ones, and never applies its own."""
    nodes = InProcessCluster()
    write(nodes, nodes.make_leader(nodes[3]), b"old")
    nodes.isolate(nodes[3])
    for _ in range(6):
        nodes[3].replica().raft.propose_blank()
    nodes.put(nodes[3], b"never committed")
    nodes.until(lambda: nodes[1].leads() or nodes[2].leads(), "another leader")
    write(nodes, nodes.make_leader(nodes[1]), b"acknowledged")
    assert nodes[3].replica().raft.last_index > nodes[2].replica().raft.last_index
    nodes[1].crash()
    restart_without_state(nodes[2])
    nodes.heal()
    nodes.until(lambda: nodes[3].leads() and nodes.caught_up(), "the repair")
    assert b"acknowledged" == value(nodes, nodes[3])
    assert machine_of(nodes[3]).table.get(b"never committed") is None


def test_offered_log_may_end_in_a_joint_configuration() -> None:
    """A replica that first learns of a joint configuration from the offered log is elected by both of its halves."""
    nodes = InProcessCluster()
    leader = nodes.make_leader(nodes[1]).replica()
    write(nodes, nodes[1], b"acknowledged")
    nodes.isolate(nodes[3])
    nodes[2].scheduler.hold = True
    leader.raft.propose_configuration(ConfigurationChange(add_voters=(99,), remove=(leader.replica_id,)))
    nodes[1].engine.ready_queue.add(leader)
    nodes.run()
    nodes[1].crash()
    nodes[2].scheduler.hold = False
    nodes.run()
    restart_without_state(nodes[2])
    assert is_joint(nodes[2].replica().raft.configuration)
    nodes.heal()
    assert nodes[3] is nodes.lead()
    assert b"acknowledged" == value(nodes, nodes[3])
    assert leader.replica_id not in nodes[3].replica().raft.configuration.voters


@pytest.mark.slow
def test_shard_waits_for_the_third_node_if_the_entries_in_between_are_compacted() -> None:
    """If no running log continues the only state, nobody is elected, and `status` names the node and `recover`."""
    nodes = with_third_behind()
    nodes.tick(3)
    checkpoint(nodes, nodes[2])
    write(nodes, nodes[1], b"last")
    assert nodes[2].replica().log.start_index > nodes[3].replica().raft.last_index
    nodes[1].crash()
    restart_without_state(nodes[2])
    nodes.heal()
    nodes.tick(60)
    assert not any(node.leads() for node in nodes)
    found = findings(nodes)
    assert {"no_usable_state", "state_lost"} == set(found)
    assert all(
        part in found["no_usable_state"] for part in ("is missing entries", "Start node n1", "raftcache debug recover")
    )
    nodes[1].start()
    nodes.until(lambda: status(nodes).healthy and nodes.caught_up(), "the repair")
    assert b"last" == value(nodes, nodes[3])


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3])
def test_shard_without_any_state_says_that_it_needs_recover(count: int) -> None:
    """If every replica has lost its state, `status` advises `recover`, and no node is ready."""
    nodes = InProcessCluster(count)
    write(nodes, nodes.lead(), b"v")
    for node in nodes:
        restart_without_state(node)
    nodes.tick(40)
    found = findings(nodes)
    assert {"no_usable_state", "state_lost"} == set(found)
    assert "no running replica has a usable database. See `raftcache debug recover" in found["no_usable_state"]
    assert "no replica can send it a snapshot" in found["state_lost"]
    (shard,) = (each for each in status(nodes).shards if each.shard == SHARD)
    assert ["voter"] * count == [replica.membership for replica in shard.replicas]
    assert [["leaders", "states"]] * count == [unready(node) for node in nodes]
    assert [(True, False)] * count == [
        (sample.state_lost, sample.has_leader) for sample in (_sample_replica(node.replica()) for node in nodes)
    ]


def test_replica_that_waits_for_a_snapshot_is_reported_once_and_is_not_ready() -> None:
    """A node whose replica has lost its state is not ready although it has a leader, so no other node is stopped."""
    nodes = InProcessCluster()
    write(nodes, nodes.make_leader(nodes[1]), b"v")
    nodes.hold_snapshots = True
    restart_without_state(nodes[2])
    nodes.tick(20)
    assert ({"state_lost"}, 0) == (set(findings(nodes)), status(nodes).failure_tolerance)
    assert ["states"] == unready(nodes[2])


@pytest.mark.slow
def test_verifying_replica_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """A verifying replica is reported, and is neither replaced nor given the leadership, however long it takes."""
    nodes = InProcessCluster()
    write(nodes, nodes.make_leader(nodes[1]), b"v")
    restart_verifying(nodes[2])
    nodes.tick(30)
    assert {"replica_verifying"} == set(findings(nodes))
    monkeypatch.setattr(StateVerification, "describe_progress", lambda self: "42 % done")
    assert "is verifying its state: 42 % done" in findings(nodes)["replica_verifying"]
    assert "states" in unready(nodes[2])
    assert _sample_replica(nodes[2].replica()).verifying
    # The balancer replaces only stopped replicas, and moves none in a shard whose voters are not all live.
    assert {} == nodes[2].engine.topology.load_reporter.report().stopped_ms
    loads = nodes[1].engine.topology.load_reporter.report().led_shards
    assert [[nodes[1].node, nodes[3].node]] == [load.live_voters for load in loads if load.shard == SHARD]
    with pytest.raises(PreconditionFailed, match="verifying"):
        nodes[1].engine.core.leader_transfers.on_transfer_request(TransferLeaderRequest(SHARD, nodes[2].node))
    nodes[2].disk.clear_faults()
    nodes.until(lambda: status(nodes).healthy and not unready(nodes[2]), "the verification to end")
    assert "snapshot_installed" not in nodes[2].observer.names()


@pytest.mark.slow
def test_shard_whose_replicas_are_all_verifying_has_not_lost_its_quorum() -> None:
    """After a power cut of all nodes, `status` says that the replicas are verifying, and advises no recovery."""
    nodes = InProcessCluster()
    write(nodes, nodes.lead(), b"v")
    for node in nodes:
        restart_verifying(node)
    nodes.tick(30)
    assert ({"no_leader", "replica_verifying"}, 0) == (set(findings(nodes)), status(nodes).failure_tolerance)


def test_retained_bytes_are_a_metric() -> None:
    """The gauge of retained bytes rises when stored pages are replaced, and falls to 0 at the next checkpoint."""
    nodes = InProcessCluster(1)
    node = nodes.lead()
    write(nodes, node, b"v")
    node.engine.storage.flusher.flush(node.replica(), lambda: None)
    nodes.run()
    assert _sample_replica(node.replica()).retained_bytes > 0
    checkpoint(nodes, node)
    assert 0 == _sample_replica(node.replica()).retained_bytes


@pytest.mark.slow
def test_verifying_replica_ignores_the_configurations_before_its_checkpoint() -> None:
    """They would follow the checkpoint's configuration, although they are older."""
    nodes = InProcessCluster(3)
    leader, node, target = nodes.lead(), nodes[2], nodes.add()
    join(nodes, target, leader)
    change(nodes, leader, "move", nodes[3], target)
    nodes.until(lambda: settled(nodes, leader), "the move")
    nodes.tick(2)
    checkpoint(nodes, node)
    assert node.replica().log.configurations(after=Index(0))
    restart_verifying(node)
    raft = node.replica().raft
    assert [leader.replica().raft.configuration] == [configuration for _, configuration in raft._configurations]
    assert node.replica().log.start_index == raft.configuration_index
