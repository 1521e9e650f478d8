"""The fronts of a node: the ports through which clients come in, and what is spoken there.

To add one:
- `edge/`: a class for its connections, which is a `clients.ServedConnection`. Limits, TLS, housekeeping and a clean end are there;
- `gateway/`: what its commands mean;
- `config/settings.py`: where it listens, as a setting of `[listen]`, and its line in `config/validation.py`, `_ports`;
- here: a `Door` in `fronts_of`, with a `ClientPort` that makes such connections.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from raftcache.catalog.metadata import Directory
from raftcache.clock import Clock
from raftcache.config.settings import Config, Listen
from raftcache.gateway.gateway import Gateway
from raftcache.gateway.grpc.server.grpcio_server import GrpcioFront
from raftcache.gateway.grpc.server.handlers import Handlers
from raftcache.gateway.grpc.server.health import Health
from raftcache.gateway.grpc.server.http2_server import Http2Front
from raftcache.gateway.grpc.services import handlers_of
from raftcache.gateway.listener import ClientPort, Clients
from raftcache.gateway.redis.server import RedisFront, RedisSettings
from raftcache.gateway.routes import DirectoryRoutes
from raftcache.net.tls import ClientPortTls
from raftcache.node.admin.cluster import Administrator
from raftcache.node.namespaces import NamespaceCatalog
from raftcache.node.node import Host
from raftcache.server.settings import client_limits, gateway_settings, kv_limits
from raftcache.server.system.bind import listening
from raftcache.server.telemetry import Reporting
from raftcache.shard.replica.tracing import TracedSubmit
from raftcache.shard.request import Submit
from raftcache.storage.data_directory import NO_CLUSTER
from raftcache.time_budget import SharedBudget

MESSAGE_SLACK_BYTES = 64 << 10
"""Received beyond the largest request, so that the gateway's refusal, which says what to do, is what callers see."""


class Front(Protocol):
    """One port for clients, and what is spoken there."""

    async def start(self, host: str, port: int, tls: ClientPortTls | None, *, shared: bool = False) -> tuple[str, int]:
        """Listens. Returns the address; port 0 has become a free one. `shared`: beside other processes (SO_REUSEPORT).

        May be called again after `stop`. Raises: `OSError`; `ConfigError` for certificates.
        """
        ...

    def reload_tls(self, tls: ClientPortTls) -> None:
        """New connections get the new certificates; connections that are up stay."""
        ...

    async def stop(self, grace_s: float) -> None:
        """Takes no more clients, finishes what is in flight for up to `grace_s` seconds, cuts off the rest. May be called twice."""
        ...


@dataclass(frozen=True, slots=True)
class Door:
    """A front, and where it listens."""

    name: str
    """Of the address in `[listen]`."""
    address: str
    front: Front


class Fronts:
    """Fronts that begin, change their certificates and end together."""

    def __init__(self, doors: Sequence[Door], *, shared: bool = False) -> None:
        self._doors = doors
        self._shared = shared
        self.open = False

    async def start(self, tls: ClientPortTls | None) -> dict[str, tuple[str, int]]:
        """Listens everywhere. Returns the addresses by their names. Raises: `ConfigError`."""
        addresses = {
            door.name: await listening(
                f"listen.{door.name}", door.address, partial(door.front.start, tls=tls, shared=self._shared)
            )
            for door in self._doors
        }
        self.open = True
        return addresses

    def reload_tls(self, tls: ClientPortTls) -> None:
        """New connections get the new certificates. Raises: `ConfigError`."""
        for door in self._doors if self.open else ():
            door.front.reload_tls(tls)

    async def stop(self, grace_s: float) -> None:
        """Ends all at the same time; see `Front.stop`."""
        self.open = False
        async with asyncio.TaskGroup() as tasks:
            for door in self._doors:
                tasks.create_task(door.front.stop(grace_s), name=f"stop {door.name}")


def fronts_of(
    config: Config,
    host: Host,
    clock: Clock,
    reporting: Reporting,
    health: Health,
    *,
    node: Submit,
    descriptors_max: int,
    shared: Listen | None,
) -> tuple[Fronts, Fronts]:
    """The node's own fronts, and those at the `shared` addresses of its host, over one gateway to `node`.

    `descriptors_max`: see `open_files.for_clients`.
    """
    tracer = reporting.tracer
    gateway = Gateway(
        node=TracedSubmit(node, tracer) if tracer.active else node,
        routes=routes_of(host, config.node.realm),
        clock=clock,
        kv_limits=kv_limits(config),
        settings=gateway_settings(config),
        tracing=tracer.active,
        budget=SharedBudget(clock, asyncio.get_running_loop().call_soon),
    )
    clients = Clients(
        client_limits(config, descriptors_max=descriptors_max),
        clock,
        on_ended=reporting.metrics.rpc,
        on_refused=reporting.client_refused,
        on_bug=reporting.request_failed,
    )
    grpc = partial(
        grpc_front,
        config.front.kind,
        handlers_of(gateway, Administrator(host), health, lambda: host.running().watches),
        clients,
        message_bytes_max=config.limits.batch_bytes_max + MESSAGE_SLACK_BYTES,
    )
    # Also without a port: it runs the transactions that other nodes send to the leaders here.
    settings = RedisSettings(
        config.redis.deadline_ms,
        config.redis.strict_multi,
        config.redis.database_bytes_max,
        strict_order=config.redis.strict_order,
        script_cpu_ms=config.redis.script_cpu_ms,
        script_memory_bytes=config.redis.script_memory_bytes,
        keyspace_events=config.redis.keyspace_events,
    )
    redis = RedisFront(gateway, host.relay, NamespaceCatalog(host), clients, settings, asyncio.get_running_loop())
    if config.listen.redis_cluster:
        redis.topology.advertise(config.listen.advertise_redis_cluster or config.listen.redis_cluster)

    def doors(listen: Listen) -> list[Door]:
        possible = (
            Door("client", listen.client, grpc()),
            Door("redis", listen.redis, ClientPort(clients, redis.connect)),
            Door("redis_cluster", listen.redis_cluster, ClientPort(clients, redis.connect_cluster)),
        )
        return [door for door in possible if door.address]

    return Fronts(doors(config.listen)), Fronts([] if shared is None else doors(shared), shared=True)


def routes_of(host: Host, realm: str) -> DirectoryRoutes:
    """Who leads what, as this node knows it; nobody and nothing before it belongs to a cluster."""
    nowhere = Directory(NO_CLUSTER, 0)
    unowned = nowhere.slot_table()
    return DirectoryRoutes(
        lambda: host.engine.directory if host.engine is not None else nowhere,
        lambda: host.engine.places.slot_owners() if host.engine is not None else unowned,
        lambda shard: host.engine.places.known_leader(shard) if host.engine is not None else None,
        host.node,
        realm,
    )


def grpc_front(kind: str, handlers: Handlers, clients: Clients, *, message_bytes_max: int) -> Front:
    """gRPC, by whichever implementation `front.kind` names. `message_bytes_max`: of one received message."""
    if kind == "grpcio":
        return GrpcioFront(handlers, clients, message_bytes_max=message_bytes_max)
    front = Http2Front(handlers, clients, message_bytes_max=message_bytes_max)
    return ClientPort(clients, front.connect, protocols=("h2",))
