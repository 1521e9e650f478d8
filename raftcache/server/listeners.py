"""The client listeners of a node: its gRPC and Redis ports, and the gateway behind them.

To add a protocol:
- In `gateway/`, add a package with its commands and a connection class that implements `ServedConnection`. Connection
  limits, TLS and a clean shutdown are shared by all protocols.
- In `config/`, add its address as a setting of `[listen]`, and its name to `PORTS`.
- Here, add a `ConfiguredListener` in `build_listeners`.
"""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Protocol

from raftcache.auth.authorizer import Authorizer
from raftcache.catalog.metadata import ClusterMetadata
from raftcache.config.ports import advertised
from raftcache.config.settings import Config, ListenSection
from raftcache.flow_control.time_budget import SharedBudget
from raftcache.flow_control.token_bucket import TokenBucket
from raftcache.gateway.gateway import Gateway, GatewaySettings
from raftcache.gateway.grpc.server.grpcio_server import GrpcioServer
from raftcache.gateway.grpc.server.handlers import Handlers
from raftcache.gateway.grpc.server.health import HealthService
from raftcache.gateway.grpc.server.http2_server import Http2GrpcServer
from raftcache.gateway.grpc.services import build_handlers
from raftcache.gateway.listener import ClientLimiter, ClientListener
from raftcache.gateway.namespace_refresh import NamespaceRefresher
from raftcache.gateway.redis.server import RedisServer
from raftcache.gateway.redis.state.databases import DATABASE_NAMESPACES
from raftcache.gateway.routes import MetadataRoutes
from raftcache.gateway.traffic import OperationCounter
from raftcache.net.tls import ClientPortTls
from raftcache.node.admin.cluster import ClusterAdmin
from raftcache.node.lease_reads import get_by_lease
from raftcache.node.namespaces import NamespaceUpdater
from raftcache.node.node import Node
from raftcache.server.http.console.clients import CONSOLE_CLIENTS, report_clients
from raftcache.server.system.bind import bind_listener
from raftcache.server.telemetry import NodeTelemetry
from raftcache.shard.replica.tracing import TracingSubmitter
from raftcache.shard.routing.hot_keys import KeySampler
from raftcache.storage.data_directory import NO_CLUSTER

TRACED_REQUESTS_PER_SECOND_MAX = 200
"""The most requests that a node traces in a second, however many its clients have sampled. Each span takes about 0.1 ms
of CPU time; a read has one, and a write five.
"""
MESSAGE_SLACK_BYTES = 64 << 10
"""How far a gRPC message may exceed the largest valid request and still be received. The caller then gets the gateway's
helpful error instead of the transport's.
"""


class ProtocolServer(Protocol):
    """A server for one client protocol on one port, such as gRPC or Redis."""

    async def start(self, host: str, port: int, tls: ClientPortTls | None, *, shared: bool = False) -> tuple[str, int]:
        """Starts listening, and returns the bound address; port 0 picks a free port. `shared` lets other processes
        listen on the same port (SO_REUSEPORT).

        It may be called again after `stop`. Raises: `OSError`; `ConfigError` for unusable certificates.
        """
        ...

    def reload_tls(self, tls: ClientPortTls) -> None:
        """Uses new certificates for new connections. Open connections stay."""
        ...

    async def stop(self, grace_s: float) -> None:
        """Stops accepting clients, lets requests in flight finish for up to `grace_s` seconds, and closes all
        connections. It may be called twice.
        """
        ...


@dataclass(frozen=True, slots=True)
class ConfiguredListener:
    """A protocol server together with the address that it should listen on."""

    name: str
    """The name of the address's setting in `[listen]`, such as `client` or `redis`."""
    address: str
    server: ProtocolServer


class ListenerGroup:
    """A set of client listeners that start, reload their certificates and stop together."""

    def __init__(self, listeners: Sequence[ConfiguredListener], *, shared: bool = False) -> None:
        self._listeners = listeners
        self._shared = shared
        self.open = False

    async def start(self, tls: Mapping[str, ClientPortTls]) -> dict[str, tuple[str, int]]:
        """Starts all listeners, and returns their bound addresses by name. Those that have an entry in `tls` use TLS.
        Raises: `ConfigError`.
        """
        addresses = {
            listener.name: await bind_listener(
                f"listen.{listener.name}",
                listener.address,
                partial(listener.server.start, tls=tls.get(listener.name), shared=self._shared),
            )
            for listener in self._listeners
        }
        self.open = True
        return addresses

    def reload_tls(self, tls: Mapping[str, ClientPortTls]) -> None:
        """Makes each listener that has an entry in `tls` use it for new connections. Raises: `ConfigError`."""
        for listener in self._listeners:
            if self.open and listener.name in tls:
                listener.server.reload_tls(tls[listener.name])

    async def stop(self, grace_s: float) -> None:
        """Stops all listeners in parallel, giving requests in flight up to `grace_s` seconds."""
        self.open = False
        async with asyncio.TaskGroup() as tasks:
            for listener in self._listeners:
                tasks.create_task(listener.server.stop(grace_s), name=f"stop {listener.name}")


def build_listeners(
    config: Config,
    node: Node,
    authorizer: Authorizer,
    telemetry: NodeTelemetry,
    health: HealthService,
    *,
    sampler: KeySampler,
    descriptors_max: int,
    shared: ListenSection | None,
) -> tuple[ListenerGroup, ListenerGroup]:
    """Builds the gateway, and returns two groups of listeners: those on the node's own addresses, and those on the
    addresses `shared` by all nodes of its host. Client connections may use file descriptors below `descriptors_max`.
    """
    clock, tracer = node.clock, telemetry.tracer
    trace_limit = TokenBucket(burst=TRACED_REQUESTS_PER_SECOND_MAX, per_second=TRACED_REQUESTS_PER_SECOND_MAX)
    pinned = tuple(DATABASE_NAMESPACES) if config.redis.database_kind == "pinned" else ()
    gateway = Gateway(
        node=TracingSubmitter(sampler, tracer, clock, limit=trace_limit) if tracer.active else sampler,
        routes=build_routes(node, config.node.realm),
        clock=clock,
        limits=config.limits,
        settings=GatewaySettings(pinned_by_default=pinned),
        authorizer=authorizer,
        tracing=tracer.active,
        budget=SharedBudget(clock, asyncio.get_running_loop().call_soon),
        metrics=telemetry.metrics,
        on_event=telemetry.observer.event,
        namespace_refresher=NamespaceRefresher(NamespaceUpdater(node).read),
        key_sampler=sampler,
        get_by_lease=partial(get_by_lease, node, sampler),
    )
    clients = ClientLimiter(
        config,
        clock,
        on_ended=telemetry.metrics.rpc,
        on_refused=telemetry.client_refused,
        on_bug=telemetry.request_failed,
        descriptors_max=descriptors_max,
    )
    telemetry.metrics.count_blocked_clients = lambda: clients.blocked
    telemetry.metrics.count_connections = clients.count_connections
    # The Redis server is built even without a Redis port: it runs the transactions that other nodes send to the leaders
    # here, and the commands of exports and imports.
    redis = RedisServer(gateway, node, clients, config.redis, asyncio.get_running_loop())
    node.env.rpc.serve(CONSOLE_CLIENTS, lambda _: report_clients(redis))
    grpc = partial(
        build_grpc_server,
        config.grpc.server,
        build_handlers(
            replace(gateway, node=OperationCounter(gateway.node, telemetry.metrics)),
            ClusterAdmin(node),
            health,
            lambda: node.require_engine().core.watches,
            lambda: node.require_engine().caching.client_caches,
            redis.run_commands,
        ),
        clients,
        message_bytes_max=config.limits.batch_bytes_max + MESSAGE_SLACK_BYTES,
    )
    _start_redis_polls(redis, own=config.listen, of_host=shared or config.listen)

    def listeners(listen: ListenSection) -> list[ConfiguredListener]:
        possible = (
            ConfiguredListener("client", listen.client, grpc()),
            ConfiguredListener("redis", listen.redis, ClientListener(clients, redis.connect)),
            ConfiguredListener("redis_cluster", listen.redis_cluster, ClientListener(clients, redis.connect_cluster)),
            ConfiguredListener(
                "redis_sentinel", listen.redis_sentinel, ClientListener(clients, redis.connect_sentinel)
            ),
        )
        return [listener for listener in possible if listener.address]

    return ListenerGroup(listeners(config.listen)), ListenerGroup(
        [] if shared is None else listeners(shared), shared=True
    )


def _start_redis_polls(redis: RedisServer, *, own: ListenSection, of_host: ListenSection) -> None:
    """Starts the periodic work that the open Redis ports need."""
    if of_host.redis or of_host.redis_cluster:
        redis.cut_off.check_periodically()
    if own.redis_cluster:
        redis.services.topology.advertise(advertised(own, "redis_cluster"))
    if of_host.redis_sentinel:
        address = partial(advertised, of_host)
        redis.sentinel.chooser.advertise(redis=address("redis"), sentinel=address("redis_sentinel"))


def build_routes(node: Node, realm: str) -> MetadataRoutes:
    """Returns the gateway's live view of slot owners and leaders. It is empty until the node is in a cluster."""
    nowhere = ClusterMetadata(NO_CLUSTER, 0)
    unowned = nowhere.slot_table()
    return MetadataRoutes(
        lambda: node.engine.metadata if node.engine is not None else nowhere,
        lambda: node.engine.registry.owners if node.engine is not None else {},
        lambda: node.engine.registry.slot_owners() if node.engine is not None else unowned,
        lambda shard: node.engine.registry.known_leader(shard) if node.engine is not None else None,
        node.node,
        realm,
    )


def build_grpc_server(
    kind: str, handlers: Handlers, clients: ClientLimiter, *, message_bytes_max: int
) -> ProtocolServer:
    """Returns grpcio's server or the built-in one. `message_bytes_max` limits one received message."""
    if kind == "grpcio":
        return GrpcioServer(handlers, clients, message_bytes_max=message_bytes_max)
    server = Http2GrpcServer(handlers, clients, message_bytes_max=message_bytes_max)
    return ClientListener(clients, server.connect, protocols=("h2",))
