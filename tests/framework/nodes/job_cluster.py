"""An in-process cluster with a spare node, to which tests submit jobs."""

from raftcache.catalog.jobs import JobSpec, LabelSpec
from raftcache.ids import NodeId
from tests.framework.nodes.cluster import CATALOG, SHARD, InProcessCluster, InProcessNode, administer, join

FIRST, SPARE, ASKED = NodeId(1), NodeId(4), NodeId(5)


def cluster(*, empty: bool = False) -> InProcessCluster:
    """The first of three nodes leads everything. The fourth is spare. Operators ask the fifth, which shares the second's host."""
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
    """With `at`, that node dies, and this one gets its address."""
    new = nodes.add()
    new.crash()
    new.name, new.realm = name, realm
    if at is not None:
        at.crash()
        new.port, at.port = at.port, new.port
    new.start()
    return new
