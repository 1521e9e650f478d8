"""Redis commands on pages that are not cached: they reply as ever, and the event loop waits for no page."""

import gc
from contextlib import ExitStack
from unittest.mock import patch

import pytest

from raftcache.config.settings import LimitsSection, RedisSection
from raftcache.redis.execution.batch import CallBatch
from raftcache.redis.execution.reruns import RESTARTS_MAX
from raftcache.redis.execution.running_call import RunningCall
from raftcache.redis.runtime.pausing import _CommandStack
from raftcache.redis.waiters.registry import WaiterRegistry
from raftcache.statemachine.model.collection_records import GARBAGE
from tests.framework.gateway.blocked_clients import block, pass_ticks
from tests.framework.gateway.redis_servers import COUNT, RedisServers, Wire, Words, script
from tests.framework.nodes.replica_state import cold_pages, make_cold

pytestmark = pytest.mark.slow

NAMES = [f"k{number}" for number in range(150)]
SUM = "local n = 0 for i = 0, 49 do n = n + redis.pcall('incr', 'k' .. i) end return n"
PIPELINES: list[list[Words]] = [
    ["GET k1", "SET k1 7", "GET k1", "GET k2", "INCR k2", "GET k2"],
    [f"GET {name}" for name in NAMES],
    [f"SET {name} 2" for name in NAMES],
    ["MGET " + " ".join(NAMES)],
    ["MULTI", *[f"INCR {name}" for name in NAMES], "EXEC"],
    [script(COUNT, name) for name in NAMES[:20]],
    [script(SUM, "k0")],
    ["HGET hash k7", "HSET hash k99 2 new 3", "HDEL hash k50"],
    ["HMGET hash " + " ".join(NAMES)],
    ["ZADD ranks " + " ".join(f"{number % 7} {name}" for number, name in enumerate(NAMES)), "ZRANGE ranks 0 -1"],
    ["LPUSH list a", "RPOP list 40", "LRANGE list 0 -1"],
    [script("redis.call('incr', 'k3') return redis.call('lrange', KEYS[1], 0, -1)", "list")],
    ["BLPOP list 0"],
    ["KEYS k*"],
    ["SCAN 0 COUNT 999"],
    ["MULTI", "KEYS k1*", "SET k5 1", "DBSIZE", "EXEC"],
    ["DEL hash ranks"],
    ["DEL " + " ".join(NAMES * 80)],
    ["FLUSHDB", "DBSIZE"],
]


def filled(count: int = 1, **options: RedisSection) -> Wire:
    """Returns a client of the leader of a database with plain keys, and with collections of many pages."""
    servers = RedisServers(count, kind="pinned", limits=LimitsSection(collection_page_bytes=128), **options)
    wire, pairs = servers.connect(servers.nodes.lead()), " ".join(f"{name} 1" for name in NAMES)
    wire.pipeline(f"MSET {pairs}", f"HSET hash {pairs}", f"RPUSH list {pairs}", "ZADD ranks 1 " + " 1 ".join(NAMES))
    return wire


def test_commands_reply_as_with_cached_pages() -> None:
    """Each kind of command runs once in effect, and neither the leader nor a follower waits for a page."""
    warm, cold = filled(), filled(3)
    for commands in PIPELINES:
        # These also write a garbage record or the catalog, whose few pages are not requested.
        with cold_pages(cold.servers.nodes, faults_max=4 if commands[0] in ("DEL hash ranks", "FLUSHDB") else 0):
            assert warm.pipeline(*commands) == cold.pipeline(*commands)


@pytest.mark.parametrize(
    "command",
    ["MGET " + " ".join(NAMES), "SCAN 0 COUNT 150 TYPE string", "LRANGE long 0 -1"],
    ids=lambda text: text[:4],
)
def test_a_long_command_requests_many_pages_at_once(command: str) -> None:
    """It waits for the disk far less often than once for each page."""
    servers = RedisServers(1, kind="pinned")
    wire, cache = servers.connect(servers.nodes[1]), servers.nodes[1].page_cache
    wire.pipeline(*[f"SET {name} 1" for name in NAMES], "RPUSH long" + f" {'x' * 400}" * 300, "SCAN 0")
    with cold_pages(servers.nodes):
        wire.call(command)
    assert 2 * cache.waits < cache.prefetcher.reads


@pytest.mark.parametrize("is_read", [True, False])
def test_fields_expire_on_cold_pages(is_read: bool) -> None:
    """Their TTLs are changed there, and then a read misses them at once, or the leader removes them unasked."""
    wire = filled()
    servers, node = wire.servers, wire.servers.nodes[1]
    wire.call("HEXPIRE hash 60 FIELDS 100 " + " ".join(NAMES[:100]))
    with cold_pages(servers.nodes):
        assert [[1], 0, 2] == wire.pipeline("HPERSIST hash FIELDS 1 k0", "HSET hash k1 2", "HINCRBY hash k2 1")
    with cold_pages(servers.nodes):
        waits, reads = node.page_cache.waits, node.page_cache.prefetcher.reads
        node.clock.advance_ns(60 * 10**9)
        assert not is_read or [None, b"1"] == wire.call("HMGET hash k99 k100")
        servers.until(lambda: not node.replica().machine.has_ttls)
    assert 2 * (node.page_cache.waits - waits) < node.page_cache.prefetcher.reads - reads
    assert {*NAMES[:2], *NAMES[100:]} == {name.decode() for name in wire.call("HKEYS hash")}


FIELDS = [f"f{number}".ljust(100, "x") for number in range(3_000)]
SOME = FIELDS[::25]


@pytest.fixture(scope="module")
def large() -> Wire:
    """Returns a client of a database whose collections have hundreds of pages."""
    servers = RedisServers(1, kind="pinned")
    wire = servers.connect(servers.nodes[1])
    wire.call("HSET hash " + " 1 ".join(FIELDS) + " 1")
    wire.call("ZADD ranks " + " ".join(f"{score} {field}" for score, field in enumerate(FIELDS)))
    for command, count in ("SADD set", 3_000), ("SADD few", 80), ("RPUSH list", 3_000):
        wire.call(f"{command} " + " ".join(FIELDS[:count]))
    return wire


@pytest.mark.parametrize(
    "commands",
    [
        ["HGETALL hash"],
        ["LRANGE list 100 1100"],
        ["ZREVRANGE ranks 100 1100"],
        ["HSCAN hash 0 COUNT 1000"],
        ["HRANDFIELD hash 120"],
        ["SINTER few set"],
        ["ZINTER 2 few ranks"],
        *[[f"{command} " + " ".join(SOME)] for command in ("HMGET hash", "SMISMEMBER set", "ZMSCORE ranks")],
        [f"HGET hash {field}" for field in SOME],
        [f"HINCRBY hash {field} 1" for field in SOME],
        ["HSET hash " + " 2 ".join(SOME) + " 2"],
        ["ZADD ranks 2 " + " 2 ".join(FIELDS[1::25])],
        *[[f"{command} " + " ".join(SOME)] for command in ("SADD set", "HDEL hash", "ZREM ranks")],
        ["SPOP set 120"],
        ["ZPOPMIN ranks 60"],
    ],
    ids=lambda commands: commands[0].split()[0],
)
def test_the_pages_of_a_collection_are_read_many_at_once(large: Wire, commands: list[str]) -> None:
    """Commands on many elements wait for the disk a few times, and read few pages that they do not need."""
    cache = large.servers.nodes[1].page_cache
    make_cold(large.servers.nodes)
    waits, reads = cache.waits, cache.prefetcher.reads
    assert not any(isinstance(reply, str) for reply in large.pipeline(*commands))
    assert cache.waits - waits < (60 if commands == ["HGETALL hash"] else 40)
    assert cache.prefetcher.reads - reads < (1_000 if commands == ["HGETALL hash"] else 500)


@pytest.mark.parametrize("command", ["SRANDMEMBER set", "HSCAN hash 0 COUNT 3", "LRANGE list 500 502"])
def test_a_short_command_reads_few_pages(large: Wire, command: str) -> None:
    """It reads little ahead, and chooses the same random element when it begins again."""
    prefetcher = large.servers.nodes[1].page_cache.prefetcher
    make_cold(large.servers.nodes)
    reads = prefetcher.reads
    large.call(command)
    assert prefetcher.reads - reads <= 9


@pytest.mark.parametrize("key", ["other", "hot"])
def test_other_writes_pass_a_suspended_one(key: str) -> None:
    """The suspended write takes effect once, also if they have changed a key that it had read."""
    wire = filled()
    node, other = wire.servers.nodes[1], wire.servers.connect(wire.servers.nodes[1])
    wire.call("RPUSH list" + " element" * 2_000)
    make_cold(wire.servers.nodes)
    other.pipeline("HSET hot a 1", "HSET other a 1")
    wire.send("MULTI", "HINCRBY hot a 10", "LREM list 0 absent", "EXEC")
    waits = node.page_cache.waits
    while node.page_cache.waits < waits + RESTARTS_MAX + 2:
        assert node.scheduler.step()
    with node.page_cache.hanging():
        assert 2 == other.call(f"HINCRBY {key} a 1")
    assert [12 if key == "hot" else 11, 0] == wire.replies(4)[-1]


@pytest.mark.parametrize("command", ["LREM list 0 element", "LREM list 0 absent", "LPOS list absent"])
def test_a_suspended_call_notices_that_a_watched_key_comes_and_goes(command: str) -> None:
    """The key is absent both when the transaction reads it and when it ends."""
    wire = filled()
    node, other = wire.servers.nodes[1], wire.servers.connect(wire.servers.nodes[1])
    length = wire.call("RPUSH list" + " element" * 2_000)
    make_cold(wire.servers.nodes)
    other.pipeline("HSET hot a 1", "DEL hot")
    wire.call("WATCH hot")
    wire.send("MULTI", command, "EXEC")
    waits = node.page_cache.waits
    while node.page_cache.waits < waits + RESTARTS_MAX + 2:
        assert node.scheduler.step()
    with node.page_cache.hanging():
        assert [1, 1] == other.pipeline("HSET hot a 1", "HDEL hot a")
    assert (None, length) == (wire.replies(3)[-1], other.call("LLEN list"))


@pytest.mark.interpreted
def test_flushed_collections_are_deleted_many_at_once() -> None:
    """Their keys, garbage records and pages are all requested ahead."""
    servers = RedisServers(1, kind="pinned", limits=LimitsSection(collection_page_bytes=128), memtable_bytes=1)
    node = servers.nodes[1]
    wire, machine = servers.connect(node), node.engine.local(1).machine
    wire.pipeline(*[f"RPUSH {name}" + " element" * 30 for name in NAMES])
    with (
        cold_pages(servers.nodes, faults_max=4),
        patch.object(node.engine.caching.page_gc, "_in_flight", {node.engine.local(1)}),
    ):
        wire.call("FLUSHDB")
        servers.until(lambda: len(NAMES) == machine.keys_in(GARBAGE))
        make_cold(servers.nodes)
        waits = node.page_cache.waits
    servers.until(lambda: not machine.keys_in(GARBAGE))
    assert node.page_cache.waits - waits < len(NAMES) // 2


def test_other_calls_pass_one_that_waits_for_the_disk() -> None:
    """The slot goes on reading and committing, and the late call sees their writes."""
    wire = filled()
    nodes, other = wire.servers.nodes, wire.servers.connect(wire.servers.nodes[1])
    make_cold(nodes)
    other.call("HSET hot a 1")
    with nodes[1].page_cache.hanging():
        wire.send("MULTI", "HINCRBY hot a 10", "HGET hash k7", "EXEC")
        nodes.run()
        assert [2, b"2"] == [other.call("HINCRBY hot a 1"), other.call("HGET hot a")]
    assert [12, b"1"] == wire.replies(4)[-1]


def test_a_pipelined_get_sees_no_older_state_than_the_cold_get_before_it() -> None:
    """Another client writes the cached key while the first GET waits."""
    wire = filled()
    nodes, other = wire.servers.nodes, wire.servers.connect(wire.servers.nodes[1])
    make_cold(nodes)
    other.call("SET k2 old")
    with nodes[1].page_cache.hanging():
        wire.send("GET k1", "GET k2")
        nodes.run()
        other.call("SET k2 new")
    assert [b"1", b"new"] == wire.replies(2)


def test_a_suspended_read_sees_one_version_of_its_collection() -> None:
    """A write of pages before and behind the place where the read waits is seen wholly or not at all."""
    wire = filled()
    node, other = wire.servers.nodes[1], wire.servers.connect(wire.servers.nodes[1])
    wire.call("RPUSH list" + " element" * 2_000)
    make_cold(wire.servers.nodes)
    other.pipeline("LINDEX list 0", "LINDEX list -1")
    wire.send("LRANGE list 0 -1")
    waits = node.page_cache.waits
    while node.page_cache.waits < waits + RESTARTS_MAX + 2:
        assert node.scheduler.step()
    with node.page_cache.hanging():
        wire.servers.nodes.run()
        other.pipeline("MULTI", "LSET list 0 new", "LSET list -1 new", "EXEC")
    (elements,) = wire.replies(1)
    assert [b"new", b"new"] == [elements[0], elements[-1]]


def live_stacks() -> set[_CommandStack]:
    """Returns the stacks of this process on which a command is running or suspended."""
    return {each for each in gc.get_objects() if type(each) is _CommandStack and not each.dead}


@pytest.mark.parametrize("command", ["HINCRBY hash k7 1", script(SUM, "k0")], ids=["command", "script"])
def test_a_call_ends_at_its_deadline_while_the_disk_hangs(command: Words) -> None:
    """It has no effect, and leaves no memory and no stack behind."""
    wire = filled(settings=RedisSection(deadline_ms=2_000, turn_us=0))
    servers = wire.servers
    make_cold(servers.nodes)
    of_other_tests = live_stacks()
    with servers.nodes[1].page_cache.hanging():
        assert wire.times_out(command)
        for _ in range(3):
            servers.tick()
        assert 0 == servers.by_node[servers.nodes[1]].env.gateway.in_flight.total
        assert set() == live_stacks() - of_other_tests
    assert [b"1", b"1"] == servers.connect(servers.nodes[1]).pipeline("HGET hash k7", "GET k0")


def test_each_blocked_client_is_woken_as_soon_as_its_key_is_loaded() -> None:
    """The key has left the memtable and the cache right after its write. No tick is needed."""
    servers = RedisServers(1, kind="pinned", memtable_bytes=1)
    node = servers.nodes[1]
    writer, *clients = [servers.connect(node) for _ in range(3)]
    for blocked in clients:
        blocked.send("BLPOP jobs 0")
    make_cold(servers.nodes)
    server = servers.by_node[node]
    server._executor._handoffs.waiters = WaiterRegistry(server.env)  # The test reports the writes itself.
    (shard_id, shard), *_ = server._waiters._shards.items()
    (namespace, key), *_ = shard.queues
    for blocked in clients:
        writer.call("RPUSH jobs element")
        node.engine.storage.flusher.flush(node.replica(), lambda: None)
        servers.nodes.run()
        node.page_cache.prefetcher._recent.clear()  # A page that was loaded just now is left to a page fault.
        node.page_cache.drop()
        with node.page_cache.hanging():
            server._waiters.on_written(shard_id, namespace, [key])
            servers.nodes.run()
            assert b"element" not in blocked.received
        servers.nodes.run()
        assert b"element" in blocked.received
        make_cold(servers.nodes)


def test_concurrent_writes_on_cold_pages_each_take_effect_once() -> None:
    """Pipelines that begin again, are suspended and conflict with each other lose and repeat no increment."""
    servers = filled(3).servers
    wires = [servers.connect(node) for node in servers.nodes for _ in range(2)]
    commands = ["LREM list 0 absent", *[f"HINCRBY hash {name} 1" for name in NAMES[::5]], "ZINCRBY ranks 1 k9"]
    make_cold(servers.nodes)
    for node in servers.nodes:
        node.page_cache.drop(pages_max=20)
    for wire in wires:
        wire.send(*commands)
    replies = sorted(wire.replies(len(commands))[1:-1] for wire in wires)
    assert [[count] * 30 for count in range(2, 8)] == replies


@pytest.mark.parametrize(
    ("command", "reply", "known"),
    [("HGET {} f", b"1", True), ("HGET {} f", b"1", False), ("HINCRBY {} f 1", 2, True)],
)
def test_a_deep_pipeline_on_a_slow_disk_may_outlast_one_deadline(command: str, reply: object, known: bool) -> None:
    """The disks finish one group of reads in each tick, which is progress."""
    servers = RedisServers(kind="pinned", settings=RedisSection(deadline_ms=2_000))
    wire, names = servers.connect(), [f"k{number}" for number in range(1000)]
    wire.pipeline(*[f"HSET {name} f 1" for name in names])
    make_cold(servers.nodes, known=known)
    if known:
        wire.call("HGET k0 f")
    wire.send(*[command.format(name) for name in names])
    for _ in range(200):
        with ExitStack() as disks:
            for node in servers.nodes:
                disks.enter_context(node.page_cache.hanging())
            servers.tick()
    assert {reply} == set(wire.replies(len(names)))


@pytest.mark.interpreted
def test_a_pipeline_that_is_cut_at_a_handoff_requests_no_pages_for_its_rest() -> None:
    """It has missed pages before the cut, and misses them again in its shorter run."""
    wire, maybe_cut, cuts = filled(), RunningCall.maybe_cut, list[tuple[RunningCall, int]]()
    servers, cache = wire.servers, wire.servers.nodes[1].page_cache
    blocked = block(servers.connect(servers.nodes[1]), "BLPOP jobs 0")

    def cut_and_drop_pages(run: RunningCall) -> bool:
        cache.prefetcher._recent.clear()
        cache.drop()
        cuts.append((run, run.read_ahead.restarts))
        return maybe_cut(run)

    make_cold(servers.nodes)
    with patch.object(RunningCall, "maybe_cut", cut_and_drop_pages):
        replies = wire.pipeline("HLEN hash", "RPUSH jobs a", "LPOP jobs", "LINDEX list 99", "ZSCORE ranks k9")
    assert ([150, 1, None, b"1", b"1"], [[b"jobs", b"a"]]) == (replies, blocked.replies(1))
    ((run, restarts_before_cut),) = cuts
    assert 0 < restarts_before_cut < run.read_ahead.restarts


@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        (["LREM list 0 absent", "RPUSH jobs a", "LPOP jobs"], [0, 1, None]),
        (["RPUSH jobs a", "LREM list 0 absent", "LPOP jobs", "INCR k1"], [1, 0, None, 2]),
    ],
)
def test_a_suspended_pipeline_does_not_overtake_a_blocked_client(commands: list[str], expected: list[object]) -> None:
    """It runs again in its slot's queue."""
    wire = filled()
    servers, cache = wire.servers, wire.servers.nodes[1].page_cache
    wire.call("RPUSH list" + " element" * 2_000)
    blocked = block(servers.connect(servers.nodes[1]), "BLPOP jobs 0")
    make_cold(servers.nodes)
    waits = cache.waits
    assert (expected, [[b"jobs", b"a"]]) == (wire.pipeline(*commands), blocked.replies(1))
    assert cache.waits > waits + RESTARTS_MAX


@pytest.mark.parametrize("destination", ["list", "new"])
def test_a_handoff_waits_for_the_pages_of_the_woken_client(destination: str) -> None:
    """BLMOVE needs its destination only when it has an element."""
    wire = filled()
    blocked = block(wire.servers.connect(wire.servers.nodes[1]), f"BLMOVE jobs {destination} LEFT LEFT 0")
    make_cold(wire.servers.nodes)
    assert ([1, None], [b"a"]) == (wire.pipeline("RPUSH jobs a", "LPOP jobs"), blocked.replies(1))


def test_a_handoff_wakes_a_consumer_whose_group_is_on_a_cold_page() -> None:
    """XADD does not need that page. The entry is still added and delivered in one commit."""
    wire, groups = filled(), [f"XGROUP CREATE s {name} $ MKSTREAM" for name in NAMES]
    wire.pipeline(*groups, *["XADD s * f " + "v" * 100] * 50, "XREADGROUP GROUP k7 a STREAMS s >")
    blocked = block(wire.servers.connect(wire.servers.nodes[1]), "XREADGROUP GROUP k7 a BLOCK 0 STREAMS s >")
    make_cold(wire.servers.nodes)
    machine = wire.servers.nodes[1].replica().machine
    before, added = machine.revision, wire.call("XADD s * f v")
    assert [[[b"s", [[added, [b"f", b"v"]]]]]] == blocked.replies(1)
    assert before + 1 == machine.revision


def test_a_handoff_does_not_wait_for_a_disk_that_hangs() -> None:
    """The push commits alone, and the next one does not wait at all. The clients are served when the disk is back."""
    wire = filled()
    node = wire.servers.nodes[1]
    blocked = [block(wire.servers.connect(node), "BLMOVE jobs list LEFT LEFT 0") for _ in range(2)]
    make_cold(wire.servers.nodes)
    wire.pipeline("HSET jobs a 1", "DEL jobs")
    with node.page_cache.hanging():
        wire.received.clear()
        wire.send("RPUSH jobs a")
        wire.servers.nodes.run()
        assert not wire.received
        pass_ticks(wire.servers, 2)
        assert b":1\r\n" == wire.received
        wire.send("RPUSH jobs b")
        wire.servers.nodes.run()
        assert b":1\r\n:2\r\n" == wire.received
    assert [[b"a"], [b"b"]] == sorted(each.replies(1) for each in blocked)


@pytest.mark.parametrize("cold_read", ["HLEN hash", "LREM list 0 absent"])
def test_a_pipeline_that_misses_a_page_after_its_push_keeps_the_handoff(cold_read: str) -> None:
    """The client waits at a follower, and so could not be woken a second time soon enough."""
    wire = filled(3)
    servers = wire.servers
    blocked = block(servers.connect(next(node for node in servers.nodes if not node.leads())), "BLPOP jobs 0")
    pass_ticks(servers, 2)
    make_cold(servers.nodes)
    assert wire.pipeline("RPUSH jobs a", cold_read, "LPOP jobs")[-1] is None
    assert [[b"jobs", b"a"]] == blocked.replies(1)


def test_a_woken_client_with_cold_pages_keeps_its_turn() -> None:
    """The younger one would take both elements."""
    wire = filled()
    older, younger = (
        block(wire.servers.connect(wire.servers.nodes[1]), command)
        for command in ("BLMOVE jobs list LEFT LEFT 0", "BLMPOP 0 1 jobs LEFT COUNT 5")
    )
    make_cold(wire.servers.nodes)
    wire.call("RPUSH jobs a b")
    assert ([b"a"], [[b"jobs", [b"b"]]]) == (older.replies(1), younger.replies(1))


def test_a_push_whose_pages_do_not_fit_into_memory_holds_up_no_other_write() -> None:
    """It gives up its handoff, and never waits for the disk in its slot's queue."""
    wire = filled()
    servers, node = wire.servers, wire.servers.nodes[1]
    wire.call("RPUSH list" + " element" * 2_000)
    blocked = block(servers.connect(node), "BLPOP jobs 0")
    make_cold(servers.nodes)
    node.page_cache.drop(pages_max=20)
    wire.send("MULTI", "LREM list 0 absent", "RPUSH jobs a", "EXEC")
    batches = servers.by_node[node]._executor._scheduler.queues
    while node.scheduler.step():
        running = [run.view for each in batches.values() for batch in each.batches for run in batch.unfinished]
        assert not any(view.is_suspended for view in running if view is not None)
    assert ([0, 1], [[b"jobs", b"a"]]) == (wire.replies(4)[-1], blocked.replies(1))


@pytest.mark.interpreted
def test_a_suspended_push_returns_to_its_slot_only_once() -> None:
    """Its pages are gone each time that it gets there, so it would go back and forth for ever."""
    wire = filled()
    servers, node = wire.servers, wire.servers.nodes[1]
    wire.call("RPUSH list" + " element" * 2_000)
    blocked = block(servers.connect(node), "BLPOP jobs 0")
    make_cold(servers.nodes)
    wire.send("MULTI", "LREM list 0 absent", "RPUSH jobs a", "EXEC")
    reruns, moved = servers.by_node[node]._executor._reruns, list[CallBatch]()
    move_to_slot = reruns._move_to_slot

    def move_and_drop_pages(batch: CallBatch) -> None:
        if len(moved) < 3:
            node.page_cache.prefetcher._recent.clear()
            node.page_cache.drop()
        moved.append(batch)
        move_to_slot(batch)

    with patch.object(reruns, "_move_to_slot", move_and_drop_pages):
        assert ([0, 1], [[b"jobs", b"a"]], 1) == (wire.replies(4)[-1], blocked.replies(1), len(moved))


def test_a_suspended_pipeline_may_fail_after_its_push() -> None:
    """The disk hangs until the deadline. The call has no effect, and the client stays blocked."""
    wire = filled(settings=RedisSection(deadline_ms=2_000))
    servers, node = wire.servers, wire.servers.nodes[1]
    wire.call("RPUSH list" + " element" * 2_000)
    blocked = block(servers.connect(node), "BLPOP jobs 0")
    make_cold(servers.nodes)
    wire.send("LINDEX list 1000", "RPUSH jobs a", "LREM list 0 absent")
    waits = node.page_cache.waits
    while node.page_cache.waits < waits + RESTARTS_MAX + 10:
        assert node.scheduler.step()
    with node.page_cache.hanging():
        pass_ticks(servers, 40)
    assert (0, b"") == (servers.connect(node).call("LLEN jobs"), blocked.received)
