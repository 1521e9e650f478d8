"""Lets the command line call the admin service of an in-process cluster with Redis servers."""

from collections.abc import Callable
from typing import Any

import pytest

from raftcache.auth.login import Login
from raftcache.gateway.grpc.admin.service import SERVICE, admin_methods
from raftcache.node.admin.auth.caller import AdminCaller
from raftcache.toolkit.admin_client import AdminClient
from tests.framework.gateway.redis_servers import RedisServers
from tests.framework.nodes.cluster import administer


def serve_admin_calls(
    servers: RedisServers, monkeypatch: pytest.MonkeyPatch, before: Callable[[Any], None] = lambda _: None
) -> None:
    """Makes every `AdminClient` call the first node of `servers`. `before` sees each request first."""
    node = servers.nodes[1]
    methods = admin_methods(node.administration, servers.by_node[node].env.gateway, servers.by_node[node].run_commands)

    def ask(_: AdminClient, endpoint: str, request: Any, *rest: Any) -> Any:
        name = type(request).__name__.removesuffix("Request")
        before(request)
        caller = AdminCaller(servers.authorizer, Login("nowhere"), f"admin.{name}")
        method = methods[f"/{SERVICE}/{name}"]
        return administer(servers.nodes, method._run(request, *[caller] * method._takes_caller))

    monkeypatch.setattr(AdminClient, "_call", ask)
    monkeypatch.setenv("RAFTCACHE_ENDPOINTS", "127.0.0.1:1")
