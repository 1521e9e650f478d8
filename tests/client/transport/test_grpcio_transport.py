"""The transport of the admin commands: grpcio carries the calls, and a failure says why and whether the call was sent."""

import asyncio
import os
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from raftcache.client import Tls
from raftcache.client.flows.steps import ClientCall
from raftcache.client.transport import grpcio_transport
from raftcache.client.transport.grpcio_transport import GrpcioTransport
from raftcache.client.transport.http2.tls import client_context
from raftcache.errors import ConfigError, Unauthenticated
from raftcache.net.http2.errors import CANCEL, REFUSED_STREAM
from raftcache.net.http2.stream import Http2Stream
from tests.framework.client.transport_calls import NO_EFFECT, OPTIONS, WHO_KNOWS, call, outcome
from tests.framework.network.certificates import Authority
from tests.framework.network.raw_http2_node import OK_BODY, Peer, WireNode, answering, silent, when_complete, wire_node


async def send(one: ClientCall, tls: Tls | None = None) -> Any:
    with closing(GrpcioTransport(replace(OPTIONS, tls=tls))) as transport:
        return await asyncio.to_thread(transport.call, one)


def came_by_grpcio(node: WireNode) -> bool:
    return dict(node.heads[-1])[b"user-agent"].startswith(b"grpc-python/")


@asynccontextmanager
async def tls_node(folder: Path) -> AsyncIterator[tuple[WireNode, Tls]]:
    """A node that requires a certificate, and the files of a client that it accepts."""
    authority, ca = Authority(), folder / "ca.crt"
    ca.write_bytes(authority.chain)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=ca)
    context.verify_mode = ssl.CERT_REQUIRED
    context.set_alpn_protocols(["h2"])
    context.load_cert_chain(*authority.issue("node").write(folder / "node"))
    async with wire_node(tls=context) as node:
        yield node, Tls(str(ca), *authority.issue("client").write(folder / "client"))


async def test_a_call_goes_to_the_node_and_not_to_the_web_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    """The library would obey `http_proxy` even for 127.0.0.1. The call carries the cluster id and the credentials."""
    for name in ("http_proxy", "https_proxy", "grpc_proxy"):
        monkeypatch.setenv(name, "http://127.0.0.1:9")
    for name in ("no_proxy", "NO_PROXY", "no_grpc_proxy"):
        monkeypatch.delenv(name, raising=False)
    async with wire_node() as node:
        assert OK_BODY == await send(replace(call(node.endpoint), cluster="7", authorization="Bearer a"))
    head = dict(node.heads[-1])
    assert (True, b"7", b"Bearer a") == (came_by_grpcio(node), head[b"raftcache-cluster"], head[b"authorization"])


async def test_a_response_may_be_large() -> None:
    """By default the library refuses more than 4 MiB."""
    async with wire_node(when_complete(lambda peer, stream: peer.answer(stream, bytes(5 << 20)))) as node:
        assert 5 << 20 == len(await send(call(node.endpoint)))


@pytest.mark.parametrize("changes", [{"timeout": 0.05}, {"timeout": 0.0}, {"timeout": 1e6, "can_fail_over": True}])
async def test_a_call_to_a_frozen_node_has_no_effect(monkeypatch: pytest.MonkeyPatch, changes: dict[str, Any]) -> None:
    """The kernel accepts the connection. A call that has another endpoint does not wait for its timeout."""
    monkeypatch.setattr(grpcio_transport, "FAILOVER_DELAY_SECONDS", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        assert NO_EFFECT == outcome(await send(replace(call(f"127.0.0.1:{frozen.getsockname()[1]}"), **changes)))


async def test_a_connection_is_kept_until_a_call_gets_no_response() -> None:
    """That call may have had an effect, and is not repeated."""
    async with wire_node() as node:
        with closing(GrpcioTransport(OPTIONS)) as transport:
            assert OK_BODY == await asyncio.to_thread(transport.call, call(node.endpoint))
            node.on_event = silent
            assert WHO_KNOWS == outcome(await asyncio.to_thread(transport.call, call(node.endpoint, seconds=0.2)))
            node.on_event = answering
            assert OK_BODY == await asyncio.to_thread(transport.call, call(node.endpoint))
            node.on_event = when_complete(lambda peer, _: peer.transport.abort())
            assert WHO_KNOWS == outcome(await asyncio.to_thread(transport.call, call(node.endpoint)))
    assert 2 == len(node.peers)


@pytest.mark.parametrize(("code", "expected"), [(REFUSED_STREAM, NO_EFFECT), (CANCEL, WHO_KNOWS)])
async def test_only_a_refused_stream_has_no_effect(code: int, expected: object) -> None:
    """The node has not begun such a call. After any other reset, it may have executed it."""
    async with wire_node() as node:

        def reset(peer: Peer, stream: Http2Stream) -> None:
            peer.http2.reset(stream, code)

        with closing(GrpcioTransport(OPTIONS)) as transport:
            assert OK_BODY == await asyncio.to_thread(transport.call, call(node.endpoint))
            node.on_event = when_complete(reset)
            assert expected == outcome(await asyncio.to_thread(transport.call, call(node.endpoint)))


async def test_the_authority_is_the_given_one_or_the_systems(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The library presents the client's certificate, and does not use its own list of authorities."""
    async with tls_node(tmp_path) as (node, tls):
        assert (OK_BODY, True) == (await send(call(node.endpoint), tls), came_by_grpcio(node))
        monkeypatch.setenv("SSL_CERT_FILE", str(tls.ca))
        assert (OK_BODY, True) == (await send(call(node.endpoint), replace(tls, ca=None)), came_by_grpcio(node))
        monkeypatch.setenv("SSL_CERT_FILE", "/nowhere")
        assert Unauthenticated is type((await send(call(node.endpoint), replace(tls, ca=None))).error)


async def test_keys_that_grpcio_lacks_still_work(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The library cannot complete a handshake with P-521 keys."""
    monkeypatch.setattr(ec, "SECP256R1", ec.SECP521R1)
    async with tls_node(tmp_path) as (node, tls):
        assert OK_BODY == await send(call(node.endpoint), tls)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["ca", "cert", "key"])
async def test_a_tls_file_may_be_a_pipe(tmp_path: Path, name: str) -> None:
    """A shell's `--tls-key <(command)` keeps the key off the disk, and can be read only once."""
    async with tls_node(tmp_path) as (node, tls):
        reading, writing = os.pipe()
        with os.fdopen(reading):
            os.write(writing, await asyncio.to_thread(Path(getattr(tls, name)).read_bytes))
            os.close(writing)
            assert OK_BODY == await send(call(node.endpoint), replace(tls, **{name: f"/dev/fd/{reading}"}))


async def test_a_key_that_is_being_rewritten_is_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The file is emptied just after it was checked. The library aborts the process if it gets an empty key."""

    def check_and_empty(tls: Tls) -> ssl.SSLContext:
        context = client_context(tls)
        Path(str(tls.key)).write_bytes(b"")
        return context

    monkeypatch.setattr(grpcio_transport, "client_context", check_and_empty)
    async with tls_node(tmp_path) as (node, tls):
        with pytest.raises(ConfigError, match="matching private key"):
            await send(call(node.endpoint), tls)


async def test_a_failure_to_connect_is_explained(tmp_path: Path) -> None:
    """The messages are those of the commands on keys."""
    other, _ = Authority("other").issue("other").write(tmp_path / "other")
    async with tls_node(tmp_path) as (node, tls):
        error = (await send(call(node.endpoint), replace(tls, ca=other))).error
        assert (Unauthenticated, True) == (type(error), "does not trust the node's certificate" in error.message)
        assert "do the TLS settings match?" in (await send(call(node.endpoint))).error.message
        with pytest.raises(ConfigError, match=r"/nowhere/ca\.pem"):
            await send(call(node.endpoint), replace(tls, ca="/nowhere/ca.pem"))
    assert "nothing is listening" in (await send(call("127.0.0.1:1"))).error.message
