"""No RPC and no path of the admin port makes a real node do much work in one turn of its event loop, or take much memory.

Work is counted in function calls and in bytes of records. The node's time budgets run by the real clock, so a slow machine only makes
it do less in a turn. The compiled build shows few of its calls, so there the other two bounds are what counts.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from tests.framework.costs import rpcs
from tests.framework.costs.measuring import MEMORY_BYTES, bugs_of, cost_of, metered_cluster
from tests.framework.costs.rpcs import Caller, Load, Sizes
from tests.framework.gateway.grpc_server import ServerHarness
from tests.framework.network.admin_port import node_pages
from tests.framework.processes.cluster import Cluster

SIZES = Sizes(calls=40, message_bytes=512 << 10, large_keys=34, depth=1, watchers=500)
"""Smaller than the limits, and large enough to break the bounds below if a node did the work of a load at once."""
CALLS_MAX = 300_000
"""In one turn. The interpreted build makes so many in about 100 ms."""
RECORD_BYTES_MAX = 128 << 20
"""In one turn: its budgets, and the largest transaction, which reads its 32 MiB twice and writes them."""

Served = tuple[Cluster, Caller]


def serve(root: Path, server: str) -> Iterator[Served]:
    with metered_cluster(
        root, counts_calls=True, settings={"grpc.server": server, "console.key_browser": "local"}
    ) as cluster:
        caller = Caller(cluster.nodes[0], SIZES)
        with caller.channel:
            caller.fill()
            yield cluster, caller


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    """One node for all tests of this module, with the default gRPC server."""
    yield from serve(tmp_path_factory.mktemp("costs"), "http2")


@pytest.fixture(scope="module")
def served_by_grpcio(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    """The same with the other gRPC server."""
    yield from serve(tmp_path_factory.mktemp("costs"), "grpcio")


def assert_bounded(cluster: Cluster, loads: Iterable[Load]) -> None:
    for load in loads:
        statuses: Counter[str] = Counter()
        cost = cost_of(cluster, lambda: statuses.update(load.send()))  # noqa: B023 - called at once
        assert statuses, load.name
        assert not load.expected or load.expected in statuses, (load.name, statuses)
        assert statuses.keys().isdisjoint({"INTERNAL", "UNIMPLEMENTED"}), (load.name, statuses)
        assert cost.calls <= CALLS_MAX, load.name
        assert cost.record_bytes <= RECORD_BYTES_MAX, load.name
        assert cost.memory_bytes <= MEMORY_BYTES, load.name
    assert [] == bugs_of(cluster.nodes[0])


def test_every_rpc_has_loads() -> None:
    """A new RPC fails here until it has an example, and so does a new service until its descriptor is listed."""
    assert set(rpcs.METHODS) == set(rpcs.EXAMPLES)
    handlers = ServerHarness("grpcio").server._handlers  # type: ignore[attr-defined]
    # Reflection is served under two names.
    offered = {
        path.replace("reflection.v1.", "reflection.v1alpha.")
        for path in (*handlers.unary, *handlers.awaited, *handlers.streams)
    }
    assert set() == offered - set(map(rpcs.path_of, rpcs.METHODS))


def test_every_admin_path_has_loads() -> None:
    """Every route of the admin port is in the list of those that get loads."""
    assert set(rpcs.ADMIN_PATHS) == {each.canonical for each in node_pages().app.router.resources()}


@pytest.mark.slow
@pytest.mark.parametrize("method", rpcs.METHODS)
def test_rpc_is_bounded(served: Served, method: str) -> None:
    """Each load of the RPC gets its response within the bounds."""
    assert_bounded(served[0], rpcs.loads_of(served[1], method))


@pytest.mark.slow
@pytest.mark.parametrize(
    "path", [pytest.param(path, marks=pytest.mark.long) if path == "/metrics" else path for path in rpcs.ADMIN_PATHS]
)
def test_admin_path_is_bounded(served: Served, path: str) -> None:
    """Pipelined requests for the path get their responses within the bounds."""
    assert_bounded(served[0], rpcs.admin_loads(served[1], path))


@pytest.mark.slow
def test_replay_is_bounded(served: Served) -> None:
    """What a node has served within the bounds, it replays within them."""
    assert_bounded(served[0], [rpcs.replay(served[1])])


@pytest.mark.slow
@pytest.mark.parametrize("method", ["KvService/Put", "KvService/Watch"])
def test_rpc_is_bounded_behind_grpcio(served_by_grpcio: Served, method: str) -> None:
    """The bounds also hold behind grpcio, which takes unary calls and queues stream responses differently."""
    assert_bounded(served_by_grpcio[0], rpcs.SPECIAL[method](served_by_grpcio[1]))
