"""What a cluster shows of itself while it serves: metrics, probes, gRPC health, and how well it groups what it is given.

The tests share three nodes, in this order: the last one takes the quorum away.
"""

import asyncio
import contextlib
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from prometheus_client.parser import text_string_to_metric_families

from raftcache.telemetry.names import METRICS, MetricKind
from raftcache.v1 import kv_pb2, kv_pb2_grpc
from tests.framework.processes.cluster import Cluster, Node, running, wait_until

STREAMS = 4
BATCHES = 64
"""Batches on each stream. They fit into HTTP/2's smallest window."""
BATCH = 4
"""Commands in each: few, so that it is the node that groups them. Our own client sends up to 250 together."""
COMMANDS_PER_SYNC_MIN = 20

SERVING = health_pb2.HealthCheckResponse.SERVING
NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes with one shard, and a short timeout for requests that find no leader."""
    root = tmp_path_factory.mktemp("serving")
    with running(root, nodes=3, shards=1, settings={"limits.leader_timeout_ms": 1000}) as cluster:
        yield cluster


def health(cluster: Cluster, node: Node, name: str = "") -> int:
    """What the standard health service says of `name`."""
    stub = health_pb2_grpc.HealthStub(cluster.channel(node.address))
    status: int = stub.Check(health_pb2.HealthCheckRequest(service=name), timeout=60).status
    return status


@pytest.mark.slow
def test_metrics_are_what_prometheus_reads(cluster: Cluster) -> None:
    """Every metric of the table is there under its name and type, and the numbers are those of this cluster."""
    node = cluster.leader_of(1)
    cluster.kv(node).Put(kv_pb2.PutRequest(key=b"measured", value=b"v"), timeout=60)
    status, text = node.http("/metrics")
    assert 200 == status
    families = {family.name: family for family in text_string_to_metric_families(text)}
    for metric in METRICS:
        is_counter = metric.kind in (MetricKind.COUNTER, MetricKind.SCRAPED_COUNTER)
        family = families[metric.name.removesuffix("_total") if is_counter else metric.name]
        expected = "histogram" if metric.kind is MetricKind.HISTOGRAM else "counter" if is_counter else "gauge"
        assert expected == family.type, metric.name
        assert family.documentation == metric.help
    assert 1 == node.metric("raftcache_raft_is_leader", shard="1")
    assert 1 == node.metric("raftcache_rpc_handled_total", method="Put", code="OK")
    assert 1 == node.metric("raftcache_state_records", shard="1")
    assert 0 < node.metric("raftcache_memtable_bytes") < 100_000
    assert 2 == node.metric("raftcache_peer_connected")
    assert node.metric("raftcache_wal_fsync_duration_seconds_count") > 0


@pytest.mark.slow
def test_healthy_node_is_ready_in_every_way(cluster: Cluster) -> None:
    """/livez and /readyz are 200, and gRPC health says so of all names."""
    for node in cluster.nodes:
        assert 200 == node.http("/livez")[0]
        wait_until(lambda node=node: 200 == node.http("/readyz")[0], "readiness")  # type: ignore[misc]
        for name in ("", "raftcache.v1.KvService", "raftcache.admin.v1.AdminService", "readiness", "liveness"):
            wait_until(lambda node=node, name=name: SERVING == health(cluster, node, name), name)  # type: ignore[misc]


@pytest.mark.slow
def test_loaded_leader_makes_many_commands_durable_at_once(tmp_path: Path) -> None:
    """Of the commands that wait on several streams, at least 20 share an fsync.

    The node is paused while they are sent, so the client's speed does not matter. It is alone, so it stays the leader.
    """
    with running(tmp_path, nodes=1, shards=1) as cluster:
        (leader,) = cluster.nodes
        before = [leader.metric(f"raftcache_wal_fsync_commands_{part}") for part in ("sum", "count")]
        asyncio.run(_put_while_paused(leader))
        commands, syncs = (
            leader.metric(f"raftcache_wal_fsync_commands_{part}") - value
            for part, value in zip(("sum", "count"), before, strict=True)
        )
    assert commands >= STREAMS * BATCHES * BATCH
    assert commands / syncs >= COMMANDS_PER_SYNC_MIN, f"{commands:.0f} commands in {syncs:.0f} syncs"


async def _put_while_paused(node: Node) -> None:
    """Opens each stream with one batch, and sends the others while the node is paused. All puts must succeed."""
    async with contextlib.AsyncExitStack() as stack:
        streams = []
        for number in range(STREAMS):
            # A connection of its own for each stream.
            channel = grpc.aio.insecure_channel(node.address, [("grpc.use_local_subchannel_pool", 1)])
            stream = kv_pb2_grpc.KvServiceStub(await stack.enter_async_context(channel)).Pipeline(timeout=60)
            await stream.write(_batch(number, request_id=1))
            assert BATCH == sum(result.put.succeeded for result in (await stream.read()).results)
            streams.append(stream)
        node.pause()
        try:
            for number, stream in enumerate(streams):
                for request_id in range(2, BATCHES + 1):
                    await stream.write(_batch(number, request_id=request_id))
        finally:
            node.resume()
        for stream in streams:
            await stream.done_writing()
            succeeded = 0
            while (response := await stream.read()) is not grpc.aio.EOF:
                succeeded += sum(result.put.succeeded for result in response.results)
            assert (BATCHES - 1) * BATCH == succeeded


def _batch(stream: int, *, request_id: int) -> kv_pb2.PipelineRequest:
    puts = [kv_pb2.PutRequest(key=b"%d/%d/%d" % (stream, request_id, n), value=b"x" * 100) for n in range(BATCH)]
    return kv_pb2.PipelineRequest(request_id=request_id, operations=[kv_pb2.Operation(put=put) for put in puts])


@pytest.mark.slow
def test_node_that_belongs_to_no_cluster_is_alive_and_not_ready(cluster: Cluster) -> None:
    """A node without a cluster says what to do, in /readyz and in its response to any request."""
    node = cluster.add_node()
    try:
        node.start()
        assert 200 == node.http("/livez")[0]
        status, text = node.http("/readyz")
        assert 503 == status
        assert "raftcache init" in text
        assert SERVING == health(cluster, node, "liveness")
        assert [NOT_SERVING] * 3 == [
            health(cluster, node, name) for name in ("", "raftcache.v1.KvService", "readiness")
        ]
        with pytest.raises(grpc.RpcError) as refused:
            cluster.kv(node).Get(kv_pb2.GetRequest(key=b"k"), timeout=60)
        assert "raftcache init" in (refused.value.details() or "")
        assert "raftcache node join" in (refused.value.details() or "")
    finally:
        node.kill()
        cluster.nodes.remove(node)


@pytest.mark.slow
def test_node_whose_output_nobody_reads_serves_and_stops(tmp_path: Path) -> None:
    """A node serves and stops normally although its standard streams lead into a pipe that is full from the start."""
    [node] = Cluster(tmp_path, nodes=1).nodes
    node.directory.mkdir()
    os.mkfifo(node.log)
    reader = os.open(node.log, os.O_RDONLY | os.O_NONBLOCK)
    writer = os.open(node.log, os.O_WRONLY | os.O_NONBLOCK)
    try:
        for size in (4096, 1):
            with contextlib.suppress(BlockingIOError):
                while True:
                    os.write(writer, bytes(size))
        node.start()
        assert 200 == node.http("/livez")[0]
        node.send(signal.SIGTERM)
        wait_until(lambda: not node.running, "the node to end")
        assert 0 == node.exit_status
    finally:
        node.kill()
        os.close(reader)
        os.close(writer)


@pytest.mark.slow
def test_node_without_quorum_is_alive_and_not_ready(cluster: Cluster) -> None:
    """/livez stays 200, so that nobody restarts a healthy minority; /readyz and gRPC's readiness name what is missing."""
    survivor = cluster.leader_of(1)
    for node in cluster.nodes:
        if node is not survivor:
            node.kill()
    # Check-quorum: a leader that hears no majority for an election timeout steps down, each shard's for itself.
    wait_until(
        lambda: survivor.metric("raftcache_node_shards_without_leader") == 2, "the node to see that there is no quorum"
    )
    status, text = survivor.http("/readyz")
    assert 503 == status
    assert "leaders" in text
    assert "no leader known: 0, 1" in text
    assert 200 == survivor.http("/livez")[0]
    wait_until(lambda: NOT_SERVING == health(cluster, survivor, "readiness"), "gRPC's readiness to follow")
    assert SERVING == health(cluster, survivor, "liveness")
    wait_until(lambda: NOT_SERVING == health(cluster, survivor), "the standard health check to fail")
    # A request waits for a leader until the node's leader timeout, and then gets a definite error.
    with pytest.raises(grpc.RpcError) as refused:
        cluster.kv(survivor).Put(kv_pb2.PutRequest(key=b"k", value=b"v"), timeout=60)
    assert grpc.StatusCode.UNAVAILABLE is refused.value.code()
    assert "leader" in (refused.value.details() or "")
