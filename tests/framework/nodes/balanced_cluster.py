"""In-process clusters whose balancer runs."""

from raftcache.catalog.jobs import Job
from raftcache.controller.balancer.convert import BY_PLANNER
from tests.framework.nodes.cluster import CATALOG, InProcessCluster, administer, join


def cluster(*settings: str, shards: int = 1, spares: int = 1, **overrides: object) -> InProcessCluster:
    """Returns a cluster of three nodes, of which the first leads the catalog, plus `spares` empty nodes. Each setting
    is "name value".
    """
    nodes = InProcessCluster(3, shards=shards, **overrides)
    nodes.make_leader(nodes[1], CATALOG)
    for _ in range(spares):
        join(nodes, nodes.add(), nodes[1])
    configure(nodes, *settings)
    return nodes


def configure(nodes: InProcessCluster, *settings: str) -> None:
    for setting in settings:
        administer(nodes, nodes[1].administration.change_setting(*setting.split()))


def planned(nodes: InProcessCluster) -> list[Job]:
    return [job for job in nodes.lead(CATALOG).engine.metadata.jobs.values() if job.origin.by == BY_PLANNER]
