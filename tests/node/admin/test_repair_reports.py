"""`node join` and `status` say what has happened to a node, and what the cluster does about it."""

import pytest

from raftcache.catalog.jobs import DrainSpec, LabelSpec
from raftcache.errors import PreconditionFailed
from raftcache.node.admin.findings import Finding
from tests.framework.nodes.balanced_cluster import cluster, configure, planned
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode, administer, change, settled
from tests.framework.nodes.job_cluster import empty_node


def joined(nodes: InProcessCluster, node: InProcessNode) -> str:
    """Returns what `node join` says about the node."""
    return administer(nodes, nodes[1].administration.node_join(node.address)).description


def problems(nodes: InProcessCluster) -> list[Finding]:
    """Returns the problems that `status` lists."""
    return [
        each for each in administer(nodes, nodes[1].administration.cluster()).findings if each.severity == "problem"
    ]


def test_join_tells_new_nodes_from_members() -> None:
    """`node join` reports whether a node is new, already a member, drained, or returning after its removal."""
    nodes = cluster(spares=0)
    new, asked = nodes.add(), nodes[1].administration
    assert (
        "node n4 (4) at 127.0.0.1:7004 has joined; it holds no replicas yet, and the balancer will start moving replicas to it after 1m"
    ) == joined(nodes, new)
    assert "node n2 (2) at 127.0.0.1:7002 is already a member; it holds 2 replicas" == joined(nodes, nodes[2])
    administer(nodes, asked.jobs.submit(DrainSpec((new.node,))))
    assert joined(nodes, new).endswith("is already a member; it is still drained and gets no replicas")
    administer(nodes, asked.node_remove(new.node))
    assert " has joined again; " in joined(nodes, new)


@pytest.mark.slow
@pytest.mark.parametrize(
    "reason",
    [
        "balancing is off",
        "jobs.moves-max is 0",
        "its disk is full",
        "other nodes have a zone",
        "no node has more than one",
    ],
)
def test_join_says_why_a_node_gets_no_replicas(reason: str) -> None:
    """`node join` says why balancing will give the new node no replicas."""
    nodes = cluster(spares=3 if reason == "no node has more than one" else 0)
    new = nodes.add()
    match reason:
        case "balancing is off":
            configure(nodes, "balance off")
        case "jobs.moves-max is 0":
            configure(nodes, "jobs.moves-max 0")
        case "its disk is full":
            new.disk_free = 0
        case "other nodes have a zone":
            for number, zone in enumerate("abc", 1):
                administer(nodes, nodes[1].administration.jobs.submit(LabelSpec((nodes[number].node,), {"zone": zone})))
        case _:
            for old in (1, 2, 3):
                change(nodes, nodes[1], "move", nodes[old], nodes[old + 3], SHARD)
                nodes.until(lambda: settled(nodes, nodes[1]), "the move")
    assert f"has joined; the balancer will not move replicas to it, because {reason}" in joined(nodes, new)


@pytest.mark.slow
def test_join_and_status_report_the_refill_of_a_wiped_node() -> None:
    """`node join` and `status` report that a wiped node is being refilled, and advise neither renaming it nor starting
    the old one.
    """
    nodes = cluster("jobs.moves-max 0", spares=0)
    new = empty_node(nodes, at=nodes[3])
    assert joined(nodes, new).endswith("has joined; it is being filled by job 1 (replace n3.3 by n3)")
    nodes.lead()
    assert [
        (
            "lost_node_leaving",
            "node n3.3 (3) does not respond; job 1 (replace n3.3 by n3) has 2 of its replicas left to rebuild",
        )
    ] == [(each.code, each.text) for each in problems(nodes)]
    configure(nodes, "jobs.moves-max 4")
    nodes.until(lambda: not problems(nodes), "the refill")


@pytest.mark.slow
def test_join_points_to_replace_for_a_members_name_at_another_address() -> None:
    """`node join` advises `node replace` for a node that has a member's name at another address."""
    nodes = cluster(spares=0)
    new = empty_node(nodes)
    with pytest.raises(PreconditionFailed, match=f"raftcache node replace n3 {new.address}"):
        joined(nodes, new)


@pytest.mark.slow
def test_join_and_status_report_another_name_at_a_members_address() -> None:
    """For a node with another name at a member's address, `status` reports it and `node join` advises `node
    replace`.
    """
    nodes = cluster(spares=0)
    new = empty_node(nodes, name="other", at=nodes[3])
    advice = "(if it does not take over, `raftcache events --level warning` shows why)"
    assert problems(nodes)[0].text.endswith(f"a different node responds at {new.address} {advice}")
    assert f"`raftcache node replace n3 {new.address}`" in joined(nodes, new)


@pytest.mark.slow
def test_status_follows_the_healing_of_a_dead_node() -> None:
    """`status` says that a dead node's replicas are being rebuilt, and later that they were."""
    nodes = cluster("heal.after 1s", "balance off", "jobs.moves-max 0")
    nodes[3].crash()
    nodes.until(lambda: bool(planned(nodes)), "healing to begin")
    assert (
        "node n3 (3) does not respond; its replicas are being rebuilt on other nodes (2 left)"
        == problems(nodes)[0].text
    )
    configure(nodes, "jobs.moves-max 4")
    nodes.until(lambda: not nodes[1].engine.metadata.open_jobs(), "healing to end")
    assert "its replicas were rebuilt on other nodes: run `raftcache node remove n3`" in problems(nodes)[0].text
