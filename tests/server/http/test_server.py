"""The admin port: its responses, and its defences against hostile clients."""

import asyncio
import json
import threading
from contextlib import AbstractAsyncContextManager
from unittest.mock import Mock

import pytest
from aiohttp import web

from raftcache.server.http import server as admin_http
from raftcache.server.http.readiness import ReadinessCheck
from raftcache.server.http.server import HEAD_BYTES_MAX, AdminHttpServer
from raftcache.version import VERSION
from tests.framework.auth import AuthBench
from tests.framework.network.admin_port import AdminPort, Response, ScrapesByTurn, bearer, node_pages, serving
from tests.framework.network.raw_http2_node import until


def running(
    *, connections_max: int = 64, metrics: bytes = b"up 1\n", accepts: list[str] | None = None
) -> AbstractAsyncContextManager[AdminPort]:
    """Serves a node's pages with the given metrics. `accepts` gets the Accept header of each scrape."""

    def show_metrics(accept: str) -> tuple[str, bytes]:
        ([] if accepts is None else accepts).append(accept)
        return "text/plain; version=0.0.4", metrics

    return serving(node_pages(metrics=show_metrics), connections_max=connections_max)


async def test_the_first_request_loads_the_application_off_the_loop(caplog: pytest.LogCaptureFixture) -> None:
    """A connection alone loads nothing, and after a failure to load the next request tries again."""
    threads = []

    def load() -> admin_http.HttpApplication:
        threads.append(threading.current_thread())
        if len(threads) == 1:
            raise OSError(24, "Too many open files")
        return node_pages()

    async with running() as port:
        port.server._load = load
        first = await port.open()
        await until(lambda: port.server.connections)
        assert port.server._loading is None
        first.send(b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n")
        assert await first.closed()
        assert "Too many open files" in caplog.text
        assert 200 == (await (await port.open()).get("/livez"))[0]
    assert 2 == len(threads)
    assert threading.current_thread() not in threads


async def test_an_unused_port_loads_its_application_later(monkeypatch: pytest.MonkeyPatch) -> None:
    """The application is loaded without a request too, before an upgrade can replace its files."""
    monkeypatch.setattr(admin_http, "LOAD_AFTER_SECONDS", 0)
    load = Mock(return_value=node_pages())
    server = AdminHttpServer(load, Mock(admin_context=None))
    await server.start("127.0.0.1", 0)
    await until(lambda: server.new_protocol)
    await server.stop()
    await server.stop()
    assert 1 == load.call_count


async def test_pipelined_scrapes_get_one_response_in_each_turn() -> None:
    """One event-loop iteration renders the metrics once, however many requests are pipelined, and all get a response."""
    metrics = ScrapesByTurn()
    async with serving(node_pages(metrics=metrics)) as port:
        clients = [await port.open() for _ in range(10)]
        for client in clients:
            client.send(b"HEAD /metrics HTTP/1.1\r\nHost: x\r\n\r\n" * 15)
            client.writer.write_eof()
        statuses = [(await client.response(head_only=True))[0] for client in clients for _ in range(15)]
    assert [200] * 150 == statuses
    assert 150 == len(metrics.counts)


async def refusal_of(data: bytes) -> Response:
    """Sends raw bytes, and returns the one response, after which the port must have closed the connection."""
    async with running() as port:
        client = await port.open()
        client.send(data)
        response = await client.response()
        assert await client.closed()
        return response


async def test_all_four_pages_are_served_on_one_connection() -> None:
    """One keep-alive connection serves all four pages."""
    accepts: list[str] = []
    async with running(accepts=accepts) as port:
        client = await port.open()
        status, headers, body = await client.get("/metrics", headers="Accept: application/openmetrics-text\r\n")
        assert (200, "text/plain; version=0.0.4", b"up 1\n") == (status, headers["content-type"], body)
        assert ["application/openmetrics-text"] == accepts
        assert (200, b"ok\n") == (await client.get("/livez"))[::2]
        assert (200, b"ready\n") == (await client.get("/readyz"))[::2]
        status, headers, body = await client.get("/version")
        assert (200, VERSION) == (status, json.loads(body)["version"])
        assert headers["content-type"].startswith("application/json")
        assert ("no-store", "nosniff") == (headers["cache-control"], headers["x-content-type-options"])


async def test_readiness_fails_with_its_reasons_and_liveness_does_not() -> None:
    """A node without quorum must not be restarted by its liveness probe."""
    checks = [ReadinessCheck("recovered", True), ReadinessCheck("leaders", False, "shard 3 has no leader")]
    async with serving(node_pages(checks=checks)) as port:
        client = await port.open()
        status, _, body = await client.get("/readyz")
        assert (503, b"[-] leaders: shard 3 has no leader\nnot ready\n") == (status, body)
        status, _, body = await client.get("/readyz?verbose")
        assert (503, b"[+] recovered\n[-] leaders: shard 3 has no leader\nnot ready\n") == (status, body)
        assert 200 == (await client.get("/livez"))[0]


async def test_head_is_served_without_a_body() -> None:
    """HEAD gives the length that GET would have, and does not disturb the next response."""
    async with running() as port:
        client = await port.open()
        client.send(b"HEAD /livez HTTP/1.1\r\nHost: x\r\n\r\n")
        status, headers, body = await client.response(head_only=True)
        assert (200, "3", b"") == (status, headers["content-length"], body)
        assert 200 == (await client.get("/livez"))[0]


async def test_an_unknown_path_is_404_and_tells_the_known_ones() -> None:
    """An unknown path gets 404 with the known paths, and the connection stays open."""
    async with running() as port:
        client = await port.open()
        status, _, body = await client.get("/debug/../../etc/passwd")
        assert 404 == status
        assert b"/metrics" in body
        assert 200 == (await client.get("/livez"))[0]


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE", "OPTIONS", "TRACE"])
async def test_other_methods_are_405_and_end_the_connection(method: str) -> None:
    """Other methods get 405 and close the connection, since their body might look like a request."""
    status, headers, _ = await refusal_of(f"{method} /metrics HTTP/1.1\r\nHost: x\r\n\r\n".encode())
    assert (405, "GET,HEAD", "close") == (status, headers["allow"], headers["connection"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b"BREW /livez HTTP/1.1\r\nHost: x\r\n\r\n", 400),
        (b"GET http://[ HTTP/1.1\r\nHost: x\r\n\r\n", 400),
        (b"GET http://x:port/ HTTP/1.1\r\nHost: x\r\n\r\n", 400),
        (
            b"POST /api/v1/login HTTP/1.1\r\nHost: x\r\nContent-Length: 32\r\n\r\nGET /livez HTTP/1.1\r\nHost: x\r\n\r\n",
            400,
        ),
        (b"GET /livez HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer secret\x01\r\n\r\n", 400),
        (b"GET /livez HTTP/1.1\r\n\r\n", 400),
        (b"GET /livez HTTP/1.1\r\nHost: x\r\nHost: y\r\n\r\n", 400),
        (b"GET /livez HTTP/1.1\r\nHost : x\r\n\r\n", 400),
        (b"GET /livez HTTP/1.1\r\nHost: x\r\n folded: y\r\n\r\n", 400),
        (b"GET /livez HTTP/1.1\r\nHost: x\r\nA: \x00\r\n\r\n", 400),
        (b"GET /livez HTTP/1.1\r\nHost: x\r\nA: b\nC: d\r\n\r\n", 400),
        (b"GET /livez HTTP/1.1\nHost: x\n\n" * 100, 400),
        (b"GET http://xn-- HTTP/1.1\r\nHost: x\r\n\r\n", 400),
        (b"GET /livez HTTP/1.1\r\nHost: x\r\nExpect: \xff\r\n\r\n", 417),
        (b"GET livez HTTP/1.1\r\nHost: x\r\n\r\n", 400),
        (b"GET /livez HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nhello", 400),
        (b"GET /livez HTTP/1.1\r\nHost: x\r\nContent-Length: 0, 5\r\n\r\n", 400),
        (b"GET /livez HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", 400),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 505),
        (b"\x16\x03\x01\x02\x00\x01\x00", 400),
        (b"\xff\xfe\xfd", 400),
        (b"GET /" + b"a" * HEAD_BYTES_MAX + b" HTTP/1.1\r\n", 431),
        (b"GET /livez HTTP/1.1\r\nHost: x\r\n" + b"A: b\r\n" * 2000, 431),
    ],
)
async def test_a_malformed_request_is_refused_and_ends_the_connection(
    data: bytes, expected: int, caplog: pytest.LogCaptureFixture
) -> None:
    """What two readers could understand differently is refused, and not logged, since it may hold a secret."""
    assert expected == (await refusal_of(data))[0]
    assert "" == caplog.text


@pytest.mark.parametrize(
    ("data", "connection"),
    [
        (b"GET /livez\r\n\r\n", "close"),
        (b"GET  /livez HTTP/1.1\r\nHost: x\r\n\r\n", "keep-alive"),
        (b"GET /livez HTTP/1.0\r\n\r\n", "close"),
        (b"GET /livez HTTP/1.0\r\nConnection: Keep-Alive\r\n\r\n", "keep-alive"),
        (b"GET /livez HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n", "close"),
        (b"\r\nGET /livez HTTP/1.1\r\nHost:x\r\n\r\n", "keep-alive"),
        (b"GET http://x:7402/livez?a=b HTTP/1.1\r\nHost: x\r\n\r\n", "keep-alive"),
        (b"GET /livez HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n", "keep-alive"),
        (b"GET /livez HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n", "keep-alive"),
    ],
)
async def test_odd_but_valid_requests_are_served(data: bytes, connection: str) -> None:
    """HTTP/1.0, a leading empty line and an absolute URL as the target are all served."""
    async with running() as port:
        client = await port.open()
        client.send(data)
        assert (200, b"ok\n") == (await client.response())[::2]
        assert await client.closed() if connection == "close" else 200 == (await client.get("/livez"))[0]


async def test_a_request_may_arrive_byte_by_byte_and_many_at_once() -> None:
    """Requests are parsed correctly however their bytes are split into packets."""
    async with running() as port:
        client = await port.open()
        for byte in b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n":
            client.send(bytes([byte]))
            await client.writer.drain()
            await asyncio.sleep(0)
        assert 200 == (await client.response())[0]
        client.send(b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n" * 50)
        for _ in range(50):
            assert 200 == (await client.response())[0]


async def test_a_client_that_only_half_closes_gets_its_response() -> None:
    """`printf ... | nc` closes its side before it reads."""
    async with running(metrics=b"x" * 1_000_000) as port:
        client = await port.open()
        client.send(b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n")
        client.writer.write_eof()
        status, _, body = await client.response()
        assert (200, 1_000_000) == (status, len(body))


async def test_a_slow_request_is_cut_however_steadily_it_drips(monkeypatch: pytest.MonkeyPatch) -> None:
    """The timeout of a request runs from its first byte, not from its latest."""
    monkeypatch.setattr(admin_http, "HEAD_SECONDS_MAX", 0.05)
    async with running() as port:
        client = await port.open()
        client.send(b"GET /livez HTTP/1.1\r\nA: ")

        async def drip() -> None:
            while not client.reader.at_eof():
                client.send(b"b")
                await asyncio.sleep(0.001)

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(drip(), name="drip")
            status, headers, _ = await client.response()
            assert (408, "close") == (status, headers["connection"])
            assert await client.closed()
            client.reader.feed_eof()


@pytest.mark.parametrize("limit", ["HEAD_SECONDS_MAX", "IDLE_SECONDS_MAX"])
async def test_a_silent_connection_is_cut(monkeypatch: pytest.MonkeyPatch, limit: str) -> None:
    """An idle connection is closed, before its first request as well as between two."""
    monkeypatch.setattr(admin_http, limit, 0.02)
    async with running() as port:
        client = await port.open()
        if limit == "IDLE_SECONDS_MAX":
            assert 200 == (await client.get("/livez"))[0]
        assert await client.closed()


async def test_a_client_that_does_not_read_is_cut(monkeypatch: pytest.MonkeyPatch) -> None:
    """A slow reader's responses must not pile up in memory; while one waits, no further request is served."""
    monkeypatch.setattr(admin_http, "WRITE_SECONDS_MAX", 0.05)
    accepts: list[str] = []
    async with running(metrics=b"x" * 20_000_000, accepts=accepts) as port:
        client = await port.open()
        client.writer.transport.pause_reading()  # type: ignore[attr-defined]
        client.send(b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n" * 100)
        await until(lambda: not port.server.connections and bool(accepts))
        assert 1 == len(accepts)


async def test_a_probe_gets_through_despite_idle_connections() -> None:
    """Past the limit the connection whose last request is the oldest is closed; the others stay."""
    async with running(connections_max=2) as port:
        scraper, idle = [await port.open() for _ in range(2)]
        for client in (idle, scraper, idle, scraper):
            assert 200 == (await client.get("/livez"))[0]
        probe = await port.open()
        assert 200 == (await probe.get("/livez"))[0]
        assert await idle.closed()
        assert 200 == (await scraper.get("/livez"))[0]


async def test_a_flood_displaces_neither_a_user_nor_the_probe_of_another_host() -> None:
    """The user even shares its host with the flood."""
    auth = AuthBench()
    async with serving(node_pages(authorizer=auth.authorizer), connections_max=8) as port:
        scraper, probe, token = await port.open(), await port.open(source="127.0.0.2"), bearer(auth.tokens["root"])
        assert 200 == (await scraper.get("/metrics", token))[0]
        flood = [await port.open() for _ in range(10)]
        assert await flood[3].closed()
        assert (200, 200) == ((await scraper.get("/metrics", token))[0], (await probe.get("/livez"))[0])


async def test_stopping_cuts_what_is_open() -> None:
    """A scrape must not delay the end of the process."""
    async with running() as port:
        client = await port.open()
        assert 200 == (await client.get("/livez"))[0]
        await port.server.stop()
        assert await client.closed()
        with pytest.raises(ConnectionRefusedError):
            await port.open()


async def test_responses_keep_their_order_behind_a_late_one() -> None:
    """Probes pass meanwhile, and the handler of a connection that is evicted ends with it."""
    late, waiting = asyncio.Event(), []

    async def show_late(request: web.Request) -> web.Response:
        waiting.append(asyncio.current_task())
        await late.wait()
        return web.Response(text="late")

    pages = node_pages()
    pages.app.router.add_get("/late", show_late)
    async with serving(pages, connections_max=2) as port:
        evicted, patient = [await port.open() for _ in range(2)]
        for count, client in enumerate((evicted, patient)):
            client.send(b"GET /late HTTP/1.1\r\nHost: x\r\n\r\nGET /livez HTTP/1.1\r\nHost: x\r\n\r\n")
            await until(lambda count=count: len(waiting) > count)
        assert 200 == (await (await port.open()).get("/livez"))[0]
        await until(waiting[0].cancelled)
        late.set()
        assert [b"late", b"ok\n"] == [(await patient.response())[2] for _ in range(2)]
        assert 200 == (await patient.get("/livez"))[0]
