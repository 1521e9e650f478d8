"""Both gRPC servers meet the gRPC specification, as seen by several client libraries. `test_servers` has more cases."""

import asyncio
import shutil
import subprocess
from pathlib import Path

import grpc
import pytest

from raftcache.config.settings import GrpcSection, LimitsSection
from raftcache.gateway.grpc.server.http2_connection import LINGER_NS
from raftcache.net.http2 import frames
from raftcache.net.http2.grpc_wire import frame_message
from raftcache.v1 import kv_pb2, kv_pb2_grpc
from tests.framework.gateway.grpc_server import ServerHarness, serving, until
from tests.framework.network.raw_http2_client import PUT, SHARD_MAP, WireClient, request_fields

H2LOAD, CURL = shutil.which("h2load"), shutil.which("curl")
GET = "/raftcache.v1.KvService/Get"


async def command(*arguments: str, data: bytes = b"") -> tuple[bytes, bytes]:
    """Runs a program to its end; what it wrote."""
    process = await asyncio.create_subprocess_exec(
        *arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    )
    async with asyncio.timeout(60):
        return await process.communicate(data)


async def test_compressed_requests_are_read(bench: ServerHarness) -> None:
    """Requests that are compressed with gzip are read, in unary calls and on streams."""
    value = bytes(50_000)
    await bench.kv.Put(kv_pb2.PutRequest(key=b"k", value=value), compression=grpc.Compression.Gzip)
    assert value == (await bench.kv.Get(kv_pb2.GetRequest(key=b"k"), compression=grpc.Compression.Gzip)).entry.value
    get = kv_pb2.Operation(get=kv_pb2.GetRequest(key=b"k"))
    call = bench.kv.Pipeline(
        iter([kv_pb2.PipelineRequest(request_id=1, operations=[get])]), compression=grpc.Compression.Gzip
    )
    assert [value] == [response.results[0].get.entry.value async for response in call]


async def test_a_stream_that_nobody_serves_ends_without_a_message(bench: ServerHarness) -> None:
    """A client that opens a stream to an unknown method and waits is told, though it sends nothing (RFC 9113 §8.1)."""
    method: grpc.aio.StreamStreamMultiCallable[bytes, bytes]
    method = bench.channel.stream_stream("/raftcache.v1.KvService/Nonsense")
    async with asyncio.timeout(60):
        assert grpc.StatusCode.UNIMPLEMENTED is await method().code()


@pytest.mark.interpreted
async def test_a_refused_stream_is_to_send_no_more(monkeypatch: pytest.MonkeyPatch) -> None:
    """An unfinished request gets RST_STREAM with NO_ERROR after its refusal, and a complete one does not (RFC 9113 §8.1)."""
    monkeypatch.setattr("raftcache.gateway.listener.TIMEOUT_CHECK_SECONDS", 3_600.0)
    bench = await serving()
    client = await WireClient.connect(bench.port)
    missing = request_fields(b"/raftcache.v1.KvService/Nonsense")
    stream_id = client.open(missing)
    fields, _ = await client.answer(stream_id)
    assert "12" == fields["grpc-status"]
    assert 0 == await client.reset_code(stream_id)
    whole = client.call(fields=missing)
    fields, _ = await client.answer(whole)
    assert "12" == fields["grpc-status"]
    client.send(frames.frame(frames.PING, 0, 0, b"the next"))
    response = await client.frame()
    assert response is not None
    assert frames.PING == response.kind
    await client.close()
    await bench.stop(0.2)


async def test_compressed_requests_that_are_damaged_leave_nothing_behind(bench: ServerHarness) -> None:
    """Damaged compressed requests fail, and their memory is released."""
    client = await WireClient.connect(bench.port)
    for _ in range(3):
        stream_id = client.open(request_fields(SHARD_MAP, (b"grpc-encoding", b"gzip")))
        client.send(frames.frame(frames.DATA, frames.END_STREAM, stream_id, b"\x01" + frame_message(b"no gzip")[1:]))
        fields, _ = await client.answer(stream_id)
        assert "0" != fields["grpc-status"]
    if bench.kind == "http2":
        assert (0, 0) == (bench.clients.resources.buffers.total, bench.clients.resources.calls.total)
    await client.close()


@pytest.mark.slow
@pytest.mark.parametrize("padding", [0, 10, 255])
@pytest.mark.parametrize("first", [1, 5_000, 16_000, 30_000, 60_000, 65_535])
@pytest.mark.parametrize("size", [66_000, 80_000, 105_305, 131_000, 250_000])
async def test_a_message_larger_than_the_window_arrives_wherever_it_is_split(
    size: int, first: int, padding: int
) -> None:
    """A sender that has used up its window gets more, wherever the message is split or padded (RFC 9113 §6.1, §6.9)."""
    bench = await serving()
    client = await WireClient.connect(bench.port)
    message = frame_message(kv_pb2.PutRequest(key=b"k", value=bytes(size)).SerializeToString())
    stream_id = client.open(request_fields(PUT))
    sent, window = 0, frames.WINDOW_DEFAULT
    settings = await client.until(frames.SETTINGS)
    assert settings is not None
    for identifier, value in frames.settings_of(settings.payload):
        if identifier == frames.INITIAL_WINDOW_SIZE:
            window = value

    def send(limit: int) -> None:
        nonlocal sent, window
        while (count := min(limit, window, len(message) - sent, 16_000)) > 0:
            padded = 0 < padding < window - 1
            if padded:
                count = min(count, window - padding - 1)
            piece = message[sent : sent + count]
            sent, limit = sent + count, limit - count
            flags = frames.END_STREAM if sent == len(message) else 0
            if padded:
                flags, piece = flags | frames.PADDED, bytes([padding]) + piece + bytes(padding)
            window -= len(piece)
            client.send(frames.frame(frames.DATA, flags, stream_id, piece))

    send(first)
    client.send(frames.frame(frames.PING, 0, 0, b"read it!"))
    while (found := await client.frame()) is not None and found.kind != frames.PING:
        if found.kind == frames.WINDOW_UPDATE and found.stream_id == stream_id:
            window += int.from_bytes(found.payload, "big")
    send(size)
    while sent < len(message):
        more = await client.until(frames.WINDOW_UPDATE, stream_id)
        assert more is not None, f"{len(message) - sent} bytes are not let in"
        window += int.from_bytes(more.payload, "big")
        send(size)
    fields, _ = await client.answer(stream_id)
    assert "0" == fields["grpc-status"]
    await client.close()
    await bench.stop(0.2)


async def test_large_messages_are_admitted_in_order() -> None:
    """A large message that would fit does not overtake a waiting one, which could otherwise starve."""
    bench = await serving(limits=LimitsSection(in_flight_bytes_max=400_000))
    client = await WireClient.connect(bench.port)
    sizes = {client.open(request_fields(PUT)): size for size in (190_000, 190_000, 80_000)}
    messages = {
        stream_id: frame_message(kv_pb2.PutRequest(key=b"k", value=bytes(size)).SerializeToString())
        for stream_id, size in sizes.items()
    }
    for stream_id, message in messages.items():
        client.send(frames.frame(frames.DATA, 0, stream_id, message[:100]))
    first, second, third = messages
    assert await client.until(frames.WINDOW_UPDATE, first) is not None
    for at in range(100, len(messages[first]), 16_384):
        piece = messages[first][at : at + 16_384]
        flags = frames.END_STREAM if at + len(piece) == len(messages[first]) else 0
        client.send(frames.frame(frames.DATA, flags, first, piece))
    let_in: list[int] = []
    while len(let_in) < 2:
        found = await client.until(frames.WINDOW_UPDATE)
        assert found is not None
        if found.stream_id:
            let_in.append(found.stream_id)
    assert [second, third] == let_in
    await client.close()
    await bench.stop(0)


@pytest.mark.slow
async def test_large_messages_both_ways_at_once(bench: ServerHarness) -> None:
    """Many messages that exceed every window share one connection, and all arrive."""
    values = {b"k%d" % number: bytes([number]) * (200 << 10) for number in range(40)}

    async def put_and_get(key: bytes) -> bytes:
        await bench.kv.Put(kv_pb2.PutRequest(key=key, value=values[key]))
        found: bytes = (await bench.kv.Get(kv_pb2.GetRequest(key=key))).entry.value
        return found

    async with asyncio.TaskGroup() as tasks:
        found = {key: tasks.create_task(put_and_get(key)) for key in values}
    assert values == {key: task.result() for key, task in found.items()}
    if bench.kind == "http2":
        assert 0 == bench.clients.resources.buffers.total


async def test_a_deadline_ends_a_call_without_a_response(bench: ServerHarness) -> None:
    """The client gets DEADLINE_EXCEEDED, and the call no longer counts as in flight."""
    bench.node.hold = True
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await bench.kv.Get(kv_pb2.GetRequest(key=b"k"), timeout=0.05)
    assert caught.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED
    await until(lambda: bench.clients.resources.calls.total == 0)


async def test_the_blocking_client_of_grpcio_is_served(bench: ServerHarness) -> None:
    """Calls and a stream work from a thread that has its own connection."""

    def blocking() -> tuple[bytes, list[int]]:
        with grpc.insecure_channel(f"127.0.0.1:{bench.port}") as channel:
            kv = kv_pb2_grpc.KvServiceStub(channel)
            kv.Put(kv_pb2.PutRequest(key=b"k", value=b"v"), timeout=60)
            responses = kv.Pipeline(iter([kv_pb2.PipelineRequest(request_id=n) for n in range(20)]), timeout=60)
            numbers = [response.request_id for response in responses]
            value: bytes = kv.Get(kv_pb2.GetRequest(key=b"k"), timeout=60).entry.value
            return value, numbers

    assert (b"v", list(range(20))) == await asyncio.to_thread(blocking)


@pytest.mark.slow
@pytest.mark.skipif(H2LOAD is None, reason="no h2load here")
async def test_h2load_finds_no_error(bench: ServerHarness, tmp_path: Path) -> None:
    """All of h2load's 2,000 requests on 8 connections succeed, and each reaches the node once."""
    assert H2LOAD
    (tmp_path / "body").write_bytes(frame_message(kv_pb2.GetRequest(key=b"k").SerializeToString()))
    arguments = (
        "-n2000",
        "-c8",
        "-m32",
        "-t1",
        "-d",
        str(tmp_path / "body"),
        "-Hcontent-type: application/grpc",
        "-Hte: trailers",
    )
    out, _ = await command(H2LOAD, *arguments, f"http://127.0.0.1:{bench.port}{GET}")
    assert b"2000 succeeded, 0 failed, 0 errored" in out
    assert 2_000 == len(bench.node.requests)


@pytest.mark.skipif(CURL is None, reason="no curl here")
async def test_curl_sees_status_and_trailers(bench: ServerHarness) -> None:
    """A call made with curl gets status and trailers, and a request that is not gRPC gets an HTTP error."""
    assert CURL
    url = f"http://127.0.0.1:{bench.port}{GET}"
    options = (CURL, "-s", "-v", "--http2-prior-knowledge", "-o", "/dev/null")
    body = frame_message(kv_pb2.GetRequest(key=b"k").SerializeToString())
    _, said = await command(
        *options, "-Hcontent-type: application/grpc", "-Hte: trailers", "--data-binary", "@-", url, data=body
    )
    assert b"< HTTP/2 200" in said
    assert b"< grpc-status: 0" in said
    if bench.kind == "http2":  # the other one resets such a stream
        _, said = await command(*options, url)
        assert b"< HTTP/2 415" in said


# --- What only the HTTP/2 server has, or can be asked about -----------------------------------------------------------


@pytest.mark.slow
async def test_old_connections_end_and_no_call_fails() -> None:
    """A connection is asked to close at its maximum age, and the client reconnects without a failed call."""
    bench = await serving(grpc_settings=GrpcSection(connection_age_max_ms=1))
    await bench.kv.Put(kv_pb2.PutRequest(key=b"k", value=b"v"))
    (first,) = bench.connections
    async with asyncio.timeout(60):
        while first in bench.connections:
            await bench.kv.Get(kv_pb2.GetRequest(key=b"k"))
    await bench.kv.Get(kv_pb2.GetRequest(key=b"k"))
    await bench.stop(1)


@pytest.mark.slow
async def test_a_port_that_stops_does_not_wait_for_an_idle_client_that_never_reads() -> None:
    """The server stops although an idle pooled connection neither acknowledges the GOAWAY nor closes."""
    bench = await serving()
    client = await WireClient.connect(bench.port)
    await client.answer(client.call())
    async with asyncio.timeout(LINGER_NS / 1e9 - 5):
        await bench.stop(3600)
    assert await client.until(frames.GOAWAY) is not None
    await client.close()


@pytest.mark.slow
async def test_goaway_is_sent_twice() -> None:
    """The first GOAWAY has the highest stream id, so calls in transit are served; the second has the last (RFC 9113 §6.8)."""
    bench = await serving()
    client = await WireClient.connect(bench.port)
    await client.answer(client.call())
    stopping = asyncio.get_running_loop().create_task(bench.stop(5))
    first = await client.until(frames.GOAWAY)
    ping = await client.until(frames.PING)
    assert first is not None
    assert ping is not None
    assert 0x7FFF_FFFF == int.from_bytes(first.payload[:4], "big")
    late = client.call()
    client.send(frames.frame(frames.PING, frames.ACK, 0, ping.payload))
    last_ids: list[int] = []
    fields: dict[str, str] = {}
    while (found := await client.frame()) is not None:
        if found.kind == frames.GOAWAY:
            last_ids.append(int.from_bytes(found.payload[:4], "big"))
        elif found.kind == frames.HEADERS:
            fields |= {str(name): str(value) for name, value in client.decoder.decode(found.payload)}
    assert ([late], "0") == (last_ids, fields["grpc-status"])
    await stopping
    await client.close()


@pytest.mark.slow
@pytest.mark.parametrize("pause", [0, 2.5])
async def test_last_responses_reach_a_client_that_reads_slowly(pause: float) -> None:
    """The socket stays open while a slow client reads, because closing it would make TCP drop the unread responses."""
    size, gets = 200 << 10, 30
    bench = await serving()
    await bench.kv.Put(kv_pb2.PutRequest(key=b"k", value=bytes(size)))
    await bench.channel.close()
    client = await WireClient.connect(
        bench.port, {frames.INITIAL_WINDOW_SIZE: 1 << 24}, limit=1 << 14, receive_buffer=32 << 10
    )
    client.send(frames.window_update(0, 1 << 24))
    message = kv_pb2.GetRequest(key=b"k").SerializeToString()
    with client.call_all():  # with responses in flight that nobody reads, the server would not read further calls
        for _ in range(gets):
            client.call(message, request_fields(GET.encode()))
    await until(lambda: len(bench.node.requests) == 1 + gets)
    stopping = asyncio.get_running_loop().create_task(bench.stop(20))
    await asyncio.sleep(pause)
    data, statuses = 0, list[str]()
    while (found := await client.frame()) is not None:
        await asyncio.sleep(0.002)
        if found.kind == frames.PING:
            client.send(frames.frame(frames.PING, frames.ACK, 0, found.payload))
        elif found.kind == frames.DATA:
            data += len(found.payload)
            client.send(frames.window_update(0, len(found.payload)))
        elif found.kind == frames.HEADERS:
            statuses += [str(value) for name, value in client.decoder.decode(found.payload) if name == "grpc-status"]
    assert ["0"] * gets == statuses, f"{data} bytes of {gets * size} arrived"
    await client.close()
    await stopping


async def test_keepalive_pings_of_an_idle_client_are_acknowledged() -> None:
    """Pings on a connection without calls are acknowledged with their payload (RFC 9113 §6.7)."""
    bench = await serving()
    client = await WireClient.connect(bench.port)
    for number in range(50):
        client.send(frames.frame(frames.PING, 0, 0, b"%08d" % number))
        response = await client.until(frames.PING)
        assert response is not None, f"hung up on after {number} pings"
        assert (frames.ACK, b"%08d" % number) == (response.flags, response.payload)
    fields, _ = await client.answer(client.call())
    assert "0" == fields["grpc-status"]
    await client.close()
    await bench.stop(0)


@pytest.mark.parametrize(
    ("more", "status"),
    [((b"grpc-encoding", b"snappy"), "12"), ((b"grpc-timeout", b"1x"), "13"), ((b"grpc-timeout", b"0n"), "4")],
)
async def test_bad_request_headers_get_their_status(more: tuple[bytes, bytes], status: str) -> None:
    """An unknown compression, a malformed timeout and an expired timeout each get their own status."""
    bench = await serving()
    client = await WireClient.connect(bench.port)
    fields, _ = await client.answer(client.call(fields=request_fields(SHARD_MAP, more)))
    assert status == fields["grpc-status"]
    assert "identity,gzip" == fields["grpc-accept-encoding"]
    await client.close()
    await bench.stop(0)


@pytest.mark.parametrize("data", [b"", frame_message(b"") * 2, frame_message(b"abc")[:-1]])
async def test_a_unary_request_is_one_message(data: bytes) -> None:
    """A unary request with no message, two or half of one gets INTERNAL and does not reach the handler."""
    bench = await serving()
    client = await WireClient.connect(bench.port)
    stream_id = client.open()
    client.send(frames.frame(frames.DATA, frames.END_STREAM, stream_id, data))
    fields, _ = await client.answer(stream_id)
    assert "13" == fields["grpc-status"]
    await client.close()
    await bench.stop(0)
