"""An admin port in the test's own process, and a client that writes raw HTTP to it."""

import asyncio
import socket
import ssl
from base64 import b64encode
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from unittest.mock import AsyncMock, Mock

import pytest

from raftcache.auth.authorizer import Authorizer, standalone_authorizer
from raftcache.clock import SystemClock
from raftcache.config.settings import Config
from raftcache.node.node import Node
from raftcache.server.http.application import AdminApplication
from raftcache.server.http.console import clients, cluster, load
from raftcache.server.http.console.key_browser import KeyBrowser
from raftcache.server.http.node_pages import node_application
from raftcache.server.http.readiness import ReadinessCheck
from raftcache.server.http.server import CONNECTIONS_MAX, AdminHttpServer
from raftcache.server.system.tls_reload import CertificateReloader

Response = tuple[int, dict[str, str], bytes]
"""The status, the headers by their names in lower case, and the body."""


def bearer(token: bytes) -> str:
    """Returns the header line that presents `token`."""
    return f"Authorization: Bearer {token.decode()}\r\n"


def basic(user: str, password: bytes) -> str:
    """Returns the header line that presents a user's password."""
    return f"Authorization: Basic {b64encode(user.encode() + b':' + password).decode()}\r\n"


class ScrapesByTurn:
    """Stands in for the rendering of metrics, and counts how often it is called in each event-loop iteration."""

    def __init__(self) -> None:
        self.counts = Counter[int]()
        self._turn = 0
        self._count_turn()

    def __call__(self, accept: str) -> tuple[str, bytes]:
        self.counts[self._turn] += 1
        return "text/plain", b"up 1\n"

    def _count_turn(self) -> None:
        self._turn += 1
        asyncio.get_running_loop().call_soon(self._count_turn)


@dataclass
class RawClient:
    """One connection to an admin port."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    def send(self, data: bytes) -> None:
        self.writer.write(data)

    async def response(self, *, head_only: bool = False) -> Response:
        """Reads one response."""
        head = await self.reader.readuntil(b"\r\n\r\n")
        status_line, *lines = head.decode().rstrip().split("\r\n")
        headers = {name.lower(): value for name, value in (line.split(": ", 1) for line in lines)}
        length = 0 if head_only else int(headers.get("content-length", 0))
        return int(status_line.split()[1]), headers, await self.reader.readexactly(length)

    async def ask(self, method: str, target: str, headers: str = "", *, host: str = "localhost") -> Response:
        """Sends one request with further header lines, and returns its response."""
        self.send(f"{method} {target} HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n".encode())
        return await self.response(head_only=method == "HEAD")

    async def get(self, target: str, headers: str = "", *, host: str = "localhost") -> Response:
        return await self.ask("GET", target, headers, host=host)

    async def closed(self) -> bool:
        """Waits until the port closes the connection, and returns whether it has sent nothing more."""
        try:
            return await self.reader.read() == b""
        except ConnectionError:
            return True

    async def close(self) -> None:
        self.writer.transport.abort()
        with suppress(OSError):
            await self.writer.wait_closed()


@dataclass
class AdminPort:
    """A running admin port."""

    server: AdminHttpServer
    application: AdminApplication
    address: tuple[str, int]
    clients: list[RawClient] = field(default_factory=list)

    async def open(self, *, tls: ssl.SSLContext | None = None, source: str = "127.0.0.1") -> RawClient:
        """Returns a new connection from the loopback address `source`, which is closed when the port stops."""
        reader, writer = await asyncio.open_connection(*self.address, ssl=tls, local_addr=(source, 0))
        # A buffer that grows takes 20 MB of responses on some machines.
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
        self.clients.append(RawClient(reader, writer))
        return self.clients[-1]


@asynccontextmanager
async def serving(
    application: AdminApplication, config: Config | None = None, *, connections_max: int = CONNECTIONS_MAX
) -> AsyncIterator[AdminPort]:
    """Serves `application` on a free port, with the TLS settings of `config`."""
    certificates = CertificateReloader((config or Config()).tls, SystemClock())
    server = AdminHttpServer(lambda: application, certificates, connections_max=connections_max)
    port = AdminPort(server, application, await server.start("127.0.0.1", 0))
    try:
        yield port
    finally:
        for client in port.clients:
            await client.close()
        await server.stop()


def fake_documents(monkeypatch: pytest.MonkeyPatch, *hot_keys: tuple[str | None, bytes]) -> None:
    """Lets the console show documents without a cluster. Each holds the word `confidential`, and that of the load has the
    given hot keys, each with its namespace.
    """
    document = {"about": "confidential"}
    for name in ("fetch_cluster", "fetch_namespaces", "fetch_jobs", "fetch_events"):
        monkeypatch.setattr(cluster, name, AsyncMock(return_value=document))
    for owner, name in ((clients, "fetch_clients"), (KeyBrowser, "search"), (KeyBrowser, "show")):
        monkeypatch.setattr(owner, name, AsyncMock(return_value=document))
    with_keys = document | {"hot_keys": [{"namespace": namespace, "key": key} for namespace, key in hot_keys]}
    monkeypatch.setattr(load, "fetch_cluster_load", AsyncMock(return_value=with_keys))


def node_pages(
    *,
    config: Config | None = None,
    node: Node | None = None,
    authorizer: Authorizer | None = None,
    metrics: Callable[[str], tuple[str, bytes]] = lambda accept: (
        "text/plain; version=0.0.4",
        b"# TYPE x gauge\nx 1\n",
    ),
    checks: list[ReadinessCheck] | None = None,
) -> AdminApplication:
    """Returns the application of a node's admin port. Without a `node`, its console needs `fake_documents`."""
    return node_application(
        config or Config(),
        node or Mock(clock=SystemClock(), node=1),
        authorizer or standalone_authorizer(),
        metrics=metrics,
        readiness=lambda: checks or [],
    )
