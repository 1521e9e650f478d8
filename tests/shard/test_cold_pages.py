"""No work of a replica makes the event loop wait for pages that are not cached."""

from unittest.mock import patch

import pytest

from raftcache.errors import DeadlineExpired
from raftcache.gateway.grpc.kv.sequencer import SlotSequencer
from raftcache.shard.request import Request
from raftcache.statemachine.indexes.memtable import PAGES_PER_CHECK
from raftcache.statemachine.merkle.tree import LEAF_RECORDS_MAX
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import DeleteMany, Get, GrantLease, Put, PutMany, RevokeLease, Scan
from raftcache.storage.fs.prefetch import READS_IN_FLIGHT_MAX
from tests.framework.fakes.page_cache import PAGE_BYTES
from tests.framework.gateway.redis_servers import RedisServers
from tests.framework.nodes.caching_client import SteppedCachingClient
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode, PendingRequest
from tests.framework.nodes.replica_state import checkpoint, cold_pages, machine_of, make_cold
from tests.framework.nodes.split_cluster import SplitCluster

pytestmark = pytest.mark.slow

KEYS = [b"key%03d" % number for number in range(300)]
MANY_KEYS = [b"key%03d" % number for number in range(1000)]
CACHED_PAGES = 512


def fill(nodes: InProcessCluster, keys: list[bytes] = KEYS, ttl_ms: int = 0) -> InProcessNode:
    """Writes the keys with themselves as values, and returns the leader."""
    leader = nodes.lead()
    assert len(keys) == nodes.ask(leader, PutMany(keys, keys, ttl_ms), shard=SHARD).result.count
    return leader


def test_reads_overwrites_and_their_flush_wait_for_no_page() -> None:
    """Followers serve cold reads too."""
    nodes = InProcessCluster()
    leader = fill(nodes)
    with cold_pages(nodes):
        assert [KEYS[7]] * 3 == [nodes.get(node, KEYS[7]).result.entry.value for node in nodes]
        assert KEYS[50:] == [
            each.key for each in nodes.ask(leader, Scan(KEYS[50], limit=999), shard=SHARD).result.entries
        ]
    with cold_pages(nodes):
        fill(nodes)
        nodes.tick(11)
        leader.page_cache.drop()
        checkpoint(nodes, leader)
    assert nodes.caught_up()


def test_a_new_key_that_splits_a_leaf_of_the_tree_waits_for_no_page() -> None:
    """That reads all keys of the leaf."""
    nodes = InProcessCluster(1)
    leader = fill(nodes, KEYS[:LEAF_RECORDS_MAX])
    with cold_pages(nodes):
        nodes.put(leader, b"new")
        checkpoint(nodes, leader)
    assert 2 == len(leader.replica().machine.table.records.tree._root.children)


@pytest.mark.parametrize(
    "operations", [[Get(key) for key in KEYS], [Scan(b"", limit=999)], [PutMany(KEYS, KEYS)], [DeleteMany(KEYS, 999)]]
)
def test_a_warm_node_notices_cold_pages_after_a_few(operations: list[Get | Scan | PutMany | DeleteMany]) -> None:
    """That holds even within one step."""
    nodes = InProcessCluster(1)
    leader = fill(nodes)
    with cold_pages(nodes, known=False, faults_max=4 * PAGES_PER_CHECK):
        for operation in operations:
            nodes.ask(leader, operation, shard=None if type(operation) is Get else SHARD, run=False)


def test_expiry_and_the_end_of_leases_wait_for_no_page() -> None:
    """The keys of a lease are found only through its records."""
    nodes = InProcessCluster(1)
    leader = fill(nodes, ttl_ms=2_000)
    leases = [nodes.ask(leader, GrantLease(b"{a}", ttl_ms)).result.lease for ttl_ms in (2_000, 60_000)]
    for number in range(20):
        nodes.ask(leader, Put(b"{a}%d" % number, b"v", lease=leases[number % 2]))
    with cold_pages(nodes):
        nodes.ask(leader, RevokeLease(leases[1]))
        nodes.until(lambda: not machine_of(leader).record_count, "all keys to be removed")


@pytest.mark.parametrize("budget", [1 << 20, 0], ids=["order", "sampling"])
def test_eviction_and_its_warm_up_wait_for_no_page(budget: int) -> None:
    """The policy is set when the keys are stored already."""
    servers = RedisServers(eviction_bytes_max=budget)
    wire = servers.connect()
    wire.pipeline(*[[b"SET", key, bytes(8_000)] for key in KEYS])
    with cold_pages(servers.nodes, faults_max=4):  # The catalog reads its own document as ever.
        assert b"OK" == wire.call("CONFIG SET maxmemory 1100kb maxmemory-policy allkeys-lru")
        servers.until(lambda: wire.call("DBSIZE") < 150)


def test_a_split_waits_for_no_page() -> None:
    """Both children get all their keys."""
    nodes = SplitCluster()
    fill(nodes)
    with cold_pages(nodes, faults_max=4):
        children = nodes.split()
    assert len(KEYS) == sum(nodes.machine(child).key_count for child in children)


def test_the_scrub_waits_for_no_page_and_makes_no_lookup_slower() -> None:
    """Its misses do not start the probing."""
    nodes = InProcessCluster(1, scrub_bytes_per_second=16 << 20)
    leader = fill(nodes)
    with cold_pages(nodes, known=False):
        passes = len(leader.observer.of("scrub_finished"))
        nodes.until(lambda: len(leader.observer.of("scrub_finished")) > passes + 1, "a whole pass")
    assert not leader.page_cache.prefetcher.probes.is_probing()


def test_the_fetches_of_a_caching_client_wait_for_no_page() -> None:
    """It gets its copies."""
    nodes = InProcessCluster(1)
    leader = fill(nodes)
    with cold_pages(nodes):
        assert KEYS[3] == SteppedCachingClient(leader).hold(*KEYS[:9]).read(KEYS[3])


def test_a_backlog_of_small_entries_shares_its_waits() -> None:
    """Otherwise a follower could never catch up with a leader whose pages are cached."""
    nodes = InProcessCluster()
    leader = fill(nodes)
    follower = next(node for node in nodes if node is not leader)
    with cold_pages(nodes), follower.page_cache.hanging():
        for key in KEYS[:100]:
            nodes.put(leader, key)
    assert nodes.caught_up()
    assert follower.page_cache.waits < 20


@pytest.mark.parametrize("is_forwarded", [False, True])
def test_only_a_pipelined_read_waits_for_a_cold_one(is_forwarded: bool) -> None:
    """It sees no older state than the read before it, although a write comes in between."""
    nodes = InProcessCluster()
    leader = fill(nodes, [b"{a}cold", b"{a}hot"])
    gateway = next(node for node in nodes if (node is not leader) == is_forwarded)
    gateway.forward_all_reads()
    make_cold(nodes)
    nodes.get(leader, b"{a}hot")
    sequencer = SlotSequencer(list)
    reads = [
        Request(key, Get(key), slot_of(key), gateway.clock.monotonic_ns() + 10**9) for key in (b"{a}cold", b"{a}hot")
    ]
    replies = [PendingRequest(read) for read in reads]
    with leader.page_cache.hanging():
        for read, sink in zip(reads, replies, strict=True):
            sequencer.admit(read)
            gateway.server.submit(sequencer.take_ready(), sink)
        nodes.run()
        assert b"{a}hot" == nodes.get(leader, b"{a}hot").result.entry.value
        nodes.put(leader, b"{a}hot", b"new")
    nodes.run()
    assert [b"{a}cold", b"new"] == [each.result.entry.value for each in replies]


@pytest.mark.parametrize("operation", [Scan(b"", limit=999), DeleteMany(KEYS[:60], 999), None])
def test_the_leases_of_many_keys_are_loaded_together(operation: Scan | DeleteMany | None) -> None:
    """Each key has a lease of its own. Without an operation, the leases expire."""
    nodes = InProcessCluster(1)
    leader = nodes.lead()
    for key in KEYS[:60]:
        nodes.ask(leader, Put(key, b"v", lease=nodes.ask(leader, GrantLease(key, 3_000)).result.lease))
    with cold_pages(nodes):
        if operation is None:
            nodes.until(lambda: not machine_of(leader).record_count, "the leases to expire")
        else:
            assert nodes.ask(leader, operation, shard=SHARD).result.revision
    assert leader.page_cache.waits < 30


@pytest.mark.parametrize(("pages_max", "page_bytes"), [(0, 4096), (8, 1 << 20)])
def test_a_flush_ends_although_a_slow_disk_loses_its_pages_again(
    pages_max: int, page_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Loading them takes over a second each time. Either none stays cached, or they are large and only a few do."""
    nodes = InProcessCluster(1)
    leader = fill(nodes)
    make_cold(nodes)
    fill(nodes, KEYS[:96])
    nodes.tick(11)
    cache, ended = leader.page_cache, []
    monkeypatch.setattr("tests.framework.fakes.page_cache.PAGE_BYTES", page_bytes)
    cache.drop(pages_max or 1)
    leader.engine.storage.flusher.flush(leader.replica(), lambda: ended.append(True))
    while not ended:
        assert cache.waits < 1000
        if not leader.scheduler.soon:
            leader.clock.advance_ns(400_000_000)
            cache.prefetcher.tick()
        elif not pages_max:
            cache.drop()
        assert leader.scheduler.step()


def with_small_page_cache() -> tuple[InProcessCluster, InProcessNode]:
    """Returns one node with `MANY_KEYS` on the disk. Its page cache has half of its memory, and holds a third of them."""
    nodes = InProcessCluster(1, memory_bytes_max=2 * CACHED_PAGES * PAGE_BYTES)
    leader = fill(nodes, MANY_KEYS)
    make_cold(nodes)
    leader.page_cache.drop(CACHED_PAGES)
    return nodes, leader


def test_a_cold_write_reads_its_pages_once() -> None:
    """The memtable has room for all these writes, but the page cache does not have room for their pages."""
    nodes, leader = with_small_page_cache()
    for first in range(0, len(MANY_KEYS), 10):
        fill(nodes, MANY_KEYS[first : first + 10])
    checkpoint(nodes, leader)
    assert {1} == set(leader.page_cache.loads.values())


def test_hot_keys_stay_in_the_memtable_beside_cold_reads_and_a_few_cold_writes() -> None:
    """Writing all of them back early would cost more than reading a few pages again."""
    nodes, leader = with_small_page_cache()
    for key in KEYS:
        nodes.get(leader, key)
    fill(nodes)
    for number, key in enumerate(MANY_KEYS[len(KEYS) :]):
        if number % 20:
            nodes.get(leader, key)
        else:
            nodes.put(leader, key)
    assert machine_of(leader).write_back.unstored_records > len(KEYS)


def test_probing_large_records_is_done_in_steps() -> None:
    """A probe for a write reads the record, which may be far larger than the entry."""
    nodes = InProcessCluster(1)
    leader = nodes.lead()
    for key in KEYS[:20]:
        nodes.put(leader, key, bytes(1 << 20))
    make_cold(nodes)
    leader.page_cache.pages_max = 0
    stored, read = machine_of(leader).table.records.stored, []
    stored._touch = lambda key, with_value: read.append(key)
    write = nodes.ask(leader, PutMany(KEYS[:20], KEYS[:20]), shard=SHARD, run=False)
    while not write.request.replied:
        read.clear()
        assert leader.scheduler.step()
        assert len(read) < 15


def with_cold_flush() -> tuple[InProcessCluster, InProcessNode]:
    """Returns a cluster and its only node, whose small memtable cannot be flushed without reading from the disk."""
    nodes = InProcessCluster(1, memtable_bytes=100_000)
    leader = fill(nodes)
    make_cold(nodes)
    fill(nodes)
    leader.page_cache.drop()
    return nodes, leader


def test_entries_wait_while_the_flush_waits_for_the_disk() -> None:
    """So the memtable stays near its limit."""
    nodes, leader = with_cold_flush()
    with leader.page_cache.hanging():
        writes = [nodes.put(leader, key, bytes(10_000)) for key in KEYS[:60]]
        assert machine_of(leader).write_back.unstored_bytes < 150_000
    nodes.run()
    assert all(write.result.succeeded for write in writes)


@pytest.mark.interpreted
def test_flush_does_not_wait_for_a_repair_that_other_work_needs() -> None:
    """That work has met a damaged record, and has failed instead of waiting. The entries would poll the parked flush."""
    nodes, leader = with_cold_flush()
    with leader.page_cache.hanging():
        writes = [nodes.put(leader, key, bytes(10_000)) for key in KEYS[:60]]
        assert leader.engine.storage.flusher.is_behind
    write_back, on_damage = machine_of(leader).write_back, leader.replica().state.known_damage.on_wait
    with patch.object(type(write_back), "request_pages", side_effect=lambda _: on_damage() or 0) as request_pages:
        while not request_pages.called:
            assert leader.scheduler.step()
    assert not all(leader.scheduler.step() for _ in range(100_000)), "the node does not come to rest"
    assert not leader.replica().unapplied
    assert writes[0].result.succeeded


def test_entries_do_not_wait_for_a_flush_that_has_stopped() -> None:
    """The disk fills while the flush is behind."""
    nodes, leader = with_cold_flush()
    with leader.page_cache.hanging():
        writes = [nodes.put(leader, key, bytes(10_000)) for key in KEYS[:60]]
        assert leader.engine.storage.flusher.is_behind
        leader.disk_free = 0
    assert not all(leader.scheduler.step() for _ in range(1_000)), "the node does not come to rest"
    assert not leader.replica().unapplied
    assert writes[0].result.succeeded


@pytest.mark.parametrize("drift_bytes", [0, 1 << 30])
def test_a_flush_does_not_poll_a_replica_that_is_parked_within_an_entry(drift_bytes: int) -> None:
    """The entry lacks no page itself, as when the flusher was behind. The total of the memtables may be too high."""
    nodes = InProcessCluster(1, apply_bytes_per_turn=1)
    leader, ended = nodes.lead(), []
    engine, replica = leader.engine, leader.replica()
    for key in KEYS[:20]:
        nodes.ask(leader, Put(key, b"v"), run=False)
    while not machine_of(leader).mid_entry:
        assert leader.scheduler.step()
    engine.ready_queue.parked[replica.replica_id] = replica
    engine.storage.flusher._unstored_bytes += drift_bytes
    engine.storage.flusher.flush(replica, lambda: ended.append(True))
    assert not all(leader.scheduler.step() for _ in range(1_000)), "the node does not come to rest"
    engine._unpark(replica)
    nodes.run()
    assert [True] == ended


def test_work_ends_even_if_no_page_stays_cached() -> None:
    """Pages that are evicted again and again are left to page faults."""
    nodes = InProcessCluster(1)
    leader = fill(nodes)
    make_cold(nodes)
    leader.page_cache.drop(pages_max=1)
    assert len(KEYS) == nodes.ask(leader, Scan(b"", limit=999), shard=SHARD).result.count
    fill(nodes)
    checkpoint(nodes, leader)


def test_a_leader_whose_reads_hang_hands_over() -> None:
    """Its parked read is served by the next leader, and it catches up when the disk responds again."""
    nodes = InProcessCluster()
    leader = fill(nodes)
    make_cold(nodes)
    with leader.page_cache.hanging():
        read = nodes.get(leader, KEYS[0])
        nodes.put(leader, KEYS[1], b"committed")
        nodes.until(lambda: read.request.replied, "the read")
        assert KEYS[0] == read.result.entry.value
        assert "disk_slow" in leader.observer.names()
        assert b"committed" == nodes.get(nodes.lead(), KEYS[1]).result.entry.value
    nodes.until(nodes.caught_up, "the old leader to catch up")


def test_a_lone_node_whose_reads_hang_forgets_the_reads_that_time_out() -> None:
    """They would otherwise pile up."""
    nodes = InProcessCluster(1)
    leader = fill(nodes)
    make_cold(nodes)
    with leader.page_cache.hanging():
        reads = [nodes.get(leader, key, timeout_ns=10**9) for key in KEYS[:100]]
        nodes.tick(12)
        assert all(isinstance(read.result, DeadlineExpired) for read in reads)
        assert not leader.replica().reads
        assert (4, 0) == leader.page_cache.prefetcher.recent_load()


def test_a_leader_that_waits_for_a_read_and_a_sync_takes_no_turns() -> None:
    """Its queued write cannot be proposed yet. `put` fails if the node does not come to rest."""
    nodes = InProcessCluster(1, sync_inline_below_us=-1, batches_in_flight_max=4)
    leader = fill(nodes)
    make_cold(nodes)
    with leader.page_cache.hanging():
        writes = [nodes.put(leader, KEYS[0])]
        leader.scheduler.hold = True
        writes += [nodes.put(leader, key) for key in KEYS[1:3]]
        leader.scheduler.hold = False
    nodes.run()
    assert all(write.result.succeeded for write in writes)


@pytest.mark.parametrize(
    ("flood", "operation"),
    [
        ([Get(key) for key in MANY_KEYS[:-1]], Put(MANY_KEYS[-1], b"new")),
        ([Scan(key, limit=90) for key in MANY_KEYS[::100]], Get(MANY_KEYS[-1])),
    ],
)
def test_a_flood_of_cold_reads_does_not_hold_up_other_work(flood: list[Get | Scan], operation: Put | Get) -> None:
    """A write passes small reads, and a small read passes large ones."""
    nodes = InProcessCluster(1)
    leader = fill(nodes, MANY_KEYS)
    make_cold(nodes)
    with leader.page_cache.hanging():
        for read in flood:
            nodes.ask(leader, read, shard=None if type(read) is Get else SHARD, run=False)
        nodes.run()
        other = nodes.ask(leader, operation)
    while not other.request.replied:
        assert leader.scheduler.step()
    assert leader.page_cache.prefetcher.reads < 500


def test_the_pages_of_reads_that_have_timed_out_are_not_loaded() -> None:
    """An overloaded disk would otherwise work only for clients that have left."""
    nodes = InProcessCluster(1)
    leader = fill(nodes)
    make_cold(nodes)
    with leader.page_cache.hanging():
        for key in KEYS:
            nodes.get(leader, key, timeout_ns=10**8)
        nodes.tick(3)
    nodes.run()
    assert READS_IN_FLIGHT_MAX == leader.page_cache.prefetcher.reads
    assert not leader.replica().reads
