"""A gRPC server on a free loopback port, over a node in memory, and a channel to it."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

import grpc

from raftcache.clock import SystemClock
from raftcache.config.settings import Config, GrpcSection, LimitsSection
from raftcache.gateway.caller import Peer
from raftcache.gateway.gateway import Gateway, GatewaySettings
from raftcache.gateway.grpc.server.handlers import GrpcCall
from raftcache.gateway.grpc.server.health import HealthService
from raftcache.gateway.grpc.services import SERVICES, build_handlers
from raftcache.gateway.listener import ClientLimiter, ClientListener, ServedConnection
from raftcache.net.tls import ClientPortTls
from raftcache.server.listeners import ProtocolServer, build_grpc_server
from raftcache.v1 import kv_pb2, kv_pb2_grpc
from tests.framework.auth import AuthBench
from tests.framework.gateway.memory_node import MemoryAdministration, MemoryNode

BATCH_OPERATIONS_MAX = 50
SETTINGS = GatewaySettings(
    pipeline_batches_max=4,
    pipeline_operations_max=100,
    pipeline_bytes_max=1 << 20,
)
"""Gateway settings with small limits, so that tests reach them."""


@dataclass
class ServerHarness:
    """A gRPC server over a `MemoryNode`, a channel to it, and a record of what it reported. A test calls `start` and
    `stop`.
    """

    kind: str = "http2"
    """The server implementation, as in the setting `grpc.server`."""
    limits: LimitsSection = field(default_factory=LimitsSection)
    grpc_settings: GrpcSection = field(default_factory=GrpcSection)
    descriptors_max: int = 1 << 30
    node: MemoryNode = field(default_factory=lambda: MemoryNode(clock=SystemClock()))
    auth: AuthBench | None = None
    """The users and roles by which `node` is served. None: access control is off."""
    gateway: Gateway | None = None
    """The gateway to serve. None: one over `node`, with small limits."""
    administration: MemoryAdministration = field(default_factory=MemoryAdministration)
    port: int = 0
    ended: list[tuple[str, str]] = field(default_factory=list)
    """Method and code of each unary call that was reported."""
    refused: list[tuple[str, str, str]] = field(default_factory=list)
    bugs: list[Exception] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.health = HealthService(SERVICES)
        self.clients = ClientLimiter(
            Config(limits=self.limits, grpc=self.grpc_settings),
            self.node.clock,
            on_ended=lambda method, code, took_ns: self.ended.append((method, code)),
            on_refused=lambda *what: self.refused.append(what),
            on_bug=self.bugs.append,
            descriptors_max=self.descriptors_max,
        )
        self.handlers = build_handlers(
            self.gateway
            or self.node.gateway(
                SETTINGS, self.auth, batch_operations_max=BATCH_OPERATIONS_MAX, batch_bytes_max=256 << 10
            ),
            self.administration,
            self.health,
            self.node.watches,
            MemoryNode.client_caches,
        )
        self.server: ProtocolServer = build_grpc_server(
            self.kind, self.handlers, self.clients, message_bytes_max=512 << 10
        )

    async def start(self, tls: ClientPortTls | None = None) -> None:
        """Listens on a free port."""
        _, self.port = await self.server.start("127.0.0.1", 0, tls)
        self.health.set(serving=True, ready=True)

    async def stop(self, grace_s: float = 0.2) -> None:
        """Ends the channel, then the gRPC server."""
        if "channel" in vars(self):
            await self.channel.close()
        await self.server.stop(grace_s)

    @cached_property
    def channel(self) -> grpc.aio.Channel:
        return grpc.aio.insecure_channel(f"127.0.0.1:{self.port}")

    @property
    def kv(self) -> "kv_pb2_grpc.KvServiceAsyncStub":
        stub: kv_pb2_grpc.KvServiceAsyncStub = kv_pb2_grpc.KvServiceStub(self.channel)
        return stub

    @property
    def connections(self) -> list[ServedConnection]:
        """The open connections. Only the HTTP/2 server has this list."""
        assert isinstance(self.server, ClientListener), self.server
        return list(self.server.connections)


async def serving(kind: str = "http2", *, tls: ClientPortTls | None = None, **what: Any) -> ServerHarness:
    """Returns a started gRPC server. `what` are parameters of `ServerHarness`."""
    bench = ServerHarness(kind, **what)
    await bench.start(tls)
    return bench


async def until(condition: Callable[[], bool]) -> None:
    """Lets the loop run until `condition` holds."""
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110 # what is waited for has no event: it happens inside of grpcio
            await asyncio.sleep(0.001)


async def put(bench: ServerHarness, key: bytes) -> None:
    await bench.kv.Put(kv_pb2.PutRequest(key=key, value=b"v"))


async def witnessed(kind: str, tls: ClientPortTls | None) -> tuple[ServerHarness, list[Peer]]:
    """Starts a gRPC server whose method `Get` only remembers its callers, and returns it with the list of them."""
    callers: list[Peer] = []

    async def remember(call: GrpcCall) -> bytes:
        callers.append(call.peer)
        return b""

    bench = ServerHarness(kind)
    handlers = replace(bench.handlers, unary={}, awaited={"/raftcache.v1.KvService/Get": remember})
    bench.server = build_grpc_server(kind, handlers, bench.clients, message_bytes_max=1 << 20)
    await bench.start(tls)
    return bench, callers
