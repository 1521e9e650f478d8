"""The console's JSON: what it counts, whom it serves, and what it hides."""

import asyncio
import json
from random import Random
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from raftcache.clock import NS_PER_SECOND
from raftcache.config import settings
from raftcache.config.settings import Config
from raftcache.server.http import server
from raftcache.server.http.console import CACHE_NS, CachedResponse, WebConsole
from raftcache.server.http.console_access import ConsoleAccess
from raftcache.server.http.console_load import LoadRecorder, percentile_ms, printable
from raftcache.server.http.readiness import readiness_checks
from raftcache.shard.request import Request
from raftcache.shard.routing.hot_keys import KeySampler
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import Get, PutMany
from raftcache.telemetry.metrics import Metrics
from tests.framework.nodes.cluster import InProcessCluster, administer

HERE, ELSEWHERE = "127.0.0.1", "192.0.2.9"


def request(path: str = "/", *, host: str = "localhost", caller: str = HERE) -> server.HttpRequest:
    return server._parse_request(f"GET {path} HTTP/1.1\r\nHost: {host}".encode(), caller)


def fetch(nodes: InProcessCluster, console: WebConsole, name: str, caller: str = HERE) -> Any:
    async def call() -> Any:
        return json.loads((await console(request(f"/api/v1/{name}", caller=caller))).body)

    return administer(nodes, call())


def console_of(nodes: InProcessCluster) -> WebConsole:
    return WebConsole(nodes[1].server, ConsoleAccess(Config()))


def test_only_addresses_and_known_names_are_served() -> None:
    """A page that rebinds its own name to the node gets nothing."""
    listen = settings.ListenSection(advertise_peer="n1.example:7401")
    console = WebConsole(
        Mock(), ConsoleAccess(Config(listen=listen, console=settings.ConsoleSection(hosts="a.example, B.example")))
    )
    good = ["localhost:9", "[::1]:7402", ELSEWHERE, "N1.example.:7402", "b.example"]
    bad = ["", "evil.example", "localhost.evil.example", "127.0.0.1.evil.example", "localhost:1@evil", "x.a.example"]
    assert {200} == {console(request(host=host)).status for host in good}
    assert {421} == {console(request("/api/v1/load", host=host)).status for host in bad}
    assert {404} == {console(request(path)).status for path in ("/site.py", "/../console/index.html")}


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
def test_key_names_are_shown_only_to_permitted_callers(
    key_names: str, certificate: str, local: bool, others: bool
) -> None:
    """Only permitted callers see key names, and a proxy on the node's machine does not make its callers local."""
    access = ConsoleAccess(
        Config(tls=settings.TlsSection(client_cert=certificate), console=settings.ConsoleSection(key_names=key_names))
    )
    remote = [request(caller=ELSEWHERE), request(host=ELSEWHERE), request(host=f"localhost\r\nX-Forwarded-For: {HERE}")]
    assert local == access.shows_key_names(request())
    assert {others} == {access.shows_key_names(each) for each in remote}


def test_keys_in_error_messages_stay_private() -> None:
    """A report of damage quotes the key; findings and readiness leave it out."""
    nodes = InProcessCluster()
    nodes.lead()
    nodes[1].replica().stopped = "the record under " + repr(b"it's a \"secret") + " is damaged"
    for said in (fetch(nodes, console_of(nodes), "cluster"), readiness_checks(nodes[1].server, draining=False)):
        assert "the record under" in str(said)
        assert "secret" not in str(said)


def test_load_adds_up_over_the_nodes_that_respond() -> None:
    """A forwarded request counts once, latency is the slowest node's, and the next window starts from nothing."""
    nodes = InProcessCluster()
    nodes.make_leader(nodes[1])
    recorders = []
    for node, took_ns in ((nodes[1], 700_000), (nodes[2], 3_000_000)):
        metrics, sampler = Metrics(), KeySampler(node.server, Random(1))
        recorders.append(LoadRecorder(node.server, metrics, sampler))
        deadline_ns = node.server.clock.monotonic_ns() + NS_PER_SECOND
        sampler.submit([Request(None, Get(b"hot"), slot_of(b"hot"), deadline_ns) for _ in range(50)], Mock())
        metrics.rpc("Get", "OK", took_ns)
    nodes[3].kill()

    def after(seconds: int) -> WebConsole:
        nodes.tick(seconds * NS_PER_SECOND // nodes.settings.tick_ns)
        for recorder in recorders * 2:  # a late timer fires twice
            recorder.end_window()
        return console_of(nodes)

    console = after(5)
    load = fetch(nodes, console, "load")
    hot = {"key": "hot", "namespace": "default", "shard": 1, "operations_per_second": 20}
    assert [hot] == load["hot_keys"]
    assert [hot | {"key": None}] == fetch(nodes, console, "load", ELSEWHERE)["hot_keys"]
    assert {"shard": 1, "requests_per_second": 20} == load["shards"][0]
    assert ["1", "2"] == [each["node"] for each in load["nodes"]]
    load = fetch(nodes, after(10), "load")
    assert [] == load["hot_keys"]
    assert ([0, 0, 20], [None, None, 3]) == (load["history"]["operations_per_second"], load["history"]["get_p50_ms"])


def test_a_node_says_why_it_has_no_document() -> None:
    """Before `init` each document names the command that is missing."""
    nodes = InProcessCluster(init=False)
    for name in ("cluster", "load", "jobs"):
        assert "raftcache init" in fetch(nodes, console_of(nodes), name)["error"]
    nodes.init(1)
    assert 3 == len(fetch(nodes, console_of(nodes), "cluster")["nodes"])


async def test_viewers_share_one_document() -> None:
    """Concurrent viewers share one document, so many cost the cluster as much as one."""
    clock, make = Mock(), AsyncMock(return_value={})
    shared = CachedResponse(clock, make)
    for now_ns, made in ((0, 1), (CACHE_NS - 1, 1), (CACHE_NS, 2)):
        clock.monotonic_ns.return_value = now_ns
        await asyncio.wait([shared.get() for _ in range(20)])
        assert made == make.await_count


@pytest.mark.interpreted
def test_few_samples_find_the_hot_keys_among_many() -> None:
    """Sampling finds the hot keys, also inside batches and in a strictly periodic load."""
    sampler = KeySampler(Mock(), Random(1))
    for batch in range(2000):
        keys = [b"hot"] * 25 + [b"%d.%d" % (batch, at) for at in range(70)] + [b"warm"] * 5
        sampler.submit([Request(None, PutMany(keys, keys), -1, 0)], None)
    assert len(sampler._counts) < 4000
    assert (200_000, pytest.approx({(0, b"hot"): 50_000, (0, b"warm"): 10_000}, rel=0.3)) == sampler.end_window()


def test_percentiles_lie_within_their_buckets() -> None:
    """A percentile lies within its bucket, and beyond the last bound it equals that bound."""
    counts = ([0, 0, 0], [4, 0, 0], [1, 2, 1], [0, 0, 1])
    assert [None, 500, 1500, 2000] == [percentile_ms((1, 2), each, 50) for each in counts]


def test_a_key_cannot_disguise_itself() -> None:
    """A displayed key can neither reverse the text direction nor imitate an escape sequence."""
    assert r"é\xe2\x80\xae\x0a\x5cxff\xff" == printable("é\u202e\n\\xff".encode() + b"\xff")
