"""Nodes are replaced as a whole: by the cluster where the successor is certain, else by one call."""

import pytest

from raftcache.catalog.changes.node_replacement import replace_node
from raftcache.catalog.jobs import OPERATOR
from raftcache.catalog.metadata import NodeMetadata
from raftcache.catalog.node_identity import NodeIdentity
from raftcache.catalog.settings import DEFAULTS
from raftcache.errors import PreconditionFailed
from raftcache.formats.feature_level import BASE
from raftcache.model.ids import ClusterId
from raftcache.server.http.readiness import readiness_checks
from raftcache.shard.rpc.bootstrap import JOIN_CLUSTER
from raftcache.statemachine.operations import GetResult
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
from tests.framework.nodes.job_cluster import empty_node
from tests.simulation.zoo import broken

KEY = b"k"


@pytest.fixture
def nodes() -> InProcessCluster:
    """Three nodes with one key; the first leads."""
    nodes = InProcessCluster(3)
    nodes.make_leader(nodes[1], CATALOG)
    nodes.put(nodes.make_leader(nodes[1]), KEY)
    return nodes


def until_members(nodes: InProcessCluster, *members: InProcessNode) -> None:
    """Until the cluster has exactly these nodes, all of them vote, and the last one can serve the key."""
    wanted = {node.node for node in members}
    nodes.until(lambda: wanted == members[0].engine.metadata.nodes.keys(), "the old node to leave", ticks=600)
    assert [] == members[0].engine.metadata.open_jobs()
    assert wanted == voters(nodes.lead(CATALOG), CATALOG) == voters(nodes.lead(SHARD))
    result = nodes.get(nodes.make_leader(members[-1]), KEY).result
    assert isinstance(result, GetResult)
    assert result.entry is not None


def until_moving(nodes: InProcessCluster) -> None:
    """Until the successor waits for its snapshots, which are held back."""
    nodes.hold_snapshots = True
    nodes.until(lambda: len(nodes.held_snapshots) == 2, "the moves to begin")


def release(nodes: InProcessCluster) -> None:
    nodes.hold_snapshots = False
    while nodes.held_snapshots:
        nodes.held_snapshots.pop()()


@pytest.mark.slow
def test_empty_node_in_a_members_place_is_filled_by_the_cluster(nodes: InProcessCluster) -> None:
    """An empty node with a member's name and address replaces that member, and gets replicas with new ids."""
    first_unused = nodes[1].engine.metadata.next_replica
    new = empty_node(nodes, at=nodes[3])
    until_members(nodes, nodes[1], nodes[2], new)
    assert "n3" == nodes[1].engine.metadata.nodes[new.node].name
    assert first_unused <= min(new.engine.replicas)
    assert [] == nodes[1].observer.of("address_taken")


@pytest.mark.slow
@pytest.mark.parametrize(("name", "realm"), [("other", ""), ("n3", "staging")])
def test_stranger_at_a_members_address_is_left_alone(nodes: InProcessCluster, name: str, realm: str) -> None:
    """A node with another name or realm at a member's address does not replace that member."""
    empty_node(nodes, name=name, realm=realm, at=nodes[3])
    nodes.tick(40)
    assert 1 == nodes[1].engine.metadata.epoch
    assert ["n3"] == [event["member"] for event in nodes[1].observer.of("address_taken")]


@pytest.mark.slow
def test_successor_that_cannot_join_is_reported(nodes: InProcessCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """A host may be rebuilt from an image of the previous release after the feature level has been raised."""
    monkeypatch.setattr("raftcache.node.node.NEWEST", BASE)
    empty_node(nodes, at=nodes[3])
    nodes.tick(40)
    assert 1 == nodes[1].engine.metadata.epoch
    (event,) = nodes[1].observer.of("address_taken")
    assert "start a newer release" in str(event["reason"])


@pytest.mark.slow
@pytest.mark.interpreted
def test_build_that_takes_any_stranger_is_caught(nodes: InProcessCluster) -> None:
    """`test_stranger_at_a_members_address_is_left_alone` fails for a build that accepts any node as a successor."""
    with broken("any_stranger_succeeds"), pytest.raises(AssertionError, match="1 == "):
        test_stranger_at_a_members_address_is_left_alone(nodes, "n3", "staging")


def test_clone_elsewhere_replaces_nobody(nodes: InProcessCluster) -> None:
    """An empty node with a member's name at another address does not replace that member."""
    empty_node(nodes)
    nodes[3].crash()
    nodes.tick(40)
    assert 1 == nodes[1].engine.metadata.epoch


def test_empty_nodes_make_no_majority(nodes: InProcessCluster) -> None:
    """Empty nodes are not filled automatically if only a minority survives, because it may lack acknowledged writes."""
    empty_node(nodes, at=nodes[3])
    empty_node(nodes, name="n2", at=nodes[2])
    nodes.tick(80)
    assert (1, False) == (nodes[1].engine.metadata.epoch, nodes[1].leads())


@pytest.mark.slow
def test_next_leader_invites_a_successor_again(nodes: InProcessCluster) -> None:
    """If the catalog's leader dies before inviting a successor, the next leader sends the invitation."""
    nodes.hold_calls = lambda call: call.kind == JOIN_CLUSTER.number
    new = empty_node(nodes, at=nodes[3])
    nodes.until(lambda: bool(nodes.held), "the invitation")
    nodes[1].crash()
    nodes.hold_calls = lambda call: False
    nodes[1].start()
    until_members(nodes, nodes[1], nodes[2], new)


@pytest.mark.slow
def test_successor_is_invited_again_after_its_job_has_ended(nodes: InProcessCluster) -> None:
    """A successor that missed its invitation is invited again, even if the replacement job has already ended."""
    healed = nodes.add()
    join(nodes, healed, nodes[1])
    nodes.hold_calls = lambda call: call.kind == JOIN_CLUSTER.number
    new = empty_node(nodes, name="n4", at=healed)
    nodes.until(lambda: healed.node not in nodes[1].engine.metadata.nodes, "the old node to leave")
    nodes.hold_calls = lambda call: False
    nodes.until(lambda: new.server.engine is not None, "the successor to join")


@pytest.mark.slow
def test_successor_that_loses_its_disk_is_replaced_in_turn(nodes: InProcessCluster) -> None:
    """A successor that loses its disk while it is being filled is itself replaced."""
    first = empty_node(nodes, at=nodes[3])
    until_moving(nodes)
    second = empty_node(nodes, at=first)
    release(nodes)
    until_members(nodes, nodes[1], nodes[2], second)


@pytest.mark.slow
@pytest.mark.parametrize("late", [False, True])
def test_disk_that_was_not_mounted_for_a_while_gets_its_place_back(nodes: InProcessCluster, late: bool) -> None:
    """A node that ran on an empty mount point gets its place back when its disk returns, during or after the
    replacement.
    """
    old = nodes[3]
    new = empty_node(nodes, at=old)
    if late:
        until_members(nodes, nodes[1], nodes[2], new)
    else:
        until_moving(nodes)
    new.crash()
    new.port, old.port = old.port, new.port
    old.start()
    release(nodes)
    until_members(nodes, nodes[1], nodes[2], old)
    assert "n3" == nodes[1].engine.metadata.nodes[old.node].name


@pytest.mark.slow
def test_one_call_replaces_a_node_with_many_shards() -> None:
    """A dry run changes nothing, a repeated call nothing more, and the status says what is left."""
    shards = DEFAULTS.jobs_moves_max + 1
    nodes = InProcessCluster(3, shards=shards)
    old, new, asked = nodes[3], nodes.add(), nodes[1].administration
    old.crash()
    nodes.lead(CATALOG)
    administer(nodes, asked.node_replace([old.node], new.address, dry_run=True))
    assert 1 == nodes[1].engine.metadata.epoch
    for told in (f"; replicas to move: {shards + 1}", " (queued already)"):
        assert (
            f"job 1: replace n3 by n4{told}"
            == administer(nodes, asked.node_replace([old.node], new.address))[0].description
        )
    assert [(1, shards + 1)] == [(job.id, job.total) for job in administer(nodes, asked.cluster()).jobs]
    nodes.until(lambda: old.node not in nodes[1].engine.metadata.nodes, "the old node to leave")
    assert all({1, 2, 4} == voters(new, shard) for shard in new.engine.metadata.shards)


@pytest.mark.slow
def test_running_leader_is_replaced(nodes: InProcessCluster) -> None:
    """A running node that leads the catalog can be replaced."""
    new = nodes.add()
    join(nodes, new, nodes[1])
    administer(nodes, nodes[1].administration.node_replace([nodes[1].node], new.address, force=True))
    until_members(nodes, nodes[2], nodes[3], new)


def test_working_member_is_replaced_only_by_force(nodes: InProcessCluster) -> None:
    """Replacing a working member is refused without force, and the refusal names the node that is down."""
    nodes[3].crash()
    with pytest.raises(PreconditionFailed, match=r"n2 is a working member.*down: n3.*--force"):
        administer(nodes, nodes[1].administration.node_replace([nodes[2].node], nodes.add().address))
    assert 1 == nodes[1].engine.metadata.epoch


@pytest.mark.slow
def test_working_member_is_no_successor(nodes: InProcessCluster) -> None:
    """A member that holds replicas is refused as a successor, even if it shares no shard with the lost node."""
    lost = nodes.add()
    join(nodes, lost, nodes[1])
    change(nodes, nodes[1], "move", nodes[3], lost)
    nodes.until(lambda: settled(nodes, nodes[1]), "the move")
    lost.crash()
    with pytest.raises(PreconditionFailed, match="is n3, a working member with replicas of shard 0"):
        administer(nodes, nodes[1].administration.node_replace([lost.node], nodes[3].address))


def test_node_with_the_same_shards_is_no_successor(nodes: InProcessCluster) -> None:
    """A member with the same shards is refused as a successor, because they would lose a replica."""
    with pytest.raises(PreconditionFailed, match="specify an empty node"):
        administer(nodes, nodes[1].administration.node_replace([nodes[3].node], nodes[2].address))


@pytest.mark.slow
def test_replacements_that_would_wait_for_ever_are_refused(nodes: InProcessCluster) -> None:
    """A second successor for one node, and one successor for two replicas of a shard, are refused."""
    first, second, asked = nodes.add(), nodes.add(), nodes[1].administration
    nodes.hold_snapshots = True
    administer(nodes, asked.node_replace([nodes[3].node], first.address, force=True))
    for _ in ("before the moves", "during the moves"):
        with pytest.raises(PreconditionFailed, match="specify an empty node"):
            administer(nodes, asked.node_replace([nodes[2].node], first.address))
        until_moving(nodes)
    first.crash()
    with pytest.raises(PreconditionFailed, match=f"raftcache node replace n4 {second.address}"):
        administer(nodes, asked.node_replace([nodes[3].node], second.address))
    administer(nodes, asked.node_replace([first.node], second.address))
    release(nodes)
    until_members(nodes, nodes[1], nodes[2], second)


def test_member_of_another_cluster_is_no_successor(nodes: InProcessCluster) -> None:
    """A member of another cluster is refused as a successor."""
    metadata, new = nodes[1].engine.metadata, nodes.add()
    entry = NodeMetadata(new.node, new.name, new.address, "", "")
    found = NodeIdentity(new.address, entry, ClusterId(metadata.cluster + 1), metadata.feature_level)
    with pytest.raises(PreconditionFailed, match="belongs to cluster"):
        replace_node(metadata, old=nodes[3].node, new=found, origin=OPERATOR, now_ms=0)


@pytest.mark.slow
def test_wiped_node_is_not_ready_before_it_votes_again(nodes: InProcessCluster) -> None:
    """A wiped node is not ready until its replicas vote again, so that Kubernetes does not stop the next pod."""
    new = empty_node(nodes, at=nodes[3])

    def ready(node: InProcessNode) -> bool:
        assert node.server is not None
        return all(check.ok for check in readiness_checks(node.server, draining=False))

    until_moving(nodes)
    nodes.tick(5)
    assert (True, False) == (ready(nodes[1]), ready(new))
    release(nodes)
    nodes.until(lambda: ready(new), "it to be ready")
    assert new.node in voters(nodes.lead(CATALOG), CATALOG) & voters(nodes.lead(SHARD))
