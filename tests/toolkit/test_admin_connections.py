"""How admin calls reach a node: TLS, addresses, deadlines and Ctrl-C, and what a failure to connect says."""

import asyncio
import os
import signal
import socket
import ssl
import subprocess
import sys
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from raftcache import Client
from raftcache.admin.v1 import admin_pb2
from raftcache.client import Tls
from raftcache.client.transport import connection_state, exchange, reconnect
from raftcache.client.transport.blocking_pool import BlockingPool
from raftcache.errors import ConfigError, OutcomeUnknown, Unauthenticated
from raftcache.toolkit import admin_client
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import EndpointsFailed, ExitCode
from raftcache.toolkit.options import Target
from tests.framework.cli.fake_admin import FakeAdmin
from tests.framework.cli.shell import Run
from tests.framework.network.certificates import Authority
from tests.framework.network.raw_http2_node import On, Peer, WireNode, silent, when_complete, wire_node
from tests.framework.processes.cluster import running, wait_until

CHANGE = admin_pb2.ChangeSettingRequest(name="balance", value="off")


def responding(description: str = "done") -> On:
    body = admin_pb2.ChangeSettingResponse(description=description).SerializeToString()
    return when_complete(lambda peer, stream: peer.answer(stream, body))


async def send(*endpoints: str, tls: Tls | None = None, seconds: float = 30.0) -> str:
    """Sends a change, and returns the description in its response."""
    with AdminClient(Target(endpoints, "the test", seconds, tls), cluster=7) as admin:
        return (await asyncio.to_thread(admin.send, CHANGE)).description


def resolve_to(monkeypatch: pytest.MonkeyPatch, *ports: int) -> None:
    """Gives every name one loopback address for each of `ports`."""
    found = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", port)) for port in ports]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)


@asynccontextmanager
async def tls_node(folder: Path) -> AsyncIterator[tuple[WireNode, Tls]]:
    """A node that requires a certificate, and the files of a client that it accepts."""
    authority, ca = Authority(), folder / "ca.crt"
    ca.write_bytes(authority.chain)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=ca)
    context.verify_mode = ssl.CERT_REQUIRED
    context.set_alpn_protocols(["h2"])
    context.load_cert_chain(*authority.issue("node").write(folder / "node"))
    async with wire_node(responding(), tls=context) as node:
        yield node, Tls(str(ca), *authority.issue("client").write(folder / "client"))


async def test_a_call_goes_to_the_node_and_not_to_the_web_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    """`http_proxy` is meant for the web. The call carries the cluster's id."""
    async with wire_node(responding()) as node, wire_node() as proxy:
        for name in ("http_proxy", "https_proxy", "grpc_proxy"):
            monkeypatch.setenv(name, f"http://{proxy.endpoint}")
        for name in ("no_proxy", "NO_PROXY", "no_grpc_proxy"):
            monkeypatch.delenv(name, raising=False)
        assert "done" == await send(node.endpoint)
    assert ([], b"7") == (proxy.peers, dict(node.heads[-1])[b"raftcache-cluster"])


async def test_a_response_may_be_large() -> None:
    """The usual limit of gRPC, 4 MiB, does not apply."""
    async with wire_node(responding("x" * (5 << 20))) as node:
        assert 5 << 20 == len(await send(node.endpoint))


async def test_a_node_is_reached_by_its_ipv6_address() -> None:
    """The address stands in brackets."""
    async with wire_node(responding()) as node:
        try:
            server = await asyncio.get_running_loop().create_server(lambda: Peer(node), "::1", 0)
        except OSError:
            pytest.skip("needs IPv6")
        async with server:
            assert "done" == await send(f"[::1]:{server.sockets[0].getsockname()[1]}")


@pytest.mark.parametrize("mute_addresses", [1, 2])
async def test_a_name_is_reached_although_some_of_its_nodes_hang(
    monkeypatch: pytest.MonkeyPatch, mute_addresses: int
) -> None:
    """The kernel accepts connections for a node that hangs, so only the handshake shows that it is the wrong choice."""
    monkeypatch.setattr(admin_client, "CONNECT_SECONDS", 0.5)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        async with wire_node(responding()) as node:
            resolve_to(monkeypatch, *[frozen.getsockname()[1]] * mute_addresses, int(node.endpoint.split(":")[1]))
            assert ("done", 1) == (await send("several.test:7400"), len(node.heads))


async def test_each_address_of_a_name_is_tried_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """A command whose addresses are all wrong fails without waiting for its timeout."""
    async with wire_node(hello=b"HTTP/1.1 400 Bad Request\r\n\r\n") as node:
        resolve_to(monkeypatch, *[int(node.endpoint.split(":")[1])] * 2)
        with pytest.raises(EndpointsFailed, match="it speaks HTTP/1"):
            await send("several.test:7400")
    assert 2 == len(node.peers)


async def test_a_node_that_hangs_gets_no_change() -> None:
    """A timeout before the handshake has ended counts as a failure to connect, and the next endpoint is tried."""
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        endpoint = f"127.0.0.1:{frozen.getsockname()[1]}"
        with pytest.raises(EndpointsFailed, match=r"no node responds: cannot connect: .* does not respond within"):
            await send(endpoint, seconds=0.3)
        async with wire_node(responding()) as node:
            assert "done" == await send(endpoint, node.endpoint)


@pytest.mark.parametrize("on_event", [silent, when_complete(lambda peer, _: peer.transport.abort())])
async def test_a_change_without_a_response_is_not_repeated(on_event: On) -> None:
    """The deadline passes, or the connection breaks. The change may have been made."""
    async with wire_node(on_event) as node, wire_node(responding()) as other:
        with pytest.raises(OutcomeUnknown):
            await send(node.endpoint, other.endpoint, seconds=1.0)
    assert (1, []) == (len(node.heads), other.heads)


async def test_a_change_outwaits_a_node_that_stalls(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node misses a PING, and responds later than a write to a key would wait, but within the timeout."""
    monkeypatch.setattr(exchange, "UNREPEATABLE_GRACE_SECONDS", 0.0)
    monkeypatch.setattr(connection_state, "PING_TIMEOUT_SECONDS", 0.01)
    missed = threading.Event()
    monkeypatch.setattr(BlockingPool, "_on_silent", lambda *_: missed.set())

    def stall(peer: Peer, event: Any) -> None:
        missed.wait(20)  # The node's event loop stands still.
        responding()(peer, event)

    async with wire_node(stall) as node:
        assert ("done", True) == (await send(node.endpoint), missed.is_set())


async def test_a_command_waits_longer_for_a_connection_than_a_client(monkeypatch: pytest.MonkeyPatch) -> None:
    """It gives up after one attempt, and an operator often asks a node just because it is slow."""
    monkeypatch.setattr(reconnect, "CONNECT_SECONDS", 0.01)
    async with wire_node(responding()) as node:
        with AdminClient(Target((node.endpoint,), "the test", 30.0, None)) as admin:
            sent = asyncio.get_running_loop().run_in_executor(None, admin.send, CHANGE)
            threading.Event().wait(0.3)  # The node's event loop stands still.
            assert "done" == (await sent).description


async def test_the_authority_is_the_given_one_or_the_systems(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The client presents its certificate in both cases."""
    async with tls_node(tmp_path) as (node, tls):
        assert "done" == await send(node.endpoint, tls=tls)
        monkeypatch.setenv("SSL_CERT_FILE", str(tls.ca))
        assert "done" == await send(node.endpoint, tls=replace(tls, ca=None))
        monkeypatch.setenv("SSL_CERT_FILE", "/nowhere")
        with pytest.raises(Unauthenticated, match="does not trust the node's certificate"):
            await send(node.endpoint, tls=replace(tls, ca=None))


async def test_keys_may_be_on_the_curve_p521(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Not every TLS library supports it."""
    monkeypatch.setattr(ec, "SECP256R1", ec.SECP521R1)
    async with tls_node(tmp_path) as (node, tls):
        assert "done" == await send(node.endpoint, tls=tls)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["ca", "cert", "key"])
async def test_a_tls_file_may_be_a_pipe(tmp_path: Path, name: str) -> None:
    """A shell's `--tls-key <(command)` keeps the key off the disk, and can be read only once."""
    async with tls_node(tmp_path) as (node, tls):
        reading, writing = os.pipe()
        with os.fdopen(reading):
            os.write(writing, await asyncio.to_thread(Path(getattr(tls, name)).read_bytes))
            os.close(writing)
            assert "done" == await send(node.endpoint, tls=replace(tls, **{name: f"/dev/fd/{reading}"}))


async def test_a_failure_to_connect_is_explained(tmp_path: Path) -> None:
    """The messages are those of the commands on keys."""
    async with tls_node(tmp_path) as (node, tls):
        with pytest.raises(EndpointsFailed, match="do the TLS settings match"):
            await send(node.endpoint)
        with pytest.raises(ConfigError, match=r"/nowhere/ca\.pem"):
            await send(node.endpoint, tls=replace(tls, ca="/nowhere/ca.pem"))
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(EndpointsFailed, match="nothing is listening"):
            await send(f"127.0.0.1:{closed.getsockname()[1]}")


@pytest.mark.slow
def test_ctrl_c_ends_a_call_that_waits(admin: FakeAdmin) -> None:
    """The command does not wait for its timeout."""
    admin.held = threading.Event()
    words = ["cluster", "set", "balance", "off", "--timeout=10m", f"--endpoints={admin.address}"]
    # A test run in the background ignores SIGINT, and the command would inherit that.
    program = "import signal; signal.signal(signal.SIGINT, signal.default_int_handler); import raftcache.cli.__main__"
    with subprocess.Popen([sys.executable, "-c", program, *words], stderr=subprocess.PIPE) as process:
        try:
            wait_until(lambda: admin.changes, "the change to arrive")
            process.send_signal(signal.SIGINT)
            assert ExitCode.INTERRUPTED == process.wait(20)
        finally:
            admin.held.set()


@pytest.mark.slow
def test_a_backup_of_large_values_passes_through_grpcio_servers(run: Run, tmp_path: Path) -> None:
    """Several threads send requests at once, each of which exceeds the server's first flow-control window."""
    values = {b"key %d" % number: Random(number).randbytes(900_000) for number in range(16)}
    settings: dict[str, object] = {"grpc.server": "grpcio"}
    for command in ("save", "restore"):
        with running(tmp_path / command, nodes=1, settings=settings) as nodes, Client(nodes.endpoints) as client:
            for key, value in values.items() if command == "save" else ():
                client.put(key, value)
            done = run("backup", command, str(tmp_path / "backups"), "--rate=0", f"--endpoints={nodes.endpoints}")
            assert ExitCode.OK == done.exit_code, done.output
            assert values == {key: client.get(key).value for key in values}
