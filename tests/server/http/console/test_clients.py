"""The console lists clients and slow requests, and keeps one user's keys from the others."""

import asyncio
import json
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from raftcache.auth.authorizer import TableState
from raftcache.config.settings import Config, ConsoleSection
from raftcache.server.http.console import clients
from raftcache.v1 import kv_pb2
from tests.framework.auth import prefix_role
from tests.framework.gateway.redis_servers import LONG_DEADLINE, SecuredServers
from tests.framework.network.admin_port import bearer, node_pages, serving
from tests.framework.nodes.cluster import administer


def test_only_its_user_and_administrators_see_the_key_of_a_slow_request(monkeypatch: pytest.MonkeyPatch) -> None:
    """All viewers share one cached document, which holds no value and no password."""
    servers = SecuredServers(settings=replace(LONG_DEADLINE, slowlog_threshold_us=0))
    node, auth = servers.nodes[1], servers.auth
    redis, wire = servers.by_node[node], servers.signed_in("ada", "monitor", prefix_role(b"a:"))
    wire.pipeline("CLIENT SETNAME a:name", "SET a:key secret", "ECHO secret", "SINTERCARD 40" + " a:set" * 40)
    redis.env.limiter.listeners.append(wire.connection._listener)
    bob = auth.add_user("bob", "monitor", prefix_role(b"b:"))
    assert auth.authorizer.is_signed_in(bob)
    auth.add_user("eve", "admin")
    put = kv_pb2.PutRequest(key=b"b:key", value=b"secret").SerializeToString()
    for method, took_ns in (("Put", 10**9), ("Put", 1), ("Lock", 10**9), ("Batch", 10**9)):
        redis.env.limiter.slow_calls.maybe_add(method, took_ns, bob, put)
    assert 1 == len(administer(servers.nodes, clients.fetch_clients(node.server))["silent_nodes"])
    node.server.env.rpc.serve(clients.CONSOLE_CLIENTS, lambda _: clients.report_clients(redis))
    document = administer(servers.nodes, clients.fetch_clients(node.server))
    assert ["Batch", "Put"] == [each["method"] for each in document["slow_requests"] if each["user"] == "bob"]
    assert [("ada", "redis", 1)] == [(of["user"], of["protocol"], of["connections"]) for of in document["clients"]]
    assert not [each for each in ("secret", auth.tokens["ada"].decode()) if each in str(document)]
    monkeypatch.setattr(clients, "fetch_clients", AsyncMock(return_value=document))

    async def seen(key_names: str) -> list[list[str]]:
        config, found = Config(console=ConsoleSection(key_names=key_names)), []
        async with serving(node_pages(config=config, authorizer=auth.authorizer)) as port:
            for user in ("eve", "ada", "bob"):
                shown = json.loads((await (await port.open()).get("/api/v1/clients", bearer(auth.tokens[user])))[2])
                texts = [shown["clients"][0]["name"], *(each["key"] for each in shown["slow_requests"])]
                found.append(sorted(filter(None, texts)))
        return found

    assert [["a:key", "a:name", "b:key"], ["a:key", "a:name"], ["b:key"]] == asyncio.run(seen("auto"))
    assert [[], [], []] == asyncio.run(seen("never"))
    # A node that may have missed a revocation still serves the document, but shows nobody's keys.
    auth.authorizer.set_table(auth.authorizer.table, TableState.EXPIRED)
    assert [[], [], []] == asyncio.run(seen("auto"))
