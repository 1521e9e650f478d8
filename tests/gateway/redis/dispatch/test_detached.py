"""Redis commands that arrive by the admin method `RunRedisCommands`, without a Redis connection."""

import asyncio

import pytest

from raftcache.auth.login import Login
from raftcache.errors import InvalidRequest, Overloaded, PermissionDenied
from tests.framework.auth import prefix_role
from tests.framework.gateway.redis_servers import RedisServers, SecuredServers
from tests.framework.nodes.cluster import administer


def test_a_cancelled_call_lasts_as_long_as_its_commands() -> None:
    """A caller cannot evade the limit on concurrent admin calls by cancelling them while their commands continue."""
    servers = RedisServers(1)
    server = servers.by_node[servers.nodes[1]]

    async def cancel_early() -> None:
        call = asyncio.ensure_future(server.run_commands(Login("nowhere"), "redis-0", [[b"RPUSH", b"q", b"a"]]))
        await asyncio.sleep(0)
        call.cancel()
        for _ in range(3):
            await asyncio.sleep(0)
        assert not call.done()
        servers.nodes.run()
        await asyncio.wait([call], timeout=5)
        assert call.cancelled()

    asyncio.run(cancel_early())
    assert 1 == servers.connect(servers.nodes[1]).call("LLEN q")


def test_each_command_needs_the_rights_on_its_keys() -> None:
    """A user with a prefix reaches no other key, and one refused command stops all of the call."""
    servers = SecuredServers()
    login, server = servers.auth.add_user("ada", prefix_role(b"m:")), servers.by_node[servers.nodes[1]]
    push = [b"RPUSH", b"m:q", b"a"]
    for foreign in ([b"HGETALL", b"o:h"], [b"RENAME", b"m:q", b"o:q"]):
        with pytest.raises(PermissionDenied):
            administer(servers.nodes, server.run_commands(login, "redis-0", [push, foreign]))
    assert [b":1\r\n"] == administer(servers.nodes, server.run_commands(login, "redis-0", [push]))


def test_a_user_without_a_right_in_a_namespace_is_refused() -> None:
    """A command without keys does not reveal whether a namespace exists, and a name that is too long is not cached."""
    servers = SecuredServers()
    login = servers.auth.add_user("stranger", prefix_role(b"", namespace="own"))
    server = servers.by_node[servers.nodes[1]]
    for namespace in ("redis-0", "absent"):
        with pytest.raises(PermissionDenied):
            administer(servers.nodes, server.run_commands(login, namespace, [[b"LMPOP", b"0", b"q", b"LEFT"]]))
    with pytest.raises(InvalidRequest):
        administer(servers.nodes, server.run_commands(login, "n" * 100_000, [[b"GET", b"k"]]))


def test_an_overloaded_node_refuses_the_commands() -> None:
    """The limit on the bytes in flight holds as at a Redis port, and a refused command has no effect."""
    servers = RedisServers(1)
    server = servers.by_node[servers.nodes[1]]
    gateway, push = server.env.gateway, [[b"RPUSH", b"q", b"a"]]
    gateway.in_flight.share_of(0).add(gateway.limits.in_flight_bytes_max + 1)
    with pytest.raises(Overloaded):
        administer(servers.nodes, server.run_commands(Login("nowhere"), "redis-0", [[b"GET", b"k"], *push]))
    gateway.in_flight.share_of(0).add(-(gateway.limits.in_flight_bytes_max + 1))
    assert [b":1\r\n"] == administer(servers.nodes, server.run_commands(Login("nowhere"), "redis-0", push))
