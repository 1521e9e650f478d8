"""Everything that a node offers to clients that speak gRPC."""

from collections.abc import Callable
from typing import Final

from raftcache.gateway.gateway import Gateway
from raftcache.gateway.grpc.admin import service
from raftcache.gateway.grpc.admin.service import AdminService
from raftcache.gateway.grpc.kv import convert
from raftcache.gateway.grpc.kv.service import PIPELINE, KvService
from raftcache.gateway.grpc.kv.watch import WATCH, WatchService
from raftcache.gateway.grpc.server.handlers import Handlers
from raftcache.gateway.grpc.server.health import SERVICE as HEALTH
from raftcache.gateway.grpc.server.health import Health
from raftcache.gateway.grpc.server.reflection import Reflection
from raftcache.gateway.grpc.server.status import refusal_of
from raftcache.node.admin.model import Administration
from raftcache.shard.watch.hub import Watches

SERVICES: Final = (convert.SERVICE, service.SERVICE)


def handlers_of(
    gateway: Gateway, administration: Administration, health: Health, watches: Callable[[], Watches]
) -> Handlers:
    """The key-value and the admin service, health and reflection."""
    kv = KvService(gateway)
    return Handlers(
        refusal=refusal_of,
        too_large=gateway.too_large,
        unary=dict.fromkeys(kv.unary_methods, kv),
        awaited=AdminService(administration, gateway).methods() | health.awaited(),
        streams={
            PIPELINE: kv,
            WATCH: WatchService(gateway, watches),
            **health.streams(),
            **Reflection((*SERVICES, HEALTH)).streams(),
        },
    )
