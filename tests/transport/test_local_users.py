"""With access control, a peer connection without TLS must belong to the node's own user or to root."""

import os
import socket

import pytest

from raftcache.errors import RaftCacheError
from raftcache.transport import local_users
from raftcache.transport.local_users import socket_owner
from tests.framework.network.peers import rig

STRANGER = 54_321


@pytest.mark.parametrize(
    ("listen", "dial"), [("127.0.0.1", "127.0.0.1"), ("::1", "::1"), ("127.0.0.1", "::ffff:127.0.0.1")]
)
def test_owner_of_a_socket_is_known_while_it_is_open(listen: str, dial: str) -> None:
    """The kernel lists a closed socket as root's, which must not count."""
    families = [socket.AF_INET6 if ":" in each else socket.AF_INET for each in (listen, dial)]
    if socket.AF_INET6 in families and not socket.has_dualstack_ipv6():
        pytest.skip("needs IPv6")
    with socket.create_server((listen, 0), family=families[0]) as server, socket.socket(families[1]) as client:
        owner = os.geteuid() or STRANGER
        os.fchown(client.fileno(), owner, -1)
        client.connect((dial, server.getsockname()[1]))
        accepted, other = server.accept()
        with accepted:
            own = accepted.getsockname()[:2]
            assert owner == socket_owner(other[:2], connected_to=own)
            client.close()
            assert socket_owner(other[:2], connected_to=own) is None


@pytest.mark.parametrize("side", [0, 1])
async def test_other_user_is_refused_once_the_check_is_enforced(monkeypatch: pytest.MonkeyPatch, side: int) -> None:
    """That holds for the dialing and the accepting node, and for a connection that is open already."""
    monkeypatch.setattr(local_users, "socket_owner", lambda *_, **__: STRANGER)
    async with rig() as nodes:
        pair, enforced = [await nodes.node(1), await nodes.node(2)], False
        pair[side].network._local.refuses_other_users = lambda: enforced
        assert b"answer to open" == await pair[0].ask(2, b"open")
        assert pair[0].network.has_peers_of_other_users()
        enforced = True
        for _ in range(2):
            with pytest.raises(RaftCacheError):
                await pair[0].ask(2, b"closed")


async def test_own_user_is_admitted() -> None:
    """Nodes of one user on one machine work together."""
    async with rig() as nodes:
        pair = [await nodes.node(1), await nodes.node(2)]
        for node in pair:
            node.network._local.refuses_other_users = lambda: True
        assert b"answer to hello" == await pair[0].ask(2, b"hello")
        assert not pair[0].network.has_peers_of_other_users()
