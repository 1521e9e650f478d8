"""A pinned database behaves like one Redis: any keys go together, a pipeline keeps its order, and scripts list keys."""

from collections.abc import Callable
from types import SimpleNamespace

import pytest

from raftcache.auth.roles import Privilege, Role
from raftcache.catalog.namespaces import NamespaceChange
from raftcache.config.settings import LimitsSection, RedisSection
from raftcache.gateway.redis.commands.listing import scan
from raftcache.gateway.redis.rpcs import LEADER_CALL
from raftcache.redis.commands import listing
from raftcache.shard.request import CallbackSink, ReplySink, Request
from raftcache.statemachine.model.slots import SHARD_WIDE, pinned_slot
from raftcache.statemachine.operations import Delete, Operation, PutMany
from raftcache.statemachine.tables.namespace_table import NamespaceTable
from tests.framework.auth import prefix_role
from tests.framework.fakes.records import MemoryRecords
from tests.framework.gateway.redis_servers import RedisServers, SecuredServers, Wire, script
from tests.framework.nodes.cluster import SHARD
from tests.simulation.zoo import broken

SCAN_ALL = """
local cursor, found = '0', {}
repeat
    local page = redis.call('scan', cursor, 'match', '%s', 'count', 300)
    cursor = page[1]
    for _, key in ipairs(page[2]) do found[#found + 1] = key end
until cursor == '0'
return found
"""


@pytest.fixture(scope="module")
def servers() -> RedisServers:
    return RedisServers(shards=2, kind="pinned")


@pytest.fixture
def wire(servers: RedisServers) -> Wire:
    """A new connection to an empty database."""
    wire = servers.connect()
    wire.call("FLUSHALL")
    return wire


def recreate(servers: RedisServers, *, pinned: bool) -> None:
    """Drops database 0, creates it again, and waits until all nodes know."""
    catalog = servers.by_node[servers.nodes.lead()].services.databases.catalog
    change = NamespaceChange(pinned=pinned)
    catalog.update(lambda old: old.without(old.named("redis-0")).with_new("redis-0", change), lambda _: None)
    servers.until(
        lambda: all(each.services.databases.is_pinned("redis-0") is pinned for each in servers.by_node.values())
    )


@pytest.mark.slow
def test_any_keys_go_together_from_the_first_command_on(wire: Wire) -> None:
    """Each command is the first of its database. A script needs no KEYS, and may have an empty string among them."""
    assert [b"OK", 1, b"OK", [None, b"1"]] == wire.pipeline("SELECT 1", "MSETNX a 1 b 2", "RENAME a c", "MGET a c")
    assert [1, 1] == wire.pipeline("SELECT 2", "WATCH a b", "MULTI", "INCR c", "INCR d", "EXEC")[-1]
    source = "return redis.call('incr', 'x') + redis.call('incr', 'y') + #KEYS"
    assert [b"OK", 2, 6] == wire.pipeline("SELECT 3", script(source), script(source, "", "z"))
    assert [b"OK", 1, 3] == wire.pipeline("MULTI", "SELECT 4", "MSETNX a 1 b 1", script("return 3"), "EXEC")[-1]


@pytest.mark.slow
def test_a_refused_transaction_writes_no_key(wire: Wire) -> None:
    """In a sharded database the other slot would be written."""
    append = [b"APPEND", b"k", bytes(600_000)]
    assert "limits.value_bytes_max" in wire.pipeline("MULTI", "INCR elsewhere", append, append, "EXEC")[-1]
    assert 0 == wire.call("DBSIZE")


def test_a_pipeline_keeps_its_order_across_a_flush(servers: RedisServers, wire: Wire) -> None:
    """The first write is held up while the database gets another slot. The second neither overtakes it nor fails."""
    nodes = servers.nodes
    shard = wire.connection.client.env.gateway.routes.slot_owners()[pinned_slot_of(wire)]
    wire, other = (
        servers.connect(next(each for each in nodes if not each.leads(shard))),
        servers.connect(nodes.lead(shard)),
    )
    wire.call("SETRANGE session 0 x")
    nodes.hold_calls = lambda call: call.kind == LEADER_CALL.number
    wire.send("SETRANGE data 0 x")
    nodes.run()
    wire.send("SET flag 1")
    nodes.run()
    assert [[None, None], b"OK"] == other.pipeline("MGET data flag", "FLUSHDB")
    held, nodes.held, nodes.hold_calls = nodes.held, [], lambda call: False
    for call in held:
        nodes.let_go(call)
    assert ([1, b"OK"], [b"x", b"1", None]) == (wire.replies(2), other.call("MGET data flag session"))


@pytest.mark.slow
@pytest.mark.parametrize(("quota", "written"), [(0, 20), (10_000, 5)])
def test_a_pipeline_of_sets_is_applied_once_when_its_leader_dies(quota: int, written: int) -> None:
    """It travels as one operation. The retry leaves a later write alone, and gets each SET's own reply."""
    servers = RedisServers(kind="pinned")
    wire, leader = servers.connect(), servers.nodes.lead()
    wire.pipeline(f"CONFIG SET maxmemory {quota}b", "SET 0 0")
    servers.nodes.lose_answers = lambda call: call.target == leader.node
    servers.nodes.hold_calls = lambda call: call.kind == LEADER_CALL.number and call.target == leader.node
    wire.send(*[f"SET {number} {'v' * 1000}" for number in range(20)])
    servers.nodes.run()
    assert [written, b"OK"] == servers.connect(leader).pipeline("DBSIZE", "SET 0 later")
    leader.crash()
    assert [b"OK"] * written + ["OOM"] * (20 - written) == [reply.split()[0] for reply in wire.replies(20)]
    assert (b"later", written) == (wire.call("GET 0"), wire.call("DBSIZE"))
    session = wire.connection.client.slot_queues._dispatcher._write_queues[SHARD, "small", "redis-0", 0].session
    assert (session.next_sequence, 0) == (session.first_unacked, session.in_flight_bytes)


def pinned_slot_of(wire: Wire) -> int:
    return pinned_slot(wire.connection.client.env.gateway.routes.namespace("redis-0"))


@pytest.mark.slow
def test_a_transaction_is_not_run_on_another_kind_of_database() -> None:
    """It was grouped by slots, and would not be atomic in the pinned database. The next one is."""
    servers = RedisServers(kind="sharded")
    before, across = servers.connect(), servers.connect()
    for wire in (before, across):
        wire.pipeline("MULTI", "INCR a", "INCR b")
    assert "--pinned" in servers.connect().call("RENAME a b")
    recreate(servers, pinned=True)
    assert ["TRYAGAIN"] * 2 == [reply.split()[0] for reply in before.call("EXEC")]
    assert across.pipeline("INCR c", "EXEC")[-1].startswith("EXECABORT")
    assert [0, 1] == before.pipeline("DBSIZE", "MSETNX a 1 b 1")


def test_a_connection_notices_that_its_database_is_no_longer_pinned() -> None:
    """It remembers the kind of its database for one turn only."""
    servers = RedisServers(kind="pinned")
    wire = servers.connect()
    wire.call("SET a 1")
    recreate(servers, pinned=False)
    assert [b"OK", [b"1", b"2"]] == wire.pipeline("MSET a 1 b 2", "MGET a b")


@pytest.mark.slow
@pytest.mark.interpreted
def test_a_build_that_remembers_the_kind_of_a_database_is_caught() -> None:
    """The previous test fails for it."""
    with broken("database_kind_checked_once"), pytest.raises(AssertionError, match="TRYAGAIN"):
        test_a_connection_notices_that_its_database_is_no_longer_pinned()


@pytest.mark.slow
def test_a_pipeline_waits_once_for_a_database_that_cannot_be_created() -> None:
    """The connection is closed at the first command's deadline."""
    servers = RedisServers(settings=RedisSection(deadline_ms=500))
    node = servers.nodes.lead()
    wire, begun_ns = servers.connect(node), node.clock.monotonic_ns()
    servers.nodes.isolate(node)
    wire.call("SELECT 1")
    assert wire.times_out(*["GET a"] * 20)
    assert node.clock.monotonic_ns() - begun_ns < 1e9


@pytest.mark.long
def test_large_batches_of_a_cache_are_atomic(wire: Wire) -> None:
    """These are Django's `set_many`, `get_many` and `delete_many`."""
    keys = [b":1:page:%d" % number for number in range(20_000)]
    pairs = [word for key in keys for word in (key, bytes(200))]
    replies = wire.pipeline("MULTI", [b"MSET", *pairs], *[[b"EXPIRE", key, b"300"] for key in keys], "EXEC")[-1]
    assert ([b"OK", *[1] * len(keys)], pairs[1::2]) == (replies, wire.call([b"MGET", *keys]))
    assert len(keys) == wire.call([b"DEL", *keys])


# --- Listing keys -----------------------------------------------------------------------------------------------------


def test_a_listing_sees_the_writes_before_it(wire: Wire) -> None:
    """That holds in a transaction and in a script, also for expired keys and for types."""
    wire.pipeline("MSET p:old 1 p:gone 1 other 1", "HSET p:hash f v")
    listed = ["KEYS p:[no]*", "SCAN 0 MATCH p:* TYPE hash", "DBSIZE"]
    replies = wire.pipeline(
        "WATCH w", "MULTI", "SET p:new 1", "DEL p:gone", "SET other 2", *listed, "DEL p:old", "DBSIZE", "EXEC"
    )[-1]
    assert [[b"p:old", b"p:new"], [b"0", [b"p:hash"]], 4, 1, 3] == replies[3:]
    assert [b"0", [b"p:hash"]] == wire.call("SCAN 0 TYPE HASH")
    source = "redis.call('pexpire', 'p:new', 0) redis.call('set', 'p:2', 1) return redis.call('keys', 'p:*')"
    assert [b"p:hash", b"p:2"] == wire.call(script(source))


@pytest.mark.slow
@pytest.mark.parametrize("restricted", [False, True])
def test_a_script_scans_each_key_that_its_user_may_read_once(restricted: bool) -> None:
    """There are more keys than a page holds, and the script has changed some."""
    servers = SecuredServers(kind="pinned")
    wire = servers.signed_in("root")
    keys = [b"m:%d" % number for number in range(1100)]
    wire.call([b"MSET", b"o:1", b"", b"m:gone", b"", *[word for key in keys for word in (key, b"")]])
    if restricted:
        wire = servers.signed_in("ada", prefix_role(b"m:"), Role(privileges=(Privilege.SCRIPTS,)))
    found = wire.call(script("redis.call('del', 'm:gone') redis.call('mset', 'm:new', 1, 'm:7', 1)" + SCAN_ALL % "*"))
    assert sorted([*keys, b"m:new", *[b"o:1"] * (not restricted)]) == sorted(found)


def test_a_listing_leaves_out_the_keys_of_other_users() -> None:
    """A transaction carries the user's rights although it has no script."""
    servers = SecuredServers(kind="pinned")
    servers.signed_in("root").call("MSET m:a 1 o:a 1")
    replies = servers.signed_in("ada", prefix_role(b"m:")).pipeline(
        "MULTI", "GET m:a", "KEYS *", "SCAN 0", "DBSIZE", "EXEC"
    )
    assert [b"1", [b"m:a"], [b"0", [b"m:a"]], 1] == replies[-1]


@pytest.mark.slow
def test_a_scan_in_a_script_returns_a_thousand_keys_whatever_its_count(wire: Wire) -> None:
    """Another script can go on from its cursor."""
    keys = [b"m:%d" % number for number in range(2100)]
    wire.call([b"MSET", *[word for key in keys for word in (key, b"")]])
    cursor, pages = b"0", []
    while cursor != b"0" or not pages:
        cursor, page = wire.call([*script("return redis.call('scan', ARGV[2], 'count', 1)"), cursor])
        pages.append(page)
    assert [1000, 1000, 100] == [len(page) for page in pages]
    assert sorted(keys) == sorted(key for page in pages for key in page)


@pytest.mark.interpreted
@pytest.mark.slow
def test_a_scan_does_work_only_for_the_keys_under_its_prefix(monkeypatch: pytest.MonkeyPatch) -> None:
    """The script deletes and counts as it goes. The work limit is too low to pass over all keys, or over the deleted
    ones for each page.
    """
    for module in (listing, scan):
        monkeypatch.setattr(module, "PAGE_KEYS_MAX", 4)
    wire = RedisServers(kind="pinned", limits=LimitsSection(redis_call_work_max=1000)).connect()
    for prefix in b"abcdefghijklmnop":
        wire.call([b"MSET", *[word for number in range(150) for word in (b"%c:%d" % (prefix, number), b"")]])
    clear = SCAN_ALL.replace("found[#found + 1] = key", "redis.call('del', key) found = redis.call('dbsize')")
    assert 15 * 150 == wire.call(script(clear % "c:*"))
    assert "limits.redis_call_work_max" in wire.pipeline("MULTI", "DEL a:1", *["KEYS *x"] * 3, "EXEC")[-1]


def test_later_listings_see_the_writes_between_them(wire: Wire) -> None:
    """SCAN and DBSIZE continue from what they have found before."""
    wire.call("MSET a 1 b 1")
    writes = ["SET c 1", "DEL a", "SET a 2", "SET a 3", "PEXPIRE c 0", "SADD d x", "SREM d x", "SET e 1 PXAT 1"]
    replies = wire.pipeline("MULTI", *[each for write in writes for each in (write, "SCAN 0", "DBSIZE")], "EXEC")[-1]
    expected = [b"abc", b"bc", b"abc", b"abc", b"ab", b"abd", b"ab", b"ab"]
    assert expected == [b"".join(sorted(keys)) for _, keys in replies[1::3]]
    assert [len(each) for each in expected] == replies[2::3]


def interfere(servers: RedisServers, write: Callable[[int, int], Operation], most: int) -> list[Request]:
    """Makes a plain write reach the leader a tick before each of the next `most` commits and comparisons of its executor.
    `write` gets the write's number and the namespace. Returns the list to which the writes are appended.
    """
    leader, sent = servers.nodes.lead(), []
    executor = servers.by_node[leader]._executor

    def submit(requests: list[Request], sink: ReplySink) -> None:
        if len(sent) < most:
            first, operation = requests[0], write(len(sent), requests[0].operation.namespace)
            slot = SHARD_WIDE if isinstance(operation, PutMany) else first.slot
            sent.append(Request(None, operation, slot, first.deadline_ns, first.shard))
            leader.server.submit(sent[-1:], CallbackSink(lambda _: None))
        servers.by_node[leader].env.loop.call_later(0, lambda: leader.server.submit(requests, sink))

    executor._env.submitter = SimpleNamespace(submit=submit)
    return sent


@pytest.mark.slow
@pytest.mark.parametrize("count", ["#redis.call('keys', 'p:*')", "#redis.call('scan', 0)[2]", "redis.call('dbsize')"])
def test_a_script_commits_only_what_is_true_of_the_keys_at_its_commit(count: str) -> None:
    """Plain puts create keys all the time. The script still ends, and has counted exactly those that precede it."""
    servers = RedisServers(kind="pinned")
    sent = interfere(servers, lambda number, namespace: PutMany([b"p:%d" % number], [b""], namespace=namespace), 50)
    counted = servers.connect().call(script(f"local n = {count} redis.call('set', 'result', n) return n"))
    table, namespace = servers.nodes.lead().replica().machine.table, sent[0].operation.namespace
    revisions = [table.get(each.operation.keys[0], namespace).mod_revision for each in sent]
    assert 0 < counted == sum(each < table.get(b"result", namespace).mod_revision for each in revisions) < 50


@pytest.mark.slow
@pytest.mark.parametrize("count", ["#redis.call('keys', '*')", "redis.call('dbsize')"])
@pytest.mark.parametrize("then", ["redis.call('set', 'result', n)", ""], ids=["writes", "reads"])
@pytest.mark.parametrize("creates", [True, False])
def test_a_script_runs_again_if_a_key_is_created_or_deleted_under_it(count: str, then: str, creates: bool) -> None:
    """A script that changes nothing has its result checked too."""
    servers = RedisServers(kind="pinned")
    wire = servers.connect()
    wire.call("SET old 1")
    interfere(
        servers, lambda _, at: PutMany([b"new"], [b""], namespace=at) if creates else Delete(b"old", namespace=at), 1
    )
    assert (2 if creates else 0) == wire.call(script(f"local n = {count} {then} return n"))


@pytest.mark.slow
@pytest.mark.parametrize("creates", [True, False])
def test_no_replica_applies_a_delete_that_rests_on_a_stale_count(creates: bool) -> None:
    """The script writes no value. Its listing of other keys, after the count, does not weaken the commit's condition."""
    servers = RedisServers(kind="pinned")
    wire = servers.connect()
    wire.call("MSET kept 1 old 1")
    sent = interfere(
        servers, lambda _, at: PutMany([b"new"], [b""], namespace=at) if creates else Delete(b"old", namespace=at), 1
    )
    source = (
        "local n = redis.call('dbsize') redis.call('keys', 'x*') if n == 2 then redis.call('del', 'kept') end return n"
    )
    assert (3 if creates else 1) == wire.call(script(source))
    servers.until(servers.nodes.caught_up)
    assert all(node.replica().machine.table.get(b"kept", sent[0].operation.namespace) for node in servers.nodes)


def test_the_count_of_created_keys_survives_a_restart() -> None:
    """Otherwise a replica that has restarted would refuse the commit that the others apply."""
    servers = RedisServers(kind="pinned")
    servers.connect().call("MSET a 1 b 1")
    machine = servers.nodes.lead().replica().machine
    records = MemoryRecords()
    machine.namespaces.store(records)
    loaded = NamespaceTable(machine.table.usage)
    loaded.load(records)
    assert [0, 2] == [each.creations for each in loaded.stats.values()]
