"""Assembles all gRPC services of a node into the one `Handlers` table that a gRPC server dispatches to."""

from collections.abc import Callable
from typing import Final

from raftcache.gateway.gateway import Gateway
from raftcache.gateway.grpc.admin import service
from raftcache.gateway.grpc.admin.redis_commands import RedisRunner
from raftcache.gateway.grpc.admin.service import admin_methods
from raftcache.gateway.grpc.kv import convert
from raftcache.gateway.grpc.kv.cache import CACHE, CacheService
from raftcache.gateway.grpc.kv.service import PIPELINE, KvService
from raftcache.gateway.grpc.kv.watch import WATCH, WatchService
from raftcache.gateway.grpc.server.handlers import Handlers
from raftcache.gateway.grpc.server.health import SERVICE as HEALTH
from raftcache.gateway.grpc.server.health import HealthService
from raftcache.gateway.grpc.server.reflection import ReflectionService
from raftcache.gateway.grpc.server.status import error_status_of
from raftcache.node.admin.cluster import ClusterAdmin
from raftcache.shard.client_cache.hub import ClientCacheHub
from raftcache.shard.watch.hub import WatchHub

SERVICES: Final = (convert.SERVICE, service.SERVICE, service.AUTH_SERVICE)


def build_handlers(
    gateway: Gateway,
    admin: ClusterAdmin,
    health: HealthService,
    watches: Callable[[], WatchHub],
    caches: Callable[[], ClientCacheHub],
    run_redis: RedisRunner | None = None,
) -> Handlers:
    """Returns all gRPC methods that a node serves. `run_redis` runs the Redis commands of an admin call."""
    kv = KvService(gateway)
    return Handlers(
        error_status=error_status_of,
        too_large=gateway.refuse_unread,
        authorizer=gateway.authorizer,
        open_methods=frozenset((*health.awaited_methods(), *health.stream_methods())),
        unary=dict.fromkeys(kv.unary_methods, kv),
        awaited=admin_methods(admin, gateway, run_redis) | health.awaited_methods(),
        streams={
            PIPELINE: kv,
            WATCH: WatchService(gateway, watches),
            CACHE: CacheService(gateway, caches),
            **health.stream_methods(),
            **ReflectionService((*SERVICES, HEALTH), gateway.authorizer).stream_methods(),
        },
    )
