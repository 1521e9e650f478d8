"""The planner and placement without Raft, up to 100 nodes and 1,000 shards."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from raftcache.catalog.changes.disk_space import replica_bytes
from raftcache.catalog.placement import Locality
from raftcache.controller.balancer import planner, score
from raftcache.controller.balancer.cluster_stats import ClusterStats
from raftcache.controller.balancer.cluster_view import (
    BalancerBlocked,
    CancelMove,
    ClusterView,
    Decision,
    MoveReplica,
    NodeHealth,
    NodeView,
    PreferLeader,
    ShardView,
)
from raftcache.controller.balancer.load_reports import LoadReport, ShardLoad
from raftcache.controller.balancer.planner import HEALS_MAX, plan
from raftcache.model.ids import NodeId
from raftcache.shard.settings import MIB
from tests.framework.nodes.model_cluster import DISK_BYTES, SETTINGS, ModelCluster, in_three_zones

sizes = pytest.mark.parametrize(("nodes", "shards"), [(12, 60), pytest.param(100, 1_000, marks=pytest.mark.long)])


def moves(decisions: list[Decision]) -> list[MoveReplica]:
    return [each for each in decisions if isinstance(each, MoveReplica)]


def span(numbers: list[int]) -> int:
    return max(numbers) - min(numbers)


def zones(cluster: ModelCluster) -> set[int]:
    """Returns the set of the numbers of zones that the shards span."""
    return {len({cluster.site(node).zone for node in voters}) for voters in cluster.voters.values()}


@pytest.mark.slow
def test_a_new_cluster_is_left_alone_and_a_dead_host_is_healed() -> None:
    """With 100 nodes and 1,000 shards, only a dead host's replicas move, a few at a time, after the delay, the
    catalog's first.
    """
    cluster = ModelCluster(100, 1_000, in_three_zones)
    assert [] == cluster.run(4)
    lost = sum(cluster.carried()[:2])
    cluster.down = {0, 1}
    assert [] == cluster.run(5)
    first = moves(cluster.run())
    assert (HEALS_MAX, 0, "node n0 is dead") == (len(first), first[0].shard, first[0].reason)
    assert lost == len(first + moves(cluster.run(9)))
    assert (3 * 1_001, {3}) == (sum(cluster.carried()), zones(cluster))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("nodes", "more", "shards"), [(3, 2, 4), (3, 2, 64), pytest.param(90, 10, 1_000, marks=pytest.mark.long)]
)
def test_new_nodes_get_their_share_and_nothing_else_moves(nodes: int, more: int, shards: int) -> None:
    """New nodes get an equal share of the replicas with the fewest possible moves."""
    cluster = ModelCluster(nodes, shards)
    cluster.grow(more)
    moved = moves(cluster.settle())
    assert sum(cluster.carried()[nodes:]) == len(moved)
    assert span(cluster.carried()) <= 1
    assert span(cluster.carried(led=True)) <= 2


@sizes
def test_replicas_spread_when_nodes_get_labels(nodes: int, shards: int) -> None:
    """Once the nodes get zone labels, every shard ends up in three zones."""
    cluster = ModelCluster(nodes, shards)
    cluster.site = in_three_zones
    assert {3} != zones(cluster)
    cluster.settle()
    assert {3} == zones(cluster)


def test_racks_are_spread_within_one_zone() -> None:
    """Within one zone, replicas are spread over racks, and the move's reason says so."""
    cluster = ModelCluster(6, 6)
    cluster.site = lambda node: Locality(rack=f"r{node // 2}")
    assert "shares its rack" in cluster.settle()[0].reason
    assert {3} == {len({node // 2 for node in voters}) for voters in cluster.voters.values()}


def test_a_lost_zone_is_healed_into_the_others_and_filled_again() -> None:
    """A lost zone's replicas are rebuilt in the other two zones, and spread to three again when it returns."""
    cluster = ModelCluster(12, 20, in_three_zones)
    cluster.down = {node for node in cluster.nodes if cluster.site(node).zone == "z0"}
    cluster.settle()
    assert (63, {2}) == (sum(cluster.carried()), zones(cluster))
    cluster.down = set()
    cluster.settle()
    assert {3} == zones(cluster)


def skewed(nodes: int, shards: int) -> ModelCluster:
    """The shards that every fourth node leads are five times as large and busy as the others."""
    cluster = ModelCluster(nodes, shards)
    for shard in range(1, shards + 1):
        weight = 5 if cluster.voters[shard][0] % 4 == 0 else 1
        cluster.sizes[shard], cluster.loads[shard] = weight * 200 * MIB, weight * 1_000
    return cluster


def under_noise(cluster: ModelCluster) -> list[Decision]:
    """Returns the planner's decisions while loads vary by 30 % and sizes by 3 %, after an equally long warm-up."""
    draw, sizes, loads = random.Random(1), cluster.sizes, cluster.loads
    decided = []
    for _ in range(60):
        cluster.sizes = Counter({shard: int(size * draw.uniform(0.97, 1.03)) for shard, size in sizes.items()})
        cluster.loads = Counter({shard: int(load * draw.uniform(0.7, 1.3)) for shard, load in loads.items()})
        decided.append(cluster.run())
    return [decision for each in decided[30:] for decision in each]


@pytest.mark.slow
@sizes
def test_space_and_load_are_levelled_and_noise_moves_next_to_nothing(nodes: int, shards: int) -> None:
    """Space and load are evened out, and noise afterwards moves at most 1 % of the shards, none of them twice."""
    cluster = skewed(nodes, shards)
    space, load = span(cluster.carried(cluster.sizes)), max(cluster.carried(cluster.loads, led=True))
    cluster.settle()
    assert span(cluster.carried(cluster.sizes)) < 0.7 * space
    assert max(cluster.carried(cluster.loads, led=True)) < 0.7 * load
    late = under_noise(cluster)
    assert len({each.shard for each in late}) == len(late) <= shards // 100


def test_without_damping_noise_makes_it_flap(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the planner's margin and noise thresholds, noise moves some shards repeatedly."""
    monkeypatch.setattr(score, "MARGIN", 1)
    monkeypatch.setattr(planner, "LOAD_NOISE", 0)
    monkeypatch.setattr(planner, "SIZE_NOISE", 0)
    late = under_noise(skewed(12, 60))
    assert len({each.shard for each in late}) < len(late)


def test_a_hot_shard_gets_its_leader_to_itself() -> None:
    """The other leaderships move off a hot shard's node, and no data moves."""
    cluster = ModelCluster(3, 9)
    cluster.loads[3] = 50_000
    decided = cluster.settle()
    assert ({PreferLeader}, {6, 9}) == ({type(each) for each in decided}, {each.shard for each in decided})


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [3, 4, 7])
def test_one_shard_with_nearly_all_data_and_load_stays_where_it_is(nodes: int) -> None:
    """Such is the shard of a large pinned namespace. Others make room for it once, and noise then moves nothing."""
    cluster = ModelCluster(nodes, 9)
    cluster.sizes[3], cluster.loads[3] = 20_000 * MIB, 50_000
    assert 3 not in {each.shard for each in cluster.settle()}
    assert [] == under_noise(cluster)


@pytest.mark.slow
@sizes
def test_nodes_that_flap_move_nothing(nodes: int, shards: int) -> None:
    """No replica moves while a quarter of the nodes go down and return within `heal.after`."""
    cluster = ModelCluster(nodes, shards)
    cluster.settle()
    for now in range(60):
        cluster.down = {node for node in range(0, nodes, 4) if (now + node) % 7 < 4}
        assert [] == cluster.run()


@pytest.mark.slow
@sizes
def test_a_node_that_keeps_dying_is_not_filled_again(nodes: int, shards: int) -> None:
    """A node that dies repeatedly gets replicas back only the first time, because its probation grows."""
    cluster = ModelCluster(nodes, shards)
    filled = []
    for _ in range(4):
        cluster.down = {1}
        cluster.run(12)
        cluster.down = set()
        filled.append(any(move.target == 1 for move in moves(cluster.run(10))))
    assert [True, False, False, False] == filled


def test_nothing_moves_while_many_nodes_are_silent() -> None:
    """Healing stops when more nodes are silent than `heal.limit` allows, until an operator raises the limit."""
    cluster = ModelCluster(10, 20)
    cluster.down = {0, 2, 4, 6, 8}
    [hold] = set(cluster.run(10))
    assert "heal.limit" in hold.reason
    cluster.settings = replace(cluster.settings, heal_limit_percent=100)
    assert moves(cluster.run())
    assert any("no majority" in each.reason for each in cluster.run(3))


def test_a_young_view_decides_nothing() -> None:
    """The planner decides nothing until it has observed the cluster for a while."""
    cluster = ModelCluster(5, 10)
    cluster.grow(1)
    cluster.down = {1}
    for _ in range(10):
        cluster.survey = ClusterStats()
        assert [] == cluster.run(2)


def test_healing_never_doubles_up_on_a_host() -> None:
    """If every host already has a replica of the shard, healing moves nothing and advises `node join`."""
    cluster = ModelCluster(6, 4, in_three_zones, heal_limit_percent=0)
    cluster.down = {0, 1}
    assert {(BalancerBlocked, True)} == {(type(each), "node join" in each.reason) for each in cluster.run(8)}


def test_a_move_to_a_node_that_dies_is_given_up() -> None:
    """The planner cancels moves whose target has died."""
    cluster = ModelCluster(3, 3)
    cluster.grow(1)
    begun = moves(cluster.run(3))
    cluster.down = {3}
    assert [CancelMove] * len(begun) == [type(each) for each in cluster.settle()] != []


def test_replicas_leave_a_disk_that_fills_and_stay_away() -> None:
    """Just enough replicas move off a nearly full disk, and none moves back."""
    cluster = ModelCluster(5, 9)
    cluster.sizes = Counter(dict.fromkeys(range(10), 100 * MIB))
    cluster.disks[4] = replica_bytes(433 * MIB)
    assert ["the disk of node n4 is nearly full"] * 2 == [move.reason for move in moves(cluster.settle())]


def test_a_lagging_loop_loses_its_leaderships_unless_all_lag() -> None:
    """A lagging node loses its leaderships unless all nodes lag, and regains them after it recovers."""
    cluster = ModelCluster(3, 6)
    cluster.lagging = {0, 1, 2}
    assert [] == cluster.settle()
    cluster.lagging = {1}
    cluster.settle()
    assert [3, 0, 3] == cluster.carried(led=True)
    cluster.lagging = set()
    cluster.settle()
    assert [2, 2, 2] == cluster.carried(led=True)


@pytest.mark.parametrize(("switch", "word"), [("heal", "dead"), ("balance", "MiB"), ("balance_leaders", "lags")])
def test_each_switch_stops_its_decisions_only(switch: str, word: str) -> None:
    """Each of the planner's switches turns off only its own kind of decision."""
    cluster = ModelCluster(6, 24, **{switch: False})
    cluster.grow(2)
    cluster.down, cluster.lagging = {1}, {4}
    assert {"dead", "MiB", "lags"} - {word} == {each.reason.split()[-1] for each in cluster.settle()} - {"requests/s"}


@pytest.mark.parametrize(
    "seed", [*range(16, 20), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(20, 200))]
)
def test_any_cluster_comes_to_rest(seed: int) -> None:
    """The planner settles for any labels, sizes, loads and disks, whatever the order of the nodes."""
    draw = random.Random(seed)
    cluster = ModelCluster(draw.randint(3, 9), 20)
    cluster.grow(3)
    hosts = [Locality(draw.choice("aab"), draw.choice("xyz"), f"h{host}") for host in range(8)]
    cluster.site = [draw.choice(hosts) for _ in cluster.nodes].__getitem__
    for shard in cluster.voters:
        cluster.sizes[shard], cluster.loads[shard] = MIB << draw.randrange(10), 1 << draw.randrange(15)
    cluster.disks = {node: draw.randrange(8_000) * MIB for node in draw.sample(cluster.nodes, 3)}
    cluster.down = {draw.choice(cluster.nodes)}
    cluster.run(2)
    view = cluster.next_view()
    assert list(plan(view)) == list(plan(replace(view, nodes=dict(reversed(view.nodes.items())))))
    cluster.settle()


def test_silent_nodes_without_replicas_do_not_stop_healing() -> None:
    """Silent nodes without replicas do not count against the limit that stops healing."""
    cluster = ModelCluster(4, 2)
    cluster.grow(2)
    cluster.down = {0, 4, 5}
    assert moves(cluster.run(7))


def decided_for(*shards: ShardView, first: NodeHealth, space_bytes: int = DISK_BYTES) -> list[Decision]:
    """Returns the planner's decisions for these shards on six nodes, all steady but node 0, whose health is `first`."""
    nodes = {NodeId(n): NodeView(f"n{n}", Locality(), NodeHealth.STEADY if n else first, space_bytes) for n in range(6)}
    return [each for each in plan(ClusterView(SETTINGS, nodes, list(shards))) if each is not None]


def test_half_of_the_voters_are_too_few_to_heal() -> None:
    """A shard with only half of its voters alive is not healed, because the move could not commit."""
    [hold] = decided_for(ShardView(1, voters=(1, 2, 3, 0), live_voters=(1, 2)), first=NodeHealth.DEAD)
    assert "no majority" in hold.reason


def test_the_shard_nearest_to_losing_its_majority_is_healed_first() -> None:
    """The catalog is healed first, and then the shard with the fewest live voters."""
    shards = [ShardView(n, (1, 2, 3, 4, 0), heard) for n, heard in enumerate([(1, 2, 3, 4), (1, 2, 3, 4), (1, 2, 3)])]
    assert [0, 2, 1] == [move.shard for move in moves(decided_for(*shards, first=NodeHealth.DEAD))]


def test_one_plan_does_not_promise_the_same_space_twice() -> None:
    """One plan moves only one of two replicas to a target that is a byte short of space for both."""
    shards = [ShardView(n, (1, 2, 3, 4, 0), live_voters=(1, 2, 3, 4), state_bytes=MIB) for n in (1, 2)]
    decided = decided_for(*shards, first=NodeHealth.DEAD, space_bytes=2 * replica_bytes(MIB) - 1)
    assert [MoveReplica, BalancerBlocked] == [type(each) for each in decided]


@pytest.mark.parametrize(("heard", "moved"), [((0, 1, 2), True), ((0, 1), False)])
def test_balance_leaves_a_shard_whose_leader_misses_a_voter(heard: tuple[NodeId, ...], moved: bool) -> None:
    """Balancing skips a shard whose leader cannot reach a voter, even if the planner reaches that voter's node."""
    shards = [ShardView(n, (0, 1, 2), heard) for n in range(1, 7)]
    assert moved == bool(moves(decided_for(*shards, first=NodeHealth.STEADY)))


@pytest.mark.parametrize("heir", [1, 2])
def test_a_leadership_goes_to_a_voter_that_the_leader_hears(heir: NodeId) -> None:
    """A lagging node's leadership goes to a voter that the leader reaches."""
    [lead] = decided_for(ShardView(1, voters=(0, 1, 2), live_voters=(0, heir)), first=NodeHealth.LAGGING)
    assert (PreferLeader, heir) == (type(lead), lead.target)


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_the_report_of_a_deposed_leader_is_ignored(order: tuple[NodeId, ...]) -> None:
    """Of two load reports for one shard, the one from the higher term counts, in either order of arrival."""
    led = [ShardLoad(1, 1, 0, 0, live_voters=[0]), ShardLoad(1, 2, 0, 0, live_voters=[1, 2])]
    stats = ClusterStats()
    stats.record_round({node: LoadReport(1, 0, DISK_BYTES, True, False, [led[node]]) for node in order}, 1, SETTINGS)
    assert [1, 2] == stats.shards[1].report.live_voters
