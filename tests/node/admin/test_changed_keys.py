"""The admin call `ListChangedKeys`, by which a live export learns which keys it must copy again."""

import asyncio
from collections.abc import Awaitable, Callable
from unittest.mock import Mock

import pytest

from raftcache.admin.v1.admin_pb2 import ListChangedKeysRequest, ListChangedKeysResponse
from raftcache.auth.login import Login
from raftcache.catalog.jobs import JobState
from raftcache.errors import InvalidRequest, PermissionDenied, Unavailable
from raftcache.gateway.grpc.admin.changed_keys import ChangedKeysService
from raftcache.model.ids import ShardId
from raftcache.node.admin import changed_keys
from raftcache.node.admin.auth.caller import AdminCaller
from raftcache.statemachine.model.ttl import TtlKind
from raftcache.statemachine.operations import Put
from tests.framework.auth import prefix_role
from tests.framework.gateway.redis_servers import RedisServers, SecuredServers
from tests.framework.nodes.cluster import InProcessNode, administer
from tests.framework.nodes.split_cluster import SplitCluster


class Feed:
    """A client that follows database 0 at one node, within one event loop, so that its collector lives on."""

    def __init__(self, servers: RedisServers, node: InProcessNode, position: str = "") -> None:
        self.position, self.names = position, ["redis-0"]
        self.caller = AdminCaller(servers.authorizer, Login("nowhere"), "admin.ListChangedKeys")
        self.admin = node.administration.changed_keys
        self._service = ChangedKeysService(self.admin)

    async def poll(self) -> ListChangedKeysResponse:
        request = ListChangedKeysRequest(namespaces=self.names, position=self.position)
        response = await self._service.list_changed_keys(request, self.caller)
        self.position = response.position
        return response

    async def pages(self) -> list[list[bytes]]:
        """Polls until it is current, and returns the keys of each response, which must have no gap."""
        pages, is_current = [], False
        while not is_current:
            response = await self.poll()
            assert not response.gap
            pages.append(list(response.namespaces[0].keys))
            is_current = response.current
        return pages

    async def keys(self) -> list[bytes]:
        return [key for page in await self.pages() for key in page]


def follow(servers: RedisServers, script: Callable[[Feed], Awaitable[None]]) -> None:
    """Runs `script` with a feed at the first node, which has made its first call."""

    async def run() -> None:
        feed = Feed(servers, servers.nodes[1])
        assert [] == await feed.keys()
        await script(feed)

    administer(servers.nodes, run())


def test_every_change_is_listed_with_its_revision() -> None:
    """That includes a change of only the TTL, and of one element. Other namespaces are left out."""
    servers = RedisServers(1)
    wire = servers.connect(servers.nodes[1])

    async def script(feed: Feed) -> None:
        for command in ("SET k 1", "EXPIRE k 9", "PERSIST k", "DEL k", "HSET k a 1 b 2", "HEXPIRE k 9 FIELDS 1 a"):
            wire.call(command)
            response = await feed.poll()
            (changes,) = response.namespaces
            assert ([b"k"], b"k", True) == (changes.keys, changes.written_key, response.current), command
            assert [wire.call("MIGRATION READ k")[0]] == changes.revisions
        wire.pipeline("SELECT 1", "SET other 1")
        assert [] == await feed.keys()

    follow(servers, script)


@pytest.mark.slow
def test_only_a_write_of_a_client_is_the_written_key() -> None:
    """Keys and fields go on expiring after the writers have stopped, and reads go on renewing sliding TTLs."""
    servers = RedisServers(1)
    node = servers.nodes[1]
    wire, number = servers.connect(node), node.engine.metadata.namespaces.named("redis-0").number
    wire.pipeline(
        "SET text 1 PX 900", "HSET hash a 1 b 2", "HPEXPIRE hash 900 FIELDS 1 a", "HSETEX gone PX 900 FIELDS 1 a 1"
    )
    servers.nodes.ask(node, Put(b"sliding", b"v", ttl_ms=5000, ttl_kind=TtlKind.SLIDING, namespace=number))

    async def script(feed: Feed) -> None:
        for _ in range(30):
            servers.tick()
        wire.call("GET sliding")
        (changes,) = (await feed.poll()).namespaces
        assert ({b"text", b"hash", b"gone"}, b"") == (set(changes.keys), changes.written_key)

    follow(servers, script)


@pytest.mark.slow
def test_an_eviction_is_listed_but_is_no_write_of_a_client() -> None:
    """A full cache may go on evicting after the writers have stopped."""
    servers = RedisServers(1)
    wire = servers.connect(servers.nodes[1])
    wire.call([b"SET", b"k", bytes(2000)])

    async def script(feed: Feed) -> None:
        assert b"OK" == wire.call("CONFIG SET maxmemory 1000b maxmemory-policy allkeys-lru")
        for _ in range(30):
            servers.tick()
        (changes,) = (await feed.poll()).namespaces
        assert ([b"k"], b"") == (changes.keys, changes.written_key)

    follow(servers, script)


def test_a_flush_and_a_swap_show_in_the_namespace() -> None:
    """The changes that were made under another name are not listed, because rights belong to names."""
    servers = RedisServers(1)
    wire = servers.connect(servers.nodes[1])

    async def script(feed: Feed) -> None:
        identities = set()
        for commands in (["PING"], ["FLUSHDB"], ["SELECT 1", "SET secret 1", "DEL secret", "SWAPDB 0 1"]):
            wire.pipeline(*commands)
            (changes,) = (await feed.poll()).namespaces
            identities.add((changes.number, changes.renamed_epoch))
            assert [] == changes.keys
        assert 3 == len(identities)

    follow(servers, script)


@pytest.mark.slow
def test_a_position_is_valid_again_and_on_any_node() -> None:
    """So neither a lost response nor a failover loses a change."""
    servers = RedisServers(4, shards=2, kind="sharded")
    wire = servers.connect(servers.nodes[2])

    async def script(feed: Feed) -> None:
        start = feed.position
        wire.call("MSET foo 1 bar 1")
        assert [b"bar", b"foo"] == sorted(await feed.keys())
        feed.position = start
        assert [b"bar", b"foo"] == sorted(await feed.keys())
        for node in servers.nodes:
            assert [b"bar", b"foo"] == sorted(await Feed(servers, node, start).keys())

    follow(servers, script)


@pytest.mark.slow
def test_a_split_loses_no_change() -> None:
    """That holds for a collector that has seen the split, and for a position from before it."""

    class Servers(RedisServers):
        cluster_class = SplitCluster

    servers = Servers(kind="sharded")
    wire, nodes = servers.connect(), servers.nodes
    job = nodes.begin_split()

    async def script(feed: Feed) -> None:
        resumed = Feed(servers, nodes[2], feed.position)
        assert nodes.job(job).is_open
        wire.call("MSET foo 1 bar 1")
        assert JobState.DONE is nodes.end_of(job).state
        wire.call("MSET foo 2 bar 2")
        for each in (feed, resumed):
            assert [b"bar", b"bar", b"foo", b"foo"] == sorted(await each.keys())

    follow(servers, script)


@pytest.mark.slow
def test_changes_that_have_left_the_history_are_a_gap() -> None:
    """A collector still has them. After a gap, the list continues."""
    servers = RedisServers(1, watch_history_bytes=1 << 16)
    wire = servers.connect(servers.nodes[1])

    async def script(feed: Feed) -> None:
        late = Feed(servers, servers.nodes[1], feed.position)
        for key in range(20):
            wire.call([b"SET", b"%d" % key, bytes(20_000)])
        assert 20 == len(await feed.keys())
        response = await late.poll()
        assert (True, False) == (response.gap, response.current)
        wire.call("SET later 1")
        assert [b"later"] == await late.keys()

    follow(servers, script)


@pytest.mark.slow
def test_many_changes_come_in_pages_and_take_bounded_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the last page is current. A position is long in a cluster of many shards, so few are kept."""
    monkeypatch.setattr(changed_keys, "PAGE_BYTES", 10 * changed_keys.CHANGE_BYTES)
    monkeypatch.setattr(changed_keys, "COLLECTED_BYTES_MAX", 30 * changed_keys.CHANGE_BYTES)
    servers = RedisServers(1)
    wire, keys = servers.connect(servers.nodes[1]), [b"%d" % key for key in range(60)]

    async def script(feed: Feed) -> None:
        for key in keys:
            wire.call([b"SET", key, b"v"])
        ((collector, _),) = feed.admin._idle.values()
        assert 3 == len(collector._pages)
        pages = await feed.pages()
        assert [keys[:10], keys[10:20], keys[20:30]] == pages[:3]
        assert keys == [key for page in pages for key in page]

    follow(servers, script)


@pytest.mark.slow
def test_idle_collectors_are_few_and_end() -> None:
    """A client that goes away leaves no watcher behind."""
    servers = RedisServers(1)
    wire, watchers = servers.connect(servers.nodes[1]), servers.nodes[1].engine.core.watches.watchers

    async def script(feed: Feed) -> None:
        for _ in range(changed_keys.IDLE_COLLECTORS_MAX + 2):
            wire.call("INCR n")
            feed.position = ""
            await feed.poll()
        assert changed_keys.IDLE_COLLECTORS_MAX == len(watchers)
        await asyncio.sleep(changed_keys.IDLE_SECONDS_MAX + 1)
        assert {} == watchers

    follow(servers, script)


@pytest.mark.slow
@pytest.mark.parametrize("shard", [ShardId(0), ShardId(1)])
def test_a_node_that_is_cut_off_is_never_current(shard: ShardId) -> None:
    """That holds even if it has led the catalog or the shard. Afterwards it lists what it has missed."""
    servers = RedisServers()
    nodes = servers.nodes
    nodes.make_leader(nodes[2], ShardId(1 - shard))
    nodes.make_leader(nodes[1], shard)

    async def script(feed: Feed) -> None:
        nodes.isolate(nodes[1])
        assert b"OK" == servers.connect(nodes[2]).call("SET k 1")
        with pytest.raises(Unavailable):
            await feed.keys()
        nodes.heal()
        nodes.tick(30)
        assert [b"k"] == await feed.keys()

    follow(servers, script)


@pytest.mark.slow
def test_a_slow_shard_keeps_the_list_from_being_current() -> None:
    """The changes of the other shards are listed meanwhile."""
    servers = RedisServers(shards=2, kind="sharded")
    nodes = servers.nodes
    for shard, node in ((0, 1), (1, 1), (2, 2)):
        nodes.make_leader(nodes[node], ShardId(shard))

    async def script(feed: Feed) -> None:
        nodes.cut(nodes[1], nodes[2])
        assert [b"OK", b"OK"] == servers.connect(nodes[3]).pipeline("SET bar 1", "SET foo 1")
        response = await feed.poll()
        assert ([b"bar"], False) == (response.namespaces[0].keys, response.current)

    follow(servers, script)


@pytest.mark.parametrize(("has_passed", "expected"), [(True, [False, True]), (False, [False, False])])
async def test_only_the_last_page_before_a_passed_barrier_is_current(
    monkeypatch: pytest.MonkeyPatch, has_passed: bool, expected: list[bool]
) -> None:
    """Two pages arrive together with the outcome of the barrier, which fails if a shard is split or cannot be read."""
    monkeypatch.setattr(changed_keys, "PAGE_BYTES", 2 * changed_keys.CHANGE_BYTES)
    monkeypatch.setattr(changed_keys, "WAIT_SECONDS_MAX", 600)
    change = Mock(key=b"k")
    pages = [([change, change], "1"), ([change], "2")]

    def deliver(done: Callable[[bool], None]) -> None:
        while pages:
            changes, position = pages.pop(0)
            collector.changed(Mock(changes=changes), position)
        done(has_passed)

    hub = Mock(start_barrier=lambda _, done: asyncio.get_running_loop().call_soon(deliver, done))
    hub.open.return_value = Mock(ended=False, position=lambda: "2")
    collector = changed_keys._Collector(hub, "0", bool)
    collector.created("0")
    taken = [await collector.take() for _ in range(2)]
    assert (["1", "2"], expected) == ([each.position for each in taken], [each.is_current for each in taken])


def test_the_caller_must_be_able_to_read_all_keys_of_its_namespaces() -> None:
    """They need not exist. A bad request is refused too."""
    servers = SecuredServers()
    feed = Feed(servers, servers.nodes[1])

    def poll_as(user: str, prefix: bytes, namespace: str) -> ListChangedKeysResponse:
        login = servers.auth.add_user(user, prefix_role(prefix, namespace=namespace))
        feed.caller = AdminCaller(servers.authorizer, login, "admin.ListChangedKeys")
        return administer(servers.nodes, feed.poll())

    feed.names = ["redis-0", "redis-1"]
    for user, prefix, namespace in (("prefixed", b"m:", "*"), ("one", b"", "redis-0")):
        with pytest.raises(PermissionDenied):
            poll_as(user, prefix, namespace)
    assert ["redis-0"] == [each.name for each in poll_as("all", b"", "*").namespaces]
    for feed.names, feed.position in (([], ""), (["a"] * 65, ""), (["a"], "nonsense")):
        with pytest.raises(InvalidRequest):
            administer(servers.nodes, feed.poll())
