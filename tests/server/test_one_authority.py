"""With one certificate, key and authority on all ports of a real node, no certificate is both a user's and a node's.

Every certificate here has the name of an administrator, so only its kind decides.
"""

import asyncio
import socket
import ssl
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import grpc
import pytest
from click.testing import CliRunner, Result

from raftcache.admin.v1 import admin_pb2, admin_pb2_grpc
from raftcache.cli import main
from raftcache.model.ids import NodeId
from raftcache.net.addresses import parse_address
from raftcache.server.system.dev_ca import create_authority, issue_client, issue_node
from raftcache.toolkit.exits import ExitCode
from raftcache.transport.frames import FrameType
from raftcache.transport.handshake import ConnectionPurpose, Hello, encode_hello
from raftcache.transport.local_node import identity_of
from tests.framework.network.certificates import SERVER_AND_CLIENT, Authority
from tests.framework.network.grpc_errors import refused
from tests.framework.network.peers import CLUSTER, FAST, ManualPeer
from tests.framework.processes.cluster import Cluster, Node, wait_until
from tests.framework.processes.ports import free_ports

pytestmark = pytest.mark.slow

NODES = ["node-n1", "node-n2"]
HOLDERS = [*NODES, "client-app"]
"""The stems of the certificates' files. The running node has the first."""


@dataclass
class Secured:
    """A node with access control, and the directory of the certificates."""

    node: Node
    directory: Path
    redis_ports: list[int]

    def run(self, *words: str, holder: str = "") -> Result:
        """Runs a command with the certificate of `holder`, or else with the node's admin token."""
        stem = self.directory / holder
        certificate = ["--tls-cert", f"{stem}.crt", "--tls-key", f"{stem}.key"]
        login = certificate if holder else ["--token-file", str(self.node.data / "admin.token")]
        target = ["--endpoints", self.node.address, "--tls-ca", str(self.directory / "ca.crt"), "--timeout", "60s"]
        return CliRunner().invoke(main, [*words, *target, *login], input="a long password\n")

    def context(self, holder: str, purpose: ssl.Purpose = ssl.Purpose.SERVER_AUTH) -> ssl.SSLContext:
        """Returns a context that presents the certificate of `holder`, without any check of ours."""
        context = ssl.create_default_context(purpose, cafile=self.directory / "ca.crt")
        context.load_cert_chain(self.directory / f"{holder}.crt", self.directory / f"{holder}.key")
        return context

    def ask(self, holder: str, port: int, request: bytes) -> bytes:
        """Returns the beginning of the response to `request`."""
        plain = socket.create_connection(("127.0.0.1", port), 60)
        with self.context(holder).wrap_socket(plain, server_hostname="127.0.0.1") as tls:
            tls.sendall(request)
            return tls.recv(4096)


@pytest.fixture(scope="module", params=["raftcache certs", "another authority"])
def secured(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    """The other authority makes every certificate valid for servers, and signs one node through an intermediate."""
    directory, ports = tmp_path_factory.mktemp("one-authority"), list(free_ports(2))
    settings: dict[str, object] = {
        "tls.cert": directory / "node-n1.crt",
        "tls.key": directory / "node-n1.key",
        "tls.ca": directory / "ca.crt",
        "tls.client_auth": "optional",
        "auth.required": True,
        "listen.redis": f"127.0.0.1:{ports[0]}",
        "listen.redis_cluster": f"127.0.0.1:{ports[1]}",
    }
    if request.param == "raftcache certs":
        create_authority(directory)
        issue_node(directory, "n1")
        issue_node(directory, "n2")
        issue_client(directory, "app")
    else:
        root = Authority()
        (directory / "ca.crt").write_bytes(root.chain)
        for holder, signer in zip(HOLDERS, (root, Authority("intermediate", root), root), strict=True):
            signer.issue(holder.partition("-")[2], usages=SERVER_AND_CLIENT).write(directory / holder)
        settings["tls.node_names"] = "n*"
    [node] = Cluster(directory, nodes=1, settings=settings).nodes
    found = Secured(node, directory, ports)
    commands = [f"init {node.peer_address} --shards 1 --admin ada --password-stdin"]
    commands += [
        f"auth user add {name} --role admin --no-password --certificate {name}" for name in ("n1", "n2", "app")
    ]
    try:
        node.start()
        for command in commands:
            result = found.run(*command.split())
            assert ExitCode.OK == result.exit_code, result.output
        wait_until(lambda: b"+PONG\r\n" == found.ask("client-app", ports[0], b"PING\r\n"), "the last user to be known")
        yield found
    finally:
        node.kill()


@pytest.mark.parametrize("holder", HOLDERS)
def test_only_a_clients_certificate_signs_in(secured: Secured, holder: str) -> None:
    """That holds on the gRPC port, both Redis ports and the admin port."""
    code = secured.run("put", "k", "v", holder=holder).exit_code
    redis = {secured.ask(holder, port, b"PING\r\n").split()[0] for port in secured.redis_ports}
    http = secured.ask(holder, secured.node.admin_port, b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n").split()[1]
    expected = (ExitCode.PERMISSION, {b"-NOAUTH"}, b"401") if holder in NODES else (ExitCode.OK, {b"+PONG"}, b"200")
    assert expected == (code, redis, http)


async def hears_anything(reader: asyncio.StreamReader) -> bool:
    """Returns whether a byte arrives before the connection ends."""
    async with asyncio.timeout(60):
        with suppress(OSError):
            return bool(await reader.read(1))
    return False


@pytest.mark.parametrize("holder", HOLDERS)
async def test_only_a_nodes_certificate_gets_a_response_at_the_peer_port(secured: Secured, holder: str) -> None:
    """A client's connection ends before its first frame is read."""
    address = parse_address(secured.node.peer_address)
    reader, writer = await asyncio.open_connection(*address, ssl=secured.context(holder))
    hello = Hello(identity_of(FAST, CLUSTER, NodeId(2), 1, ""), NodeId(1), ConnectionPurpose.LINK)
    ManualPeer(reader, writer).write(FrameType.HELLO, encode_hello(hello))
    heard = await hears_anything(reader)
    writer.transport.abort()
    assert (holder in NODES) == heard


@pytest.mark.parametrize("holder", HOLDERS)
async def test_only_a_nodes_certificate_is_asked_to_join(secured: Secured, holder: str) -> None:
    """The node sends nothing to a server with a client's certificate, even if an administrator names its address."""
    heard: list[bool] = []

    async def listen(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        heard.append(await hears_anything(reader))
        writer.transport.abort()

    context = secured.context(holder, ssl.Purpose.CLIENT_AUTH)
    async with await asyncio.start_server(listen, "127.0.0.1", 0, ssl=context) as server:
        request = admin_pb2.JoinNodeRequest(peer_address=f"127.0.0.1:{server.sockets[0].getsockname()[1]}")
        files = [(secured.directory / name).read_bytes() for name in ("ca.crt", "client-app.key", "client-app.crt")]
        with grpc.secure_channel(secured.node.address, grpc.ssl_channel_credentials(*files)) as channel:
            join = admin_pb2_grpc.AdminServiceStub(channel).JoinNode
            refusal = await asyncio.to_thread(refused, lambda: join(request, timeout=60))
    assert (holder in NODES, holder not in NODES) == (any(heard), "certificate" in refusal.message), refusal
