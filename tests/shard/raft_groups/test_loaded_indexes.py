"""However a replica gets its state, the verification supplies all its indexes, and it never holds two sets for long."""

import gc
import weakref
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest

from raftcache.errors import Corruption
from raftcache.shard.rpc.messages import EVICTION_ORDER, USE_SKETCH
from raftcache.shard.state.index_maintenance import IndexMaintainer
from raftcache.statemachine.indexes.memtable import Memtable
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.layout import data_prefix
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.model.slots import SHARD_WIDE, slot_of
from raftcache.statemachine.operations import Delete, Get, Scan
from raftcache.statemachine.scrub import LiveStateCheck
from raftcache.statemachine.tables.state_indexes import StateIndexes
from tests.framework.eviction.cache import CACHE, Cache, table_of
from tests.framework.fakes.state import EngineProfile, simulated_state_store
from tests.framework.nodes import cluster
from tests.framework.nodes.cluster import InProcessCluster, InProcessNode
from tests.framework.nodes.replica_state import checkpoint

KEYS = [b"key%02d" % number for number in range(40)]


def filled(monkeypatch: pytest.MonkeyPatch, policy: str = "lru", **memory: bool) -> tuple[Cache, InProcessNode]:
    """Returns a cache whose first keys have been read, and a follower that has all keys in its checkpoint."""
    profile = EngineProfile(verifies_quickly=False, **memory)
    monkeypatch.setattr(cluster, "simulated_state_store", partial(simulated_state_store, profile=profile))
    if not profile.has_spare_memory:  # A stored tree would need no memory.
        monkeypatch.setattr(IndexMaintainer, "_must_store_tree", lambda *_: False)
    nodes = InProcessCluster(3)
    cache = Cache(nodes, policy, keys_max=100)
    cache.nodes.tick(2)
    cache.put(KEYS, ttl_ms=3_600_000)
    cache.read(KEYS[:10])
    cache.nodes.tick(3)
    follower = next(node for node in cache.nodes if node is not cache.nodes.lead())
    checkpoint(cache.nodes, follower)
    return cache, follower


def restart(nodes: InProcessCluster, node: InProcessNode) -> None:
    node.crash()
    node.start()


def rebuild(nodes: InProcessCluster, node: InProcessNode) -> None:
    replica = node.replica()
    node.engine.lifecycle.rebuild(replica, "a test")
    nodes.until(lambda: node.replica() is not replica, "the replica to reopen")


def compact(nodes: InProcessCluster, node: InProcessNode) -> None:
    node.engine.storage.compactor.request(node.replica())
    nodes.until(lambda: "state_compacted" in node.observer.names(), "the compaction")


def fetch_snapshot(nodes: InProcessCluster, node: InProcessNode) -> None:
    leader = nodes.lead()
    nodes.isolate(node)
    nodes.tick(25)
    nodes.put(leader, b"missed")
    checkpoint(nodes, leader)
    nodes.tick(3)
    nodes.heal()
    nodes.until(lambda: "snapshot_installed" in node.observer.names(), "the snapshot")


Load = Callable[[InProcessCluster, InProcessNode], None]


def settle(nodes: InProcessCluster) -> None:
    nodes.until(nodes.caught_up, "the replica to catch up")
    nodes.tick(5)


def assert_indexed(node: InProcessNode) -> None:
    table = table_of(node)
    assert KEYS[10:] + KEYS[:10] == table.indexes.eviction_policies[CACHE].victims(100)
    scrub = LiveStateCheck(table)
    scrub.step()
    assert scrub.is_complete


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("load", [restart, rebuild, compact, fetch_snapshot])
def test_loaded_replica_reads_no_record(monkeypatch: pytest.MonkeyPatch, load: Load) -> None:
    """Only the warm-up of its eviction order does, which is held back here."""
    cache, node = filled(monkeypatch)
    cache.nodes.hold_calls = lambda call: call.kind == EVICTION_ORDER.number
    read: list[bytes] = []
    with monkeypatch.context() as patch:
        patch.delattr(StateIndexes, "read")
        for name in ("get", "scan", "keys"):
            method = getattr(Memtable, name)
            patch.setattr(Memtable, name, lambda *args, method=method: read.append(args[1]) or method(*args))
        load(cache.nodes, node)
        settle(cache.nodes)
    assert [] == [key for key in read if key.startswith(data_prefix(CACHE))]
    cache.nodes.hold_calls = lambda call: False
    cache.nodes.until(lambda: table_of(node).indexes.eviction_policies[CACHE].has_complete_order, "the warm-up")
    assert_indexed(node)


@pytest.mark.slow
@pytest.mark.parametrize("spare", [True, False])
@pytest.mark.parametrize("load", [compact, fetch_snapshot])
def test_copy_is_indexed_after_the_switch_if_memory_is_short(
    monkeypatch: pytest.MonkeyPatch, load: Load, spare: bool
) -> None:
    """Only then is it verified twice."""
    cache, node = filled(monkeypatch, has_spare_memory=spare)
    before = len(node.observer.of("state_verified"))
    load(cache.nodes, node)
    settle(cache.nodes)
    assert before + (not spare) == len(node.observer.of("state_verified"))
    assert "state_lost" not in node.observer.names()
    assert_indexed(node)


@pytest.mark.slow
def test_replica_follows_the_log_while_it_indexes_its_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise its leader would send one snapshot after another, and each would cancel the verification."""
    cache, node = filled(monkeypatch, has_spare_memory=False)
    monkeypatch.setattr(node.replica().state.verification, "begin", lambda *_: None)
    fetch_snapshot(cache.nodes, node)
    cache.put([b"later"])
    cache.nodes.tick(30)
    assert (True, 1) == (node.replica().is_verifying, len(node.observer.of("snapshot_installed")))
    assert cache.nodes.lead().replica().raft.last_index == node.replica().raft.last_index


@pytest.fixture
def without_garbage_collector() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.usefixtures("without_garbage_collector")
@pytest.mark.parametrize("load", [rebuild, compact, fetch_snapshot])
@pytest.mark.parametrize("spare", [True, False])
def test_replaced_indexes_are_freed(monkeypatch: pytest.MonkeyPatch, load: Load, spare: bool) -> None:
    """That waits neither for the next verification nor for the garbage collector, which seldom runs in a node."""
    cache, node = filled(monkeypatch, has_spare_memory=spare)
    load(cache.nodes, node)
    settle(cache.nodes)
    node.observer.events.clear()
    monkeypatch.setattr(node.replica().state.verification, "begin", lambda *_: None)
    table = table_of(node)
    indexes = [
        weakref.ref(each)
        for each in (table.indexes.expiries, table.records.tree._root, table.indexes.eviction_policies[CACHE])
    ]
    load(cache.nodes, node)
    cache.nodes.tick(3)
    assert [None] * 3 == [each() for each in indexes]


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["lru", "s3fifo"])
def test_loaded_order_follows_the_log_and_waits_for_its_peer(monkeypatch: pytest.MonkeyPatch, policy: str) -> None:
    """No key is evicted for its age while a peer may yet report it as used. Without a response, the age decides."""
    cache, node = filled(monkeypatch, policy)
    nodes = cache.nodes
    cache.put([KEYS[0], b"new"])
    nodes.ask(nodes.lead(), Delete(KEYS[1], namespace=CACHE))
    nodes.hold_calls = lambda call: call.kind in (EVICTION_ORDER.number, USE_SKETCH.number)
    restart(nodes, node)
    nodes.until(lambda: bool(nodes.held), "the request for the order")
    order = table_of(node).indexes.eviction_policies[CACHE]
    assert [] == order.victims(100)
    nodes.until(lambda: order.has_complete_order, "the requests to time out")
    victims = order.victims(100)
    assert (KEYS[2:], {KEYS[0], b"new"}) == (victims[:-2], set(victims[-2:]))


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("load", [restart, rebuild, compact, fetch_snapshot])
def test_key_that_is_lost_just_after_a_load_is_not_reported_absent(monkeypatch: pytest.MonkeyPatch, load: Load) -> None:
    """The record vanishes after the verification, and before the state machine exists. Its first reads notice that."""
    cache, follower = filled(monkeypatch)
    create, outcomes = StateMachine.__init__, []
    record_key = data_prefix(CACHE) + KEYS[-1]

    def create_damaged(machine: StateMachine, records: Records, *arguments: Any) -> None:
        record = records.get(record_key)
        if record is not None:
            records.delete(record_key)
            for read, slot in ((Get(KEYS[-1], CACHE), slot_of(KEYS[-1])), (Scan(b"", namespace=CACHE), SHARD_WIDE)):
                create(machine, records, *arguments)
                try:
                    outcomes.append(type(machine.read(read, slot)))
                except Corruption:
                    outcomes.append(Corruption)
            records.put(record_key, record)
        create(machine, records, *arguments)

    monkeypatch.setattr(StateMachine, "__init__", create_damaged)
    load(cache.nodes, follower)
    settle(cache.nodes)
    assert [Corruption, Corruption] == outcomes
