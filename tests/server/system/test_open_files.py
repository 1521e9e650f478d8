"""The limit on open files, and how it is divided between clients and the node."""

import resource

import pytest

from raftcache.gateway import listener
from raftcache.net import tls_server
from raftcache.server.http import server
from raftcache.server.system import open_files
from raftcache.transport import inbound
from raftcache.transport.local_node import PeerSettings


@pytest.mark.parametrize(
    ("hard", "expected"), [(1024, 1024), (524_288, 524_288), (resource.RLIM_INFINITY, 1 << 30)], ids=str
)
def test_the_limit_is_raised_as_far_as_it_may(monkeypatch: pytest.MonkeyPatch, hard: int, expected: int) -> None:
    """The soft limit on open files, often 1,024, is raised as far as allowed."""
    limits = (1024, hard)

    def set_limits(_: int, asked: tuple[int, int]) -> None:
        nonlocal limits
        limits = asked

    monkeypatch.setattr(resource, "getrlimit", lambda _: limits)
    monkeypatch.setattr(resource, "setrlimit", set_limits)
    assert expected == open_files.raise_limit()
    assert (hard, hard) == limits


def test_clients_leave_files_for_the_node_other_nodes_and_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clients at their limit leave files for the node, its peers and probes, and get half if files are scarce."""
    used = 24
    monkeypatch.setattr("os.open", lambda *_: used)
    monkeypatch.setattr("os.close", lambda _: None)
    assert [524, 59_008] == [open_files.for_clients(limit) for limit in (1024, 65_536)]
    used = 924
    assert 974 == open_files.for_clients(1024)


def test_connections_of_others_are_counted() -> None:
    """The files reserved for other connections are the sum of those connections' limits."""
    handshakes = listener.TLS_HANDSHAKES_MAX + inbound.TLS_HANDSHAKES_MAX + server.TLS_HANDSHAKES_MAX
    tls_files = 2 * handshakes + 3 * tls_server.WAITING_MAX
    assert PeerSettings().accepted_max + server.CONNECTIONS_MAX + tls_files == open_files.PEER_AND_ADMIN_FILES_MAX
    assert 2 * PeerSettings().links_max == open_files.LINK_FILES_MAX
