"""Connections without a certificate do not keep a peer from its TLS handshake."""

import asyncio
import socket
import ssl

import pytest

from raftcache.net import tls_server
from raftcache.net.tls import ClientPortTls
from raftcache.net.tls_server import TlsServer
from tests.framework.network.certificates import Authority

STRANGERS = 100
HANDSHAKES_MAX = 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sent", "source"),
    [
        (b"\x16", "127.0.0.1"),
        (b"\x16\x03\x01\x02\x00\x01", "127.0.0.1"),
        (b"GET / HTTP/1.1\r\n", "127.0.0.1"),
        (b"\x16\x03\x01\x00\x01\x01", "127.0.0.2"),
    ],
    ids=["one byte", "a part of a record", "not TLS", "stalled handshakes of another host"],
)
async def test_peer_does_not_wait_behind_strangers(sent: bytes, source: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A peer that dials after a hundred strangers gets in, although none ever times out."""
    for name in ("CONTENDED_HANDSHAKE_SECONDS", "ALERT_LINGER_SECONDS"):
        monkeypatch.setattr(tls_server, name, 600)
    authority = Authority()
    issued = authority.issue("node.test")
    listening = socket.create_server(("127.0.0.1", 0), backlog=2 * STRANGERS)
    address = listening.getsockname()
    server = TlsServer(
        [listening],
        asyncio.Protocol,
        ClientPortTls(issued.chain, issued.key).context(),
        handshakes_max=HANDSHAKES_MAX,
        handshake_seconds=600,
        on_refused=lambda *_: None,
    )
    strangers = [socket.create_connection(address, source_address=(source, 0)) for _ in range(STRANGERS)]
    for stranger in strangers:
        stranger.send(sent)
    context = ssl.create_default_context(cadata=authority.chain.decode())
    context.check_hostname = False
    try:
        async with asyncio.timeout(20):
            _, writer = await asyncio.open_connection(*address, ssl=context)
            assert len(server._handshakes) <= HANDSHAKES_MAX
            assert len(server._waiting) <= tls_server.WAITING_MAX
        writer.close()
        await writer.wait_closed()
    finally:
        server.close()
        for stranger in strangers:
            stranger.close()
        while server._handshakes:  # noqa: ASYNC110 - a dictionary tells nobody
            await asyncio.sleep(0)
