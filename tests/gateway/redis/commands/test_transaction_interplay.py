"""Atomic transactions where they meet other features: database numbers, the limit on namespaces, and access control."""

import pytest

from raftcache.catalog import namespaces
from raftcache.gateway.redis.commands import refill
from tests.framework.auth import prefix_role
from tests.framework.gateway.redis_servers import RedisServers, SecuredServers


def test_copy_may_name_its_own_database_in_a_refill() -> None:
    """The namespace in which it runs has another name at that time."""
    servers = RedisServers(1, kind="pinned")
    wire = servers.connect(servers.nodes[1])
    assert [b"OK", b"OK", 1] == wire.pipeline("MULTI", "FLUSHALL", "SET a 1", "COPY a b DB 0", "EXEC")[-1]
    assert b"1" == wire.call("GET b")


@pytest.mark.interpreted
def test_a_refill_waits_while_others_use_up_the_namespaces(monkeypatch: pytest.MonkeyPatch) -> None:
    """There is room for one refill at a time."""
    for module in (namespaces, refill):
        monkeypatch.setattr(module, "NAMESPACES_MAX", 3)
    servers = RedisServers(1, kind="pinned")
    wires = [servers.connect(servers.nodes[1]) for _ in range(2)]
    wires[0].call("SET k old")
    for wire in wires:
        wire.send("MULTI", "FLUSHALL", "INCR n", "EXEC")
    assert [[b"OK", 1]] * 2 == [wire.replies(4)[-1] for wire in wires]


def test_a_revocation_holds_for_a_client_that_is_killed_during_exec() -> None:
    """The command is refused in the early phase, whose replies nobody will read."""
    servers = SecuredServers(1, kind="pinned")
    root, wire = servers.signed_in("root"), servers.signed_in("bob", prefix_role(b"m:"), prefix_role(b"b:"))
    wire.pipeline("MULTI", "SET b:a 1", "SET m:a 1", [b"AUTH", servers.auth.tokens["bob"]], "SET b:b 1")
    servers.auth.set_roles("bob", prefix_role(b"b:"))
    wire.send("EXEC")
    while not wire.connection.client.replies.pending:
        servers.nodes[1].scheduler.step()
    wire.close()
    wire.connection.abort()
    servers.until(lambda: bool(root.call("EXISTS b:b")))
    assert 0 == root.call("EXISTS m:a")
