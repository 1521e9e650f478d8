"""How gRPC calls sign in on both servers, and how little a client can do that has not signed in."""

import asyncio
import gzip
import socket
import struct
from base64 import b64encode
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from raftcache.admin.v1 import admin_pb2, admin_pb2_grpc
from raftcache.auth.login import Login
from raftcache.auth.password_verifier import ATTEMPTS_WAITING_MAX
from raftcache.clock import NS_PER_SECOND
from raftcache.config.settings import LimitsSection
from raftcache.gateway.grpc.kv.service import KvService
from raftcache.gateway.grpc.server.call_queue import CallQueue
from raftcache.gateway.grpc.server.handlers import ErrorStatus
from raftcache.gateway.grpc.server.http2_connection import ANONYMOUS_STREAMS_MAX
from raftcache.gateway.grpc.server.http2_socket import ANONYMOUS_CALL_BYTES
from raftcache.gateway.grpc.server.sign_in import LoginCache
from raftcache.net.http2 import frames
from raftcache.net.http2.errors import NO_ERROR
from raftcache.net.http2.grpc_wire import frame_message
from raftcache.net.http2.hpack import Fields
from raftcache.v1 import kv_pb2, kv_pb2_grpc
from tests.framework.auth import ADDRESS, AuthBench, password_of
from tests.framework.fakes.clock import ManualClock
from tests.framework.gateway.grpc_server import ServerHarness, serving, until
from tests.framework.gateway.memory_node import CLUSTER, CollectingSink, MemoryNode, call_of
from tests.framework.network.grpc_errors import Refusal, refusal_of
from tests.framework.network.raw_http2_client import PIPELINE, PUT, SHARD_MAP, WireClient, request_fields

CHECK = b"/grpc.health.v1.Health/Check"
WATCH_HEALTH = b"/grpc.health.v1.Health/Watch"


def basic(user: str, password: bytes) -> str:
    return "Basic " + b64encode(user.encode() + b":" + password).decode()


ROOT = basic("root", password_of("root"))


def signed(path: bytes, authorization: str, *more: tuple[bytes, bytes]) -> Fields:
    return request_fields(path, (b"authorization", authorization.encode()), *more)


def put_message(value: bytes) -> bytes:
    return kv_pb2.PutRequest(key=b"k", value=value).SerializeToString()


async def refused(call: Awaitable[object]) -> Refusal:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    return refusal_of(caught.value)


async def status_of(client: WireClient, stream_id: int) -> str:
    return (await client.answer(stream_id))[0]["grpc-status"]


class Scene:
    """Starts one gRPC server with access control, connects frame-level clients to it, and stops both."""

    def __init__(self) -> None:
        self.auth = AuthBench()
        self.token = "Bearer " + self.auth.tokens["root"].decode()
        self.clock = ManualClock(monotonic_ns=NS_PER_SECOND)
        self.clients: list[WireClient] = []

    async def start(self, kind: str = "http2", **limits: int) -> ServerHarness:
        self.bench = await serving(
            kind, auth=self.auth, node=MemoryNode(clock=self.clock), limits=LimitsSection(**limits)
        )
        return self.bench

    async def connect(self, *, sign_in: bool = False, receive_buffer: int = 0) -> WireClient:
        client = await WireClient.connect(self.bench.port, receive_buffer=receive_buffer)
        self.clients.append(client)
        assert await client.round_trip()
        if sign_in:
            assert "0" == await self.call(client)
        return client

    async def call(self, client: WireClient) -> str:
        """Makes a call with the administrator's token, and returns its status code."""
        return await status_of(client, client.call(fields=signed(SHARD_MAP, self.token)))

    def advance(self, seconds: int) -> None:
        """Advances the clock, and lets each connection check its timeouts."""
        self.clock.advance_ms(seconds * 1000)
        for connection in self.bench.connections:
            connection.check_timeouts(self.clock.monotonic_ns())

    async def hash_until(self, condition: Callable[[], bool]) -> None:
        """Lets password checks finish as they come, until `condition` holds."""

        def step() -> bool:
            self.auth.scheduler.run()
            return condition()

        await until(step)


@pytest.fixture
async def scene() -> AsyncIterator[Scene]:
    scene = Scene()
    yield scene
    for client in scene.clients:
        client.writer.transport.abort()
    await scene.bench.stop(0)
    assert [] == scene.bench.bugs


# --- Signing in -------------------------------------------------------------------------------------------------------


async def test_each_call_is_signed_in_by_its_own_header(scene: Scene, kind: str) -> None:
    """Calls with different credentials share a connection, and each valid sign-in is audited once, with its address."""
    bench, request = await scene.start(kind), kv_pb2.GetRequest(key=b"k")
    for _ in range(2):
        await bench.kv.Get(request, metadata=[("authorization", scene.token)])
        for wrong in (scene.token[:-1], "Bearer", "Basic !", "Digest x", "Bearer " + "x" * 3000):
            assert (
                "UNAUTHENTICATED" == (await refused(bench.kv.Get(request, metadata=[("authorization", wrong)]))).reason
            )
        assert "UNAUTHENTICATED" == (await refused(bench.kv.Get(request))).reason
    (line,) = [line for line in scene.auth.audit_lines if '"ok"' in line]
    assert '"127.0.0.1:' in line
    assert 2 == len(bench.node.requests)


async def test_all_types_of_calls_wait_for_one_password_check(scene: Scene, kind: str) -> None:
    """Unary, awaited and streaming calls succeed after their password is hashed once, also with a large request."""
    bench, metadata = await scene.start(kind), [("authorization", ROOT)]
    pipeline = bench.kv.Pipeline(iter([kv_pb2.PipelineRequest(request_id=7)]), metadata=metadata)
    calls: list[Any] = [
        bench.kv.Put(kv_pb2.PutRequest(key=b"k", value=bytes(200_000)), metadata=metadata),
        admin_pb2_grpc.AdminServiceStub(bench.channel).GetCluster(admin_pb2.GetClusterRequest(), metadata=metadata),
    ]
    await until(lambda: bool(scene.auth.scheduler.pending))
    assert ([], [], 0) == (bench.node.requests, bench.administration.asked, bench.clients.resources.calls.total)
    await scene.hash_until(lambda: all(call.done() for call in calls))
    assert (True, CLUSTER) == ((await calls[0]).succeeded, (await calls[1]).cluster)
    assert ([7], 1) == ([response.request_id async for response in pipeline], scene.auth.scheduler.hashed)


async def test_a_connection_signs_in_again_when_its_password_is_valid_again(scene: Scene, kind: str) -> None:
    """The user is deleted and added with the same password between two calls, as a provisioning script would do."""
    bench, metadata = await scene.start(kind), [("authorization", basic("ada", password_of("ada")))]
    for _ in range(3):
        scene.auth.add_user("ada", "readonly")
        for _ in range(3):  # From the second call on, the client sends the same block of compressed headers.
            call = bench.kv.Get(kv_pb2.GetRequest(key=b"k"), metadata=metadata)
            await scene.hash_until(call.done)
            assert grpc.StatusCode.OK == await call.code()
        scene.auth.change(lambda table: table.without_user("ada"))
    call = bench.kv.Get(kv_pb2.GetRequest(key=b"k"), metadata=metadata)
    await scene.hash_until(call.done)
    assert (grpc.StatusCode.UNAUTHENTICATED, 3) == (await call.code(), scene.auth.scheduler.hashed)


async def test_a_password_check_that_was_one_too_many_can_be_retried(scene: Scene, kind: str) -> None:
    """A call is OVERLOADED while its host has too many guesses waiting, and later succeeds on the same connection."""
    bench, request = await scene.start(kind), kv_pb2.GetRequest(key=b"k")
    for number in range(ATTEMPTS_WAITING_MAX):
        scene.auth.authorizer.when_ready(Login("127.0.0.1:1", user="root", secret=b"guess %d" % number), lambda: None)
    assert "OVERLOADED" == (await refused(bench.kv.Get(request, metadata=[("authorization", ROOT)]))).reason
    again = bench.kv.Get(request, metadata=[("authorization", ROOT)])
    await scene.hash_until(again.done)
    assert grpc.StatusCode.OK == await again.code()


async def test_an_open_pipeline_sees_no_error_when_access_control_is_switched_on(scene: Scene, kind: str) -> None:
    """A batch that arrives while the stream's password is being checked waits, and then succeeds."""
    scene.auth.await_users()
    bench = await scene.start(kind)
    pipeline: Any = bench.kv.Pipeline(metadata=[("authorization", ROOT)])
    request = kv_pb2.PipelineRequest(operations=[kv_pb2.Operation(put=kv_pb2.PutRequest(key=b"k"))])
    await pipeline.write(request)
    assert (await pipeline.read()).results[0].put.succeeded
    scene.auth.change(lambda table: table.with_enabled(True))
    await pipeline.write(request)
    await health_pb2_grpc.HealthStub(bench.channel).Check(health_pb2.HealthCheckRequest())
    assert 1 == len(bench.node.requests)
    scene.auth.scheduler.run()
    assert (await pipeline.read()).results[0].put.succeeded
    pipeline.cancel()


@pytest.mark.parametrize("password", [password_of("root"), b"a wrong one"])
async def test_queued_calls_wait_when_access_control_is_switched_on(scene: Scene, password: bytes) -> None:
    """Calls that were accepted without a check are decided by their password, and keep their order."""
    scene.auth.await_users()
    bench, sink, login = await scene.start(), CollectingSink(), Login(ADDRESS, user="root", secret=password)
    queue = CallQueue(bench.handlers, bench.clients, sink, lambda: None)
    (service,) = {each for each in bench.handlers.unary.values() if isinstance(each, KvService)}
    calls = [call_of("Put", put_message(b"%d" % number), number, login=login) for number in range(3)]
    queue.calls_of(service).extend(calls[:2])
    scene.auth.change(lambda table: table.with_enabled(True))
    queue.dispatch()
    assert {} == sink.answers
    queue.calls_of(service).append(calls[2])
    scene.auth.scheduler.run()
    queue.dispatch()
    codes = [(token, answer.code if isinstance(answer, ErrorStatus) else 0) for token, answer in sink.answers.items()]
    assert [(number, 0 if password == password_of("root") else 16) for number in range(3)] == codes


async def test_parked_calls_keep_order_deadline_and_cancellation(scene: Scene) -> None:
    """Of the calls that wait for a password check, the cancelled and expired ones never run, and the rest run in order."""
    bench = await scene.start()
    client = await scene.connect()
    timeouts = [b"9S", b"1S", b"9S", b"9S"]
    ids = [
        client.call(put_message(b"%d" % at), signed(PUT, ROOT, (b"grpc-timeout", each)))
        for at, each in enumerate(timeouts)
    ]
    client.send(frames.rst_stream(ids[2], NO_ERROR))
    assert await client.round_trip()
    scene.advance(2)
    assert "4" == await status_of(client, ids[1])
    scene.auth.scheduler.run()
    assert "0" == await status_of(client, ids[3])
    ran = [(each.operation.value, each.deadline_ns) for each in bench.node.requests]  # type: ignore[attr-defined]
    assert [(b"0", 10 * NS_PER_SECOND), (b"3", 10 * NS_PER_SECOND)] == ran
    assert (0, 0) == (bench.clients.resources.calls.total, bench.clients.resources.buffers.total)


def test_the_login_cache_is_bounded_and_tells_certificates_apart() -> None:
    """A later connection from the same address does not inherit a certificate, and the oldest login is forgotten."""
    cache = LoginCache(AuthBench().authorizer, 2)
    first = cache.login_of(ADDRESS, b"", ("ada",))
    assert () == cache.login_of(ADDRESS, b"", ()).certificate_names
    assert first is cache.login_of(ADDRESS, b"", ("ada",))
    cache.login_of(ADDRESS, b"Bearer x", ())
    assert first is not cache.login_of(ADDRESS, b"", ("ada",))


# --- Before signing in ------------------------------------------------------------------------------------------------


async def test_a_stranger_is_told_nothing_but_to_sign_in(scene: Scene, kind: str) -> None:
    """A wrong cluster id, an unknown namespace, a huge request and a node at its limit all get the same refusal."""
    bench = await scene.start(kind, in_flight_requests_max=0)
    refusals = [
        await refused(bench.kv.Get(kv_pb2.GetRequest(key=b"k"))),
        await refused(bench.kv.Get(kv_pb2.GetRequest(key=b"k"), metadata=[("raftcache-cluster", "5")])),
        await refused(bench.kv.Get(kv_pb2.GetRequest(key=b"k", namespace="nowhere"))),
        await refused(bench.kv.Put(kv_pb2.PutRequest(key=b"k", value=bytes(400_000)))),
    ]
    assert ("UNAUTHENTICATED", {"definite", "retryable"}) == (refusals[0].reason, set(refusals[0].facts))
    assert [refusals[0]] * 4 == refusals
    busy = await refused(health_pb2_grpc.HealthStub(bench.channel).Check(health_pb2.HealthCheckRequest()))
    assert ("OVERLOADED", {"definite", "retryable"}) == (busy.reason, set(busy.facts))


@pytest.mark.slow
@pytest.mark.parametrize("path", [PUT, PIPELINE])
@pytest.mark.parametrize("authorization", ["", "Bearer wrong", basic("root", b"a wrong one")])
async def test_a_strangers_request_is_neither_read_nor_asked_for(scene: Scene, path: bytes, authorization: str) -> None:
    """The server opens no flow-control window for an announced large message, also while a password is being checked."""
    bench = await scene.start()
    client = await scene.connect()
    stream_id = client.open(signed(path, authorization))
    client.send(frames.frame(frames.DATA, 0, stream_id, struct.pack(">BL", 0, 500_000) + bytes(16_000)))
    await until(lambda: bool(scene.auth.scheduler.pending or scene.auth.audit_lines))
    assert 0 == bench.clients.resources.calls.total
    scene.auth.scheduler.run()
    first = await client.frame()
    assert first is not None
    assert (frames.HEADERS, "16") == (first.kind, dict(client.decoder.decode(first.payload))["grpc-status"])
    assert 0 == bench.connections[0].socket.buffered_bytes  # type: ignore[attr-defined]


@pytest.mark.parametrize(("path", "status"), [(PUT, "16"), (CHECK, "8"), (WATCH_HEALTH, "8")])
async def test_a_strangers_gzip_bomb_is_not_unpacked(scene: Scene, path: bytes, status: str) -> None:
    """A request that needs a sign-in is not decompressed at all, and one for the health service only up to 4 KiB."""
    await scene.start()
    client, bomb = await scene.connect(), gzip.compress(bytes(400_000))
    stream_id = client.open(request_fields(path, (b"grpc-encoding", b"gzip")))
    client.send(frames.frame(frames.DATA, frames.END_STREAM, stream_id, struct.pack(">BL", 1, len(bomb)) + bomb))
    fields, _ = await client.answer(stream_id)
    assert status == fields["grpc-status"]
    assert path == PUT or fields["grpc-message"].startswith("a message of 4097 bytes or more")


async def test_health_watches_of_strangers_take_no_place_of_a_signed_in_call(scene: Scene, kind: str) -> None:
    """A stranger may have only a few health watches open, and they do not count against the limit on calls in flight."""
    bench = await scene.start(kind, in_flight_requests_max=2, connections_max=ANONYMOUS_STREAMS_MAX)
    health = health_pb2_grpc.HealthStub(bench.channel)
    watches = [health.Watch(health_pb2.HealthCheckRequest()) for _ in range(ANONYMOUS_STREAMS_MAX)]
    assert {health_pb2.HealthCheckResponse.SERVING} == {(await watch.read()).status for watch in watches}
    assert "OVERLOADED" == (await refused(health.Watch(health_pb2.HealthCheckRequest()).read())).reason
    await bench.kv.Get(kv_pb2.GetRequest(key=b"k"), metadata=[("authorization", scene.token)])


async def test_connections_that_never_sign_in_are_closed(scene: Scene) -> None:
    """After ten seconds a stranger gets GOAWAY, but neither a signed-in client nor one that watches the health does."""
    bench = await scene.start()
    stranger, watcher, user = await scene.connect(), await scene.connect(), await scene.connect(sign_in=True)
    watch = watcher.open(request_fields(WATCH_HEALTH))
    watcher.send(frames.frame(frames.DATA, 0, watch, frame_message(b"")))
    assert await watcher.until(frames.DATA, watch)
    scene.advance(9)
    assert "0" == await status_of(stranger, stranger.call(fields=request_fields(CHECK)))
    scene.advance(2)
    assert NO_ERROR == await stranger.goaway()
    scene.advance(2)
    await until(lambda: len(bench.connections) == 2)
    assert ("0", True) == (await scene.call(user), await watcher.round_trip())


async def test_the_oldest_stranger_makes_room_for_a_new_connection(scene: Scene) -> None:
    """At the connection limit, strangers are closed for newcomers, and signed-in clients never are."""
    await scene.start(connections_max=3)
    user, older, newer = await scene.connect(sign_in=True), await scene.connect(), await scene.connect()
    await scene.connect(sign_in=True)
    assert (False, True) == (await older.round_trip(), await newer.round_trip())
    await scene.connect(sign_in=True)
    assert ("14", "0") == (await scene.call(await scene.connect()), await scene.call(user))


async def test_strangers_are_evicted_first_when_memory_runs_out(scene: Scene) -> None:
    """The open calls of a stranger are counted, and cost it the connection although a signed-in client holds more."""
    bench = await scene.start(in_flight_bytes_max=8 * ANONYMOUS_CALL_BYTES)
    user, stranger = await scene.connect(sign_in=True), await scene.connect()
    upload = user.open(signed(PUT, scene.token))
    user.send(frames.frame(frames.DATA, 0, upload, struct.pack(">BL", 0, 100_000)))
    user.send(frames.frame(frames.DATA, 0, upload, bytes(ANONYMOUS_CALL_BYTES)) * 5)
    assert await user.round_trip()
    for _ in range(4):
        stranger.open(request_fields(CHECK))
    await until(lambda: len(bench.connections) == 1)
    assert "0" == await scene.call(user)


@pytest.mark.slow
async def test_a_stranger_that_reads_no_refusals_is_disconnected(scene: Scene) -> None:
    """Unread responses fill only the write buffer of a connection that has not signed in (Redis CVE-2025-21605)."""
    bench = await scene.start()
    stranger = await scene.connect(receive_buffer=4096)
    stranger.writer.transport.pause_reading()  # type: ignore[attr-defined]
    transport = bench.connections[0].socket.transport  # type: ignore[attr-defined]
    transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    transport.set_write_buffer_limits(4096)
    with stranger.call_all():
        for _ in range(500):
            stranger.call()
    async with asyncio.timeout(30):
        await until(lambda: not bench.connections)
    assert 0 == bench.clients.resources.buffers.total


async def test_a_user_does_not_wait_behind_the_calls_of_strangers(scene: Scene) -> None:
    """Each refusal takes a whole turn here, and the user has its response before most of them."""
    bench = await scene.start()
    user, strangers = await scene.connect(sign_in=True), [await scene.connect() for _ in range(30)]
    refusals, started = [], asyncio.Event()

    def on_refusal(*_: object, **fields: object) -> None:
        started.set()
        refusals.append(fields)
        scene.clock.advance_ms(10)

    scene.auth.authorizer.audit.record = on_refusal
    for stranger in strangers:
        stranger.call()
    await started.wait()
    assert "0" == await scene.call(user)
    assert len(refusals) < len(bench.connections) // 2


async def test_idle_streams_of_one_user_leave_room_for_others(scene: Scene, kind: str) -> None:
    """The user has no role, and gets seven eighths of the limit."""
    bench = await scene.start(kind, in_flight_requests_max=8)
    scene.auth.add_user("nobody")
    token = "Bearer " + scene.auth.tokens["nobody"].decode()
    client = await scene.connect()
    streams = [client.open(signed(PIPELINE, token)) for _ in range(7)]
    await until(lambda: bench.clients.resources.calls.total == len(streams))
    assert "8" == await status_of(client, client.call(fields=signed(SHARD_MAP, token)))
    assert "0" == await scene.call(await scene.connect())


async def test_a_user_gets_only_its_share_of_the_connections(scene: Scene) -> None:
    """The call that signs a further connection in is refused."""
    await scene.start(connections_max=8)
    assert ["0"] * 7 + ["14"] == [await scene.call(await scene.connect()) for _ in range(8)]


@pytest.mark.slow
async def test_large_calls_of_many_connections_wait_for_memory(scene: Scene) -> None:
    """Their requests, and then their responses, together have several times the limit."""
    bench = await scene.start(in_flight_bytes_max=2 << 20)
    value, metadata = bytes(250_000), [("authorization", scene.token)]
    options = [("grpc.use_local_subchannel_pool", 1)]
    channels = [grpc.aio.insecure_channel(f"127.0.0.1:{bench.port}", options) for _ in range(4)]
    stubs = [kv_pb2_grpc.KvServiceStub(channel) for channel in channels] * 5
    for put in [stub.Put(kv_pb2.PutRequest(key=b"k", value=value), metadata=metadata) for stub in stubs]:
        await put
    bench.node.hold = True
    gets = [stub.Get(kv_pb2.GetRequest(key=b"k"), metadata=metadata) for stub in stubs * 2]
    await until(lambda: len(bench.node.held) == len(gets))
    bench.node.hold = False
    bench.node.release()
    assert all([value == (await get).entry.value for get in gets])
    await until(lambda: not bench.clients.resources.reserved.total)
    for channel in channels:
        await channel.close()
