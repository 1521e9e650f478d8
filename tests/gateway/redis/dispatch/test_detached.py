"""Redis commands that arrive by the admin method `RunRedisCommands`, without a Redis connection."""


import pytest

from raftcache.errors import InvalidRequest, PermissionDenied
from tests.framework.auth import prefix_role
from tests.framework.gateway.redis_servers import SecuredServers
from tests.framework.nodes.cluster import administer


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
