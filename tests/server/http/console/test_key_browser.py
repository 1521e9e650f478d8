"""The key browser shows a user exactly its keys, in bounded parts, and leaves no trace in the cache."""

import json
from collections.abc import Iterator
from typing import Any
from unittest.mock import AsyncMock

import pytest

from raftcache.auth.roles import Access
from raftcache.catalog.namespaces import NamespaceChange
from raftcache.config.settings import Config, ConsoleSection
from raftcache.errors import PermissionDenied, Unavailable
from raftcache.server.http.console.key_browser import KEYS_MAX, KeyBrowser
from raftcache.server.http.console.key_reader import CONSOLE_KEYS, CONSOLE_VALUE, VALUE_BYTES_MAX, KeyReader
from raftcache.statemachine.model.ttl import TtlKind
from raftcache.statemachine.operations import Put
from raftcache.statemachine.tables.namespaces import Eviction
from tests.framework.auth import AuthBench, prefix_role
from tests.framework.gateway.redis_servers import RedisServers
from tests.framework.network.admin_port import bearer, node_pages, serving
from tests.framework.nodes.cluster import administer


class Browsing:
    """A cluster with a Redis client, and the key browser of its first node as the user `ada` sees it."""

    def __init__(self, kind: str = "sharded", shards: int = 3) -> None:
        servers = RedisServers(shards=shards, kind=kind)
        self.nodes, self.wire, self.auth = servers.nodes, servers.connect(), AuthBench()
        self.login = self.auth.add_user("ada", "admin")
        self.browser = KeyBrowser(self.nodes[1].server, self.auth.authorizer)
        for node in self.nodes:
            KeyReader(node.server).serve()

    def pages(self, prefix: bytes = b"", namespace: str = "redis-0", cursor: str | None = "") -> Iterator[Any]:
        while cursor is not None:
            search = self.browser.search(self.login, namespace, prefix=prefix, cursor=bytes.fromhex(cursor))
            page = administer(self.nodes, search)
            assert len(page["keys"]) <= KEYS_MAX
            yield page
            cursor = page["cursor"]

    def names(self, *arguments: Any, **options: Any) -> list[str]:
        return [key["key"] for page in self.pages(*arguments, **options) for key in page["keys"]]

    def show(self, key: bytes, offset: int = 0, namespace: str = "redis-0") -> Any:
        return administer(self.nodes, self.browser.show(self.login, namespace, key, offset))


@pytest.mark.slow
def test_a_user_pages_through_exactly_the_keys_that_it_may_read() -> None:
    """Neither a forged cursor, a write grant nor the name of a namespace tells it anything more."""
    bench = Browsing()
    # The tag puts most keys into one shard, which must then be asked several times for one page.
    keys = sorted(f"{stem}{at}" for stem in ("a:", "b:", "c:{t}", "d:") for at in range(60))
    bench.wire.pipeline(*(f"SET {key} v" for key in keys))
    assert keys == bench.names()
    assert [key for key in keys if key.startswith("b:1")] == bench.names(b"b:1")
    readable = [prefix_role(prefix, Access.READ, namespace="redis-0") for prefix in (b"a:", b"c:")]
    bench.auth.set_roles("ada", *readable, prefix_role(b"b:", Access.WRITE))
    assert keys[:60] + keys[120:180] == bench.names()
    assert keys[120:180] == bench.names(cursor=b"b:".hex())
    assert ("v", None) == (bench.show(b"a:1")["value"], bench.show(b"a:absent"))
    for key, namespace in ((b"b:1", "redis-0"), (b"a:1", "default"), (b"a:1", "absent")):
        with pytest.raises(PermissionDenied):
            bench.names(key, namespace)
        with pytest.raises(PermissionDenied):
            bench.show(key, namespace=namespace)


def test_rights_that_are_lost_during_a_read_hide_its_result() -> None:
    """The rights are checked again when the leader has responded."""
    bench = Browsing(shards=1)
    bench.nodes.make_leader(bench.nodes[2])
    bench.wire.call("SET k v")
    reads = (CONSOLE_KEYS.number, CONSOLE_VALUE.number)
    bench.nodes.hold_calls = lambda call: bool(call.kind in reads and bench.auth.set_roles("ada", "monitor"))
    for read in (bench.names, bench.show):
        bench.auth.set_roles("ada", "admin")
        with pytest.raises(PermissionDenied):
            read(b"k")


def test_rights_that_shrink_during_a_search_hide_its_result() -> None:
    """The user may still read some keys with the prefix, but not those that were found."""
    bench, role = Browsing(shards=1), prefix_role(b"other")
    bench.nodes.make_leader(bench.nodes[2])
    bench.wire.call("SET k v")
    bench.nodes.hold_calls = lambda call: bool(call.kind == CONSOLE_KEYS.number and bench.auth.set_roles("ada", role))
    with pytest.raises(Unavailable, match="permissions have just changed"):
        bench.names()


@pytest.mark.slow
def test_every_type_is_shown_in_parts() -> None:
    """The parts of a collection with many pages add up to all its elements."""
    bench, items = Browsing("pinned"), [b"%03d" % at + b"." * 100 for at in range(120)]
    numbered = [part for at, item in enumerate(items) for part in (b"%d" % at, item)]
    bench.wire.pipeline([b"HSET", b"hash", *numbered], [b"ZADD", b"zset", *numbered], "XADD stream 5-1 f v")
    bench.wire.pipeline([b"RPUSH", b"list", *items], [b"SADD", b"set", *items])
    for kind in ("hash", "list", "set", "zset"):
        parts = [bench.show(kind.encode(), offset) for offset in (0, 50, 100, 999)]
        assert [(kind, 120, end) for end in (50, 100, 120, 999)] == [
            (of["type"], of["length"], of["end"]) for of in parts
        ]
        elements = [each for part in parts for each in part["elements"]]
        assert items == sorted(content.encode() for _, content in elements)
        assert kind == "set" or all(int(label) == int(content[:3]) for label, content in elements)
    assert [("5-1", "f v")] == bench.show(b"stream")["elements"]


@pytest.mark.slow
def test_an_expired_field_is_not_shown() -> None:
    """It keeps its position until it is removed."""
    bench = Browsing("pinned")
    bench.wire.pipeline("HSETEX h PX 1 FIELDS 1 a 1", "HSETEX h EX 9 FIELDS 1 b 2")
    for node in bench.nodes:
        node.clock.advance_ns(10**6)
    shown = bench.show(b"h")
    assert ([("b", "2")], 2) == (shown["elements"], shown["end"])


@pytest.mark.slow
@pytest.mark.parametrize("assembled_bytes_max", [0, 1 << 20])
def test_a_string_in_chunks_is_shown_as_a_string(monkeypatch: pytest.MonkeyPatch, assembled_bytes_max: int) -> None:
    """That holds also if it is too long for a scan to return."""
    monkeypatch.setattr("raftcache.statemachine.scan.ASSEMBLED_BYTES_MAX", assembled_bytes_max)
    bench, length = Browsing(), 100_000
    bench.wire.call(f"SETRANGE k {length} end")
    assert "end" == bench.show(b"k", length)["value"]


@pytest.mark.slow
def test_large_and_binary_data_is_cut_and_escaped() -> None:
    """Long keys with the same beginning are still told apart by their ids."""
    bench, long = Browsing(), b"k" * 5000
    bench.wire.pipeline([b"SET", long + b"1", b"1"], [b"SET", long + b"2", b"2"])
    bench.wire.pipeline([b"SET", b"\xff\n", b"\0" * VALUE_BYTES_MAX + b"end\n"], [b"RPUSH", b"l", *[b"e" * 2000] * 20])
    assert ["k" * 448 + "…"] * 2 + ["l", r"\xff\x0a"] == bench.names()
    assert {"1", "2"} == {bench.show(bytes.fromhex(key["id"]))["value"] for key in next(bench.pages(b"k"))["keys"]}
    assert [r"\x00" * VALUE_BYTES_MAX, "end\n"] == [bench.show(b"\xff\n", at)["value"] for at in (0, VALUE_BYTES_MAX)]
    assert [(str(at), "e" * 1024 + "…") for at in range(16)] == bench.show(b"l")["elements"]


def test_text_is_cut_between_characters() -> None:
    """Half a character would look like binary data. It is shown only where the value really ends with one."""
    bench, text = Browsing(shards=1), "漢" * 6000
    bench.wire.pipeline([b"SET", b"k", text.encode() + b"\xe6"], [b"RPUSH", b"l", text.encode()])
    first = bench.show(b"k")
    assert text + r"\xe6" == first["value"] + bench.show(b"k", first["end"])["value"]
    assert [("0", text[:341] + "…")] == bench.show(b"l")["elements"]


@pytest.mark.slow
def test_browsing_leaves_no_trace() -> None:
    """It counts no hit or miss, renews no sliding TTL, and does not save a key from eviction."""
    bench = Browsing(shards=1)
    nodes, leader = bench.nodes, bench.nodes.lead()
    administer(
        nodes, leader.administration.namespaces.create("lru", NamespaceChange(keys_max=3, eviction=Eviction.LRU))
    )
    number = leader.engine.metadata.namespaces.named("lru").number
    for key in (b"a", b"b", b"c"):
        nodes.ask(leader, Put(key, b"v", ttl_ms=10_000, ttl_kind=TtlKind.SLIDING, namespace=number))
    nodes.tick(6 * 10**9 // nodes.settings.raft.tick_ns)
    for _ in range(2):
        shown = bench.show(b"a", namespace="lru")
        assert (True, True) == (shown["sliding"], 0 < shown["ttl_ms"] < 5000)
    assert (["a"], None) == (bench.names(b"a", "lru"), bench.show(b"absent", namespace="lru"))
    nodes.ask(leader, Put(b"d", b"v", namespace=number))
    nodes.until(lambda: 3 == leader.replica().machine.keys_in(number), "an eviction")
    assert ["b", "c", "d"] == bench.names(namespace="lru")
    assert {(0, 0)} == {node.server.env.activity.lookups().get(number, (0, 0)) for node in nodes}


@pytest.mark.slow
def test_a_search_outlasts_an_election_and_never_skips_a_shard() -> None:
    """Without a leader it fails, instead of returning a part of the keys."""
    bench = Browsing(shards=1)
    bench.wire.call("SET k v")
    bench.nodes.make_leader(bench.nodes[2]).kill()
    assert ["k"] == bench.names()
    bench.nodes.make_leader(bench.nodes[3]).kill()
    with pytest.raises(Unavailable, match="shard 1"):
        bench.names()


@pytest.mark.parametrize(
    ("settings", "secured", "statuses"),
    [
        ({}, True, [200, 200]),
        ({}, False, [403, 403]),
        ({"key_browser": "local", "key_names": "always"}, False, [200, 403]),
        ({"key_browser": "off"}, True, [403, 403]),
        ({"key_names": "never"}, True, [403, 403]),
    ],
)
async def test_settings_decide_who_may_browse(
    monkeypatch: pytest.MonkeyPatch, settings: dict[str, str], secured: bool, statuses: list[int]
) -> None:
    """Without access control, values need a setting and a local caller. The second caller comes through a proxy."""
    auth = AuthBench(enabled=secured)
    auth.add_user("ada", "admin")
    for method in ("search", "show"):
        monkeypatch.setattr(KeyBrowser, method, AsyncMock(return_value={}))
    async with serving(
        node_pages(config=Config(console=ConsoleSection(**settings)), authorizer=auth.authorizer)
    ) as port:
        client, token = await port.open(), bearer(auth.tokens["ada"])
        for path in ("/api/v1/keys", "/api/v1/key"):
            assert statuses == [(await client.get(path, token + more))[0] for more in ("", "Via: proxy\r\n")]


async def test_bad_parameters_and_missing_rights_are_refused() -> None:
    """The privilege `monitor` opens the console, and no key."""
    auth = AuthBench()
    auth.add_user("ada", "monitor")
    invalid = ["keys?prefix=zz", "keys?cursor=0", "keys?prefix=" + "00" * 449, "key?offset=-1", "key?id=%ff"]
    async with serving(node_pages(authorizer=auth.authorizer)) as port:
        client = await port.open()
        for query in (*invalid, "keys", "key?id=00", "keys?namespace=%ff%00"):
            status, _, body = await client.get(f"/api/v1/{query}", bearer(auth.tokens["ada"]))
            assert (400 if query in invalid else 403, ["error"]) == (status, list(json.loads(body)))


def test_a_leader_that_is_cut_off_shows_nothing() -> None:
    """It cannot know whether another leader has replaced its values."""
    bench = Browsing(shards=1)
    bench.wire.call("SET k old")
    bench.nodes.make_leader(bench.nodes[1])
    assert "old" == bench.show(b"k")["value"]
    bench.nodes.isolate(bench.nodes[1])
    with pytest.raises(Unavailable):
        bench.show(b"k")
