"""The quota allocator's rounds cost the catalog's leader a bounded share of its time, in short steps."""

from itertools import pairwise

import pytest

from raftcache.catalog.namespaces import NamespaceChange
from raftcache.controller import quota_allocator
from raftcache.model.ids import ShardId
from raftcache.shard.cache.namespace_usage import ReplicaUsageReport
from raftcache.shard.rpc.messages import NAMESPACE_USAGE
from raftcache.statemachine.tables.namespaces import Namespace, QuotaAllocation
from tests.framework.nodes.cluster import CATALOG, InProcessCluster, RecordedRpc, administer

KEYS_MAX = 600


def limited(shards: int) -> InProcessCluster:
    """Returns a cluster whose first node leads the catalog, and whose namespace `ours` has a limit of keys."""
    nodes = InProcessCluster(3, shards=shards)
    nodes.make_leader(nodes[1], CATALOG)
    created = administer(nodes, nodes[1].administration.namespaces.create("ours", NamespaceChange(keys_max=KEYS_MAX)))
    assert "namespace ours was created" == created
    return nodes


@pytest.mark.slow
def test_round_in_many_steps_reaches_every_shard(monkeypatch: pytest.MonkeyPatch) -> None:
    """A round that pauses after each namespace and each shard still divides the whole limit."""
    monkeypatch.setattr(quota_allocator, "HOLDINGS_PER_STEP", 1)
    monkeypatch.setattr(quota_allocator, "SHARDS_PER_STEP", 1)
    nodes = limited(4)
    (info,) = administer(nodes, nodes[1].administration.namespaces.describe("ours"))
    assert [KEYS_MAX // 4] * 4 == [share.keys_max for share in info.shares]


@pytest.mark.parametrize("all_reported", [False, True])
def test_a_split_during_the_first_round_gives_out_no_more_than_the_limit(all_reported: bool) -> None:
    """The shares of a new limit add up if some shards get theirs before another one is split, and its children after."""

    def shares(limit: int, *bounds: int) -> list[int]:
        slots = {ShardId(shard): [each] for shard, each in enumerate(pairwise(bounds), 1)}
        reports = {
            shard: ReplicaUsageReport(shard, 1, QuotaAllocation((0, 0), 0, 1, ()), {})
            for shard in slots
            if all_reported
        }
        division = quota_allocator._QuotaDivision(slots, reports, settled=False)
        return [each.keys_max for each in division.shares_of(Namespace(keys_max=limit))]

    for limit in range(1, 50):
        before, after = shares(limit, 0, 8192, 12707, 16384), shares(limit, 0, 7652, 8192, 12707, 16384)
        assert limit == sum(after[:2] + before[1:])


@pytest.mark.slow
def test_only_a_change_of_namespaces_cuts_the_pause_short(monkeypatch: pytest.MonkeyPatch) -> None:
    """Other changes of the metadata, such as those of moving replicas, begin no round before it is due."""
    nodes = limited(2)
    monkeypatch.setattr(quota_allocator, "ROUND_TICKS", 1_000)
    nodes.tick(10)
    asked: list[RecordedRpc] = []
    nodes.hold_calls = lambda call: bool(call.kind == NAMESPACE_USAGE.number and asked.append(call))
    administer(nodes, nodes[1].administration.change_setting("balance.pin", "1h"))
    nodes.tick(5)
    assert [] == asked
    changed = administer(nodes, nodes[1].administration.namespaces.change("ours", NamespaceChange(keys_max=10)))
    assert "namespace ours was changed" == changed
