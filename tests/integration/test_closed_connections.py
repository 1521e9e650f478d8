"""When a connection closes, a real node runs its last commands, and frees it without a garbage collection."""

import contextlib
import fcntl
import socket
import ssl
import struct
import termios
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

import grpc
import pytest

import raftcache
from raftcache.net.http2 import frames
from raftcache.v1 import cache_pb2, kv_pb2, kv_pb2_grpc, watch_pb2
from tests.framework.costs import object_counts
from tests.framework.gateway.redis_servers import packed
from tests.framework.network.certificates import SERVER_AND_CLIENT, Authority
from tests.framework.processes.cluster import Cluster, Node, wait_until
from tests.framework.processes.ports import free_port

pytestmark = pytest.mark.slow

CONNECTION_CLASSES = ("RedisConnection", "GrpcConnection", "StreamCall", "HttpConnection")


@dataclass
class Target:
    """A node, and what a client needs to reach it."""

    cluster: Cluster
    node: Node
    redis_port: int
    tls: ssl.SSLContext | None

    def connect(self, port: int) -> socket.socket:
        plain = socket.create_connection(("127.0.0.1", port), 60)
        return self.tls.wrap_socket(plain, server_hostname="127.0.0.1") if self.tls else plain

    def channel(self) -> grpc.Channel:
        options, credentials = [("grpc.use_local_subchannel_pool", 1)], self.cluster.credentials
        if credentials is None:
            return grpc.insecure_channel(self.node.address, options)
        return grpc.secure_channel(self.node.address, credentials, options)


@pytest.fixture(scope="module", params=["plain", "tls"])
def target(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    root, port, tls = tmp_path_factory.mktemp("nodes"), free_port(), None
    with contextlib.closing(Cluster(root, nodes=1, shards=1)) as cluster:
        node = cluster.nodes[0]
        node.module, node.settings["listen.redis"] = object_counts.__name__, f"127.0.0.1:{port}"
        if request.param == "tls":
            authority = Authority()
            own = authority.issue("node.test", usages=SERVER_AND_CLIENT)
            for name, data in (("cert", own.chain), ("key", own.key), ("ca", authority.chain)):
                (root / name).touch(0o600)
                (root / name).write_bytes(data)
                node.settings[f"tls.{name}"] = root / name
            node.settings["tls.node_names"] = "node.test"
            cluster.credentials = grpc.ssl_channel_credentials(authority.chain, own.key, own.chain)
            tls = ssl.create_default_context(cafile=root / "ca")
            tls.load_cert_chain(root / "cert", root / "key")
            tls.set_alpn_protocols(["h2", "http/1.1"])
        cluster.start()
        yield Target(cluster, node, port, tls)


def garbage_of(target: Target, churn: Callable[[], object]) -> Counter[str]:
    """Returns what `churn` leaves for the collector, once its connections are gone. It tries again if there is garbage,
    which may stem from a first import or from background work.
    """
    before, _ = object_counts.count_objects(target.node)
    garbage: Counter[str] = Counter()

    def is_closed() -> bool:
        live, found = object_counts.count_objects(target.node)
        garbage.update(found)
        return all(live[name] <= before[name] for name in CONNECTION_CLASSES)

    for _ in range(4):
        garbage.clear()
        churn()
        wait_until(is_closed, "the connections to be freed")
        if not garbage:
            break
    return garbage


def converse(target: Target, port: int, request: bytes, awaited: bytes) -> None:
    """Sends `request` and reads up to `awaited`, on one connection that is then closed and on one that is reset."""
    for resets in (False, True):
        with target.connect(port) as connection:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
            connection.sendall(request)
            received = b""
            while awaited not in received:
                data = connection.recv(1 << 16)
                assert data, received
                received += data


REDIS_STATES = {
    "silent": (b"", b""),
    "idle": (packed("SET k v", "GET k", "HSET h f v", "MGET a b", "KEYS *", "SCAN 0", "INFO", "PING"), b"PONG"),
    "reading": (packed("GET absent"), b"$-1"),
    "errors": (packed("NOSUCH", "GET", "SET k v", "INCR k", "LPOP k", "SELECT x", "PING"), b"PONG"),
    "multi": (packed("MULTI", "SET k v"), b"QUEUED"),
    "exec": (packed("WATCH w", "MULTI", "SET k v", "PUBLISH c m", "EXEC", "PING"), b"PONG"),
    "watching": (packed("WATCH k", "PING"), b"PONG"),
    "blocked": (packed("PING", "BLPOP list 0"), b"PONG"),
    "blocked with timeout": (packed("BLPOP list 0.01", "PING", "XREAD BLOCK 100000 STREAMS s $"), b"PONG"),
    "subscribed": (packed("SUBSCRIBE c", "SSUBSCRIBE c", "PSUBSCRIBE *", "PING"), b"pong"),
    "tracking": (packed("HELLO 3", "CLIENT TRACKING ON", "GET k", "PING"), b"PONG"),
    "broadcast tracking": (packed("HELLO 3", "CLIENT TRACKING ON BCAST", "SET k v", "PING"), b"PONG"),
    "monitor": (packed("MONITOR"), b"OK"),
    "script": (
        packed([b"EVAL", b"redis.call('publish', 'c', 'm') return redis.call('get', 'k')", b"0"], "PING"),
        b"PONG",
    ),
    "failed auth": (packed("AUTH nobody wrong"), b"\r\n"),
    "protocol error": (b"*1\r\n$x\r\n", b"Protocol error"),
    "half a command": (packed("PING") + packed("SET k value")[:-4], b"PONG"),
    "unread pipeline": (packed(*["INCR n"] * 2000), b":"),
    "quit": (packed("QUIT"), b"OK"),
}


@pytest.mark.parametrize("state", REDIS_STATES)
def test_redis_connection_is_freed(target: Target, state: str) -> None:
    """In whichever state a client leaves its connection, no cycle remains."""
    assert {} == garbage_of(target, partial(converse, target, target.redis_port, *REDIS_STATES[state]))


STREAMS = {
    "Pipeline": kv_pb2.PipelineRequest(operations=[kv_pb2.Operation(put=kv_pb2.PutRequest(key=b"k", value=b"v"))]),
    "Watch": watch_pb2.WatchRequest(watch_id=1, create=watch_pb2.WatchCreate()),
    "Cache": cache_pb2.CacheRequest(hello=cache_pb2.CacheHello(token=bytes(16))),
}


@pytest.mark.parametrize("method", STREAMS)
def test_grpc_stream_is_freed(target: Target, method: str) -> None:
    """A stream leaves nothing, whether its client finishes it, cancels it or disconnects."""

    def churn() -> None:
        with target.channel() as channel:
            open_stream = getattr(kv_pb2_grpc.KvServiceStub(channel), method)
            calls = [open_stream(iter([STREAMS[method]]), timeout=60) for _ in range(2)]
            for call in calls:
                with contextlib.suppress(grpc.RpcError):  # The second cache stream repeats a token.
                    next(call, None)
            calls[0].cancel()

    assert {} == garbage_of(target, churn)


def test_grpc_calls_are_freed(target: Target) -> None:
    """Unary calls leave nothing, whether they succeed or fail, and neither does a watch of the node's health."""

    def churn() -> None:
        with target.channel() as channel:
            stub = kv_pb2_grpc.KvServiceStub(channel)
            stub.Put(kv_pb2.PutRequest(key=b"k", value=bytes(200_000)), timeout=60)
            stub.Get(kv_pb2.GetRequest(key=b"k"), timeout=60)
            for path in ("/raftcache.v1.KvService/Get", "/raftcache.v1.KvService/KeepAlive", "/no.Such/Method"):
                for request in (b"", b"malformed"):
                    with contextlib.suppress(grpc.RpcError):
                        channel.unary_unary(path)(request, timeout=60)
            for path in ("/grpc.health.v1.Health/Check", "/raftcache.admin.v1.AdminService/GetCluster"):
                channel.unary_unary(path)(b"", timeout=60)
            next(channel.unary_stream("/grpc.health.v1.Health/Watch")(b"", timeout=60))

    assert {} == garbage_of(target, churn)


def test_python_client_leaves_nothing(target: Target) -> None:
    """The client's sessions, leases, locks, watches, pipelines and cache all end without cycles in the node."""
    if target.tls:
        pytest.skip("TLS does not change these streams")

    def churn() -> None:
        with raftcache.Client(target.node.address, timeout=60, cache=raftcache.Cache(max_bytes=1 << 20)) as client:
            with client.lease("lease"), client.lock("lock"), client.watch(prefix="k") as watch:
                with client.pipeline() as pipeline:
                    pipeline.put("k", b"v")
                next(iter(watch))
                client.get("k")
                client.put("k", b"w")
                list(client.scan())

    assert {} == garbage_of(target, churn)


@pytest.mark.parametrize(
    ("port", "request_bytes", "awaited"),
    [
        ("client_port", b"", b""),
        ("client_port", frames.PREFACE + frames.settings({}) + b"\0\0\0\x09\0\0\0\0\0", b"\x07\0\0\0\0\0"),
        ("admin_port", b"", b""),
        ("admin_port", b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n", b"HTTP/1.1"),
        ("admin_port", b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n", b"HTTP/1.1"),
        ("admin_port", b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\nGET /", b"HTTP/1.1"),
        ("peer_port", b"", b""),
        ("peer_port", b"GET / HTTP/1.1\r\n\r\n" * 9, b""),
    ],
    ids=["grpc", "grpc error", "admin", "probe", "metrics", "half a request", "peer", "peer error"],
)
def test_other_connection_is_freed(target: Target, port: str, request_bytes: bytes, awaited: bytes) -> None:
    """Probes, scrapers and clients on the wrong port leave nothing."""

    def churn() -> None:
        converse(target, getattr(target.node, port), request_bytes, awaited)
        converse(target, target.redis_port, packed("SET k v"), b"OK")  # By now the node has seen the others.

    assert {} == garbage_of(target, churn)


@pytest.mark.parametrize("port", ["redis_port", "client_port", "admin_port", "peer_port"])
def test_failed_handshake_is_freed(target: Target, port: str) -> None:
    """Clients that distrust the certificate, speak no TLS or hang up during the handshake leave nothing."""
    if not target.tls:
        pytest.skip("there is no handshake")
    address = "127.0.0.1", getattr(target, port, None) or getattr(target.node, port)

    def churn() -> None:
        distrusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        with socket.create_connection(address, 60) as plain, pytest.raises(ssl.SSLError):
            distrusting.wrap_socket(plain, server_hostname="127.0.0.1")
        hello = ssl.MemoryBIO()
        with pytest.raises(ssl.SSLWantReadError):
            distrusting.wrap_bio(ssl.MemoryBIO(), hello, server_hostname="127.0.0.1").do_handshake()
        for data in (packed("PING"), hello.read()):
            with socket.create_connection(address, 60) as plain, contextlib.suppress(ConnectionError):
                plain.sendall(data)
                plain.recv(1)
        converse(target, target.redis_port, packed("SET k v"), b"OK")

    assert {} == garbage_of(target, churn)


def test_commands_of_a_client_that_does_not_read_all_run(target: Target) -> None:
    """The client resets its connection as soon as the node's kernel has everything, which the node has not read yet."""
    count = 15_000
    converse(target, target.redis_port, packed("SET unread 0"), b"OK")
    with target.connect(target.redis_port) as connection:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", True, 0))
        commands = [f"SET unread {number:080}" for number in range(1, count + 1)]
        first, rest = packed(*commands[:10_000]), packed(*commands[10_000:])
        connection.sendall(first)
        connection.recv(1)  # The node now has a backlog, and has stopped reading.
        connection.sendall(rest)
        wait_until(lambda: not any(fcntl.ioctl(connection, termios.TIOCOUTQ, bytes(4))), "the ack", poll_seconds=0.001)
    with target.connect(target.redis_port) as connection, connection.makefile("rb") as replies:

        def last_value() -> int:
            connection.sendall(packed("GET unread"))
            replies.readline()
            return int(replies.readline())

        wait_until(lambda: count == last_value(), "the last command to run", 60)


def test_connections_are_freed_under_access_control(target: Target) -> None:
    """Clients that sign in, fail to or do not try leave nothing. It runs last, because access control stays on."""
    if target.tls:
        pytest.skip("TLS does not change this")
    target.cluster.enable_access_control(b"a-password-for-root")

    def churn() -> None:
        converse(target, target.redis_port, packed("GET k"), b"NOAUTH")
        converse(target, target.redis_port, packed("AUTH nobody wrong"), b"WRONGPASS")
        converse(target, target.redis_port, packed("AUTH root a-password-for-root", "SUBSCRIBE c", "PING"), b"pong")
        converse(target, target.node.admin_port, b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n", b"HTTP/1.1")
        with target.channel() as channel, pytest.raises(grpc.RpcError):
            kv_pb2_grpc.KvServiceStub(channel).Get(kv_pb2.GetRequest(key=b"k"), timeout=60)

    assert {} == garbage_of(target, churn)
