"""An in-process cluster with a spare node, to which tests submit jobs."""

from raftcache.catalog.jobs import JobSpec, LabelSpec
from raftcache.model.ids import NodeId
from tests.framework.nodes.cluster import CATALOG, SHARD, InProcessCluster, InProcessNode, administer, join

FIRST, SPARE, ASKED = NodeId(1), NodeId(4), NodeId(5)


def cluster(*, empty: bool = False) -> InProcessCluster:
    """Returns a cluster of five nodes. The first of three founders leads every shard, and the fourth node is a spare.
    Jobs are submitted through the fifth, which shares the second's host.
    """
    nodes = InProcessCluster(3)
    for shard in (CATALOG, SHARD):
        nodes.make_leader(nodes[FIRST], shard)
    if not empty:
        nodes.put(nodes[FIRST], b"k")
    for _ in (SPARE, ASKED):
        join(nodes, nodes.add(), nodes[FIRST])
    submit(nodes, LabelSpec((NodeId(2), ASKED), {"host": "h"}))
    return nodes


def submit(nodes: InProcessCluster, spec: JobSpec) -> None:
    administer(nodes, nodes[ASKED].administration.jobs.submit(spec))


def empty_node(
    nodes: InProcessCluster, *, name: str = "n3", at: InProcessNode | None = None, realm: str = ""
) -> InProcessNode:
    """Starts and returns an empty node that has not joined. If `at` is given, that node crashes and the new one takes
    its address.
    """
    new = nodes.add()
    new.crash()
    new.name, new.realm = name, realm
    if at is not None:
        at.crash()
        new.port, at.port = at.port, new.port
    new.start()
    return new
