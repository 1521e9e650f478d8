"""Redis commands, TTLs, eviction, namespaces, splits and access control, each beside a caching client."""

import asyncio
from dataclasses import replace

import pytest

from raftcache.auth.roles import Privilege, Role
from raftcache.catalog.jobs import JobState
from raftcache.catalog.namespaces import NamespaceChange
from raftcache.shard.cache.eviction.evictor import SLACK_KEYS
from raftcache.shard.client_cache.leader import copy_lifetime_ms
from raftcache.statemachine.operations import Get, GrantLease, KeyEntry, Put, PutMany, TtlKind
from raftcache.statemachine.tables.namespaces import Eviction
from tests.framework.auth import AuthBench, prefix_role
from tests.framework.gateway.redis_servers import LIMITS, RedisServers
from tests.framework.nodes.caching_client import MISS, SteppedCachingClient
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode, administer
from tests.framework.nodes.split_cluster import SplitCluster

CACHING = Role(privileges=(Privilege.CACHE,))


@pytest.mark.slow
@pytest.mark.parametrize(
    "commands",
    [
        ["SET k new"],
        ["SETRANGE k 0 new"],
        ["MSET k new other new"],
        ["PEXPIRE k 1"],
        ["MULTI", "DEL k", "HSET k f v", "EXEC"],
        ["RPUSH {k}list v", "BLMOVE {k}list {k}absent LEFT LEFT 0"],
        pytest.param(["EVAL redis.call('del',KEYS[1]) 1 k"], marks=pytest.mark.slow),
        ["FLUSHDB"],
    ],
    ids=lambda commands: commands[-1].split()[0],
)
def test_a_redis_write_succeeds_only_when_a_stopped_client_serves_its_copy_no_more(commands: list[str]) -> None:
    """The Redis client sees no error while it waits."""
    servers = RedisServers(kind="sharded")
    wire = servers.connect()
    wire.call("SET k old")
    client = SteppedCachingClient(servers.nodes.lead(), "redis-0").hold(b"k", b"{k}absent")
    assert [] == [reply for reply in wire.pipeline(*commands) if isinstance(reply, str)]
    assert MISS == client.read(b"k")


@pytest.mark.slow
def test_a_waiting_redis_write_holds_up_neither_the_puts_beside_it_nor_its_session() -> None:
    """The other connection sends more puts than the session's window holds."""
    servers = RedisServers(kind="sharded")
    waiting, other = servers.connect(), servers.connect()
    client = SteppedCachingClient(servers.nodes.lead(), "redis-0").hold(b"k")
    waiting.send("SET k new")
    assert {b"OK"} == set(other.pipeline(*[f"SET {number} v" for number in range(1100)]))
    assert (None, b"") == (client.read(b"k"), waiting.received)
    assert [b"OK"] == waiting.replies(1)


@pytest.mark.slow
def test_a_commit_with_parts_ends_only_the_copies_of_its_namespace() -> None:
    """Its keys are not at hand. A stopped client of another namespace does not delay it."""
    servers = RedisServers(kind="sharded", limits=replace(LIMITS, step_records=1))
    own, foreign = (SteppedCachingClient(servers.nodes.lead(), name).hold(b"k") for name in ("redis-0", ""))
    assert b"OK" == servers.connect().call("MSET k 1 {k}a 2 {k}b 3")
    assert (MISS, False) == (own.read(b"k"), b"written" in b"".join(foreign.unread))


def test_a_namespace_gets_no_new_copies_while_its_flush_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the flush could wait for one client after another."""
    servers = RedisServers(kind="sharded")
    nodes, wire = servers.nodes, servers.connect()
    leader = nodes.lead()
    stopped, late = SteppedCachingClient(leader, "redis-0").hold(b"k"), SteppedCachingClient(leader, "redis-0")
    # The shard gets the flush from the quota allocator, while its node still maps the name to the old number.
    monkeypatch.setattr(leader.engine.topology.metadata_cache, "adopt", lambda document: None)
    wire.send("FLUSHDB")
    servers.until(lambda: bool(stopped.unread))
    late.ask(b"k")
    late.step()
    assert ["written"] == [each.ended.reason for each in late.responses]


@pytest.mark.slow
def test_a_flush_waits_for_the_clients_of_the_previous_leader() -> None:
    """The new leader knows only their slots, and a flush changes all of them."""
    servers = RedisServers(kind="sharded")
    nodes, wire = servers.nodes, servers.connect()
    SteppedCachingClient(nodes.lead(), "redis-0").hold(b"k")
    nodes.lead().crash()
    clock = nodes.lead().clock
    elected_ns = clock.monotonic_ns()
    assert b"OK" == wire.call("FLUSHDB")
    assert clock.monotonic_ns() - elected_ns >= 2e9


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "command"), [("pinned", "SET k v"), ("sharded", "HSET k f v")])
def test_pinned_databases_and_collections_get_no_copies(kind: str, command: str) -> None:
    """One waiting write would hold up all others there."""
    servers = RedisServers(kind=kind)
    servers.connect().call(command)
    assert "uncacheable" == SteppedCachingClient(servers.nodes.lead(), "redis-0").refusal_of(b"k")


@pytest.fixture
def node() -> InProcessNode:
    return InProcessCluster(1, leader_timeout_ms=5_000).lead()


def test_leased_keys_and_keys_that_expire_soon_get_no_copies(node: InProcessNode) -> None:
    """Neither does a key whose expiry is due, and is not in the log yet."""
    lease = node.nodes.ask(node, GrantLease(b"leased", 60_000)).result.lease
    for put in (Put(b"leased", b"v", lease=lease), Put(b"soon", b"v", ttl_ms=999), Put(b"due", b"v", ttl_ms=1)):
        node.nodes.ask(node, put)
    node.clock.advance_ns(2_000_000)
    client = SteppedCachingClient(node)
    assert ["expired", "expired", "uncacheable"] == [client.refusal_of(key) for key in (b"due", b"soon", b"leased")]


@pytest.mark.parametrize(("ttl_ms", "kind"), [(2_000, TtlKind.FIXED), (20_000, TtlKind.SLIDING)])
def test_a_copy_ends_before_its_key_expires_or_needs_a_renewal(node: InProcessNode, ttl_ms: int, kind: TtlKind) -> None:
    """Both are due after 2 s, of which the client may use 80 %."""
    node.nodes.ask(node, Put(b"k", b"v", ttl_ms=ttl_ms, ttl_kind=kind))
    client = SteppedCachingClient(node).hold(b"k")
    client.live(15)
    assert ttl_ms / 1000 - 1.5 == pytest.approx(client.store.lookup(b"k").ttl)
    client.live(2)
    assert MISS == client.read(b"k")


@pytest.mark.parametrize("since_entry_ms", [0, 1_000, 10_000])
def test_a_slow_client_stops_before_a_fast_successor_of_a_slow_leader_expires_the_key(since_entry_ms: int) -> None:
    """The successor has counted from the last log entry, and has gained on the leader since then."""
    entry = KeyEntry(b"k", b"v", 1, 1, 1, expiry_ms=since_entry_ms + 5_000, ttl_ms=5_000)
    assert 0 < (since_entry_ms + copy_lifetime_ms(entry, 0)) / 0.89 <= entry.expiry_ms / 1.11


def test_the_time_does_not_jump_after_an_outage_while_a_client_may_serve_a_copy(node: InProcessNode) -> None:
    """The wall clock says that the key has expired while the node was down."""
    node.nodes.ask(node, Put(b"k", b"v", ttl_ms=60_000))
    client = SteppedCachingClient(node).hold(b"k")
    node.kill()
    node.clock.jump_wall_ms(3_600_000)
    node.start()
    node.nodes.lead()
    read = node.nodes.get(node, b"k")
    node.nodes.until(lambda: bool(read.replies), "the read")
    assert (None, MISS) == (read.result.entry, client.read(b"k"))


def create(node: InProcessNode, name: str, **settings: object) -> int:
    administer(node.nodes, node.administration.namespaces.create(name, NamespaceChange(**settings)))
    return node.engine.metadata.namespaces.named(name).number


@pytest.mark.slow
@pytest.mark.parametrize("is_read", [True, False])
def test_a_key_that_is_read_from_a_copy_is_not_evicted_and_another_is_recalled(node, is_read: bool) -> None:
    """Three times as many keys are written as the namespace holds."""
    namespace = create(node, "lru", keys_max=10, eviction=Eviction.LRU)
    node.nodes.ask(node, Put(b"k", b"v", namespace=namespace))
    client = SteppedCachingClient(node, "lru").hold(b"k")
    for number in range(30):
        assert not is_read or b"v" == client.read(b"k")
        node.nodes.ask(node, Put(b"%d" % number, b"v", namespace=namespace))
        client.live(1)
    is_stored = node.nodes.ask(node, Get(b"k", namespace)).result.entry is not None
    assert (is_read, is_read) == (is_stored, client.read(b"k") != MISS)


@pytest.mark.slow
def test_eviction_stalls_no_write_for_the_copies_of_a_stopped_client(node: InProcessNode) -> None:
    """The client has more of the oldest keys than one eviction may name."""
    namespace, nodes = create(node, "lru", keys_max=2100, eviction=Eviction.LRU), node.nodes
    keys = [b"%d" % number for number in range(2100 + SLACK_KEYS + 2000)]
    nodes.ask(node, PutMany(keys[:2100], keys[:2100], 0, namespace), shard=SHARD)
    client = SteppedCachingClient(node, "lru").hold(*keys[:2100])
    for at in range(2100, len(keys), 1000):
        write = nodes.ask(node, PutMany(keys[at : at + 1000], keys[at : at + 1000], 0, namespace), shard=SHARD)
        nodes.tick()
        assert write.replies
    assert b"0" == client.read(b"0") == nodes.ask(node, Get(b"0", namespace)).result.entry.value
    assert "written" == SteppedCachingClient(node, "lru").refusal_of(b"else the next victims could be cached too")
    nodes.until(lambda: node.replica().machine.keys_in(namespace) == 2100, "the namespace to fit")


def test_replacing_a_namespace_ends_its_copies_and_creating_one_ends_none(node: InProcessNode) -> None:
    """The copy is void before any node lets writers reach the replacement."""
    create(node, "ours")
    client = SteppedCachingClient(node, "ours").hold(b"k")
    node.nodes.ask(node, Put(b"k", b"new", namespace=create(node, "next")))
    client.live(5)
    assert client.read(b"k") is None

    async def read_when_the_name_changes() -> object:
        task = asyncio.ensure_future(node.administration.namespaces.replace("ours", replacement="next", old_name="old"))
        while "next" in node.engine.metadata.namespaces.by_name:  # noqa: ASYNC110 - the time is virtual
            await asyncio.sleep(0.01)
        found = client.read(b"k")
        await task
        return found

    assert MISS == administer(node.nodes, read_when_the_name_changes())
    client.live(11)
    assert b"new" == client.hold(b"k").read(b"k")


def test_renaming_a_namespace_ends_its_copies(node: InProcessNode) -> None:
    """The copy is void before the name is free for another namespace."""
    create(node, "ours")
    client = SteppedCachingClient(node, "ours").hold(b"k")

    async def read_when_the_name_is_free() -> object:
        task = asyncio.ensure_future(node.administration.namespaces.replace("free", replacement="ours", old_name="old"))
        while "ours" in node.engine.metadata.namespaces.by_name:  # noqa: ASYNC110 - the time is virtual
            await asyncio.sleep(0.01)
        found = client.read(b"k")
        await task
        return found

    assert MISS == administer(node.nodes, read_when_the_name_is_free())


@pytest.mark.slow
def test_a_split_waits_for_a_stopped_client_without_pausing_writes() -> None:
    """The client gets the request to drop all copies, and never confirms it."""
    nodes = SplitCluster()
    leader = nodes.lead()
    client = SteppedCachingClient(leader).hold(b"k")
    job = nodes.begin_split()
    while not any(each.HasField("ended") for each in client.responses):
        client.request(*client.protocol.take_requests())
        nodes.tick()
        client.receive()
    for _ in range(10):
        assert SHARD == nodes.put(leader, b"other").reply.shard
        nodes.tick()
    assert JobState.DONE is nodes.end_of(job).state


def test_a_user_gets_copies_only_of_what_it_may_read_and_loses_them_with_the_right(node: InProcessNode) -> None:
    """A change of another user leaves them alone."""
    auth = AuthBench()
    client = SteppedCachingClient(
        node, login=auth.add_user("ada", prefix_role(b"a"), CACHING), authorizer=auth.authorizer
    )
    assert "denied" == client.hold(b"a").refusal_of(b"b")
    auth.add_user("bob", "readonly")
    client.step()
    assert client.read(b"a") is None
    auth.set_roles("ada", prefix_role(b"b"), CACHING)
    client.step()
    assert (MISS, 0) == (client.read(b"a"), node.engine.caching.client_caches.totals.copies)


def test_a_reader_needs_the_privilege_to_cache_and_loses_its_copies_with_it(node: InProcessNode) -> None:
    """The error says how to grant it."""
    auth = AuthBench()
    reader = SteppedCachingClient(node, login=auth.add_user("bob", "readonly"), authorizer=auth.authorizer)
    assert [(7, True)] == [(status.code, "--cache" in status.message) for status in reader.finished]
    login = auth.add_user("ada", "readonly", CACHING)
    client = SteppedCachingClient(node, login=login, authorizer=auth.authorizer).hold(b"k")
    auth.set_roles("ada", "readonly")
    client.step()
    assert (MISS, 0) == (client.read(b"k"), node.engine.caching.client_caches.totals.copies)


def test_a_removed_user_can_still_give_its_copies_back(node: InProcessNode) -> None:
    """Otherwise removing a user would delay the writers of the keys that it has cached."""
    auth = AuthBench()
    client = SteppedCachingClient(
        node, login=auth.add_user("ada", "readonly", CACHING), authorizer=auth.authorizer
    ).hold(b"k")
    auth.change(lambda table: table.without_user("ada"))
    client.step()
    assert (MISS, 0) == (client.read(b"k"), node.engine.caching.client_caches.totals.copies)


def test_a_removed_user_gets_no_more_time(node: InProcessNode) -> None:
    """It is told to drop its copies, and its next request ends the stream."""
    auth = AuthBench()
    client = SteppedCachingClient(
        node, login=auth.add_user("ada", "readonly", CACHING), authorizer=auth.authorizer
    ).hold(b"k")
    auth.change(lambda table: table.without_user("ada"))
    node.nodes.tick(6)
    client.request(*client.protocol.take_requests())
    client.receive()
    assert (MISS, [16]) == (client.read(b"k"), [status.code for status in client.finished])
