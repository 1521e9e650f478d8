"""A cluster with mutual TLS on all ports, with certificates from `raftcache certs`.

Every port of every node refuses a caller that has no certificate of the cluster's authority.
"""

import json
import signal
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import grpc
import pytest
from click.testing import CliRunner

import raftcache
from raftcache.admin.v1 import admin_pb2
from raftcache.cli import main
from raftcache.storage.data_directory import NO_CLUSTER
from raftcache.toolkit.exits import ExitCode
from raftcache.v1 import kv_pb2, kv_pb2_grpc
from tests.framework.network.grpc_errors import refused
from tests.framework.processes.cluster import Cluster, Node, running, wait_until
from tests.framework.processes.ports import free_ports

pytestmark = pytest.mark.slow


def certs(directory: Path, *arguments: str) -> None:
    """Runs `raftcache certs`, as an operator would."""
    command = [sys.executable, "-m", "raftcache.cli", "certs", *arguments, "--dir", str(directory)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert 0 == done.returncode, done.stderr


@pytest.fixture(scope="module")
def ours(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The cluster's authority, one certificate for its nodes and one for a client."""
    directory = tmp_path_factory.mktemp("certs")
    certs(directory, "ca")
    certs(directory, "node", "n")
    certs(directory, "client", "app")
    return directory


@pytest.fixture(scope="module")
def theirs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Somebody else's authority, with a node and a client of its own."""
    directory = tmp_path_factory.mktemp("strangers")
    certs(directory, "ca")
    certs(directory, "node", "n")
    certs(directory, "client", "app")
    return directory


def settings_of(directory: Path) -> dict[str, object]:
    """What a node is told about its certificates."""
    certificate, key, authority = (directory / name for name in ("node-n.crt", "node-n.key", "ca.crt"))
    return {"tls.cert": certificate, "tls.key": key, "tls.ca": authority, "tls.client_auth": "required"}


def credentials_of(authority: Path, client: Path | None) -> grpc.ChannelCredentials:
    """A client that trusts `authority` and shows the certificate of `client`, if it has one."""
    if client is None:
        return grpc.ssl_channel_credentials((authority / "ca.crt").read_bytes())
    return grpc.ssl_channel_credentials(
        (authority / "ca.crt").read_bytes(),
        private_key=(client / "client-app.key").read_bytes(),
        certificate_chain=(client / "client-app.crt").read_bytes(),
    )


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, ours: Path) -> Iterator[Cluster]:
    """Three nodes that speak nothing but mutual TLS. That it has leaders says that the peers' port works."""
    root = tmp_path_factory.mktemp("tls")
    credentials = credentials_of(ours, ours)
    with running(root, nodes=3, shards=2, settings=settings_of(ours), credentials=credentials) as cluster:
        yield cluster


def test_client_with_a_certificate_is_served_by_every_node(cluster: Cluster, ours: Path) -> None:
    """Put and get work through every node, and the nodes forward to each other over TLS."""
    tls = raftcache.Tls(str(ours / "ca.crt"), str(ours / "client-app.crt"), str(ours / "client-app.key"))
    for number, node in enumerate(cluster.nodes):
        with raftcache.Client(node.address, routing="gateway", tls=tls) as client:
            for key in (b"a%d" % number, b"b%d" % number, b"c%d" % number, b"d%d" % number):
                client.put(key, b"secret")
                entry = client.get(key)
                assert entry is not None
                assert b"secret" == entry.value
    with raftcache.Client(cluster.endpoints, tls=tls) as client:
        assert 4 * len(cluster.nodes) == client.count()


@pytest.mark.parametrize(
    "command",
    [
        "get k",
        "put k v",
        "scan",
        "watch k",
        "lock door -- true",
        "status",
        "events",
        "cluster set balance off",
        "init n:1",
    ],
)
def test_command_with_a_wrong_certificate_ends_with_code_8(
    cluster: Cluster, ours: Path, theirs: Path, command: str
) -> None:
    """Code 4 would tell a script to try again later, which cannot help."""
    stranger = ("--tls-cert", str(theirs / "client-app.crt"), "--tls-key", str(theirs / "client-app.key"))
    for authority, certificate in ((ours, ()), (ours, stranger), (theirs, stranger)):
        options = (
            "--endpoints",
            cluster.endpoints,
            "--timeout",
            "5s",
            "--tls-ca",
            str(authority / "ca.crt"),
            *certificate,
        )
        result = CliRunner().invoke(main, [*options, *command.split()])
        assert (ExitCode.PERMISSION, True) == (result.exit_code, "certificate" in result.stderr), result.output


def test_clients_with_a_certificate_work_under_gevent(cluster: Cluster, ours: Path) -> None:
    """gevent replaces Python's TLS sockets with its own."""
    files = [str(ours / name) for name in ("ca.crt", "client-app.crt", "client-app.key")]
    program = [sys.executable, "-m", "tests.framework.client.gevent_main", cluster.endpoints, "gevent", *files]
    run = subprocess.run(
        program, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False, timeout=60
    )
    with raftcache.Client(cluster.endpoints, tls=raftcache.Tls(*files)) as client:
        client.delete_range(prefix="gevent")  # Another test counts all keys.
    assert (0, "ok\n", "") == (run.returncode, run.stdout, run.stderr)


@pytest.mark.parametrize("who", ["without a certificate", "with another authority's certificate", "without TLS"])
def test_client_that_cannot_prove_itself_is_refused(cluster: Cluster, ours: Path, theirs: Path, who: str) -> None:
    """No call of such a client reaches the node."""
    node = cluster.nodes[0]
    own_pool = [("grpc.use_local_subchannel_pool", 1)]
    channel = {
        "without a certificate": lambda: grpc.secure_channel(node.address, credentials_of(ours, None), own_pool),
        "with another authority's certificate": lambda: grpc.secure_channel(
            node.address, credentials_of(ours, theirs), own_pool
        ),
        "without TLS": lambda: grpc.insecure_channel(node.address, own_pool),
    }[who]()
    handled = node.metric("raftcache_rpc_handled_total", method="Get")
    with channel:
        stub = kv_pb2_grpc.KvServiceStub(channel)
        refusal = refused(lambda: stub.Get(kv_pb2.GetRequest(key=b"a"), timeout=60))
    assert grpc.StatusCode.UNAVAILABLE is refusal.code
    assert handled == node.metric("raftcache_rpc_handled_total", method="Get")
    # A stranger's failed handshakes put nothing of gRPC's own among the node's lines.
    assert [] == [line for line in node.log.read_text().splitlines() if not line.startswith("{")]


def test_only_the_nodes_user_can_read_its_data_directory(cluster: Cluster) -> None:
    """The admin token, and the log, database and metadata with the hashes of passwords, have private modes."""
    data = cluster.nodes[0].data
    modes = {}
    for path in (data, *data.rglob("*")):
        with suppress(FileNotFoundError):  # The node renames its temporary files meanwhile.
            modes[path.name] = path.stat().st_mode
    assert {"admin.token", "metadata.json", "data.mdb"} <= modes.keys()
    assert [] == [name for name, mode in modes.items() if mode & 0o077]


def test_client_does_not_take_a_stranger_for_the_cluster(cluster: Cluster, theirs: Path) -> None:
    """A client that trusts another authority sends nothing to these nodes."""
    with grpc.secure_channel(cluster.nodes[0].address, credentials_of(theirs, theirs)) as channel:
        stub = kv_pb2_grpc.KvServiceStub(channel)
        refusal = refused(lambda: stub.Get(kv_pb2.GetRequest(key=b"a"), timeout=60))
    assert grpc.StatusCode.UNAVAILABLE is refusal.code
    assert "certificate" in refusal.message.lower()


@pytest.mark.parametrize("certified", [True, False], ids=["another authority", "no TLS"])
def test_node_of_another_authority_cannot_join(cluster: Cluster, theirs: Path, certified: bool) -> None:
    """The handshake with a node of another authority fails before any cluster information is sent."""
    stranger = cluster.add_node()
    try:
        stranger.settings = settings_of(theirs) if certified else {}
        stranger.start()
        request = admin_pb2.JoinNodeRequest(peer_address=stranger.peer_address)
        refusal = refused(lambda: cluster.admin(cluster.nodes[0]).JoinNode(request, timeout=60))
        assert grpc.StatusCode.UNAVAILABLE is refusal.code, refusal
        assert "not reachable" in refusal.message
        assert 3 == len(cluster.info().nodes)
        assert NO_CLUSTER == cluster_of(stranger)
    finally:
        stranger.kill()
        cluster.nodes.remove(stranger)


def cluster_of(node: Node) -> int:
    """The cluster that the node believes it belongs to."""
    cluster: int = json.loads((node.data / "identity.json").read_text())["cluster"]
    return cluster


def test_member_with_a_wrong_certificate_is_shut_out_until_it_has_the_right_one(
    cluster: Cluster, ours: Path, theirs: Path
) -> None:
    """A member with a wrong certificate is shut out while the others go on, and catches up once it has the right one."""
    other, _, member = cluster.nodes
    member.kill()
    right = member.settings
    member.settings = right | {
        name: f"{right[name]}, peer={settings_of(theirs)[name]}" for name in ("tls.cert", "tls.key", "tls.ca")
    }
    member.start()
    wait_until(lambda: bool(member.events("peer_unreachable")), "the member to find nobody who speaks to it")
    assert "certificate" in str(member.events("peer_unreachable")[0]["error"]).lower()
    assert cluster.kv(other).Put(kv_pb2.PutRequest(key=b"meanwhile", value=b"v"), timeout=60).succeeded
    member.kill()
    member.settings = right
    member.start()
    wait_until(cluster.caught_up, "the member to be level")


def test_signals_for_reading_files_again_do_that_and_nothing_else(cluster: Cluster, ours: Path) -> None:
    """SIGHUP reloads renewed certificates at once, SIGUSR1 and SIGUSR2 are harmless, and a probe sees the expiry date."""
    node = cluster.nodes[0]
    host, port = node.address.split(":")
    before = ssl.get_server_certificate((host, int(port)), timeout=60)
    certs(ours, "node", "n", "--force")
    for number in (signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP):
        node.send(number)
    wait_until(lambda: bool(node.events("certificates_reloaded")), "the node to read its certificates")
    assert before != ssl.get_server_certificate((host, int(port)), timeout=60)
    assert cluster.kv(node).Put(kv_pb2.PutRequest(key=b"after", value=b"v"), timeout=60).succeeded
    assert node.metric("raftcache_certificate_expiry_timestamp_seconds", port="peer") > 1.7e9
    wait_until(cluster.caught_up, "the nodes to be level")


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        (
            {"tls.cert": "absent.crt", "tls.key": "absent.key", "tls.ca": "absent.crt"},
            ("absent.crt", "raftcache certs"),
        ),
        ({"tls.cert": "only.crt"}, ("tls.key: must be set",)),
    ],
    ids=["missing file", "half a pair"],
)
def test_node_with_unusable_certificates_refuses_to_start(
    tmp_path: Path, settings: dict[str, object], words: tuple[str, ...]
) -> None:
    """The error names the unusable file or setting, and the command that creates certificates."""
    [node] = Cluster(tmp_path, nodes=1, settings=settings).nodes
    try:
        node.start(wait=False)
        wait_until(lambda: not node.running, "the node to refuse")
        assert node.exit_status in (1, 2)
        for word in words:
            assert word in node.tail(5), node.tail()
        assert "Traceback" not in node.tail(100)
    finally:
        node.kill()


@pytest.mark.long
def test_a_certificate_is_the_same_user_on_redis_and_http(tmp_path: Path, ours: Path) -> None:
    """A fresh node tells strangers nothing. Then a client's certificate signs in on each port that asks for it, and the
    node's own does not, although a user has its name.
    """
    [node], (redis, redis_cluster) = Cluster(tmp_path, nodes=1).nodes, free_ports(2)
    node.settings = settings_of(ours) | {
        "auth.required": True,
        "listen.redis": f"127.0.0.1:{redis}",
        "listen.redis_cluster": f"127.0.0.1:{redis_cluster}",
        "tls.client_auth": "optional, redis_cluster=off",
    }

    def run(*words: str) -> None:
        options = ["--endpoints", node.address, "--tls-ca", str(ours / "ca.crt")]
        token = ["--token-file", str(node.data / "admin.token")]
        result = CliRunner().invoke(main, [*words, *options, *token], input="a long password\n")
        assert 0 == result.exit_code, result.output

    def admitted(name: str) -> tuple[bool | None, ...]:
        """Returns whether each port admits this certificate. None means that the node cannot tell yet."""
        context = ssl.create_default_context(cafile=ours / "ca.crt")
        if name:
            context.load_cert_chain(ours / f"{name}.crt", ours / f"{name}.key")
        found = []
        for port, request, yes, no in (
            (redis, b"PING\r\n", b"+PONG", b"-NOAUTH"),
            (redis_cluster, b"PING\r\n", b"+PONG", b"-NOAUTH"),
            (node.admin_port, b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n", b"HTTP/1.1 200", b"HTTP/1.1 401"),
        ):
            with context.wrap_socket(
                socket.create_connection(("127.0.0.1", port), 60), server_hostname="localhost"
            ) as tls:
                tls.sendall(request)
                response = tls.recv(4096)
            undecided = response.startswith((b"-TRYAGAIN", b"HTTP/1.1 503"))
            assert undecided or response.startswith((yes, no)), response
            found.append(None if undecided else response.startswith(yes))
        return tuple(found)

    try:
        node.start()
        assert (False,) * 3 == admitted("")
        assert (None, False, None) == admitted("client-app")
        run("init", node.peer_address, "--shards", "1", "--admin", "ada", "--password-stdin")
        for name in ("n", "app"):
            run("auth", "user", "add", name, "--role", "admin", "--no-password", "--certificate", name)
        wait_until(lambda: (True, False, True) == admitted("client-app"), "the user to be known", 60)
        assert (False,) * 3 == admitted("") == admitted("node-n")
    finally:
        node.kill()
