"""A shard's leader finds the slot at which its records or its requests divide most evenly."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.errors import RaftCacheError
from raftcache.model.ids import ShardId, Slot
from raftcache.shard.replica.slot_sampler import MEAN_GAP, SlotSampler
from raftcache.shard.request import Request
from raftcache.shard.split.split_point import SPLIT_POINTS, SplitPoint, SplitPoints, halve
from raftcache.statemachine.model.slots import PINNED, SHARD_WIDE, SLOT_COUNT, pinned_slot, slot_of
from raftcache.statemachine.operations import Get, PutMany
from tests.framework.nodes.cluster import SHARD, InProcessNode
from tests.framework.nodes.split_cluster import HIGH_KEY, LOW_KEY, MIDDLE, SplitCluster


def ask(nodes: SplitCluster, node: InProcessNode, shard: ShardId = SHARD) -> SplitPoints | RaftCacheError | None:
    """Returns the response of `node` to a request for the split points of the shard."""
    responses: list[SplitPoints | RaftCacheError | None] = []
    nodes[1].engine._env.rpc.call(node.node, SPLIT_POINTS, shard, responses.append)
    nodes.until(lambda: bool(responses), "the split points")
    return responses[0]


@given(st.lists(st.sampled_from([0, 0, 0, 1, 2, 9]), min_size=2, max_size=12))
def test_point_is_the_best_of_all(weights: list[int]) -> None:
    """No slot divides the weights more evenly than the chosen one, or as evenly and nearer to the middle."""

    def unevenness(lower: int) -> tuple[int, int]:
        return abs(sum(weights[:lower]) - sum(weights[lower:])), abs(2 * lower - len(weights))

    point = halve(dict(enumerate(weights, 100)), lo=100, hi=100 + len(weights))
    assert 100 < point.at < 100 + len(weights)
    assert min(map(unevenness, range(1, len(weights)))) == unevenness(point.at - 100)
    assert max(weights) == weights[point.top_slot - 100]


def test_empty_shard_halves_its_slots() -> None:
    """Without records the point is the middle slot, and a shard of one slot names that slot."""
    assert SplitPoint(Slot(150), 50, Slot(100), 0) == halve({}, lo=100, hi=200)
    assert SplitPoint(Slot(7), 0, Slot(7), 100) == halve({7: 3}, lo=7, hi=8)


def test_two_pinned_databases_are_separated() -> None:
    """The point lies between the slots of two databases, however unequal they are."""
    small, large = sorted([pinned_slot(PINNED + 1), pinned_slot(PINNED + 3)])
    point = halve({small: 10, large: 990}, lo=0, hi=SLOT_COUNT)
    assert small < point.at <= large
    assert (1, large, 99) == (point.lower_percent, point.top_slot, point.top_slot_percent)


def test_batch_is_sampled_as_its_puts_and_forgotten_after_two_periods() -> None:
    """Each put of a batch counts for its own slot, also in a pattern that repeats at the mean gap."""
    sampler, keys = SlotSampler(1), [LOW_KEY, HIGH_KEY, HIGH_KEY, HIGH_KEY] * 10_000
    sampler.observe([Request(None, PutMany(keys, keys), SHARD_WIDE, 0)])
    sampler.end_period()
    samples = sampler.samples()
    assert 8_000 < MEAN_GAP * samples[slot_of(LOW_KEY)] < 12_000
    assert 27_000 < MEAN_GAP * samples[slot_of(HIGH_KEY)] < 33_000
    sampler.end_period()
    assert {} == sampler.samples()


@pytest.mark.slow
def test_leader_reports_its_records_and_the_reads_of_its_followers() -> None:
    """Only the leader responds. It has a point by load once enough requests were served, at whichever replica."""
    nodes = SplitCluster()
    nodes.put(nodes[2], LOW_KEY)
    nodes.put(nodes[2], HIGH_KEY, bytes(10_000))
    nodes.tick(2)
    points = ask(nodes, nodes[2])
    assert isinstance(points, SplitPoints)
    assert (0, SLOT_COUNT, 2, None) == (points.lo, points.hi, points.records, points.by_load)
    assert SplitPoint(MIDDLE, 50, slot_of(LOW_KEY), 50) == points.by_keys
    assert SplitPoint(MIDDLE, 1, slot_of(HIGH_KEY), 99) == points.by_size
    assert ask(nodes, nodes[3]) is None
    assert ask(nodes, nodes[2], ShardId(99)) is None

    nodes[3].replica().slot_sampler.observe([Request(None, Get(HIGH_KEY), slot_of(HIGH_KEY), 0)] * 1500)
    before = sum(nodes[3].replica().slot_sampler.samples().values())
    for _ in range(2 * MEAN_GAP):
        nodes.get(nodes[3], HIGH_KEY)
    nodes.tick(2)
    assert sum(nodes[3].replica().slot_sampler.samples().values()) > before
    points = ask(nodes, nodes[2])
    assert isinstance(points, SplitPoints)
    assert points.by_load is not None
    assert (slot_of(HIGH_KEY), 100) == (points.by_load.top_slot, points.by_load.top_slot_percent)
