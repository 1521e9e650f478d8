"""Tests of the Redis port that need real sockets: the wrong port, TLS, floods, and a node that stops."""

import contextlib
import fcntl
import resource
import socket
import sys
import termios
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from benchmarks.measure.usage import memory
from raftcache.gateway.redis.connection import READ_AHEAD_BYTES_MAX
from raftcache.net.http2.frames import PREFACE
from tests.framework.gateway.redis_servers import packed
from tests.framework.network.certificates import Authority
from tests.framework.processes.cluster import Cluster, running, wait_until
from tests.framework.processes.ports import free_port

TIMEOUT_SECONDS = 300


def settings() -> dict[str, object]:
    return {"listen.redis": f"127.0.0.1:{free_port()}", "redis.deadline_ms": 120_000}


def port_of(cluster: Cluster) -> int:
    return int(str(cluster.settings["listen.redis"]).rpartition(":")[2])


def client_at(port: int, **options: object) -> redis.Redis:
    timeouts = {"socket_timeout": TIMEOUT_SECONDS, "socket_connect_timeout": TIMEOUT_SECONDS}
    return redis.Redis("127.0.0.1", port, retry=Retry(NoBackoff(), 0), **timeouts, **options)


def connect(cluster: Cluster) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port_of(cluster)), TIMEOUT_SECONDS)


def until_the_end(connection: socket.socket) -> bytes:
    return b"".join(iter(lambda: connection.recv(1 << 20), b""))


def unsent_bytes(connection: socket.socket) -> int:
    return int.from_bytes(fcntl.ioctl(connection, termios.TIOCOUTQ, bytes(4)), sys.byteorder)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    limited = settings() | {"limits.in_flight_bytes_max": "64MiB"}
    with running(tmp_path_factory.mktemp("sockets"), nodes=1, shards=1, settings=limited) as started:
        yield started
        assert [] == started.nodes[0].events("request_failed")


@pytest.mark.slow
def test_each_port_says_which_it_is(cluster: Cluster) -> None:
    """A client at the wrong port is told which port it is, although much of its input is still unread."""
    with client_at(cluster.nodes[0].client_port) as client, pytest.raises(redis.RedisError, match=r"listen\.redis"):
        client.ping()
    with connect(cluster) as connection:
        connection.sendall(PREFACE + bytes(1 << 20))
        assert b"Redis port; gRPC is at listen.client" in until_the_end(connection)


@pytest.mark.slow
def test_a_client_that_never_reads_is_evicted(cluster: Cluster) -> None:
    """A client that requests terabytes and never reads is evicted, while others are served and memory stays bounded."""
    node = cluster.nodes[0]
    with client_at(port_of(cluster)) as other, connect(cluster) as deaf:
        other.set("large", bytes(100_000))
        before, flood = memory(node.process.pid).anonymous, packed("GET large") * 40_000
        with pytest.raises(ConnectionError):
            for _ in range(500):
                deaf.sendall(flood)
                assert memory(node.process.pid).anonymous - before < 200 << 20
        assert 100_000 == other.strlen("large")
    wait_until(lambda: "of the memory for requests" in node.tail(), "the log to name the limit")


@pytest.mark.parametrize(
    "count", [pytest.param(2_000, marks=pytest.mark.slow), pytest.param(100_000, marks=pytest.mark.long)]
)
def test_a_pipeline_is_sent_whole_before_a_reply_is_read(cluster: Cluster, count: int) -> None:
    """A client may send a whole pipeline and half-close before it reads, even if the replies overflow the socket buffers."""
    value = b"%0300d"
    pairs = [([b"SET", b"p%d" % number, value % number], f"GET p{number}") for number in range(count // 2)]
    with connect(cluster) as connection:
        connection.sendall(b"".join(packed(*pair) for pair in pairs))
        connection.shutdown(socket.SHUT_WR)
        assert [value % number for number in range(count // 2)] == until_the_end(connection).split()[2::3]


@pytest.mark.slow
def test_commands_in_the_socket_of_a_client_that_has_gone_are_run(cluster: Cluster) -> None:
    """The node has paused reading before the last command arrives, and its next write fails on the reset connection."""
    with connect(cluster) as connection:
        connection.sendall(packed(*["INCR gone", "PING"] * 500))
        connection.recv(1)
        connection.sendall(packed([b"ECHO", bytes(READ_AHEAD_BYTES_MAX)]))
        connection.recv(1 << 16)
        wait_until(lambda: unsent_bytes(connection) == 0, "the padding to arrive")
        connection.sendall(packed("SET gone last"))
        wait_until(lambda: unsent_bytes(connection) == 0, "the last command to arrive")
    with client_at(port_of(cluster)) as other:
        wait_until(lambda: other.get("gone") == b"last", "all commands to run")


@pytest.mark.long
def test_a_transaction_of_100_000_commands(tmp_path: Path) -> None:
    """In a sharded database a transaction of 100,000 commands works, since redis-py wraps a pipeline in one by default."""
    sharded = settings() | {"redis.database_kind": "sharded"}
    with running(tmp_path, nodes=1, shards=2, settings=sharded) as cluster, connect(cluster) as connection:
        connection.sendall(packed("MULTI", *[f"INCR t{number}" for number in range(100_000)], "EXEC", "QUIT"))
        assert 100_000 == until_the_end(connection).count(b":1\r\n")


@pytest.mark.long
def test_10_000_connections_are_served_and_further_ones_told(cluster: Cluster) -> None:
    """10,000 connections, one of them the harness's own, write at once, and a further one gets an error."""
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    if files_max < 12_000:
        pytest.skip(f"NOT TRIED WITH 10,000 CONNECTIONS: a process may open {files_max} files")
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    pid = cluster.nodes[0].process.pid
    before = memory(pid).anonymous
    with contextlib.ExitStack() as stack:
        connections = [stack.enter_context(connect(cluster)) for _ in range(9_999)]
        for connection in connections:
            connection.sendall(packed("INCR crowd"))
        assert list(range(1, 10_000)) == sorted(int(connection.recv(100)[1:]) for connection in connections)
        assert memory(pid).anonymous - before < 150 << 20
        assert b"-ERR max number of clients reached\r\n" == until_the_end(stack.enter_context(connect(cluster)))


@pytest.mark.long
def test_a_node_that_stops_replies_to_every_write_that_took_effect(tmp_path: Path) -> None:
    """A client that writes without pause during a stop may safely repeat every write that got no reply."""

    def flood(connection: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection.sendall(packed("INCR n") * 1000)

    with running(tmp_path, nodes=1, shards=1, settings=settings()) as cluster:
        with connect(cluster) as connection, ThreadPoolExecutor() as pool:
            pool.submit(flood, connection)
            first = connection.recv(1)
            stopped = pool.submit(cluster.nodes[0].stop)
            replies = (first + until_the_end(connection)).split()
            connection.shutdown(socket.SHUT_WR)
            assert 0 == stopped.result()
        cluster.restart(*cluster.nodes)
        with client_at(port_of(cluster)) as client:
            assert len(replies) == int(client.get("n"))


@pytest.mark.long
def test_the_port_has_the_mutual_tls_of_the_client_port(tmp_path: Path) -> None:
    """Nobody gets in without a certificate, or without TLS."""
    authority = Authority()
    own = authority.issue("node.test")
    for name, data in (("cert", own.chain), ("key", own.key), ("ca", authority.chain)):
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_bytes(data)
    secured = settings() | {f"tls.{name}": tmp_path / name for name in ("key", "ca")}
    secured |= {"tls.cert": f"{tmp_path / 'cert'}, peer=off, admin=off", "tls.client_auth": "required"}
    credentials = grpc.ssl_channel_credentials(authority.chain, own.key, own.chain)
    trusting = {"ssl": True, "ssl_ca_certs": tmp_path / "ca"}
    with running(tmp_path, nodes=1, shards=1, settings=secured, credentials=credentials) as cluster:
        port = port_of(cluster)
        for options in ({}, trusting):
            with client_at(port, **options) as stranger, pytest.raises(redis.RedisError):
                stranger.incr("n")
        with client_at(port, **trusting, ssl_certfile=tmp_path / "cert", ssl_keyfile=tmp_path / "key") as client:
            value = bytes(1 << 20)
            assert [1, True, value] == client.pipeline().incr("n").set("k", value).get("k").execute()
            assert 0 == cluster.nodes[0].stop()
        assert [] == cluster.nodes[0].events("request_failed")
