"""Access control on three real nodes: switching it on under load, revocations, absent nodes, and getting it back."""

import itertools
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import grpc
import pytest
from redis import AuthenticationError, Redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from raftcache import Client
from raftcache.admin.v1 import auth_pb2, auth_pb2_grpc
from raftcache.toolkit.exits import ExitCode
from raftcache.v1 import kv_pb2, kv_pb2_grpc, types_pb2
from tests.framework.processes.closed_cluster import ClosedCluster, password_of
from tests.framework.processes.cluster import Node, wait_until
from tests.framework.processes.ports import free_port

pytestmark = pytest.mark.long


@contextmanager
def new_cluster(root: Path, nodes: int = 3, **settings: object) -> Iterator[ClosedCluster]:
    """Yields nodes with Redis ports, which are not started yet."""
    with closing(ClosedCluster(root, nodes=nodes, shards=2, settings=settings)) as cluster:
        for node in cluster.nodes:
            node.settings |= {"listen.redis": f"127.0.0.1:{free_port()}", "redis.deadline_ms": 50_000}
        yield cluster


def redis_of(node: Node, user: str) -> Redis:
    """Returns a Redis client that signs in as `user`, and hides no error by a retry."""
    url = f"redis://{user}:{password_of(user)}@{node.settings['listen.redis']}"
    return Redis.from_url(url, socket_timeout=60, retry=Retry(NoBackoff(), 0))


def outcome(node: Node, token: str = "") -> str:
    """Returns the name of the gRPC status with which `node` answers a stale read, which needs no other node."""
    request = kv_pb2.GetRequest(key=b"k", consistency=types_pb2.CONSISTENCY_STALE)
    metadata = [("authorization", f"Bearer {token}")] if token else []
    with grpc.insecure_channel(node.address) as channel:
        try:
            kv_pb2_grpc.KvServiceStub(channel).Get(request, timeout=60, metadata=metadata)
        except grpc.RpcError as error:
            return str(error.code().name)
    return "OK"


@contextmanager
def load(cluster: ClosedCluster, token: str) -> Iterator[Callable[[], None]]:
    """Counts up through both protocols of every node, as the user `app`, and fails at any error or wrong count. Yields
    a function that waits until every client has got further.
    """
    stop, counts = threading.Event(), [0] * 2 * len(cluster.nodes)

    def count_up(number: int, increment: Callable[[str], int]) -> None:
        for expected in itertools.count(1):
            assert expected == increment(f"count {number}")
            counts[number] = expected
            if stop.wait(0.01):
                return

    with ExitStack() as clients, ThreadPoolExecutor(len(counts)) as pool:
        increments: list[Callable[[str], int]] = []
        for node in cluster.nodes:
            client = clients.enter_context(Client(node.address, token=token, routing="gateway", timeout=60))
            increments += [client.incr, clients.enter_context(redis_of(node, "app")).incr]
        runs = [pool.submit(count_up, *each) for each in enumerate(increments)]

        def progress() -> None:
            goals = [count + 20 for count in counts]
            wait_until(
                lambda: any(run.done() for run in runs) or all(map(int.__ge__, counts, goals)), "all clients to write"
            )

        try:
            progress()
            yield progress
        finally:
            stop.set()
        for run in runs:
            run.result()


def test_a_loaded_cluster_is_closed_saved_restored_and_recovered(tmp_path: Path) -> None:
    """Clients with credentials see no error, a revocation holds everywhere when its call returns, and the cluster comes
    back closed from a backup and from one surviving disk.
    """
    with new_cluster(tmp_path / "old") as old:
        old.start()
        old.add_user("root", "admin")
        app, leaver = old.add_user("app", "readwrite"), old.add_user("leaver", "readwrite")
        old.run("put", "k", "v")
        with load(old, app) as progress, ExitStack() as stack:
            old.enable_auth()
            assert ["UNAUTHENTICATED"] * 3 == [outcome(node) for node in old.nodes]
            progress()
            connected = [stack.enter_context(redis_of(node, "leaver")) for node in old.nodes]
            assert [None] * 3 == [each.get("absent") for each in connected]
            # Only the first node accepts its token, so it must relay the copies of the others.
            old.run("backup", "save", tmp_path / "saved", token=(old.nodes[0].data / "admin.token").read_text().strip())
            old.auth().DeleteUser(auth_pb2.DeleteUserRequest(name="leaver"))
            assert ["UNAUTHENTICATED"] * 3 == [outcome(node, leaver) for node in old.nodes]
            for each in connected:
                with pytest.raises(AuthenticationError):
                    each.get("absent")
            progress()

    with new_cluster(tmp_path / "restored") as new:
        new.start()
        assert "Run it again" in new.run("backup", "restore", tmp_path / "saved", code=ExitCode.PERMISSION)
        assert ["UNAUTHENTICATED"] * 3 == [outcome(node) for node in new.nodes]
        new.run("backup", "restore", tmp_path / "saved", user="root")
        assert "v" == new.run("get", "k", token=leaver).strip()
        assert ["UNAUTHENTICATED"] * 3 == [outcome(node) for node in new.nodes]

    survivor = old.nodes[2].data
    old.run("debug", "recover", survivor, "--to", tmp_path / "rescued", "--yes")
    with new_cluster(tmp_path / "recovered", 1) as new:
        new.start_closed("boss", for_restore=True)
        new.run("backup", "restore", tmp_path / "rescued", user="boss")
        assert ["OK", "UNAUTHENTICATED", "UNAUTHENTICATED"] == [outcome(new.nodes[0], t) for t in (app, leaver, "")]


def test_a_node_that_was_away_or_is_cut_off_admits_nobody_wrongly(tmp_path: Path) -> None:
    """A node misses `auth enable`, misses a revocation, outlasts its grace period, and loses its metadata."""
    with new_cluster(tmp_path, **{"auth.grace_ms": "20s"}) as cluster:
        cluster.start()
        first, *others = cluster.nodes
        away = others[-1]
        cluster.add_user("root", "admin")
        app, leaver = cluster.add_user("app", "readwrite"), cluster.add_user("leaver", "readwrite")
        away.stop()
        cluster.enable_auth()
        away.start()
        assert "UNAUTHENTICATED" == outcome(away)
        away.stop()
        cluster.auth().DeleteUser(auth_pb2.DeleteUserRequest(name="leaver"))
        away.start()
        assert outcome(away, leaver) in ("UNAUTHENTICATED", "UNAVAILABLE")
        wait_until(lambda: "OK" == outcome(away, app), "the node to serve again")

        for node in others:
            node.kill()
        wait_until(lambda: "auth_table_unconfirmed" in str(cluster.info().findings), "status to say that it is cut off")
        assert "OK" == outcome(first, app)
        wait_until(lambda: "UNAVAILABLE" == outcome(first, app), "the grace period to end")
        assert "auth_table_expired" in cluster.run("status", "-o", "json", user="root", code=ExitCode.UNHEALTHY)

        # Its replica of the catalog gives it the metadata of its last checkpoint, from before access control was on.
        first.kill()
        for path in (first.data / "metadata.json", *first.data.glob("log/commit*")):
            path.unlink()
        for _ in range(2):
            first.start()
            assert "UNAVAILABLE" == outcome(first)
            first.kill()
        cluster.restart(*cluster.nodes)
        wait_until(lambda: "OK" == outcome(first, app), "the node to serve again")
        assert "UNAUTHENTICATED" == outcome(first)


def test_a_node_that_starts_over_is_closed_and_an_operator_adds_nodes(tmp_path: Path) -> None:
    """The role `operator` joins a fresh node. A node that has lost its log refuses clients
    until the others have taken it in again.
    """
    with new_cluster(tmp_path) as cluster:
        cluster.start_closed("root")
        ops, app = cluster.add_user("ops", "operator"), cluster.add_user("app", "readwrite")
        (fresh := cluster.add_node()).start()
        cluster.run("node", "join", fresh.peer_address, token=ops)
        wait_until(lambda: "OK" == outcome(fresh, app), "the new node to serve")
        assert "UNAUTHENTICATED" == outcome(fresh)

        for node in cluster.nodes:
            node.kill()
        damaged = cluster.nodes[2]
        for path in damaged.data.glob("log/hard_state.*"):
            path.unlink()
        damaged.start()
        assert (damaged.data / "quarantine").exists()
        with grpc.insecure_channel(damaged.address) as channel, pytest.raises(grpc.RpcError, match="lost its copy"):
            auth_pb2_grpc.AuthServiceStub(channel).WhoAmI(auth_pb2.WhoAmIRequest(), timeout=60)
        cluster.restart(*(node for node in cluster.nodes if node is not damaged))
        wait_until(lambda: "OK" == outcome(damaged, app), "the node to be replaced")
        assert "UNAUTHENTICATED" == outcome(damaged)
