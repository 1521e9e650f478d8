"""Both gRPC servers behave alike for a client on a real grpcio channel."""

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from raftcache.admin.v1 import admin_pb2, admin_pb2_grpc
from raftcache.config.settings import LimitsSection
from raftcache.errors import OutcomeUnknown, PreconditionFailed
from raftcache.gateway.grpc.kv.pipeline import PipelineStream
from raftcache.gateway.grpc.server import grpcio_server
from raftcache.gateway.grpc.server.health import LIVENESS, READINESS
from raftcache.gateway.grpc.server.http2_connection import GOAWAY_TIMEOUT_NS, GrpcConnection
from raftcache.shard.request import Request
from raftcache.v1 import kv_pb2, kv_pb2_grpc, shard_map_pb2
from tests.framework.gateway.caller import get_item, put_item
from tests.framework.gateway.grpc_server import SETTINGS, ServerHarness, put, serving, until
from tests.framework.gateway.memory_node import CLUSTER, MemoryAdministration
from tests.framework.network.grpc_errors import DETAILS_TRAILER, details_of


def reason_of(error: grpc.aio.AioRpcError) -> str:
    """The reason in the status's details."""
    for key, value in error.trailing_metadata():
        if key == DETAILS_TRAILER:
            assert isinstance(value, bytes)
            reason: str = details_of(value)[1]["ErrorInfo"].reason  # type: ignore[attr-defined]
            return reason
    return ""


def batches(*numbers: int) -> list[kv_pb2.PipelineRequest]:
    return [
        kv_pb2.PipelineRequest(request_id=number, operations=[put_item(b"k%d" % number, b"v")]) for number in numbers
    ]


async def test_every_unary_method_is_served(bench: ServerHarness) -> None:
    """Each method of the key-value service responds over a channel."""
    kv = bench.kv
    assert (await kv.Put(kv_pb2.PutRequest(key=b"k", value=b"1"))).succeeded
    assert b"1" == (await kv.Get(kv_pb2.GetRequest(key=b"k"))).entry.value
    assert (await kv.CompareAndSwap(kv_pb2.CompareAndSwapRequest(key=b"k", expected=b"1", value=b"2"))).succeeded
    assert 3 == (await kv.Increment(kv_pb2.IncrementRequest(key=b"k"))).value
    assert [b"k"] == [entry.key for entry in (await kv.Scan(kv_pb2.ScanRequest())).entries]
    transaction = await kv.Transaction(kv_pb2.TransactionRequest(then=[get_item(b"k")]))
    assert b"3" == transaction.results[0].get.entry.value
    opened = await kv.OpenSession(kv_pb2.OpenSessionRequest(shard=1))
    assert opened.session
    await kv.CloseSession(kv_pb2.CloseSessionRequest(shard=1, session=opened.session))
    assert 2 == len((await kv.Batch(kv_pb2.BatchRequest(operations=[get_item(b"k"), get_item(b"j")]))).results)
    assert (await kv.Delete(kv_pb2.DeleteRequest(key=b"k"))).deleted
    assert CLUSTER == (await kv.ShardMap(shard_map_pb2.ShardMapRequest())).cluster


async def test_a_request_for_another_cluster_is_refused(bench: ServerHarness) -> None:
    """Every kind of method refuses a request that names another cluster, and serves one that names this cluster or none."""
    admin: admin_pb2_grpc.AdminServiceAsyncStub = admin_pb2_grpc.AdminServiceStub(bench.channel)
    put = kv_pb2.PutRequest(key=b"k", value=b"1")
    for own in (str(CLUSTER), "0"):
        assert (await bench.kv.Put(put, metadata=[("raftcache-cluster", own)])).succeeded
    stranger = [("raftcache-cluster", str(CLUSTER + 1))]
    calls: list[Callable[[], Awaitable[object]]] = [
        lambda: bench.kv.Put(put, metadata=stranger),
        lambda: bench.kv.Batch(kv_pb2.BatchRequest(operations=[put_item(b"k", b"2")]), metadata=stranger),
        lambda: bench.kv.ShardMap(shard_map_pb2.ShardMapRequest(), metadata=stranger),
        lambda: bench.kv.Pipeline(metadata=stranger).read(),
        lambda: admin.RemoveNode(admin_pb2.RemoveNodeRequest(node=1), metadata=stranger),
    ]
    for call in calls:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await call()
        assert (grpc.StatusCode.FAILED_PRECONDITION, "IDENTITY_MISMATCH") == (
            caught.value.code(),
            reason_of(caught.value),
        )
    assert (2, []) == (len(bench.node.submitted), bench.administration.asked)


async def test_admin_calls_are_served(bench: ServerHarness) -> None:
    """The admin service responds on the same port, and its refusals carry details."""
    admin: admin_pb2_grpc.AdminServiceAsyncStub = admin_pb2_grpc.AdminServiceStub(bench.channel)
    assert CLUSTER == (await admin.GetCluster(admin_pb2.GetClusterRequest())).cluster
    bench.administration.error = PreconditionFailed("no")
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await admin.RemoveNode(admin_pb2.RemoveNodeRequest(node=1))
    assert (grpc.StatusCode.FAILED_PRECONDITION, "PRECONDITION_FAILED") == (
        caught.value.code(),
        reason_of(caught.value),
    )


async def test_errors_arrive_with_code_message_and_details(bench: ServerHarness) -> None:
    """A refusal is a status with a message of any characters, and the details in the trailer."""
    bench.node.fail = lambda _: OutcomeUnknown("wer weiß?\n100 %")
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await bench.kv.Put(kv_pb2.PutRequest(key=b"k", value=b"1"))
    error = caught.value
    assert (grpc.StatusCode.UNKNOWN, "wer weiß?\n100 %", "OUTCOME_UNKNOWN") == (
        error.code(),
        error.details(),
        reason_of(error),
    )


async def test_an_unknown_method_is_unimplemented(bench: ServerHarness) -> None:
    """A call of a method that no service has gets UNIMPLEMENTED."""
    call: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]
    call = bench.channel.unary_unary("/raftcache.v1.KvService/Nonsense")
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call(b"")
    assert caught.value.code() is grpc.StatusCode.UNIMPLEMENTED


@pytest.mark.slow
async def test_calls_of_one_turn_are_submitted_together(bench: ServerHarness) -> None:
    """Many calls at once reach the node in far fewer lists."""
    for rounds in range(1, 11):
        async with asyncio.TaskGroup() as tasks:
            for number in range(200):
                tasks.create_task(put(bench, b"k%d" % number))
        assert 200 * rounds == len(bench.node.requests)
        if len(bench.node.submitted) < 200 * rounds:
            return
        # On a busy machine grpcio may hand each over in a turn of its own.
    raise AssertionError("in ten rounds each call came alone")


async def test_a_callers_deadline_reaches_the_node(bench: ServerHarness) -> None:
    """The time that is left becomes a deadline of the node's clock."""
    before_ns = bench.node.clock.monotonic_ns()
    await bench.kv.Get(kv_pb2.GetRequest(key=b"k"), timeout=7)
    await bench.kv.Get(kv_pb2.GetRequest(key=b"k"))
    after_ns = bench.node.clock.monotonic_ns()
    first, second = bench.node.requests
    # grpcio's timeouts are rounded up, to at most 1 % more.
    assert before_ns + 6_000_000_000 < first.deadline_ns <= after_ns + 7_100_000_000
    assert before_ns + 10_000_000_000 <= second.deadline_ns <= after_ns + 10_000_000_000


async def test_a_caller_that_hangs_up_is_forgotten(bench: ServerHarness) -> None:
    """A cancelled call counts no longer, and its late reply is dropped."""
    bench.node.hold = True
    call = bench.kv.Put(kv_pb2.PutRequest(key=b"k", value=b"1"))
    await until(lambda: bool(bench.node.held))
    assert 1 == bench.clients.resources.calls.total
    call.cancel()
    await until(lambda: bench.clients.resources.calls.total == 0)
    bench.node.release()
    bench.node.hold = False
    assert b"1" == (await bench.kv.Get(kv_pb2.GetRequest(key=b"k"))).entry.value


async def test_calls_beyond_the_limit_are_refused(kind: str) -> None:
    """At `in_flight_requests_max` a further call is RESOURCE_EXHAUSTED with details, and works again afterwards."""
    bench = await serving(kind, limits=LimitsSection(in_flight_requests_max=2))
    node = bench.node
    node.hold = True
    async with asyncio.TaskGroup() as tasks:
        for key in (b"a", b"b"):
            tasks.create_task(put(bench, key))
        await until(lambda: len(node.held) == 2)
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await put(bench, b"c")
        assert (grpc.StatusCode.RESOURCE_EXHAUSTED, "OVERLOADED") == (caught.value.code(), reason_of(caught.value))
        # One that sends something may see its own broken write before the refusal.
        stream = bench.kv.Pipeline()
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await stream.read()
        assert "OVERLOADED" == reason_of(caught.value), caught.value
        node.hold = False
        node.release()
    await put(bench, b"c")
    await bench.stop()


@pytest.mark.slow
async def test_an_oversized_message_is_told_the_limit_that_applies(bench: ServerHarness) -> None:
    """The error for one oversized value names the limit of values, while grpcio names only the limit of messages."""
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await bench.kv.Put(kv_pb2.PutRequest(key=b"k", value=bytes(300 << 10)))
    assert (grpc.StatusCode.INVALID_ARGUMENT, "VALUE_TOO_LARGE") == (caught.value.code(), reason_of(caught.value))
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await bench.kv.Put(kv_pb2.PutRequest(key=b"k", value=bytes(600 << 10)))
    expected = (grpc.StatusCode.INVALID_ARGUMENT, "VALUE_TOO_LARGE")
    if bench.kind == "grpcio":
        expected = (grpc.StatusCode.RESOURCE_EXHAUSTED, "")
    assert expected == (caught.value.code(), reason_of(caught.value))
    assert [] == bench.node.submitted


@pytest.mark.slow
async def test_connections_beyond_the_limit_are_not_served(kind: str) -> None:
    """At `connections_max` a further client gets no connection, and the first keeps its own."""
    bench = await serving(kind, limits=LimitsSection(connections_max=1))
    await put(bench, b"a")
    # Channels with equal options would share one connection.
    options = [("grpc.use_local_subchannel_pool", 1)]
    async with grpc.aio.insecure_channel(f"127.0.0.1:{bench.port}", options) as second:
        kv: kv_pb2_grpc.KvServiceAsyncStub = kv_pb2_grpc.KvServiceStub(second)
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await kv.Put(kv_pb2.PutRequest(key=b"b", value=b"v"))
    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
    if kind == "http2":  # grpcio's hangs up without a word
        assert "(limits.connections_max: 1): use another node" in (caught.value.details() or "")
    await put(bench, b"c")
    await bench.stop()
    assert [b"a", b"c"] == [request.operation.key for request in bench.node.requests]  # type: ignore[union-attr]


async def test_clients_leave_files_for_the_node() -> None:
    """A connection whose file descriptor is too high is refused with a message, however few connections there are."""
    with socket.socket() as lowest_free:
        descriptors_max = lowest_free.fileno()
    bench = await serving(descriptors_max=descriptors_max)
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await put(bench, b"a")
    # On a busy machine the port has looked after it already, and it is gone.
    for connection in bench.connections:
        connection.check_timeouts(connection.opened_ns + GOAWAY_TIMEOUT_NS + 1)
        assert isinstance(connection, GrpcConnection)
        assert connection._ended_ns, "it may stay for no longer than it takes to read why"
    await bench.stop()
    assert "LimitNOFILE" in (caught.value.details() or "")
    assert "LimitNOFILE" in bench.refused[0][2]
    assert ("grpc.max_allowed_incoming_connections", descriptors_max) in grpcio_server._options(
        bench.clients, 1, shared=False
    ), "grpcio only counts"


async def test_no_two_servers_share_a_port(bench: ServerHarness) -> None:
    """A second server cannot bind the same port, where it would silently get some of the connections."""
    second = ServerHarness(bench.kind)
    with pytest.raises(OSError, match=str(bench.port)):
        await second.server.start("127.0.0.1", bench.port, None)


# --- Streams --------------------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_a_stream_responds_in_order_and_ends_on_half_close(bench: ServerHarness) -> None:
    """Batches on one key act in the order sent; after the client's half-close the stream ends with OK."""
    operations = [[put_item(b"k", b"%d" % number), get_item(b"k")] for number in range(50)]
    requests = [kv_pb2.PipelineRequest(request_id=n, operations=items) for n, items in enumerate(operations)]
    call = bench.kv.Pipeline(iter(requests))
    found = [(response.request_id, response.results[1].get.entry.value) async for response in call]
    assert [(number, b"%d" % number) for number in range(50)] == found
    assert await call.code() is grpc.StatusCode.OK
    await until(lambda: bench.clients.resources.calls.total == 0)


async def test_a_stream_works_both_ways_at_once(bench: ServerHarness) -> None:
    """A response arrives while the client is still sending."""
    call = bench.kv.Pipeline()
    for request in batches(1, 2, 3):
        await call.write(request)
        response = await call.read()
        assert isinstance(response, kv_pb2.PipelineResponse)
        assert request.request_id == response.request_id
    await call.done_writing()
    assert await call.read() is grpc.aio.EOF


@pytest.mark.slow
async def test_the_server_stops_reading_when_the_window_is_full(bench: ServerHarness) -> None:
    """While no batch has a response, the server reads only one window of batches and one more."""
    bench.node.hold = True
    window = SETTINGS.pipeline_batches_max

    async def endless() -> AsyncIterator[kv_pb2.PipelineRequest]:
        for request in batches(*range(1, 101)):
            yield request

    call = bench.kv.Pipeline(endless())
    await until(lambda: len(bench.node.requests) >= window)
    # Another call's round trip: had more been read, it would have arrived by then.
    bench.node.fail = lambda _: None
    for _ in range(3):
        await bench.kv.ShardMap(shard_map_pb2.ShardMapRequest())
    assert window == len(bench.node.requests)
    bench.node.hold = False
    bench.node.release()
    assert list(range(1, 101)) == [response.request_id async for response in call]


async def test_a_cancelled_stream_is_cleaned_up(bench: ServerHarness) -> None:
    """When the client cancels, the stream counts no longer and nothing more of it reaches the node."""
    bench.node.hold = True
    call = bench.kv.Pipeline()
    await call.write(kv_pb2.PipelineRequest(request_id=1, operations=[put_item(b"k", b"1"), get_item(b"k")]))
    await until(lambda: bool(bench.node.held))
    call.cancel()
    await until(lambda: bench.clients.resources.calls.total == 0)
    bench.node.release()
    assert 1 == len(bench.node.requests), "the read that waited was submitted"
    assert "read /raftcache.v1.KvService/Pipeline" not in {task.get_name() for task in asyncio.all_tasks()}


@pytest.mark.slow
async def test_a_client_that_reads_nothing_stops_the_stream_and_may_hang_up(bench: ServerHarness) -> None:
    """The server stops reading from a client that reads no responses, and cleans up the stream when it cancels."""
    await bench.kv.Put(kv_pb2.PutRequest(key=b"k", value=bytes(200 << 10)))
    call = bench.kv.Pipeline()
    written = 0

    async def write() -> None:
        nonlocal written
        while True:
            await call.write(kv_pb2.PipelineRequest(request_id=written, operations=[get_item(b"k")]))
            written += 1

    async with asyncio.TaskGroup() as tasks:
        writer = tasks.create_task(write())
        await until(lambda: bench.clients.resources.calls.total == 1)
        # The server has stopped when round trips of another call no longer find more of the stream's requests.
        before = -1
        while before != len(bench.node.requests):
            before = len(bench.node.requests)
            for _ in range(20):
                await bench.kv.ShardMap(shard_map_pb2.ShardMapRequest())
        assert 1 == bench.clients.resources.calls.total
        # Cancels the call, too, if a write was under way.
        writer.cancel()
    # Responses that the transport's buffers took, and one window.
    assert len(bench.node.requests) < 100
    call.cancel()
    await until(lambda: bench.clients.resources.calls.total == 0)
    assert "read /raftcache.v1.KvService/Pipeline" not in {task.get_name() for task in asyncio.all_tasks()}


async def test_a_bug_leaves_no_caller_waiting(bench: ServerHarness) -> None:
    """A handler's exception is reported as a bug, the calls submitted with it get INTERNAL, and others are served."""

    def broken(_: Request) -> None:
        raise KeyError("a bug")

    bench.node.fail = broken
    async with asyncio.timeout(60):
        calls = [bench.kv.Put(kv_pb2.PutRequest(key=b"k%d" % number, value=b"1")) for number in range(20)]
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        failed = [outcome for outcome in outcomes if isinstance(outcome, grpc.aio.AioRpcError)]
        assert 20 == len(failed)
        assert {(grpc.StatusCode.INTERNAL, "INTERNAL")} == {(error.code(), reason_of(error)) for error in failed}
        assert {"KeyError"} == {type(error).__name__ for error in bench.bugs}
        assert 0 == bench.clients.resources.calls.total
        bench.node.fail = lambda _: None
        await put(bench, b"k")


async def test_an_awaited_handler_that_is_cancelled_from_within_is_a_bug(
    monkeypatch: pytest.MonkeyPatch, bench: ServerHarness
) -> None:
    """If a handler is cancelled although its caller did not cancel, the caller gets an error and the call is released."""

    async def cancelled(self: MemoryAdministration) -> None:
        raise asyncio.CancelledError

    monkeypatch.setattr(MemoryAdministration, "cluster", cancelled)
    admin: admin_pb2_grpc.AdminServiceAsyncStub = admin_pb2_grpc.AdminServiceStub(bench.channel)
    async with asyncio.timeout(60):
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await admin.GetCluster(admin_pb2.GetClusterRequest())
    assert grpc.StatusCode.INTERNAL is caught.value.code()
    assert (1, 0) == (len(bench.bugs), bench.clients.resources.calls.total)


@pytest.mark.slow
@pytest.mark.parametrize("where", [pytest.param("__init__", marks=pytest.mark.interpreted), "receive", "half_close"])
async def test_a_bug_ends_its_stream(where: str, monkeypatch: pytest.MonkeyPatch, bench: ServerHarness) -> None:
    """A bug ends the stream without error details, so the client cannot conclude that open batches had no effect."""

    def broken(self: PipelineStream, *_: object, **__: object) -> None:
        raise KeyError("a bug")

    monkeypatch.setattr(PipelineStream, where, broken)
    async with asyncio.timeout(60):
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            async for _ in bench.kv.Pipeline(iter(batches(1))):
                pass
    assert (grpc.StatusCode.INTERNAL, "") == (caught.value.code(), reason_of(caught.value))
    assert ["KeyError"] == [type(error).__name__ for error in bench.bugs]
    await until(lambda: bench.clients.resources.calls.total == 0)


@pytest.mark.slow
async def test_every_call_is_counted(monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    """Both servers count every call alike by method and code, including those that they refuse by themselves."""
    bench = await serving(kind, limits=LimitsSection(in_flight_requests_max=1))

    async def outcome(call: grpc.aio.Call) -> str:
        name: str = (await call.code()).name
        return name

    kv = bench.kv
    admin: admin_pb2_grpc.AdminServiceAsyncStub = admin_pb2_grpc.AdminServiceStub(bench.channel)
    async with asyncio.timeout(60):
        seen = [("Put", await outcome(kv.Put(kv_pb2.PutRequest(key=b"k", value=b"1"))))]
        seen.append(("Put", await outcome(kv.Put(kv_pb2.PutRequest()))))
        seen.append(("GetCluster", await outcome(admin.GetCluster(admin_pb2.GetClusterRequest()))))
        bench.node.hold = True
        held = kv.Get(kv_pb2.GetRequest(key=b"k"), timeout=0.3)
        held_code = asyncio.ensure_future(outcome(held))
        await until(lambda: bench.clients.resources.calls.total == 1)
        seen.append(("Put", await outcome(kv.Put(kv_pb2.PutRequest(key=b"k", value=b"2")))))
        seen.append(("GetCluster", await outcome(admin.GetCluster(admin_pb2.GetClusterRequest()))))
        assert "DEADLINE_EXCEEDED" == await held_code
        seen.append(("Get", "CANCELLED"))
        await until(lambda: bench.clients.resources.calls.total == 0)
        monkeypatch.setattr(MemoryAdministration, "cluster", None)
        seen.append(("GetCluster", await outcome(admin.GetCluster(admin_pb2.GetClusterRequest()))))
    await bench.stop()
    codes = ["OK", "INVALID_ARGUMENT", "OK", "RESOURCE_EXHAUSTED", "RESOURCE_EXHAUSTED", "CANCELLED", "INTERNAL"]
    assert codes == [code for _, code in seen]
    assert seen == bench.ended


async def test_a_stream_that_sends_nonsense_ends_with_details(bench: ServerHarness) -> None:
    """A message that is not a batch ends the stream with INVALID_ARGUMENT."""
    pipeline: grpc.aio.StreamStreamMultiCallable[bytes, bytes]
    pipeline = bench.channel.stream_stream("/raftcache.v1.KvService/Pipeline")
    call = pipeline(iter([b"\xff\xff"]))
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call.read()
    assert (grpc.StatusCode.INVALID_ARGUMENT, "INVALID_REQUEST") == (caught.value.code(), reason_of(caught.value))


# --- Stopping -------------------------------------------------------------------------------------------------------


async def test_stop_finishes_what_is_in_flight(bench: ServerHarness) -> None:
    """Calls and batches in flight at a stop get their responses, and the stream then ends with a definite UNAVAILABLE."""
    bench.node.hold = True
    call = bench.kv.Put(kv_pb2.PutRequest(key=b"a", value=b"1"))
    stream = bench.kv.Pipeline()
    await stream.write(batches(1)[0])
    await until(lambda: len(bench.node.held) == 2)
    async with asyncio.TaskGroup() as tasks:
        stopping = tasks.create_task(bench.server.stop(10))
        await asyncio.sleep(0)
        assert not stopping.done()
        bench.node.release()
        assert (await call).succeeded
        response = await stream.read()
        assert isinstance(response, kv_pb2.PipelineResponse)
        assert 1 == response.request_id
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await stream.read()
        assert (grpc.StatusCode.UNAVAILABLE, "UNAVAILABLE") == (caught.value.code(), reason_of(caught.value))
    assert 0 == bench.clients.resources.calls.total


async def test_stop_cuts_off_what_takes_too_long(bench: ServerHarness) -> None:
    """After the grace period, a call without a response is aborted and the server is down."""
    bench.node.hold = True
    call = bench.kv.Put(kv_pb2.PutRequest(key=b"a", value=b"1"))
    await until(lambda: bool(bench.node.held))
    await bench.server.stop(0.05)
    with pytest.raises((grpc.aio.AioRpcError, asyncio.CancelledError)):
        await call
    await until(lambda: bench.clients.resources.calls.total == 0)
    bench.node.release()


async def test_stop_is_idempotent(kind: str) -> None:
    """A gRPC server that never started, or has stopped, can be stopped."""
    bench = ServerHarness(kind)
    await bench.stop()
    await bench.start()
    await bench.stop()
    await bench.stop()


# --- Health, reflection, TLS ----------------------------------------------------------------------------------------


async def health_of(bench: ServerHarness, name: str) -> str:
    stub = health_pb2_grpc.HealthStub(bench.channel)
    reply = await stub.Check(health_pb2.HealthCheckRequest(service=name))
    status: str = health_pb2.HealthCheckResponse.ServingStatus.Name(reply.status)
    return status


async def test_health_is_reported_by_service_name(bench: ServerHarness) -> None:
    """The services, "" and readiness follow the server; liveness does not; an unknown name is NOT_FOUND."""
    for healthy, status in ((True, "SERVING"), (False, "NOT_SERVING")):
        bench.health.set(serving=healthy, ready=healthy)
        for name in ("", "raftcache.v1.KvService", READINESS):
            assert status == await health_of(bench, name)
        assert "SERVING" == await health_of(bench, LIVENESS)
    bench.health.set(serving=False, ready=True)
    assert ("SERVING", "NOT_SERVING") == (await health_of(bench, READINESS), await health_of(bench, ""))
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await health_of(bench, "nonsense")
    assert caught.value.code() is grpc.StatusCode.NOT_FOUND


async def test_health_can_be_watched(bench: ServerHarness) -> None:
    """A watcher sees a change without asking again."""
    watch = health_pb2_grpc.HealthStub(bench.channel).Watch(health_pb2.HealthCheckRequest(service=READINESS))
    assert health_pb2.HealthCheckResponse.SERVING == (await watch.read()).status
    bench.health.set(serving=False, ready=False)
    assert health_pb2.HealthCheckResponse.NOT_SERVING == (await watch.read()).status
    watch.cancel()


async def test_reflection_lists_the_services(bench: ServerHarness) -> None:
    """Tools find the services, and the descriptors of their methods, without the .proto files."""
    stub = reflection_pb2_grpc.ServerReflectionStub(bench.channel)
    asked = [
        reflection_pb2.ServerReflectionRequest(list_services=""),
        reflection_pb2.ServerReflectionRequest(file_containing_symbol="raftcache.v1.KvService"),
    ]
    listed, described = [reply async for reply in stub.ServerReflectionInfo(iter(asked))]
    names = {service.name for service in listed.list_services_response.service}
    assert {"raftcache.v1.KvService", "raftcache.admin.v1.AdminService", "grpc.health.v1.Health"} <= names
    assert described.file_descriptor_response.file_descriptor_proto
