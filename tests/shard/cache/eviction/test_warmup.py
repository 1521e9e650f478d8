"""The warm-up of an eviction policy when a source fails or has nothing, or the policy changes meanwhile."""

import pytest

from raftcache.errors import RecordLost
from raftcache.shard.cache.eviction import warmup
from raftcache.shard.rpc.messages import EVICTION_ORDER, USE_SKETCH
from raftcache.statemachine.indexes.eviction_policy import EvictionPolicy
from tests.framework.eviction.cache import CACHE, Cache, table_of
from tests.framework.nodes.cluster import InProcessCluster, RecordedRpc

KEYS = [b"a", b"b", b"c"]


class Rig:
    """Three nodes with a cache. Node 3 warms up, and its sources are the leader, node 1, and then node 2."""

    def __init__(self) -> None:
        self.nodes = nodes = InProcessCluster(3, scrub_bytes_per_second=0)
        nodes.make_leader(nodes[1])
        Cache(nodes, "lru", keys_max=100).put(KEYS)
        nodes.until(nodes.caught_up, "the keys")
        self.asked: list[tuple[int, int]] = []
        """The number of the RPC and the target of each request for a sketch or an order."""
        self.are_orders_held = False
        nodes.hold_calls = self._on_call

    def _on_call(self, call: RecordedRpc) -> bool:
        if call.kind in (USE_SKETCH.number, EVICTION_ORDER.number):
            self.asked.append((call.kind, call.target))
        return self.are_orders_held and call.kind == EVICTION_ORDER.number

    def warm_up(self) -> EvictionPolicy:
        """Makes node 3 forget what it has learned, and lets it begin again."""
        node, table = self.nodes[3], table_of(self.nodes[3])
        policy = table.indexes.eviction_policies[CACHE]
        policy.is_sketch_complete, policy.awaits_peers = False, True
        policy.begin_order()
        self.asked.clear()
        node.engine.caching.evictions.warmup.begin(node.replica(), table, CACHE)
        self.nodes.tick()
        return policy

    def sources(self, number: int) -> list[int]:
        """Returns the nodes that have been sent the RPC with this number, in order."""
        return list(dict.fromkeys(target for kind, target in self.asked if kind == number))


@pytest.fixture
def rig() -> Rig:
    return Rig()


def test_source_without_an_order_is_passed_over(rig: Rig) -> None:
    """Its empty first page is not the end of an order."""
    table_of(rig.nodes[1]).indexes.eviction_policies[CACHE].order.is_complete = False
    policy = rig.warm_up()
    assert ([1, 2], True, False) == (rig.sources(EVICTION_ORDER.number), policy.has_complete_order, policy.awaits_peers)


def test_failed_source_is_passed_over_until_the_next_warm_up(rig: Rig) -> None:
    """The sketch then comes from the next source, and the order does not wait for the failed one again."""
    rig.nodes.cut(rig.nodes[1], rig.nodes[3])
    rig.warm_up()
    assert ([1, 2], [2]) == (rig.sources(USE_SKETCH.number), rig.sources(EVICTION_ORDER.number))
    rig.nodes.heal()
    rig.nodes.tick()
    rig.warm_up()
    assert ([1], [1]) == (rig.sources(USE_SKETCH.number), rig.sources(EVICTION_ORDER.number))


def test_order_that_replaces_another_meanwhile_is_completed(rig: Rig) -> None:
    """No second task begins for it, so the first must go on."""
    rig.are_orders_held = True
    policy = rig.warm_up()
    policy.begin_order()
    rig.are_orders_held = False
    rig.nodes.let_go(rig.nodes.held.pop())
    rig.nodes.tick()
    assert KEYS == policy.victims(9)


@pytest.mark.interpreted
def test_lost_record_ends_the_wait_for_peers(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """The order stays incomplete, and a leader that still waited would sample victims only when that is urgent."""

    def lose(*_: object) -> None:
        raise RecordLost("gone")

    monkeypatch.setattr(warmup, "_add_received", lose)
    policy = rig.warm_up()
    assert (False, False) == (policy.has_complete_order, policy.awaits_peers)
