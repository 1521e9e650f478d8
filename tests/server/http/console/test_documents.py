"""The console's JSON: what it counts, whom it serves, and what it hides."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from raftcache.clock import NS_PER_SECOND
from raftcache.config import settings
from raftcache.config.settings import Config
from raftcache.gateway.traffic import OperationCounter
from raftcache.node.admin.model import NodeLoad
from raftcache.node.node import Node
from raftcache.server.http.console import cluster
from raftcache.server.http.console.cluster import fetch_cluster, fetch_jobs
from raftcache.server.http.console.load import (
    LoadRecorder,
    WindowedCounts,
    fetch_cluster_load,
    percentile_ms,
    total_keys,
    with_key_names,
)
from raftcache.server.http.console.routes import CACHE_NS, CachedDocument
from raftcache.server.http.console.text import printable
from raftcache.server.http.readiness import readiness_checks
from raftcache.shard.request import Request
from raftcache.shard.routing.hot_keys import KeySampler
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import Get, PutMany
from raftcache.telemetry.metrics import Metrics
from tests.framework.network.admin_port import fake_documents, node_pages, serving
from tests.framework.network.raw_http2_node import until
from tests.framework.nodes.cluster import InProcessCluster, administer
from tests.framework.nodes.split_cluster import HIGH_KEY, LOW_KEY, SplitCluster

HERE, ELSEWHERE = "127.0.0.1", "192.0.2.9"


def fetch(nodes: InProcessCluster, build: Callable[[Node], Awaitable[Any]]) -> Any:
    """Returns the document that `build` makes on the first node, or the one that says why it cannot."""

    async def call() -> Any:
        node = nodes[1].server
        return (await CachedDocument(node.clock, partial(build, node)).get())[1]

    return administer(nodes, call())


async def test_only_addresses_and_known_names_are_served() -> None:
    """A page that rebinds its own name to the node gets nothing of the console, and cannot try passwords there."""
    listen = settings.ListenSection(advertise="peer=n1.example:7401")
    config = Config(listen=listen, console=settings.ConsoleSection(hosts="a.example, B.example"))
    good = ["localhost:9", "[::1]:7402", ELSEWHERE, "N1.example.:7402", "b.example"]
    bad = ["", "evil.example", "localhost.evil.example", "127.0.0.1.evil.example", "localhost:1@evil", "x.a.example"]
    async with serving(node_pages(config=config)) as port:
        client = await port.open()
        assert {200} == {(await client.get("/", host=host))[0] for host in good}
        for method, path in (
            ("GET", "/"),
            ("GET", "/api/v1/load"),
            ("GET", "/%61pi/v1/load"),
            ("POST", "/api/v1/login"),
        ):
            assert {421} == {(await client.ask(method, path, host=host))[0] for host in bad}
        assert {404} == {(await client.get(path))[0] for path in ("/site.py", "/../console/index.html")}


async def test_a_caller_who_leaves_does_not_cancel_the_shared_document(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two requests wait for the same document. The connection of one is evicted, and the other gets its response."""
    built, handlers, cached_get = asyncio.Event(), [], CachedDocument.get

    async def build_late(node: Node) -> dict[str, str]:
        await built.wait()
        return {"about": "the cluster"}

    def get(cached: CachedDocument) -> object:
        handlers.append(asyncio.current_task())
        return cached_get(cached)

    monkeypatch.setattr(cluster, "fetch_cluster", build_late)
    monkeypatch.setattr(CachedDocument, "get", get)
    async with serving(node_pages(), connections_max=2) as port:
        evicted, patient = [await port.open() for _ in range(2)]
        for count, client in enumerate((evicted, patient)):
            client.send(b"GET /api/v1/cluster HTTP/1.1\r\nHost: localhost\r\n\r\n")
            await until(lambda count=count: len(handlers) > count)
        assert 200 == (await (await port.open()).get("/livez"))[0]
        await until(handlers[0].cancelled)
        built.set()
        assert 200 == (await patient.response())[0]


async def test_without_the_console_only_probes_and_metrics_are_left() -> None:
    """The setting `console.enabled` also takes away the routes for signing in."""
    router = node_pages(config=Config(console=settings.ConsoleSection(enabled=False))).app.router
    assert ["/livez", "/readyz", "/metrics", "/version"] == [each.canonical for each in router.resources()]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("key_names", "certificate", "local", "others"),
    [
        ("auto", "", True, False),
        ("auto", "a.crt", False, False),
        ("local", "a.crt", True, False),
        ("never", "", False, False),
        ("always", "a.crt", True, True),
    ],
)
async def test_key_names_are_shown_only_to_permitted_callers(
    monkeypatch: pytest.MonkeyPatch, key_names: str, certificate: str, local: bool, others: bool
) -> None:
    """Only permitted callers see key names, and a proxy on the node's machine does not make its callers local."""
    fake_documents(monkeypatch, ("default", b"hot"))
    config = Config(tls=settings.TlsSection(cert=certificate), console=settings.ConsoleSection(key_names=key_names))
    async with serving(node_pages(config=config)) as port:
        client = await port.open()

        async def is_named(headers: str = "", host: str = "localhost") -> bool:
            return "hot" == json.loads((await client.get("/api/v1/load", headers, host=host))[2])["hot_keys"][0]["key"]

        assert local == await is_named()
        assert others == await is_named(host=ELSEWHERE)
        assert others == await is_named(f"X-Forwarded-For: {HERE}\r\n")
        monkeypatch.setattr("aiohttp.web.BaseRequest.remote", ELSEWHERE)
        assert others == await is_named()


def test_keys_in_error_messages_stay_private() -> None:
    """A report of damage quotes the key; findings and readiness leave it out."""
    nodes = InProcessCluster()
    nodes.lead()
    nodes[1].replica().stopped = "the record under " + repr(b"it's a \"secret") + " is damaged"
    for said in (fetch(nodes, fetch_cluster), readiness_checks(nodes[1].server, draining=False)):
        assert "the record under" in str(said)
        assert "secret" not in str(said)


@pytest.mark.slow
def test_load_adds_up_over_the_nodes_that_respond() -> None:
    """A forwarded request counts once, latency is the slowest node's, and the next window starts from nothing."""
    nodes = InProcessCluster()
    nodes.make_leader(nodes[1])
    recorders = []
    for node, took_ns in ((nodes[1], 700_000), (nodes[2], 3_000_000)):
        metrics, sampler = Metrics(), KeySampler(node.server, Random(1))
        recorders.append(LoadRecorder(node.server, metrics, sampler, lambda: 0))
        deadline_ns = node.server.clock.monotonic_ns() + NS_PER_SECOND
        OperationCounter(sampler, metrics).submit(
            [Request(None, Get(b"hot"), slot_of(b"hot"), deadline_ns) for _ in range(50)], Mock()
        )
        metrics.rpc("Get", "OK", took_ns)
        metrics.rpc("redis.hget", "UNAVAILABLE", took_ns, 5)
    nodes[3].kill()

    def after(seconds: int) -> Any:
        nodes.tick(seconds * NS_PER_SECOND // nodes.settings.raft.tick_ns)
        for recorder in recorders * 2:  # a late timer fires twice
            recorder.end_window()
        return fetch(nodes, fetch_cluster_load)

    load = after(5)
    hot = {"key": "hot", "namespace": "default", "shard": 1, "operations_per_second": 20}
    assert [hot] == with_key_names(load, lambda *named: named == ("default", b"hot"))["hot_keys"]
    assert [hot | {"key": None}] == with_key_names(load, lambda *_: False)["hot_keys"]
    assert {"shard": 1, "requests_per_second": 20} == load["shards"][0]
    assert ["1", "2"] == [each["node"] for each in load["nodes"]]
    load = after(10)
    assert [] == load["hot_keys"]
    assert [{"method": "redis.hget", "code": "UNAVAILABLE", "count": 10}] == load["errors"]
    assert ([0, 0, 0], [0, 0, 20]) == (load["history"]["hits_per_second"], load["history"]["misses_per_second"])
    assert round(100 / 15, 3) == load["namespaces"][0]["misses_per_second"]
    assert ([0, 0, 22], [None, None, 3]) == (load["history"]["operations_per_second"], load["history"]["get_p50_ms"])


@pytest.mark.slow
def test_the_history_of_keys_survives_a_split_and_the_loss_of_the_leader() -> None:
    """No key counts twice, and none goes missing with the node."""
    nodes = SplitCluster()
    recorders = [LoadRecorder(each.server, Metrics(), KeySampler(each.server, Random(1)), lambda: 0) for each in nodes]
    for step in (partial(nodes.put, nodes[1], LOW_KEY), nodes.split, partial(nodes.put, nodes[1], HIGH_KEY)):
        step()
        nodes.tick(5 * NS_PER_SECOND // nodes.settings.raft.tick_ns)
        for recorder in recorders:
            recorder.end_window()
    nodes[2].kill()
    newest, *older = fetch(nodes, fetch_cluster_load)["history"]["keys"]
    assert (2, {1}) == (newest, set(older))


def test_a_window_without_all_shards_has_no_number_of_keys() -> None:
    """Another replica fills the gaps of one that has restarted."""
    restarted = NodeLoad(key_history=[(1, 8192, [5, None]), (2, 8192, [0, 1])])
    assert [5, 5, None] == total_keys([restarted, NodeLoad(key_history=[(1, 8192, [5, 4, 3])])])


def test_a_node_says_why_it_has_no_document() -> None:
    """Before `init` each document names the command that is missing."""
    nodes = InProcessCluster(init=False)
    for build in (fetch_cluster, fetch_cluster_load, fetch_jobs):
        assert "raftcache init" in fetch(nodes, build)["error"]
    nodes.init(1)
    assert 3 == len(fetch(nodes, fetch_cluster)["nodes"])


async def test_viewers_share_one_document() -> None:
    """Concurrent viewers share one document, so many cost the cluster as much as one."""
    clock, make = Mock(), AsyncMock(return_value={})
    shared = CachedDocument(clock, make)
    for now_ns, made in ((0, 1), (CACHE_NS - 1, 1), (CACHE_NS, 2)):
        clock.monotonic_ns.return_value = now_ns
        await asyncio.wait([shared.get() for _ in range(20)])
        assert made == make.await_count


@pytest.mark.slow
@pytest.mark.interpreted
def test_few_samples_find_the_hot_keys_among_many() -> None:
    """Sampling finds the hot keys, also inside batches and in a strictly periodic load."""
    sampler = KeySampler(Mock(), Random(1))
    for batch in range(2000):
        keys = [b"hot"] * 25 + [b"%d.%d" % (batch, at) for at in range(70)] + [b"warm"] * 5
        sampler.submit([Request(None, PutMany(keys, keys), -1, 0)], None)
    assert len(sampler._counts) < 4000
    assert (200_000, pytest.approx({(0, b"hot"): 50_000, (0, b"warm"): 10_000}, rel=0.3)) == sampler.end_window()


def test_long_hot_keys_are_counted_apart_and_shown_cut() -> None:
    """A sample keeps only the stored key, of which the console shows the part that the client has chosen."""
    sampler, keys = (
        KeySampler(Mock(**{"submit.return_value": None}), Random(1)),
        [b"k" * 60_000 + end for end in (b"a", b"b")] * 2,
    )
    sampler.submit([Request(None, PutMany(keys, keys), -1, 0)], None)
    hot = [{"key": key, "namespace": ""} for _, key in sampler.end_window()[1]]
    shown = with_key_names({"hot_keys": hot}, lambda *_: True)["hot_keys"]
    assert ["k" * 448 + "…"] * 2 == [each["key"] for each in shown]


def test_percentiles_lie_within_their_buckets() -> None:
    """A percentile lies within its bucket, and beyond the last bound it equals that bound."""
    counts = ([0, 0, 0], [4, 0, 0], [1, 2, 1], [0, 0, 1])
    assert [None, 500, 1500, 2000] == [percentile_ms((1, 2), each, 50) for each in counts]


def test_a_key_cannot_disguise_itself() -> None:
    """A displayed key can neither reverse the text direction nor imitate an escape sequence."""
    assert r"é\xe2\x80\xae\x0a\x5cxff\xff" == printable("é\u202e\n\\xff".encode() + b"\xff")


def test_rates_cover_the_latest_window_or_all_that_are_kept() -> None:
    """`raftcache cluster top` shows the former, and the console the latter."""
    counts = WindowedCounts[str](2)
    for total, seconds in ((1000, 5), (1010, 5), (1090, 10)):
        counts.end_window({"hits": total}, seconds)
    assert ({"hits": 8}, {"hits": 6}) == (counts.latest_rates(), counts.rates())
