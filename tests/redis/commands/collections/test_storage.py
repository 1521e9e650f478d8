"""What holds for every type of collection: its pages follow its key, and its commands are atomic and bounded."""

import gc
from dataclasses import replace

import pytest

from raftcache.catalog.namespaces import NamespaceChange
from raftcache.config.settings import LimitsSection
from raftcache.errors import WrongType
from raftcache.node.replica_reader import ReplicaReader
from raftcache.node.status import _replica_status
from raftcache.statemachine.collections.collection import Collection
from raftcache.statemachine.model.collection_records import GARBAGE, PAGES
from raftcache.statemachine.model.layout import data_prefix
from raftcache.statemachine.model.slots import slot_in
from raftcache.statemachine.operations import CollectGarbage, Get
from raftcache.statemachine.tables.pages import DELETED_AT_ONCE_MAX
from tests.framework.gateway.redis_comparison import TINY_PAGES, check_pages_of
from tests.framework.gateway.redis_servers import LONG_DEADLINE, RedisServers, Wire
from tests.framework.nodes.cluster import SHARD


def fill(wire: Wire, key: bytes, count: int, value: bytes = b"value") -> object:
    return wire.call([b"HSET", key, *(part for number in range(count) for part in (b"%d" % number, value))])


@pytest.fixture(scope="module")
def shared() -> RedisServers:
    return RedisServers(limits=TINY_PAGES, kind="pinned")


@pytest.fixture
def servers(shared: RedisServers) -> RedisServers:
    assert b"OK" == shared.connect().call("FLUSHDB")
    shared.until(lambda: not any(node.replica().machine.keys_in(PAGES) for node in shared.nodes))
    return shared


@pytest.mark.slow
@pytest.mark.parametrize("removal", ["DEL h", "SET h plain", "PEXPIRE h 1", "RENAME small h", "FLUSHDB"])
def test_the_pages_of_a_removed_collection_are_deleted_later(servers: RedisServers, removal: str) -> None:
    """However the key goes, the command itself deletes no page, and in the end no replica has one."""
    wire, machine = servers.connect(), servers.nodes.lead().replica().machine
    wire.call("HSET small f v")
    fill(wire, b"h", 3 * DELETED_AT_ONCE_MAX)
    pages = machine.keys_in(PAGES)
    assert pages > DELETED_AT_ONCE_MAX
    wire.call(removal)
    assert removal == "FLUSHDB" or pages == machine.keys_in(PAGES)
    servers.until(lambda: machine.keys_in(PAGES) < pages)
    assert 0 == check_pages_of(servers)


@pytest.mark.slow
def test_a_renamed_collection_keeps_its_pages_and_ttl(servers: RedisServers) -> None:
    """RENAME, also there and back or with changes in one transaction, neither copies nor frees a page."""
    wire, machine = servers.connect(), servers.nodes.lead().replica().machine
    fill(wire, b"a", 100)
    pages = machine.keys_in(PAGES)
    wire.pipeline("EXPIRE a 1000", "RENAME a b")
    wire.pipeline("MULTI", "HSET b 1 other", "RENAME b c", "RENAME c a", "HSET b f v", "EXEC")
    assert (0, pages) == (machine.keys_in(GARBAGE), check_pages_of(servers))
    assert [100, b"other", -1] == wire.pipeline("HLEN a", "HGET a 1", "TTL b")
    assert 900 < wire.call("TTL a") <= 1000


def test_a_refused_call_leaves_nothing_for_the_others_of_its_batch(servers: RedisServers) -> None:
    """A script that is refused after it has changed a hash is undone, and the calls around it keep their changes."""
    fill(servers.connect(), b"h", 100)
    refused = (
        b"for i = 0, 80 do redis.call('hdel', 'h', i) end redis.call('hset', 'h', 'x', 1) redis.call('migrate', 'h')"
    )
    replies = servers.together(["HSET h before 1"], [[b"EVAL", refused, b"0"]], ["HSET h after 1"])
    assert [1, "ERR", 1] == [replies[0], replies[1][:3], replies[2]]
    assert [102, 0] == servers.connect().pipeline("HLEN h", "HEXISTS h x")
    check_pages_of(servers)


def test_a_call_continues_a_stream_where_the_earlier_calls_of_its_batch_have_left_it(servers: RedisServers) -> None:
    """The last id is kept beside the entries, and no id is given twice."""
    replies = servers.together(["XADD s 5-* f a"], ["XADD s 5-* f b"], ["XDEL s 5-1"], ["XADD s 5-* f c"])
    assert [b"5-0", b"5-1", 1, b"5-2"] == replies


def test_a_command_that_changes_nothing_does_not_disturb_a_watch(servers: RedisServers) -> None:
    """Only a real change of a collection aborts a transaction that watches its key."""
    watcher, other = servers.connect(), servers.connect()
    fill(other, b"h", 100)
    for command, expected in [("HDEL h none", [100]), ("HSETNX h 1 x", [100]), ("HSET h 1 x", None)]:
        watcher.call("WATCH h")
        other.call(command)
        assert expected == watcher.pipeline("MULTI", "HLEN h", "EXEC")[-1]


def test_keyspace_events_name_the_commands(servers: RedisServers) -> None:
    """A write of a collection publishes the events of its commands, under the flag of its type."""
    listener, wire = servers.connect(), servers.connect()
    wire.call("CONFIG SET notify-keyspace-events Khg")
    listener.call("SUBSCRIBE __keyspace@0__:h")
    wire.call("HSET h f 1")
    wire.pipeline("MULTI", "HINCRBY h f 1", "HSET h g 1", "EXEC")
    wire.call("HDEL h f g")
    assert [b"hset", b"hincrby", b"hset", b"hdel", b"del"] == [message[2] for message in listener.replies(5)]
    listener.close()


def test_other_clients_cannot_read_a_collection_as_a_value(servers: RedisServers) -> None:
    """A `Get` is refused, and reveals nothing of the stored root."""
    fill(servers.connect(), b"h", 1)
    leader = servers.nodes.lead()
    namespace = servers.by_node[leader].services.databases.existing()[0].number
    assert WrongType.reason == servers.nodes.ask(leader, Get(b"h", namespace)).result.reason


@pytest.mark.slow
@pytest.mark.parametrize("write", ["HSET h 1 new 199 new", "SET h plain"])
def test_a_long_read_sees_one_version(write: str) -> None:
    """An HGETALL that pauses after every few pages runs again when its hash changes, and ends although the writes go on."""
    servers = RedisServers(1, limits=TINY_PAGES, settings=replace(LONG_DEADLINE, turn_us=0), kind="pinned")
    node = servers.nodes[1]
    reader, writer = servers.connect(node), servers.connect(node)
    fill(writer, b"h", 600, b"old")
    reader.received.clear()
    reader.send("HVALS h")
    for step in range(100_000):
        if reader.received:
            break
        if step % 8 == 7:
            writer.send(write.replace("new", str(step)))
        if not node.scheduler.step():
            servers.tick()
    (reply,) = reader.replies(1)
    if write.startswith("SET"):
        assert reply.startswith("WRONGTYPE")
    else:
        changed = [value for value in reply if value != b"old"]
        assert (600, 2, 1) == (len(reply), len(changed), len(set(changed)))


@pytest.mark.parametrize("change", [["HSET h 1 other"], ["RENAME h g", "HSET g 1 other", "RENAME g h"]])
def test_a_reader_gets_no_page_of_a_later_version(servers: RedisServers, change: list[str]) -> None:
    """That holds after it has outlasted a write of another key, and if the key is created anew with the same version."""
    wire, leader = servers.connect(), servers.nodes.lead()
    fill(wire, b"h", 20)
    namespace = servers.by_node[leader].services.databases.existing()[0].number
    reader = ReplicaReader(leader.engine, SHARD, leader.clock.monotonic_ns())
    owner = reader.get(b"h", namespace, slot_in(namespace, b"h"))
    (page_key,) = leader.replica().machine.first_keys(PAGES, 1)
    wire.call("SET other 1")
    assert reader.page(owner, namespace, page_key)
    for command in change:
        wire.call(command)
    assert reader.page(owner, namespace, page_key) is None


def test_a_full_quota_refuses_growth_and_allows_removal() -> None:
    """Pages count for the quota, a refused HSET adds no field, and deleting the key frees its quota at once."""
    servers = RedisServers(1, kind="pinned")
    wire = servers.connect(servers.nodes[1])
    assert 300 == fill(wire, b"h", 300, bytes(100))
    used = wire.call("MEMORY USAGE h")
    assert 300 * 100 < used < 300 * 250
    catalog = servers.by_node[servers.nodes[1]].services.databases.catalog
    catalog.update(lambda listed: listed.with_changed("redis-0", NamespaceChange(used + 100)), lambda _: None)
    servers.until(lambda: bool(servers.nodes[1].replica().machine.namespaces.limited))
    assert fill(wire, b"h", 310, bytes(100)).startswith("OOM")
    assert [300, 1, 1] == wire.pipeline("HLEN h", "HDEL h 7", "DEL h")
    assert 290 == fill(wire, b"again", 290, bytes(100))


def test_limits_refuse_a_command_whole() -> None:
    """An element beyond the value limit, or more bytes than one call may change, get an error and change nothing."""
    limits = LimitsSection(value_bytes_max=10_000, redis_call_bytes_max=50_000)
    servers = RedisServers(1, limits=limits, kind="pinned")
    wire = servers.connect(servers.nodes[1])
    for key in range(7):
        assert 1 == wire.call([b"HSET", b"h", b"%d" % key, bytes(10_000)])
    assert "limits.value_bytes_max" in wire.call([b"HSET", b"h", b"small", b"1", b"large", bytes(10_001)])
    assert "limits.redis_call_bytes_max" in wire.call("COPY h copy")
    assert [7, 0] == wire.pipeline("HLEN h", "EXISTS copy")
    check_pages_of(servers)


def test_the_memory_of_short_elements_is_counted() -> None:
    """Their bytes are far below the limit, but not their objects."""
    servers = RedisServers(1, limits=LimitsSection(redis_call_bytes_max=30_000), kind="pinned")
    wire = servers.connect(servers.nodes[1])
    assert [400, 800] == [wire.call("RPUSH l" + " e" * 400) for _ in range(2)]
    assert "limits.redis_call_bytes_max" in wire.call("COPY l copy")


def test_collections_swap_their_keys_in_one_batch(servers: RedisServers) -> None:
    """Calls that rename, change, overwrite and delete collections commit together, and each key ends with the right pages."""
    wire = servers.connect()
    for key, count in [(b"a", 30), (b"b", 40), (b"c", 50), (b"d", 60)]:
        fill(wire, key, count)
    swap = ["MULTI", "RENAME a t", "RENAME b a", "HDEL t 1 2 3", "RENAME t b", "EXEC"]
    servers.together(swap, ["HSET a new 1"], ["RENAME c d"], ["COPY d c"], ["HDEL d 7"], ["EXPIRE b 99 NX"])
    assert [41, 27, 50, 49, 4] == wire.pipeline("HLEN a", "HLEN b", "HLEN c", "HLEN d", "DBSIZE")
    servers.together(["HDEL a 1 2 3"], ["RENAME a b"], ["RENAME b c"], ["DEL c d"])
    assert 0 == check_pages_of(servers)


def test_operators_see_no_page_as_a_key(servers: RedisServers) -> None:
    """The status of a replica counts a collection as one key, and a deleted one as none."""
    wire, node = servers.connect(), servers.nodes.lead()
    before = _replica_status(node.engine, node.replica(), catching_up=False).keys
    fill(wire, b"h", 100)
    assert before + 1 == _replica_status(node.engine, node.replica(), catching_up=False).keys
    wire.call("DEL h")
    assert before == _replica_status(node.engine, node.replica(), catching_up=False).keys


@pytest.mark.slow
def test_a_full_disk_accepts_only_what_removes() -> None:
    """Pops and deletes go on. An overwrite of equal size is refused, or it could use up the log's reserve for deletes."""
    servers = RedisServers(limits=TINY_PAGES, kind="pinned")
    wire = servers.connect()
    fill(wire, b"h", 100)
    wire.pipeline("RPUSH l a b c", "XADD s 1 f v", "XADD s 2 f v")
    for node in servers.nodes:
        node.disk_free = node.settings.storage.disk_free_bytes_min - 1
    servers.nodes.tick(3)
    refused = ["HSET h new 1", "HSET h 1 other", "LSET l 0 x", "XADD s MAXLEN 1 3 f v"]
    refused.append([b"EVAL", b"redis.call('rpop', 'l') redis.call('hset', 'h', '2', 'other')", b"0"])
    assert ["OOM"] * 5 == [str(wire.call(command))[:3] for command in refused]
    replies = servers.together(["LPOP l"], ["RPUSH l d"], ["HDEL h 1 2"], ["XTRIM s MAXLEN 1"], ["RENAME h g"])
    assert [b"a", "OOM", 2, 1, b"OK"] == [replies[0], replies[1][:3], *replies[2:]]
    assert ([[b"b", b"c"], 1], 0) == (wire.pipeline("LRANGE l 0 -1", "DEL g"), check_pages_of(servers))


def test_a_full_quota_undoes_a_whole_script() -> None:
    """A script whose pushes do not fit into the overdraft has not popped either."""
    servers = RedisServers(1, kind="pinned")
    wire = servers.connect(servers.nodes[1])
    wire.pipeline("RPUSH waiting job", "CONFIG SET maxmemory 5000b")
    servers.until(lambda: bool(servers.nodes[1].replica().machine.namespaces.limited))
    move = b"redis.call('lpop', 'waiting') for i = 1, 9 do redis.call('rpush', 'active', ('x'):rep(90000)) end"
    assert wire.call([b"EVAL", move, b"0"]).startswith("OOM")
    assert [1, 0] == wire.pipeline("LLEN waiting", "EXISTS active")


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["allkeys-lru", "allkeys-lfu", "volatile-ttl"])
def test_eviction_takes_whole_collections(policy: str) -> None:
    """Under every policy the collections that remain are complete and fit the quota, and the others leave no page."""
    servers = RedisServers(1, kind="pinned")
    wire, machine = servers.connect(servers.nodes[1]), servers.nodes[1].replica().machine
    assert b"OK" == wire.call(f"CONFIG SET maxmemory 50000b maxmemory-policy {policy}")
    servers.until(lambda: bool(machine.namespaces.evicting))
    keys = [b"%d" % number for number in range(10)]
    for key in keys:
        wire.pipeline("MULTI", [b"RPUSH", key, *[bytes(500)] * 12], [b"EXPIRE", key, b"999"], "EXEC")
    servers.until(lambda: not machine.namespaces.is_over_share(*machine.namespaces.evicting))
    lengths = wire.pipeline(*[[b"LLEN", key] for key in keys])
    assert ({0, 12}, 12 * 4) == (set(lengths), sum(lengths))
    assert 12 * 4 == check_pages_of(servers)


@pytest.mark.slow
@pytest.mark.parametrize("removal", ["expiry", "flush"])
def test_a_huge_collection_does_not_slow_the_removal_of_other_keys(removal: str) -> None:
    """Its pages raise the mean size of its database's keys, but small keys still go many to a log entry."""
    servers = RedisServers(1, kind="pinned")
    wire, machine = servers.connect(servers.nodes[1]), servers.nodes[1].replica().machine
    assert 3 == wire.call([b"RPUSH", b"z", *[bytes(1 << 20)] * 3])
    wire.pipeline("MULTI", *[f"SET {number} v PX 500" for number in range(60)], "EXEC")
    namespace = servers.by_node[servers.nodes[1]].services.databases.existing()[0].number
    counts = {61}
    if removal == "flush":
        wire.send("FLUSHDB")
    while machine.keys_in(namespace) > 1:
        if not servers.nodes[1].scheduler.step():
            servers.nodes[1].clock.advance_ns(servers.nodes.settings.raft.tick_ns)
            servers.nodes[1].engine.tick()
        counts.add(machine.keys_in(namespace))
    assert 2 == len(counts)


@pytest.mark.slow
def test_garbage_is_deleted_across_snapshots_and_restarts() -> None:
    """A replica that gets a snapshot with garbage in it, and restarts, deletes that garbage when it leads."""
    servers = RedisServers(limits=TINY_PAGES, kind="pinned")
    nodes, leader = servers.nodes, servers.nodes.lead()
    late, wire = next(node for node in nodes if node is not leader), servers.connect(leader)
    nodes.away(late)
    fill(wire, b"kept", 50)
    pages = leader.replica().machine.keys_in(PAGES)
    fill(wire, b"gone", 3 * DELETED_AT_ONCE_MAX)
    leader.engine.caching.page_gc._in_flight.add(leader.replica())
    wire.call("DEL gone")
    garbage = leader.replica().machine.first_keys(GARBAGE, 1)
    nodes.ask(leader, CollectGarbage(leader.replica().raft.term, garbage, 100), shard=SHARD)
    leader.engine.storage.checkpointer.begin(leader.replica())
    nodes.tick(12)
    late.start()
    nodes.until(nodes.caught_up, "the snapshot")
    late.crash()
    late.start()
    servers.attach(late)
    nodes.until(nodes.caught_up, "the restart")
    assert (True, 1) == (bool(nodes.transfers), late.replica().machine.keys_in(GARBAGE))
    nodes.make_leader(late)
    assert (pages, 50) == (check_pages_of(servers), len(servers.connect(late).call("HVALS kept")))


@pytest.mark.slow
@pytest.mark.parametrize("leads", [True, False])
def test_a_damaged_page_is_repaired_and_never_served(leads: bool) -> None:
    """A replica that reads a damaged page gives up its state and gets a sound one, and the client gets the whole hash."""
    servers = RedisServers(limits=TINY_PAGES, kind="pinned")
    node = next(each for each in servers.nodes if each.leads() == leads)
    wire = servers.connect(node)
    fill(wire, b"h", 50)
    servers.until(servers.nodes.caught_up)
    machine = node.replica().machine
    records, key = machine.table.records, data_prefix(PAGES) + machine.first_keys(PAGES, 1)[0]
    records.set(key, records.get(key).replace(b"value", b"wrong"))
    assert [b"value"] * 50 == wire.call("HVALS h")
    servers.until(lambda: node.replica().machine is not machine and servers.nodes.caught_up())
    assert check_pages_of(servers) > 10


@pytest.mark.slow
def test_a_huge_collection_does_not_starve_eviction() -> None:
    """Small keys are evicted in few log entries, although the mean size of the database's keys is far above theirs."""
    servers = RedisServers(1, kind="pinned")
    wire, machine = servers.connect(servers.nodes[1]), servers.nodes[1].replica().machine
    wire.call([b"RPUSH", b"z", *[bytes(1 << 20)] * 3])
    quota = wire.call("MEMORY USAGE z") + 5000
    wire.call([b"MSET", *[b"%d" % (number // 2) for number in range(1000)]])
    wire.pipeline("MULTI", *[f"EXPIRE {number} 999" for number in range(500)], "EXEC")
    before = machine.applied_index
    wire.call(f"CONFIG SET maxmemory {quota}b maxmemory-policy volatile-ttl")
    servers.until(
        lambda: machine.key_count < 100 and not machine.namespaces.is_over_share(*machine.namespaces.evicting)
    )
    assert machine.applied_index - before < 20
    assert 3 == wire.call("LLEN z")


def test_a_large_commit_is_encoded_in_steps() -> None:
    """Commands that pause after every step, in a script too, and whose pages are encoded in parts, store what they should."""
    servers = RedisServers(1, limits=TINY_PAGES, settings=replace(LONG_DEADLINE, turn_us=0))
    wire, pairs = servers.connect(servers.nodes[1]), [b"%d" % (number // 2) for number in range(600)]
    script = b"redis.call('zadd', KEYS[1], unpack(ARGV)) return redis.call('zrange', KEYS[1], 0, -1)"
    assert pairs[::2] == wire.call([b"EVAL", script, b"1", b"z", *pairs])
    assert [150, pairs[2::4]] == wire.pipeline([b"ZREM", b"z", *pairs[::4]], "ZRANGE z 0 -1")
    assert "WRONGTYPE" in wire.call([b"EVAL", b"return redis.call('sunion', KEYS[1], KEYS[2])", b"2", b"{z}s", b"z"])
    assert check_pages_of(servers) > 64


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("in_script", [False, True])
def test_a_refused_call_frees_its_collections_at_once(in_script: bool) -> None:
    """Its memory is no longer counted, so it must not wait for the garbage collector, which runs rarely."""
    servers = RedisServers(1, limits=LimitsSection(redis_call_bytes_max=20_000))
    wire, command = servers.connect(servers.nodes[1]), [b"COPY", b"{t}h", b"{t}copy"]
    for first in range(0, 30, 10):
        wire.call([b"HSET", b"{t}h", *(part for at in range(first, first + 10) for part in (b"%d" % at, bytes(1000)))])
    gc.collect()
    gc.disable()
    try:
        before = sum(isinstance(each, Collection) for each in gc.get_objects())
        script = [b"EVAL", b"return redis.call(unpack(ARGV))", b"1", b"{t}"]
        assert "limits.redis_call_bytes_max" in wire.call(script + command if in_script else command)
        assert before == sum(isinstance(each, Collection) for each in gc.get_objects())
    finally:
        gc.enable()


def test_the_deletion_of_pages_stops_when_a_restore_begins(servers: RedisServers) -> None:
    """The deletion that is in flight is not followed by another."""
    wire, leader = servers.connect(), servers.nodes.lead()
    engine, replica = leader.engine, leader.replica()
    fill(wire, b"gone", 3 * DELETED_AT_ONCE_MAX)
    engine.caching.page_gc._in_flight.add(replica)
    wire.call("DEL gone")
    step = CollectGarbage(replica.raft.term, replica.machine.first_keys(GARBAGE, 1), 1)
    result = servers.nodes.ask(leader, step, shard=SHARD)
    engine.registry.restoring = True
    engine.caching.page_gc._continue(replica, result)
    engine.registry.restoring = False
    assert not engine.caching.page_gc._in_flight


@pytest.mark.slow
def test_an_element_must_fit_into_one_request_with_all_its_parts() -> None:
    """No split or restore could copy the page of a field and a value that both have the largest size."""
    wire = RedisServers(limits=LimitsSection()).connect()
    assert "limits.value_bytes_max" in wire.call([b"HSET", b"h", bytes(1 << 20), bytes(16 << 20)])
    assert 0 == wire.call("EXISTS h")
