"""TLS and mutual TLS on the client port."""

import asyncio
import contextlib
import errno
import re
import socket
import ssl

import grpc
import pytest

from raftcache.gateway import listener
from raftcache.net import tls_server
from raftcache.net.http2.frames import PREFACE, settings
from raftcache.net.tls import ClientPortTls
from raftcache.v1 import kv_pb2, kv_pb2_grpc
from tests.framework.gateway.grpc_server import ServerHarness, serving, until, witnessed
from tests.framework.network.certificates import Authority


async def get(channel: grpc.aio.Channel) -> None:
    stub: kv_pb2_grpc.KvServiceAsyncStub = kv_pb2_grpc.KvServiceStub(channel)
    await stub.Get(kv_pb2.GetRequest(key=b"k"), metadata=[("x-token", "t"), ("x-token-bin", b"\x00\xff")])


async def test_the_peer_is_known_by_address_and_metadata(kind: str) -> None:
    """Without TLS a caller has an address and metadata, and no certificate names."""
    bench, callers = await witnessed(kind, None)
    await get(bench.channel)
    await bench.stop()
    (caller,) = callers
    assert () == caller.login.certificate_names
    assert re.fullmatch(r"127\.0\.0\.1:\d+", caller.login.address)
    assert ("t", b"\x00\xff") == (caller.metadata["x-token"], caller.metadata["x-token-bin"])


async def test_tls_needs_no_client_certificate(kind: str) -> None:
    """Without a client authority, the port accepts any TLS client and no plaintext client."""
    authority = Authority()
    server = authority.issue("node.test")
    bench = await serving(kind, tls=ClientPortTls(server.chain, server.key))
    address = f"127.0.0.1:{bench.port}"
    async with grpc.aio.secure_channel(address, grpc.ssl_channel_credentials(authority.chain)) as channel:
        await get(channel)
    async with grpc.aio.insecure_channel(address) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await get(channel)
        assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
    await bench.stop(0)


async def test_mutual_tls_names_the_client_and_refuses_strangers(kind: str) -> None:
    """With a client authority, callers show a certificate of it and are known by its names; others get no connection."""
    authority = Authority()
    server, client, stranger = (
        authority.issue("node.test"),
        authority.issue("client.test"),
        Authority().issue("client.test"),
    )
    bench, callers = await witnessed(kind, ClientPortTls(server.chain, server.key, authority.chain))
    address = f"127.0.0.1:{bench.port}"
    credentials = grpc.ssl_channel_credentials(authority.chain, client.key, client.chain)
    async with grpc.aio.secure_channel(address, credentials) as channel:
        await get(channel)
    assert "client.test" in callers[0].login.certificate_names
    for credentials in (
        grpc.ssl_channel_credentials(authority.chain),
        grpc.ssl_channel_credentials(authority.chain, stranger.key, stranger.chain),
    ):
        async with grpc.aio.secure_channel(address, credentials) as channel:
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await get(channel)
            assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
    await bench.stop(0)


async def shown(port: int) -> bytes:
    """The certificate that a new connection sees."""
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
    certificate: bytes = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    writer.transport.abort()
    return certificate


@pytest.mark.slow
async def test_new_connections_see_renewed_certificates(kind: str) -> None:
    """New connections get a renewed certificate, and existing connections keep working."""
    authority = Authority()
    old, new = authority.issue("node.test"), authority.issue("node.test")
    bench = await serving(kind, tls=ClientPortTls(old.chain, old.key))
    credentials = grpc.ssl_channel_credentials(authority.chain)
    async with grpc.aio.secure_channel(f"127.0.0.1:{bench.port}", credentials) as channel:
        await get(channel)
        assert ssl.PEM_cert_to_DER_cert(old.chain.decode()) == await shown(bench.port)
        bench.server.reload_tls(ClientPortTls(new.chain, new.key))
        assert ssl.PEM_cert_to_DER_cert(new.chain.decode()) == await shown(bench.port)
        await get(channel)
    await bench.stop(0)


async def test_a_refused_certificate_is_reported_to_both_sides() -> None:
    """The node says whose certificate it refused and why, the client reads why in a TLS alert."""
    authority, refused = Authority(), asyncio.Queue[tuple[str, str, str]]()
    server, stranger = authority.issue("node.test"), Authority().issue("stranger.test")
    bench = ServerHarness()
    bench.clients.on_refused = lambda *what: refused.put_nowait(what)
    await bench.start(ClientPortTls(server.chain, server.key, authority.chain))
    credentials = grpc.ssl_channel_credentials(authority.chain, stranger.key, stranger.chain)
    async with grpc.aio.secure_channel(f"127.0.0.1:{bench.port}", credentials) as channel:
        with pytest.raises(grpc.aio.AioRpcError):
            await get(channel)
    address, certificate, reason = await refused.get()
    assert address.startswith("127.0.0.1:")
    assert "CN=stranger.test, valid until" in certificate
    assert "unable to get local issuer certificate" == reason

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=authority.chain.decode())
    reader, writer = await asyncio.open_connection("127.0.0.1", bench.port, ssl=context)
    writer.write(PREFACE + settings({}))
    with pytest.raises(ssl.SSLError, match="certificate required"):
        await reader.read()
    writer.close()
    while "none" != certificate:
        _, certificate, reason = await refused.get()
    assert "peer did not return a certificate" == reason
    await bench.stop(0)


STALLED_HANDSHAKE = b"\x16\x03\x01\x00\x01\x01"
"""A whole TLS record with the first byte of a ClientHello."""


@pytest.mark.slow
@pytest.mark.interpreted
async def test_half_open_handshakes_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Beyond the limit connections wait, and come in when one of the silent ones is gone."""
    monkeypatch.setattr(listener, "TLS_HANDSHAKES_MAX", 2)
    server = Authority().issue("node.test")
    bench = await serving(tls=ClientPortTls(server.chain, server.key))
    silent = [await asyncio.open_connection("127.0.0.1", bench.port) for _ in range(2)]
    for _, writer in silent:
        writer.write(STALLED_HANDSHAKE)
    async with asyncio.TaskGroup() as tasks:
        waiting = tasks.create_task(shown(bench.port))
        while len(bench.server._server._handshakes) < 2:  # type: ignore[attr-defined] # noqa: ASYNC110 - a set tells nobody
            await asyncio.sleep(0)
        assert 2 == len(bench.server._server._handshakes)  # type: ignore[attr-defined]
        silent[0][1].close()
        assert await waiting
    silent[1][1].close()
    await bench.stop(0)


@pytest.mark.slow
@pytest.mark.interpreted
async def test_stalled_handshakes_are_evicted_for_new_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    """Stalled handshakes are closed for new connections, so a few of them cannot keep all clients waiting."""
    monkeypatch.setattr(listener, "TLS_HANDSHAKES_MAX", 2)
    monkeypatch.setattr(listener, "TLS_HANDSHAKE_SECONDS", 600)
    monkeypatch.setattr(tls_server, "CONTENDED_HANDSHAKE_SECONDS", 0.1)
    server = Authority().issue("node.test")
    bench = await serving(tls=ClientPortTls(server.chain, server.key))
    silent = [await asyncio.open_connection("127.0.0.1", bench.port) for _ in range(2)]
    for _, writer in silent:
        writer.write(STALLED_HANDSHAKE)
    async with asyncio.timeout(60):
        while len(bench.server._server._handshakes) < 2:  # type: ignore[attr-defined] # noqa: ASYNC110 - a dictionary tells nobody
            await asyncio.sleep(0)
        assert await shown(bench.port)
    for _, writer in silent:
        writer.close()
    await bench.stop(0)


@pytest.mark.slow
@pytest.mark.parametrize("source", ["127.0.0.1", "127.0.0.2", "127.0.1.{}"], ids=["same host", "another", "many"])
async def test_a_client_does_not_wait_behind_stalled_handshakes(source: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """It gets the first handshake that becomes free, although many more have arrived before it."""
    monkeypatch.setattr(tls_server, "CONTENDED_HANDSHAKE_SECONDS", 600)
    issued = Authority().issue("node.test")
    bench = await serving(tls=ClientPortTls(issued.chain, issued.key))
    server = bench.server._server
    server._handshakes_max, server._handshake_seconds = 2, 600
    with contextlib.ExitStack() as stack:
        for number in range(1, 41):
            stalled = socket.create_connection(("127.0.0.1", bench.port), source_address=(source.format(number), 0))
            stack.enter_context(stalled).send(STALLED_HANDSHAKE)
        async with asyncio.timeout(20), asyncio.TaskGroup() as tasks:
            await until(lambda: len(server._waiting) == 38)
            client = tasks.create_task(shown(bench.port))
            await until(lambda: len(server._waiting) == 39)
            next(iter(server._handshakes)).cancel()
            assert await client
        await bench.stop(0)


async def test_a_busy_client_does_not_lose_all_its_handshakes_to_its_next(monkeypatch: pytest.MonkeyPatch) -> None:
    """It would work on cancelled ones, and so be late for those that follow."""
    monkeypatch.setattr(tls_server, "CONTENDED_HANDSHAKE_SECONDS", 600)
    issued = Authority().issue("node.test")
    bench = await serving(tls=ClientPortTls(issued.chain, issued.key))
    server = bench.server._server
    server._handshakes_max, server._handshake_seconds = 3, 600
    with contextlib.ExitStack() as stack:
        for _ in range(6):
            stack.enter_context(socket.create_connection(("127.0.0.1", bench.port))).send(STALLED_HANDSHAKE)
        await until(lambda: len(server._waiting) == len(server._handshakes) == 3)
        await asyncio.sleep(0)
        for pending in server._handshakes.values():
            pending.since = server._last_ended = -600
        server._begin_handshakes()
        assert 1 == sum(task.cancelling() for task in server._handshakes)
        await bench.stop(0)


async def test_port_that_could_not_accept_tries_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """The listener accepts connections again after the process has briefly run out of file descriptors."""
    accept, refusals = socket.socket.accept, [OSError(errno.EMFILE, "too many open files")]

    def accept_later(listening: socket.socket) -> tuple[socket.socket, object]:
        if refusals:
            raise refusals.pop()
        return accept(listening)

    monkeypatch.setattr(tls_server, "ACCEPT_RETRY_SECONDS", 0.01)
    server = Authority().issue("node.test")
    bench = await serving(tls=ClientPortTls(server.chain, server.key))
    monkeypatch.setattr(socket.socket, "accept", accept_later)
    async with asyncio.timeout(60):
        assert await shown(bench.port)
    assert not refusals
    await bench.stop(0)


@pytest.mark.parametrize(
    ("protocols", "version"),
    [(["http/1.1"], ssl.TLSVersion.TLSv1_3), ([], ssl.TLSVersion.TLSv1_3), (["h2"], ssl.TLSVersion.TLSv1_2)],
    ids=["another protocol", "no ALPN", "TLS 1.2"],
)
async def test_tls_is_1_3_with_h2_agreed(protocols: list[str], version: ssl.TLSVersion) -> None:
    """A client that does not negotiate h2, or uses an older TLS, is disconnected before any frame (RFC 9113 §3.2, §9.2)."""
    authority = Authority()
    server = authority.issue("node.test")
    bench = await serving(tls=ClientPortTls(server.chain, server.key))
    context = ssl.create_default_context(cadata=authority.chain.decode())
    context.maximum_version = version
    context.check_hostname = False
    if protocols:
        context.set_alpn_protocols(protocols)
    received = b""
    with contextlib.suppress(OSError):  # refused in the handshake, or cut off behind it
        reader, writer = await asyncio.open_connection("127.0.0.1", bench.port, ssl=context)
        writer.write(PREFACE + settings({}))
        received = await reader.read()
        writer.close()
    assert b"" == received
    await bench.stop(0)
