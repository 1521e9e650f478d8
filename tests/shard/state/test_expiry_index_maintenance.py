"""Every replica builds, trims and stores its expiry index in the background."""

from contextlib import nullcontext

import pytest

from raftcache.statemachine.indexes.expiry import BUFFERED_MAX
from raftcache.statemachine.operations import PutMany
from tests.framework.eviction.cache import CACHE, Cache, table_of
from tests.framework.nodes.cluster import SHARD, InProcessCluster
from tests.framework.nodes.replica_state import checkpoint, cold_pages, machine_of
from tests.framework.nodes.unconverted import expiry_indexes_in_memory
from tests.framework.statemachine.expiry_index import HARMS, entries, segments, unindexed

KEYS = [b"key%03d" % number for number in range(300)]
HOUR_MS = 3_600_000


def cluster(count: int = 3) -> InProcessCluster:
    nodes = InProcessCluster(count)
    nodes.lead()
    nodes.tick()
    return nodes


def put(nodes: InProcessCluster, keys: list[bytes], ttl_ms: int) -> None:
    assert len(keys) == nodes.ask(nodes.lead(), PutMany(keys, keys, ttl_ms), shard=SHARD).result.count


def restart_all(nodes: InProcessCluster) -> None:
    nodes.tick(2)
    for node in nodes:
        checkpoint(nodes, node)
    for node in nodes:
        node.crash()
        node.start()


def until_left(nodes: InProcessCluster, count: int) -> None:
    nodes.until(lambda: all(count == machine_of(node).record_count for node in nodes), "the removal")


@pytest.mark.parametrize("was_stored", [pytest.param(False, marks=pytest.mark.interpreted), True])
def test_keys_expire_after_all_nodes_have_restarted(was_stored: bool) -> None:
    """A state without an index gets one by a rebuild. Followers drop their entries too."""
    with nullcontext() if was_stored else expiry_indexes_in_memory():
        nodes = cluster()
        put(nodes, KEYS[:20], 3_000)
        put(nodes, [b"later"], HOUR_MS)
        restart_all(nodes)
        nodes.lead()
        assert was_stored == bool(segments(table_of(nodes[1])))
    until_left(nodes, 1)
    nodes.tick(2)
    assert [[b"later"]] * 3 == [[entry[2] for entry in entries(table_of(node))] for node in nodes]


def test_single_replica_repairs_its_damaged_index_by_itself() -> None:
    """It reports the damage, and needs neither a peer nor a restart."""
    nodes = cluster(count=1)
    put(nodes, KEYS[:20], 3_000)
    checkpoint(nodes, nodes[1])
    for key, segment in segments(table_of(nodes[1])).items():
        table_of(nodes[1]).records.set(key, HARMS["flipped"](key, segment))
    put(nodes, [b"later"], HOUR_MS)
    restart_all(nodes)
    nodes.lead()
    machine = machine_of(nodes[1])
    until_left(nodes, 1)
    assert ["a segment fails its checksum"] == [each["reason"] for each in nodes[1].observer.of("expiry_index_damaged")]
    assert machine is machine_of(nodes[1])


@pytest.mark.slow
def test_work_on_the_index_waits_for_no_page() -> None:
    """That includes rebuilding it, loading segments, and moving the entries of renewed keys."""
    nodes = cluster()
    put(nodes, KEYS, 2_000)
    put(nodes, KEYS[::2], HOUR_MS)
    nodes.tick(2)
    for node in nodes:
        checkpoint(nodes, node)
    with cold_pages(nodes):
        table_of(nodes[2]).indexes.expiries.of(0).set_damaged("a test")
        until_left(nodes, len(KEYS) // 2)
        assert all(100 == machine_of(node).expiry_maintenance.percent for node in nodes)


@pytest.mark.parametrize("was_stored", [pytest.param(False, marks=pytest.mark.interpreted), True])
def test_policy_ttl_evicts_the_soonest_keys_after_a_restart(was_stored: bool) -> None:
    """It waits for an incomplete index, and spares keys that were renewed after their entries were stored."""
    with nullcontext() if was_stored else expiry_indexes_in_memory():
        cache = Cache(nodes := cluster(), "ttl", keys_max=len(KEYS))
        cache.put(KEYS, ttl_ms=HOUR_MS)
        cache.put(KEYS[:-10], ttl_ms=2 * HOUR_MS)
        restart_all(nodes)
    cache.put([b"new%d" % number for number in range(10)], ttl_ms=3 * HOUR_MS)
    nodes.until(lambda: len(KEYS) == cache.table.namespaces.usage(CACHE).keys, "the eviction")
    assert KEYS[:-10] == cache.held(KEYS)


@pytest.mark.slow
@pytest.mark.interpreted
def test_an_index_in_memory_is_converted_and_a_snapshot_carries_it() -> None:
    """A nearly full node waits for room. The others take a checkpoint although they have applied nothing new."""
    with expiry_indexes_in_memory():
        nodes = cluster()
        leader = nodes.lead()
        short, absent = [node for node in nodes if node is not leader]
        for number in range(2 * BUFFERED_MAX // len(KEYS)):
            put(nodes, [b"%d" % number + key for key in KEYS], HOUR_MS)
    short.disk_free = short.settings.storage.disk_free_bytes_min * 33 // 32
    nodes.until(lambda: "checkpoint_taken" in leader.observer.names(), "the conversion")
    assert table_of(leader).indexes.expiries.is_bounded
    assert ({}, 0) == (segments(table_of(short)), machine_of(short).expiry_maintenance.percent)
    short.disk_free = leader.disk_free
    nodes.until(lambda: table_of(short).indexes.expiries.is_bounded, "the other conversion")
    nodes.isolate(absent)
    nodes.tick(25)
    put(nodes, [b"missed"], HOUR_MS)
    checkpoint(nodes, leader)
    nodes.tick(3)
    nodes.heal()
    nodes.until(lambda: "snapshot_installed" in absent.observer.names(), "the snapshot")
    assert segments(table_of(leader)) == segments(table_of(absent))
    assert (True, []) == (table_of(absent).indexes.expiries.is_complete(0), unindexed(table_of(absent)))


@pytest.mark.interpreted
def test_rebuild_that_ends_during_a_checkpoint_gets_another(monkeypatch: pytest.MonkeyPatch) -> None:
    """The running one lacks the index. An idle replica would otherwise repeat the rebuild at each start."""
    nodes = cluster(count=1)
    node, engine = nodes[1], nodes[1].engine
    put(nodes, KEYS[:20], HOUR_MS)
    monkeypatch.setattr(type(machine_of(node).expiry_maintenance), "is_large", True)
    table_of(node).indexes.expiries.of(0).set_damaged("a test")
    machine_of(node).expiry_maintenance.begin_rebuilds()
    before = engine.storage.checkpointer.checkpoints
    engine.storage.checkpointer.begin(node.replica())
    while engine.storage.index_maintainer._step(node.replica(), machine_of(node)):
        pass
    nodes.tick(15)
    assert before + 2 == engine.storage.checkpointer.checkpoints


@pytest.mark.interpreted
def test_work_that_had_to_wait_goes_on_at_the_next_tick_though_the_replica_is_quiesced(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A quiesced replica is otherwise visited only once in 25 ticks, and each wait would last that long."""
    nodes, steps = InProcessCluster(1, quiesce_after_ticks=3), []
    node = nodes.lead()
    nodes.until(lambda: node.replica().is_quiesced, "the group to quiesce")
    maintainer = node.engine.storage.index_maintainer
    monkeypatch.setattr(maintainer, "_must_store_tree", lambda machine: machine is machine_of(node))
    monkeypatch.setattr(maintainer, "_step", lambda replica, _: steps.append(replica.is_quiesced))
    nodes.until(lambda: bool(steps), "the first visit")
    nodes.tick(3)
    assert [True] * 4 == steps
