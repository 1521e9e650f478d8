"""The balancer and the jobs on the real cluster metadata, without Raft, up to 200 nodes and 4,000 shards."""

from collections.abc import Callable

import pytest

from raftcache.catalog.changes import job_steps
from raftcache.catalog.changes.disk_space import STEP_REPLICAS, SpaceUsage, check_in_steps
from raftcache.catalog.changes.job_submit import OPEN_JOBS_MAX, submit_job
from raftcache.catalog.jobs import OPERATOR, DecommissionSpec, LabelSpec
from raftcache.catalog.metadata import with_setting
from raftcache.controller.balancer import planner
from tests.framework.nodes.metadata_cluster import MetadataCluster

sizes = pytest.mark.parametrize(("nodes", "shards"), [(21, 140), pytest.param(200, 4_000, marks=pytest.mark.long)])
MOVES_MAX = 64
MOVE_PATCH_BYTES_MAX = 3_000
"""The bytes by which one replica move may change the metadata in all its patches, whatever the size of the cluster."""


def settled(nodes: int, shards: int, *, moves_max: int = MOVES_MAX) -> MetadataCluster:
    """Returns a new cluster in three zones, and checks that the balancer has left its replicas alone."""
    cluster = MetadataCluster(nodes, shards, jobs_moves_max=moves_max)
    cluster.settle()
    assert 0 == cluster.moves
    return cluster


def zones(cluster: MetadataCluster) -> set[int]:
    """Returns the set of the numbers of zones that the shards span."""
    nodes = cluster.metadata.nodes
    return {len({nodes[each.node].zone for each in shard.replicas}) for shard in cluster.metadata.shards.values()}


def is_even(counts: list[int]) -> bool:
    """Returns whether the counts differ by no more than the balancer takes for noise."""
    return max(counts) - min(counts) <= 2 + max(counts) // 8


def count_searches(monkeypatch: pytest.MonkeyPatch, module: object) -> list[None]:
    """Returns a list that grows whenever `module` searches all nodes for the target of a move."""
    searches: list[None] = []
    choose_node: Callable[..., object] = module.choose_node

    def counted(*arguments: object, **options: object) -> object:
        searches.append(None)
        return choose_node(*arguments, **options)

    monkeypatch.setattr(module, "choose_node", counted)
    return searches


@pytest.mark.slow
@sizes
def test_new_nodes_are_filled_without_a_needless_move(nodes: int, shards: int) -> None:
    """Every move after nodes have joined goes to one of them, and changes the metadata by a bounded number of bytes."""
    new = 3 * (nodes // 21)
    cluster = settled(nodes - new, shards)
    cluster.join(new)
    cluster.settle()
    assert sum(cluster.replica_counts()[-new:]) == cluster.moves
    assert (True, {3}) == (is_even(cluster.replica_counts()), zones(cluster))
    assert min(cluster.leader_counts()) >= shards // nodes - 2
    assert sum(cluster.patch_bytes) <= MOVE_PATCH_BYTES_MAX * cluster.moves


@pytest.mark.slow
@sizes
def test_lost_zone_is_healed_and_filled_again(nodes: int, shards: int) -> None:
    """Each shard moves one replica when a zone is lost, and hardly more than that when the zone returns."""
    cluster = settled(nodes, shards)
    cluster.down.update(cluster.in_zone(0))
    cluster.settle()
    assert (shards + 1, {2}) == (cluster.moves, zones(cluster))
    assert is_even(cluster.replica_counts())
    cluster.down.clear()
    cluster.settle()
    assert (True, {3}) == (is_even(cluster.replica_counts()), zones(cluster))
    assert cluster.moves <= 2.05 * (shards + 1)


@pytest.mark.slow
@sizes
def test_decommission_moves_only_the_replicas_of_its_nodes(nodes: int, shards: int) -> None:
    """A decommission removes its nodes by moving each of their replicas once, and leaves the cluster balanced."""
    cluster, count = settled(nodes, shards), 3 * (nodes // 21)
    held = sum(cluster.replica_counts()[:count])
    cluster.decommission(list(cluster.metadata.nodes)[:count])
    cluster.settle()
    assert (nodes - count, held, {3}) == (len(cluster.metadata.nodes), cluster.moves, zones(cluster))
    assert is_even(cluster.replica_counts())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("moves_max", "balancing", "healing"), [(8, 4, 8), (40, 20, 40), (256, 70, OPEN_JOBS_MAX // 2)]
)
def test_higher_limit_lets_more_replicas_move_at_once(moves_max: int, balancing: int, healing: int) -> None:
    """Healing uses all of `jobs.moves-max` and balancing half of it, but half of the open jobs stay free."""
    cluster = settled(9, 140, moves_max=moves_max)
    cluster.join(3)
    cluster.settle()
    assert balancing <= cluster.moving_max <= moves_max // 2
    cluster.down.update(cluster.in_zone(0))
    cluster.settle()
    assert healing == cluster.moving_max


def without_space(cluster: MetadataCluster) -> None:
    cluster.free_bytes = -1


def with_one_host_in_each_zone(cluster: MetadataCluster) -> None:
    for zone in range(3):
        spec = LabelSpec(tuple(cluster.in_zone(zone)), {"host": f"host-{zone}"})
        cluster.metadata = submit_job(cluster.metadata, spec, OPERATOR, 0)


@pytest.mark.parametrize("shortage", [without_space, with_one_host_in_each_zone])
def test_healing_that_cannot_succeed_searches_no_nodes(
    shortage: Callable[[MetadataCluster], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """While no disk or no host can take the lost replicas, a round does not search all nodes for each of them."""
    cluster, searches = settled(12, 40), count_searches(monkeypatch, planner)
    shortage(cluster)
    cluster.down.update(cluster.in_zone(0))
    cluster.settle()
    assert ([], 0) == (searches, cluster.moves)


@pytest.mark.slow
def test_new_zone_that_is_not_steady_yet_causes_no_searches(monkeypatch: pytest.MonkeyPatch) -> None:
    """While the only better nodes are on probation, a round does not search all nodes for each shard."""
    cluster = MetadataCluster(12, 40, lambda number: number % 2)
    cluster.settle()
    cluster.metadata = with_setting(cluster.metadata, "balance.after", "8s")
    cluster.join(6, lambda _: 2)
    searches = count_searches(monkeypatch, planner)
    for _ in range(6):
        cluster.run_round()
    assert [] == searches
    cluster.settle()
    assert {3} == zones(cluster)


def test_decommission_without_space_searches_no_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    """A step of a decommission that waits for disk space does not search all nodes for each replica."""
    cluster, searches = settled(12, 40), count_searches(monkeypatch, job_steps)
    cluster.decommission(cluster.in_zone(0)[:1])
    without_space(cluster)
    cluster.settle()
    assert ([], 0) == (searches, cluster.moves)
    assert "free space" in cluster.metadata.open_jobs()[0].note


def test_check_of_a_large_decommission_pauses() -> None:
    """The check of the disk space lets the event loop run after every few replicas."""
    cluster = MetadataCluster(12, 100)
    after = submit_job(cluster.metadata, DecommissionSpec(tuple(cluster.in_zone(0))), OPERATOR, 0)
    pauses = list(check_in_steps(before=cluster.metadata, after=after, space=SpaceUsage()))
    assert 101 // STEP_REPLICAS == len(pauses)
