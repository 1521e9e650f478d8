"""`deploy/haproxy.cfg` with a real HAProxy, while nodes die and hang."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest
import redis

from tests.framework.network.certificates import Authority
from tests.framework.processes.cluster import Cluster, wait_until
from tests.framework.processes.haproxy import Haproxy, haproxy
from tests.framework.processes.ports import free_port
from tests.framework.processes.programs import program
from tests.framework.processes.redis_ports import serving_redis

pytestmark = [pytest.mark.long, pytest.mark.xdist_group("haproxy")]

WAIT_SECONDS = 120


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    program("haproxy")
    with serving_redis(tmp_path_factory.mktemp("cluster"), {"redis.deadline_ms": 1000 * WAIT_SECONDS}) as cluster:
        yield cluster


@pytest.fixture
def proxy(cluster: Cluster) -> Iterator[Haproxy]:
    with haproxy(cluster) as proxy:
        yield proxy


def connect(proxy: Haproxy) -> redis.Redis:
    """Returns a client with a new connection, which repeats no command."""
    return redis.Redis("127.0.0.1", proxy.port, socket_timeout=WAIT_SECONDS, retry=None, single_connection_client=True)


@contextlib.contextmanager
def blocked_on_each_node(proxy: Haproxy, key: str) -> Iterator[dict[str, redis.Connection]]:
    """Yields a connection to each node by the node's name. Each waits without a timeout for an element of `key`."""
    connections: dict[str, redis.Connection] = {}
    wait_until(lambda: {"0"} == {row["scur"] for row in proxy.servers().values()}, "earlier connections to end")
    with contextlib.ExitStack() as stack:
        for _ in range(3):
            connection = stack.enter_context(connect(proxy)).connection
            (name,) = {name for name, row in proxy.servers().items() if row["scur"] == "1"} - connections.keys()
            connection.send_command("BLPOP", key, 0)
            connections[name] = connection
        yield connections


def test_each_node_may_die_and_only_its_own_clients_notice(cluster: Cluster, proxy: Haproxy) -> None:
    """New connections work at once, no write is lost, and an election does not end the connections to other nodes."""
    for deaths, victim in enumerate(cluster.nodes):
        with blocked_on_each_node(proxy, victim.name) as blocked:
            victim.kill()
            for count in range(1, 4):
                with connect(proxy) as client:
                    assert 3 * deaths + count == client.incr("count")
            with pytest.raises(redis.ConnectionError):
                blocked.pop(victim.name).read_response()
            wait_until(lambda name=victim.name: proxy.servers()[name]["status"] == "DOWN", "the node to be marked down")
            with connect(proxy) as client:
                client.rpush(victim.name, "a", "b")
            assert {b"a", b"b"} == {each.read_response()[1] for each in blocked.values()}
        cluster.restart(victim)
        proxy.wait_until_all_are_up()


def test_the_clients_of_a_hanging_node_are_disconnected(cluster: Cluster, proxy: Haproxy) -> None:
    """A node that hangs closes no connection, so its blocked clients depend on HAProxy to do that."""
    victim = cluster.nodes[1]
    with blocked_on_each_node(proxy, "silent") as blocked:
        victim.pause()
        try:
            with pytest.raises(redis.ConnectionError):
                blocked[victim.name].read_response()
            with connect(proxy) as client:
                assert client.set("after", "the hang")
        finally:
            victim.resume()
    proxy.wait_until_all_are_up()


def test_checks_and_clients_may_use_tls(tmp_path: Path) -> None:
    """The line that the file offers for TLS checks the admin ports by HTTPS, and a client's TLS ends at the node."""
    program("haproxy")
    authority, ca = Authority(), tmp_path / "ca.pem"
    ca.write_bytes(authority.chain)
    cert, key = authority.issue("localhost").write(tmp_path / "node")
    Path(key).chmod(0o600)
    settings = {"tls.cert": f"{cert}, peer=off", "tls.key": key}
    credentials = grpc.ssl_channel_credentials(authority.chain)
    with contextlib.closing(Cluster(tmp_path, shards=1, settings=settings, credentials=credentials)) as cluster:
        for node in cluster.nodes:
            node.settings["listen.redis"] = f"127.0.0.1:{free_port()}"
        cluster.start()
        with (
            haproxy(cluster, ca) as proxy,
            redis.from_url(f"rediss://127.0.0.1:{proxy.port}?ssl_ca_certs={ca}", socket_timeout=WAIT_SECONDS) as client,
        ):
            assert client.ping()
