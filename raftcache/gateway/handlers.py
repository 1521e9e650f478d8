"""Everything that a node offers to clients that speak gRPC."""

from collections.abc import Callable
from typing import Final

from raftcache.edge.handlers import Handlers
from raftcache.edge.health import SERVICE as HEALTH
from raftcache.edge.health import Health
from raftcache.edge.reflection import Reflection
from raftcache.gateway import admin_service, translation
from raftcache.gateway.admin_service import AdminService
from raftcache.gateway.errors import refusal_of
from raftcache.gateway.gateway import Gateway
from raftcache.gateway.kv_service import PIPELINE, KvService
from raftcache.gateway.watch import WATCH, WatchService
from raftcache.node.admin_api import Administration
from raftcache.node.watches import Watches

SERVICES: Final = (translation.SERVICE, admin_service.SERVICE)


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
