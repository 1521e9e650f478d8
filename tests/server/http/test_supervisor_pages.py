"""The admin port of a host with several nodes: what it merges, and to whom it shows it."""

import asyncio
import json
import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from raftcache.auth.authorizer import Authorizer, TableState
from raftcache.config.settings import Config, ListenSection, NodeSection
from raftcache.server.http.readiness import ReadinessCheck
from raftcache.server.http.supervisor_pages import host_checks, merge_metrics, supervisor_application
from raftcache.server.http.supervisor_socket import ACCESS_HEADER, CALLER_HEADER, new_node_socket
from tests.framework.auth import AuthBench
from tests.framework.network.admin_port import AdminPort, RawClient, bearer, node_pages, serving

READY = "ready\n"
OUTSIDE = "[-] cluster: this node does not belong to a cluster yet\nnot ready\n"
LEADERLESS = "[-] leaders: no leader known: 3\nnot ready\n"

HOST = Config(node=NodeSection(name="h", processes="2"), listen=ListenSection(admin="127.0.0.1:7402"))


@asynccontextmanager
async def host_of(*authorizers: Authorizer | None) -> AsyncIterator[tuple[AdminPort, dict[str, bytes]]]:
    """Serves a supervisor's port over one node for each authorizer, and yields it with the nodes' private addresses. A
    node without an authorizer belongs to no cluster.
    """
    addresses = {}
    async with AsyncExitStack() as stack:
        for number, authorizer in enumerate(authorizers, 1):
            checks = [] if authorizer else [ReadinessCheck("cluster", False, "not yet")]
            node = await stack.enter_async_context(serving(node_pages(authorizer=authorizer, checks=checks)))
            private = new_node_socket()
            addresses[f"h.{number}"] = private.getsockname()
            await node.server.serve_supervisor(private)
        yield await stack.enter_async_context(serving(supervisor_application(HOST, lambda: addresses))), addresses


def ups(metrics: bytes) -> list[str]:
    """Returns the value of each node's series `up`."""
    return [line[-1] for line in metrics.decode().splitlines() if line.startswith("up{")]


@pytest.mark.parametrize(
    ("first", "second", "ready"),
    [
        (READY, READY, True),
        (READY, OUTSIDE, True),
        (OUTSIDE, OUTSIDE, False),
        (READY, LEADERLESS, False),
        (READY, "", False),
    ],
)
def test_a_host_is_ready_when_its_members_are(first: str, second: str, ready: bool) -> None:
    """A node that has yet to join does not hold a rolling update up."""
    assert ready == all(check.ok for check in host_checks({"h.1": first, "h.2": second}))


def test_metrics_are_merged_by_family() -> None:
    """A node that does not respond is down, as if Prometheus had scraped it."""
    text = '# HELP x Some x.\n# TYPE x gauge\nx{why="a b"} 2.0\n'
    assert [
        "# TYPE up gauge",
        'up{instance="h:1"} 1',
        'up{instance="h:2"} 0',
        'up{instance="h:3"} 1',
        "# HELP x Some x.",
        "# TYPE x gauge",
        'x{why="a b",instance="h:1"} 2.0',
        'x{why="a b",instance="h:3"} 2.0',
    ] == merge_metrics({"h:1": text, "h:2": "", "h:3": text}).splitlines()


async def test_a_redirect_keeps_the_callers_name_for_the_host() -> None:
    """A redirect keeps the host name that the caller used, since the advertised one may not resolve there."""
    async with host_of(None) as (port, _):
        status, headers, _ = await (await port.open()).get("/api/v1/load?a=%0d", host="db:7402")
    assert (307, "http://db:7412/api/v1/load?a=%0d") == (status, headers["location"])


async def test_a_node_that_dies_in_a_scrape_is_down() -> None:
    """Half a line would make Prometheus refuse the series of all nodes."""

    async def die(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(f"HTTP/1.1 200 OK\r\n{ACCESS_HEADER}: off\r\nContent-Length: 99\r\n\r\nraftca".encode())
        writer.close()

    private = new_node_socket()
    async with host_of(None) as (port, addresses), await asyncio.start_unix_server(die, sock=private):
        addresses["h.2"] = private.getsockname()
        client = await port.open()
        metrics = (await client.get("/metrics"))[2]
        assert (["1", "0"], False) == (ups(metrics), b"raftca" in metrics)
        assert b"[-] h.2: does not respond" in (await client.get("/readyz"))[2]
        # Now no node can say whether access control is on.
        del addresses["h.1"]
        assert 503 == (await client.get("/metrics"))[0]
        assert (503, b"not ready\n") == (await client.get("/readyz"))[::2]


@pytest.mark.slow
@pytest.mark.parametrize("second", ["member", "outside", "outside with auth.required"])
async def test_the_nodes_decide_who_sees_the_host(second: str) -> None:
    """Every route shows a stranger only a status, and a node that has yet to join neither opens nor closes the host."""
    bench, empty = AuthBench(), AuthBench()
    bench.add_user("prometheus", "monitor")
    bench.add_user("app", "readwrite")
    outside = AuthBench()
    outside.await_users()
    other = {"member": bench.authorizer, "outside": outside.authorizer}.get(second, empty.authorizer)
    async with host_of(bench.authorizer, other) as (port, _):
        routes = [each.canonical for each in port.application.app.router.resources()]
        assert ["/livez", "/readyz", "/metrics", "/{path}"] == routes
        client = await port.open()
        forged = f'{CALLER_HEADER}: ["192.0.2.7:1", ["root"]]\r\n{ACCESS_HEADER}: granted\r\n'
        for headers in ("", forged, bearer(b"rct_1_2"), bearer("é".encode()), bearer(bench.tokens["app"])):
            assert (200, b"ok\n") == (await client.get("/livez", headers))[::2]
            assert (200, b"ready\n") == (await client.get("/readyz", headers))[::2]
            assert 307 == (await client.get("/version", headers))[0]
            status, fields, body = await client.get("/metrics", headers)
            is_app = headers == bearer(bench.tokens["app"])
            assert (403 if is_app else 401, not is_app) == (status, "www-authenticate" in fields)
            assert ["error"] == list(json.loads(body))
        token = bearer(bench.tokens["prometheus"])
        status, _, body = await client.get("/metrics", token)
        assert (200, ["1", "0" if other is empty.authorizer else "1"]) == (status, ups(body))
        assert b"[+] h.1" in (await client.get("/readyz", token))[2]
        bench.authorizer.set_table(bench.authorizer.table, TableState.EXPIRED)
        assert 200 == (await client.get("/metrics", token))[0]


async def test_a_node_learns_the_address_of_the_supervisors_caller() -> None:
    """The audit log and the delays for guessing concern the caller's address, which only the supervisor can name."""
    bench = AuthBench()
    forged = f'{CALLER_HEADER}: ["192.0.2.7:1", []]\r\n'
    async with host_of(bench.authorizer) as (port, _), serving(node_pages(authorizer=bench.authorizer)) as node:
        await (await port.open(source="127.0.0.5")).get("/metrics", forged)
        await (await node.open(source="127.0.0.6")).get("/metrics", forged)
    assert ["127.0.0.5", "127.0.0.6"] == [json.loads(line)["address"].split(":")[0] for line in bench.audit_lines]


async def test_a_caller_does_not_inherit_the_certificate_of_the_one_before() -> None:
    """The supervisor's callers may share a connection to the node, and an address."""
    bench = AuthBench()
    bench.change(lambda table: table.with_new_user("scraper", roles=("monitor",), certificate_name="scraper.test"))
    async with host_of(bench.authorizer) as (_, addresses):
        client = RawClient(*await asyncio.open_unix_connection(addresses["h.1"]))
        for name, status in (("scraper.test", 200), ("stranger.test", 401)):
            assert status == (await client.get("/metrics", f'{CALLER_HEADER}: ["192.0.2.7:1", ["{name}"]]\r\n'))[0]
        await client.close()


async def test_another_account_cannot_pose_as_the_supervisor(monkeypatch: pytest.MonkeyPatch) -> None:
    """Any process of the machine can reach a node's private socket, and only the node's own account is served."""
    other_account = os.geteuid() + 1
    async with host_of(None) as (_, addresses):
        monkeypatch.setattr(os, "geteuid", lambda: other_account)
        client = RawClient(*await asyncio.open_unix_connection(addresses["h.1"]))
        client.send(f'GET /metrics HTTP/1.0\r\n{CALLER_HEADER}: ["", []]\r\n\r\n'.encode())
        assert await client.closed()
        await client.close()
