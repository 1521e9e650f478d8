"""A namespace with an eviction policy stays within the disks of its nodes."""

import contextlib
import random
from dataclasses import replace
from hashlib import sha512
from itertools import accumulate, count
from pathlib import Path
from typing import Any

import pytest
import redis

from raftcache.catalog.namespaces import NamespaceChange
from raftcache.errors import QuotaExceeded
from raftcache.shard.cache import space_budgets
from raftcache.shard.settings import MIB, EngineSettings
from raftcache.shard.state.headroom import key_room_bytes
from raftcache.statemachine import expiry_maintenance
from raftcache.statemachine.collections.collection import new_collection
from raftcache.statemachine.collections.field_map import FieldMap
from raftcache.statemachine.indexes import expiry
from raftcache.statemachine.model.results import ValueType
from raftcache.statemachine.model.slots import pinned_slot
from raftcache.statemachine.operations import Put, PutMany, WriteResult
from raftcache.statemachine.tables.namespaces import Eviction
from raftcache.storage.state.incoming_snapshot import IncomingSnapshotFile
from tests.framework.nodes.cluster import SETTINGS, SHARD, InProcessCluster, InProcessNode, administer
from tests.framework.nodes.replica_state import checkpoint, restart_verifying
from tests.framework.processes.cluster import Cluster, wait_until
from tests.framework.processes.ports import free_port
from tests.framework.processes.redis_ports import port_of
from tests.framework.resources import memory_limit, small_disk
from tests.framework.settings import with_settings
from tests.framework.statemachine.collections import StoredCollection, commit_of

VALUE = bytes(4000)
DISK_BYTES = 1200 << 10
"""With a quarter for the log, this leaves space for about 220 values."""
ABOUT_HALF = range(90, 125)
TWO_THIRDS = range(135, 150)


class SmallNodes:
    """A cluster whose last node has a disk of `disk_bytes` beyond its reserve. That node does not lead."""

    def __init__(self, nodes: int = 1, *, shards: int = 1, **settings: Any) -> None:
        sizes = {
            "memtable_bytes": 8 << 10,
            "retained_bytes_min": 32 << 10,
            "log_bytes_per_checkpoint": 64 << 10,
        }
        segments = {"segment_bytes": 32 << 10}
        self.nodes = InProcessCluster(
            nodes, settings=with_settings(SETTINGS, **sizes, **segments), init=False, **segments, **settings
        )
        self.nodes.init(shards)
        self.small, self.disk_bytes = self.nodes[nodes], DISK_BYTES
        self.admin = self.nodes.make_leader(self.nodes[1]).administration.namespaces
        self._keys = count()

    def create(self, name: str, eviction: Eviction = Eviction.LRU, **limits: int) -> None:
        administer(self.nodes, self.admin.create(name, NamespaceChange(eviction=eviction, pinned=True, **limits)))
        self.tick(20)

    def tick(self, ticks: int) -> None:
        for _ in range(ticks):
            if self.small.server is not None:
                taken = file_bytes(self.small) + self.small.engine.log.wal.log_bytes
                self.small.disk_free = self.nodes.settings.storage.disk_free_bytes_min + self.disk_bytes - taken
            self.nodes.tick()

    def write(self, name: str, keys: int, *, ttl_ms: int = 0, per_tick: int = 2) -> int:
        """Writes new keys, none of which may be refused, and returns how many the namespace then has."""
        number = self.nodes[1].engine.metadata.namespaces.named(name).number
        for _ in range(keys // per_tick):
            puts = [Put(b"%06d" % next(self._keys), VALUE, ttl_ms=ttl_ms, namespace=number) for _ in range(per_tick)]
            asked = [self.nodes.ask(self.nodes[1], put, run=False) for put in puts]
            self.tick(1)
            while not all(each.replies for each in asked):
                self.tick(1)
            assert [WriteResult] * per_tick == [type(each.result) for each in asked]
        return self.keys(name)

    def write_hashes(self, name: str, keys: int, *, fields: int) -> int:
        """Like `write`, for hashes with values of 100 bytes."""
        number = self.nodes[1].engine.metadata.namespaces.named(name).number
        for _ in range(keys):
            key = b"%016d" % next(self._keys)
            collection = new_collection(ValueType.HASH, key, StoredCollection(ValueType.HASH, 1024), 1024)
            for field in range(fields):
                FieldMap(collection).put(b"%d" % field, bytes(100))
            assert self.nodes.ask(self.nodes[1], commit_of(key, collection, number)).result.succeeded
            self.tick(3)
        return self.keys(name)

    def begin_arrival(self) -> IncomingSnapshotFile:
        """Gives the small node an unfinished snapshot, which takes as much space as its state."""
        state = self.small.replica().state
        with contextlib.closing(state.state_copies.open_snapshot()) as reader:
            incoming = state.state_copies.begin_incoming(reader.meta, size=reader.size)
            while chunk := reader.chunk():
                incoming.add(chunk)
        self.disk_bytes -= reader.size
        return incoming

    def keys(self, name: str) -> int:
        self.tick(25)
        return sum(share.keys for share in administer(self.nodes, self.admin.describe(name))[0].shares)

    def room(self) -> int:
        self.tick(1)
        engine = self.small.engine
        return key_room_bytes(self.small.server.env, engine.registry, log_bytes=engine.log.wal.log_bytes)

    def causes(self, name: str) -> list[str]:
        return administer(self.nodes, self.admin.describe(name))[0].limited_by


def cache_with_sessions(cluster: SmallNodes, sessions: int) -> int:
    """Creates the namespace `cache` with the policy `ttl` and small keys that have a TTL, and returns its number."""
    cluster.create("cache", Eviction.TTL)
    number = cluster.small.engine.metadata.namespaces.named("cache").number
    keys = [b"s%d" % each for each in range(sessions)]
    cluster.nodes.ask(cluster.small, PutMany(keys, keys, 1 << 30, number), shard=SHARD)
    return number


def file_bytes(node: InProcessNode) -> int:
    return sum(each.state.pages.allocated_bytes() for each in node.engine.replicas.values())


@pytest.mark.slow
def test_memory_does_not_limit_a_cache() -> None:
    """Neither its keys nor their TTLs take memory."""
    cluster = SmallNodes(memory_bytes_max=EngineSettings().memory_reserve_bytes + 64 * MIB)
    cluster.create("cache")
    assert (60, []) == (cluster.write("cache", 60, ttl_ms=1 << 30), cluster.causes("cache"))


@pytest.mark.slow
def test_a_cache_with_nothing_to_evict_is_not_said_to_evict() -> None:
    """Under the policy `ttl`, only keys with a TTL reach a limit."""
    cluster = SmallNodes()
    assert "only keys with a TTL" in administer(
        cluster.nodes, cluster.admin.create("other", NamespaceChange(eviction=Eviction.TTL))
    )
    cluster.create("cache", Eviction.TTL)
    assert (160, []) == (cluster.write("cache", 160), cluster.causes("cache"))
    cluster.write("cache", 20, ttl_ms=1 << 30)
    assert cluster.causes("cache")


def test_large_keys_without_a_ttl_do_not_displace_small_sessions() -> None:
    """The sessions take less than a cache's minimum, so they stay, even while the other keys outgrow the last report."""
    cluster = SmallNodes()
    cache_with_sessions(cluster, 300)
    assert 300 + 152 == cluster.write("cache", 152, per_tick=4)


@pytest.mark.slow
def test_large_keys_with_a_ttl_give_way_to_another_namespace() -> None:
    """They are few among many small keys, but take most of the space, so they must not count as average keys."""
    cluster = SmallNodes()
    number, keys = cache_with_sessions(cluster, 1), [b"%d" % each for each in range(1000)]
    cluster.nodes.ask(cluster.small, PutMany(keys, keys, 0, number), shard=SHARD)
    cluster.create("kept", Eviction.NONE)
    for key in range(10):
        cluster.nodes.ask(cluster.small, Put(b"large%d" % key, bytes(40_000), ttl_ms=1 << 30, namespace=number))
        cluster.tick(5)
    cluster.write("kept", 70)
    assert 1003 < cluster.keys("cache") < 1008


def test_a_value_that_exceeds_the_space_of_its_cache_is_rejected() -> None:
    """It would displace all sessions and then be evicted itself. It is accepted without a TTL, or on a larger disk."""
    cluster = SmallNodes()
    number = cache_with_sessions(cluster, 10)
    cluster.write("cache", 132, per_tick=4)
    put = Put(b"large", bytes(90_000), ttl_ms=1 << 31, namespace=number)
    assert isinstance(cluster.nodes.ask(cluster.small, put).result, QuotaExceeded)
    assert isinstance(cluster.nodes.ask(cluster.small, replace(put, key=b"kept", ttl_ms=0)).result, WriteResult)
    cluster.disk_bytes *= 2
    assert 143 == cluster.keys("cache")
    assert isinstance(cluster.nodes.ask(cluster.small, put).result, WriteResult)


@pytest.mark.slow
def test_the_smallest_node_decides_even_as_a_follower_that_is_down() -> None:
    """A follower's limit holds while it is down, evicts nothing more, and ends when it returns with a larger disk."""
    cluster = SmallNodes(3)
    cluster.create("cache")
    held = cluster.write("cache", 200)
    assert held in TWO_THIRDS
    assert ["disk of n3"] == cluster.causes("cache")
    cluster.small.crash()
    assert held == cluster.write("cache", 20)
    cluster.disk_bytes *= 10
    cluster.small.start()
    cluster.tick(40)
    assert (held + 20, []) == (cluster.write("cache", 20), cluster.causes("cache"))


@pytest.mark.slow
def test_a_nodes_limit_holds_while_it_verifies_its_state() -> None:
    """It cannot measure a database that is not open, and must later find a cache that fits."""
    cluster = SmallNodes(3)
    cluster.create("cache")
    cluster.write("cache", 10)
    engine = cluster.nodes[1].engine
    number = engine.metadata.namespaces.named("cache").number
    size, _ = engine.caching.space_limiter.limits_of(SHARD, number)
    restart_verifying(cluster.small)
    cluster.nodes.tick(30)
    assert DISK_BYTES > size == engine.caching.space_limiter.limits_of(SHARD, number)[0]


@pytest.mark.slow
def test_only_a_lasting_shortage_shrinks_a_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    """A foreign file costs no keys at first, also across a restart. Later the cache shrinks, but not to nothing."""
    cluster = SmallNodes(shards=2)
    cluster.create("cache")
    held = cluster.write("cache", 160)
    cluster.disk_bytes = DISK_BYTES * 2 // 3
    cluster.small.stop()
    cluster.small.start()
    cluster.admin = cluster.nodes.lead().administration.namespaces
    assert held == cluster.keys("cache")
    monkeypatch.setattr(space_budgets, "SHORTAGE_NS", 0)
    cluster.tick(200)
    assert held // 2 < cluster.keys("cache") < held * 3 // 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shards", "quota", "held"), [(1, 0, TWO_THIRDS), (2, 1 << 40, TWO_THIRDS), (2, 0, ABOUT_HALF)]
)
def test_a_cache_leaves_room_for_a_copy_only_for_other_shards(shards: int, quota: int, held: range) -> None:
    """They get its space only by a compaction. A cache whose quota does not fit evicts too, but leaves no such room."""
    cluster = SmallNodes(shards=shards)
    cluster.create("cache", bytes_max=quota)
    assert cluster.write("cache", 220) in held


@pytest.mark.slow
def test_a_foreign_file_that_nearly_fills_the_disk_costs_no_keys_at_first() -> None:
    """It takes the space that is set aside for the log."""
    cluster = SmallNodes()
    cluster.create("cache")
    held = cluster.write("cache", 100)
    checkpoint(cluster.nodes, cluster.small)
    cluster.small.engine.storage.compactor.request(cluster.small.replica())
    cluster.tick(60)
    cluster.disk_bytes = file_bytes(cluster.small) + cluster.small.engine.log.wal.log_bytes + (40 << 10)
    assert held == cluster.keys("cache")


@pytest.mark.slow
def test_an_arriving_snapshot_costs_no_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    """That holds however long it takes, and even if it fills the disk."""
    monkeypatch.setattr(space_budgets, "SHORTAGE_NS", 0)
    cluster = SmallNodes()
    cluster.create("cache")
    held = cluster.write("cache", 160)
    cluster.begin_arrival()
    cluster.tick(40)
    assert held == cluster.keys("cache")


@pytest.mark.slow
def test_a_shortage_is_not_applied_at_once_to_a_state_that_arrives() -> None:
    """While the replica had no state, the low budget was enough for all that the node stored."""
    cluster = SmallNodes(3)
    cluster.create("cache")
    held = cluster.write("cache", 90)
    cluster.disk_bytes = DISK_BYTES * 5 // 8
    cluster.tick(20)
    cluster.small.engine.lifecycle.restart(cluster.small.replica(), "a test")
    cluster.small.engine.caching.space_limiter.tick()
    cluster.tick(30)
    assert held == cluster.keys("cache")


@pytest.mark.slow
@pytest.mark.interpreted
def test_collections_count_for_the_disk_space_that_they_take() -> None:
    """A quota charges them half as much again."""
    cluster = SmallNodes()
    cluster.create("cache")
    cluster.write_hashes("cache", 20, fields=100)
    checkpoint(cluster.nodes, cluster.small)
    cluster.tick(10)
    counted = cluster.small.engine.caching.space_limiter.own_report().used_bytes
    assert cluster.small.replica().state.pages.space()[0] == pytest.approx(counted, rel=0.1)


@pytest.mark.slow
@pytest.mark.interpreted
def test_the_stale_entries_of_the_expiry_index_cost_no_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    """With long keys and short values, the index is as large as the records. The cache still never shrinks."""
    for module in (expiry, expiry_maintenance):
        monkeypatch.setattr(module, "BUFFERED_MAX", 64)
    monkeypatch.setattr(expiry_maintenance, "STALE_MIN", 16)
    cluster = SmallNodes()
    cluster.disk_bytes *= 2
    cluster.create("cache")
    number, counts = cluster.small.engine.metadata.namespaces.named("cache").number, []
    for turn in range(200):
        keys = [sha512(b"%d %d" % (turn, each)).digest() * 3 for each in range(50)]
        put = PutMany(keys, [b"1"] * len(keys), 1 << 30, number)
        assert not isinstance(cluster.nodes.ask(cluster.small, put, shard=SHARD).result, Exception)
        cluster.tick(4)
        counts.append(cluster.small.replica().machine.table.usage[number].keys)
    assert max(counts) < 2_500
    assert min(counts[60:]) > 0.8 * max(counts)
    assert all(count > 0.95 * peak for count, peak in zip(counts, accumulate(counts, max), strict=True))


@pytest.mark.slow
def test_limits_keep_up_with_a_writer_that_could_fill_the_disk_in_two_seconds() -> None:
    """Each of the empty shards may at first use the whole budget."""
    cluster = SmallNodes(shards=4, memtable_bytes=128 << 10)
    cluster.disk_bytes *= 8
    administer(cluster.nodes, cluster.admin.create("cache", NamespaceChange(eviction=Eviction.LRU)))
    cluster.tick(30 - cluster.small.server.env.timers.now % 10)
    cluster.write("cache", 2400, per_tick=100)
    assert "disk_low" not in cluster.small.observer.names()


@pytest.mark.slow
def test_other_keys_wait_for_the_compaction_of_a_cache() -> None:
    """At their full speed they would fill the disk first, and be refused."""
    cluster = SmallNodes(shards=2)
    cluster.disk_bytes *= 4
    cluster.create("cache")
    cluster.create("kept", Eviction.NONE)
    cluster.write("cache", 480, per_tick=16)
    assert 640 == cluster.write("kept", 640, per_tick=16)
    assert "disk_low" not in cluster.small.observer.names()


def test_a_node_without_caches_leaves_the_limit_of_its_log_alone() -> None:
    """The limit that a small disk needs is a second one."""
    cluster = SmallNodes()
    cluster.small.engine.storage.checkpointer.log_compactor.log_bytes_max = 1
    cluster.tick(10)
    assert 1 == cluster.small.engine.storage.checkpointer.log_compactor.log_bytes_max


@pytest.mark.slow
def test_keys_that_cannot_be_evicted_are_neither_refused_nor_delayed() -> None:
    """Under the policy `ttl`, keys without a TTL outgrow the limit, and a few keys with a TTL still stay."""
    cluster = SmallNodes()
    cluster.create("cache", Eviction.TTL)
    assert (140, 0) == (cluster.write("cache", 140), cluster.small.engine.caching.evictions.stalls)
    assert 140 < cluster.write("cache", 30, ttl_ms=1 << 30) < 150


@pytest.mark.slow
def test_a_second_cache_gets_its_half_from_the_file_of_another_shard() -> None:
    """The first cache shrinks, and its file is compacted, so that the second one can use the space."""
    cluster = SmallNodes(shards=2)
    cluster.create("first")
    cluster.create("second")
    engine = cluster.small.engine
    numbers = [engine.metadata.namespaces.named(name).number for name in ("first", "second")]
    assert 2 == len({engine.owner(pinned_slot(number)) for number in numbers})
    cluster.write("first", 160)
    for _ in range(12):
        second = cluster.write("second", 8)
    assert 45 < cluster.keys("first") <= second + 1
    assert "state_compacted" in cluster.small.observer.names()


@pytest.mark.slow
def test_a_policy_frees_pages_on_a_disk_that_is_full_already() -> None:
    """Nothing is evicted from a full disk until the namespace gets a policy, and then at most a quarter."""
    cluster = SmallNodes(memtable_bytes=64 << 10)
    cluster.disk_bytes *= 100
    cluster.create("cache", Eviction.NONE)
    cluster.write("cache", 100)
    cluster.small.engine.storage.compactor.request(cluster.small.replica())
    cluster.small.engine.storage.checkpointer.request(cluster.small.replica())
    cluster.tick(60)
    cluster.disk_bytes = 0
    assert 100 == cluster.keys("cache")
    administer(cluster.nodes, cluster.admin.change("cache", NamespaceChange(eviction=Eviction.S3FIFO)))
    cluster.tick(100)
    assert 75 <= cluster.keys("cache") < 95


@pytest.mark.slow
def test_a_node_leaves_free_space_to_the_others_on_its_host() -> None:
    """A node's limit falls when it learns that another node with data shares its host."""
    cluster = SmallNodes(3)
    cluster.create("cache")
    cluster.write("cache", 40)
    engine = cluster.small.engine
    number = engine.metadata.namespaces.named("cache").number
    alone, _ = engine.caching.space_limiter.limits_of(SHARD, number)
    engine.metadata.nodes.update({node: replace(each, host="h") for node, each in engine.metadata.nodes.items()})
    engine.caching.space_limiter.tick()
    assert engine.caching.space_limiter.limits_of(SHARD, number)[0] < alone * 19 // 20


@pytest.mark.slow
def test_the_log_keeps_to_its_part_of_a_small_disk() -> None:
    """A log whose own limits exceed the disk does not take the space of a cache."""
    cluster = SmallNodes(log_bytes_per_checkpoint=1 << 30, trailing_log_bytes=1 << 30)
    cluster.create("cache")
    cluster.write("cache", 120)
    assert cluster.small.engine.log.wal.log_bytes < DISK_BYTES // 3


@pytest.mark.slow
def test_the_log_stays_short_when_the_databases_have_taken_its_space() -> None:
    """Otherwise it would use up the disk's reserve, and writes into free pages would be refused."""
    cluster = SmallNodes(log_bytes_per_checkpoint=1 << 30, trailing_log_bytes=1 << 30)
    cluster.create("kept", Eviction.NONE)
    cluster.write("kept", 80)
    wal = cluster.small.engine.log.wal
    assert wal.log_bytes > 300 << 10
    cluster.disk_bytes = file_bytes(cluster.small)
    cluster.tick(5)
    assert wal.log_bytes <= 3 * (32 << 10)


@pytest.mark.long
@pytest.mark.parametrize("resource", ["disk", "storage.shard_bytes_max"])
def test_a_redis_policy_alone_keeps_a_real_node_writable(tmp_path: Path, resource: str) -> None:
    """A pipelining client writes values of mixed sizes until the cache has been replaced, and gets no error."""
    settings: dict[str, object] = {"listen.redis": f"127.0.0.1:{free_port()}"}
    if resource == "disk":
        sizes = {
            "disk_free_bytes_min": 16,
            "segment_bytes": 8,
            "log_bytes_per_checkpoint": 8,
            "trailing_log_bytes": 1,
            "memtable_bytes": 4,
        }
        settings |= {f"storage.{name}": f"{size}MiB" for name, size in sizes.items()}
    else:
        settings |= {
            resource: "160MiB",
            "limits.memory_bytes_max": "256MiB",
            "limits.in_flight_bytes_max": "16MiB",
            "limits.batch_reply_bytes_max": "8MiB",
            "limits.value_bytes_max": "1MiB",
        }
    draw, cluster = random.Random(1), Cluster(tmp_path, nodes=1, shards=1, settings=settings)
    (node,) = cluster.nodes
    with contextlib.ExitStack() as stack:
        if resource == "disk":
            stack.enter_context(small_disk(node.data, 260 * MIB))
        stack.callback(cluster.close)
        cluster.start()
        client = stack.enter_context(redis.Redis(port=port_of(cluster), retry=None, socket_timeout=60))
        client.config_set("maxmemory-policy", "allkeys-lru")
        for written in count(500, 500):
            pipeline = client.pipeline(transaction=False)
            for _ in range(500):
                pipeline.set(draw.randbytes(16), bytes(int(200_000 ** draw.random())), ex=3600)
            pipeline.execute()
            if written > 2 * client.dbsize():
                break
        info = client.info("memory")
        assert f"{resource} of {node.name}" == info["maxmemory_limited_by"]
        assert 32 * MIB < info["used_memory"]
        assert 1 == node.metric("raftcache_namespace_space_limited", namespace="redis-0")


@pytest.mark.long
def test_a_real_node_keeps_more_keys_than_fit_into_its_memory(tmp_path: Path) -> None:
    """The keys alone are larger than its memory. It gives up their order, and evicts none."""
    settings: dict[str, object] = {"listen.redis": f"127.0.0.1:{free_port()}"}
    draw, cluster = random.Random(1), Cluster(tmp_path, nodes=1, shards=1, settings=settings)
    (node,) = cluster.nodes
    with contextlib.ExitStack() as stack:
        node.prefix = stack.enter_context(memory_limit(256 * MIB)).prefix
        stack.callback(cluster.close)
        cluster.start()
        client = stack.enter_context(redis.Redis(port=port_of(cluster), retry=None, socket_timeout=60))
        client.config_set("maxmemory-policy", "allkeys-lru")
        for batch in range(1400):
            pipeline = client.pipeline(transaction=False)
            for _ in range(500):
                pipeline.set(b"%06d" % batch + draw.randbytes(400), b"", ex=3600)
            pipeline.execute()
        assert 700_000 == client.dbsize()
        assert 1 == node.metric("raftcache_namespace_eviction_sampled", namespace="redis-0")


@pytest.mark.long
def test_a_policy_makes_a_real_node_with_a_full_disk_writable_for_good(tmp_path: Path) -> None:
    """The database has taken all space, so the log must stay short. The settings are the defaults."""
    cluster = Cluster(tmp_path, nodes=1, shards=3, settings={"listen.redis": f"127.0.0.1:{free_port()}"})
    keys, value = map(str, count()), bytes(200_000)
    with small_disk(cluster.nodes[0].data, 1500 * MIB), contextlib.closing(cluster):
        cluster.start()
        with redis.Redis(port=port_of(cluster), retry=None, socket_timeout=60) as client:

            def accepts(writes: int) -> bool:
                with contextlib.suppress(redis.ResponseError):
                    return all(client.set(next(keys), value) for _ in range(writes))
                return False

            with contextlib.suppress(TimeoutError):
                while not accepts(10_000):
                    wait_until(lambda: accepts(1), "a shorter log", 6)
            assert client.dbsize() < 10_000
            client.config_set("maxmemory-policy", "allkeys-lru")
            wait_until(lambda: accepts(300), "the eviction")
            assert accepts(6000)


@pytest.mark.slow
def test_the_room_for_keys_can_be_filled_again_after_a_drop() -> None:
    """No write is refused, although the second keys fit only into the free pages that the first have left."""
    cluster = SmallNodes(disk_free_bytes_min=256 << 10)  # eight segments, as by default
    room = cluster.room()
    cluster.create("kept", Eviction.NONE)
    assert cluster.write("kept", room // 4300) > 150
    assert cluster.room() < room // 20
    administer(cluster.nodes, cluster.admin.drop("kept"))
    assert room == pytest.approx(cluster.room(), rel=0.05)
    cluster.create("restored", Eviction.NONE)
    assert cluster.write("restored", room // 4300) > 150


def test_the_nodes_of_a_host_share_its_room_for_keys() -> None:
    """Each of them sees all the free space."""
    cluster = SmallNodes(2)
    alone, nodes = cluster.room(), cluster.small.engine.metadata.nodes
    nodes.update({node: replace(entry, host="shared") for node, entry in nodes.items()})
    assert 0.4 < cluster.room() / alone < 0.65
