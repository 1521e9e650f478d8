"""Known attacks on HTTP/2: the attacker is disconnected, memory stays bounded, and other clients are served meanwhile."""

import asyncio
import tracemalloc
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

import pytest

from raftcache.config.settings import LimitsSection
from raftcache.gateway.grpc.server import http2_connection, http2_socket
from raftcache.net.http2 import frames
from raftcache.net.http2.errors import (
    COMPRESSION_ERROR,
    ENHANCE_YOUR_CALM,
    FLOW_CONTROL_ERROR,
    FRAME_SIZE_ERROR,
    PROTOCOL_ERROR,
    REFUSED_STREAM,
)
from raftcache.net.http2.grpc_wire import frame_message
from raftcache.net.http2.sender import Http2Sender
from raftcache.net.http2.stream import Http2Stream
from raftcache.v1 import kv_pb2
from tests.framework.gateway.grpc_server import ServerHarness, serving, until
from tests.framework.network.raw_http2_client import PUT, WireClient, request_fields

MEMORY_MAX = 64 << 20
"""What an attack may make the process allocate, the attacker's own buffers included."""


@dataclass
class Scene:
    """A gRPC server, a well-behaved client, and the number of its calls that got a response."""

    bench: ServerHarness
    answered: int = 0
    attackers: list[WireClient] = field(default_factory=list)

    async def attacker(self, settings: dict[int, int] | None = None, *, receive_buffer: int = 0) -> WireClient:
        self.attackers.append(await WireClient.connect(self.bench.port, settings, receive_buffer=receive_buffer))
        return self.attackers[-1]


@asynccontextmanager
async def scene(*, behaved: bool = True, limits: LimitsSection | None = None) -> AsyncIterator[Scene]:
    """Runs a gRPC server and a well-behaved client beside what the test does. The client must be served to the end."""
    found = Scene(await serving(limits=limits or LimitsSection()))
    stopping = asyncio.Event()

    async def behave() -> None:
        client = await found.attacker()
        while not stopping.is_set():
            fields, data = await client.answer(client.call())
            assert "0" == fields["grpc-status"]
            # Without it 64 KiB of responses close the connection's window, and this client waits for itself.
            client.send(frames.window_update(0, len(data)))
            found.answered += 1
            await asyncio.sleep(0)

    tracemalloc.start()
    try:
        async with asyncio.TaskGroup() as tasks:
            if behaved:
                tasks.create_task(behave())
                await until(lambda: found.answered > 0)
            yield found
            before = found.answered
            await until(lambda: not behaved or found.answered > before + 3)
            stopping.set()
        _, peak = tracemalloc.get_traced_memory()
        assert peak < MEMORY_MAX, f"{peak} bytes"
    finally:
        tracemalloc.stop()
        for attacker in found.attackers:
            attacker.writer.transport.abort()
            await attacker.close()
        await found.bench.stop()


async def flooded(found: Scene, flood: Callable[[WireClient, int], None], *, count: int) -> int | None:
    """Sends `count` pieces of a flood, some at a time, until the server has had enough. The code it gave."""
    client = await found.attacker()
    goaway = asyncio.get_running_loop().create_task(client.goaway())
    for number in range(count):
        flood(client, number)
        if number % 100 == 99:
            try:
                await client.writer.drain()
            except ConnectionError:
                break
            await asyncio.sleep(0)
            if goaway.done():
                break
    code = await goaway
    await client.close()
    return code


@pytest.mark.slow
async def test_rapid_reset_cve_2023_44487() -> None:
    """A client that opens and resets streams at once is disconnected, and the calls in flight stay few."""

    def flood(client: WireClient, _: int) -> None:
        stream_id = client.call(kv_pb2.PutRequest(key=b"k", value=b"v").SerializeToString(), request_fields(PUT))
        client.send(frames.rst_stream(stream_id, 8))

    async with scene() as found:
        assert ENHANCE_YOUR_CALM == await flooded(found, flood, count=50_000)
        assert found.bench.clients.resources.calls.total <= 1


@pytest.mark.slow
async def test_reset_flood_cve_2019_9514() -> None:
    """Streams that the server resets because of broken requests count against the client like its own resets."""

    def flood(client: WireClient, _: int) -> None:
        client.open(((b":method", b"POST"), (b"Upper", b"case")))

    async with scene() as found:
        assert ENHANCE_YOUR_CALM == await flooded(found, flood, count=50_000)


@pytest.mark.slow
async def test_made_you_reset_cve_2025_8671() -> None:
    """A client that sends valid requests and then forces the server to reset them is disconnected."""

    def flood(client: WireClient, _: int) -> None:
        client.send(frames.window_update(client.open(), 0))

    async with scene() as found:
        assert ENHANCE_YOUR_CALM == await flooded(found, flood, count=50_000)


WATCH = b"/grpc.health.v1.Health/Watch"
ENDS = {
    "the client resets it": frames.rst_stream(1, 8),
    "the server must reset it": frames.window_update(1, 0),
    "the connection ends": frames.frame(frames.PING, 0, 0, b""),
}


@pytest.mark.slow
@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize("path", [PUT, WATCH, b"/a/Missing"], ids=["unary", "stream", "unknown"])
async def test_a_call_that_is_reset_in_the_same_read_is_never_started(path: bytes, end: str) -> None:
    """The call reaches no handler, its stream gets at most a reset, and nothing follows the last GOAWAY."""
    bench = await serving()
    client = await WireClient.connect(bench.port)
    block = client.encoder.encode(request_fields(path))
    call = frames.headers(1, block, end_stream=False, frame_bytes_max=16_384)
    call += frames.frame(frames.DATA, frames.END_STREAM, 1, frame_message(b""))
    client.send(call + ENDS[end] + frames.frame(frames.PING, 0, 0, b"finished"))
    kinds = []
    while (found := await client.frame()) is not None:
        if found.stream_id:
            kinds.append(found.kind)
        if found.kind == frames.PING:
            break
    assert [frames.RST_STREAM] * (end == "the server must reset it") == kinds
    assert ([], 0) == (bench.bugs, bench.clients.resources.calls.total)
    await client.close()
    await bench.stop()


async def test_continuation_flood_cve_2024_27316() -> None:
    """A client whose header block never ends is disconnected."""
    async with scene() as found:
        client = await found.attacker()
        client.send(frames.frame(frames.HEADERS, 0, 1, b"\x82"))
        for _ in range(100):
            client.send(frames.frame(frames.CONTINUATION, 0, 1, b"\x00\x01a" + b"\x7f\x81\x1f" + bytes(4_000)))
        assert ENHANCE_YOUR_CALM == await client.goaway()


async def test_empty_continuation_flood() -> None:
    """A flood of empty CONTINUATION frames is stopped too, because frames are counted as well as bytes."""
    async with scene() as found:
        client = await found.attacker()
        client.send(frames.frame(frames.HEADERS, 0, 1, b"\x82"))
        client.send(frames.frame(frames.CONTINUATION, 0, 1, b"") * 1_000)
        assert ENHANCE_YOUR_CALM == await client.goaway()


async def test_hpack_bomb_cve_2016_6581() -> None:
    """Headers that refer to one large table entry thousands of times are refused at the limit and never built."""
    async with scene() as found:
        client = await found.attacker()
        block = client.encoder.encode(request_fields()) + b"\x40\x01a\x7f\xa1\x1e" + b"b" * 4_000
        client.send(frames.headers(1, block + b"\xbe" * 12_000, end_stream=True, frame_bytes_max=16_384))
        fields, _ = await client.answer(1)
        assert ("8", "200") == (fields["grpc-status"], fields[":status"])
        # The connection, whose tables are still in step, goes on.
        client.next_id = 3
        assert await client.round_trip()


@pytest.mark.slow
async def test_zero_length_header_leak_cve_2019_9516() -> None:
    """Header fields without name or value count 32 bytes each, and are refused."""
    async with scene() as found:
        client = await found.attacker()
        client.send(frames.headers(1, b"\x00\x00\x00" * 5_000, end_stream=True, frame_bytes_max=16_384))
        fields, _ = await client.answer(1)
        assert "8" == fields["grpc-status"]
        assert found.bench.clients.resources.calls.total <= 1


@pytest.mark.slow
async def test_ping_flood_cve_2019_9512() -> None:
    """A client that floods the server with pings and makes no calls is disconnected."""

    def flood(client: WireClient, _: int) -> None:
        client.send(frames.frame(frames.PING, 0, 0, b"12345678"))

    async with scene() as found:
        assert ENHANCE_YOUR_CALM == await flooded(found, flood, count=100_000)


async def test_settings_flood_cve_2019_9515() -> None:
    """A client that floods the server with SETTINGS frames is disconnected."""

    def flood(client: WireClient, number: int) -> None:
        client.send(frames.settings({frames.INITIAL_WINDOW_SIZE: number}))

    async with scene() as found:
        assert ENHANCE_YOUR_CALM == await flooded(found, flood, count=10_000)


@pytest.mark.slow
@pytest.mark.interpreted
async def test_a_setting_repeated_in_one_frame_is_applied_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """The windows of all streams are adjusted once per SETTINGS frame, however often it repeats the setting."""
    moved: list[int] = []
    move = Http2Sender.on_initial_window

    def counted(self: Http2Sender, size: int, streams: list[Http2Stream]) -> None:
        moved.append(size)
        move(self, size, streams)

    monkeypatch.setattr(Http2Sender, "on_initial_window", counted)
    async with scene() as found:
        client = await found.attacker()
        for _ in range(900):
            client.open()
        client.send(
            frames.frame(frames.SETTINGS, 0, 0, (b"\x00\x04\x00\x00\x10\x00" + b"\x00\x04\x00\x00\x20\x00") * 1_300)
        )
        assert await client.round_trip()
        assert [0x2000] == moved
        await client.close()


async def test_priority_flood_cve_2019_9513() -> None:
    """A client that floods the server with PRIORITY frames is disconnected."""

    def flood(client: WireClient, number: int) -> None:
        client.send(frames.frame(frames.PRIORITY, 0, 2 * number + 1, b"\x00\x00\x00\x00\x10"))

    async with scene() as found:
        assert ENHANCE_YOUR_CALM == await flooded(found, flood, count=100_000)


async def test_empty_frames_flood_cve_2019_9518() -> None:
    """A client that floods the server with empty DATA frames is disconnected."""

    def flood(client: WireClient, number: int) -> None:
        if not number:
            client.open()
        client.send(frames.frame(frames.DATA, 0, 1, b""))

    async with scene() as found:
        assert ENHANCE_YOUR_CALM == await flooded(found, flood, count=100_000)


async def test_unknown_frames_flood() -> None:
    """Frames of unknown types are skipped, but only up to a limit."""

    def flood(client: WireClient, _: int) -> None:
        client.send(frames.frame(0xEE, 0, 0, b""))

    async with scene() as found:
        assert ENHANCE_YOUR_CALM == await flooded(found, flood, count=100_000)


@pytest.mark.long
async def test_data_dribble_cve_2019_9511() -> None:
    """A client that opens its window byte by byte gets its response byte by byte, until the server stops it."""
    async with scene() as found:
        client = await found.attacker({frames.INITIAL_WINDOW_SIZE: 0})
        for _ in range(500):
            client.call()
        goaway = asyncio.get_running_loop().create_task(client.goaway())
        for number in range(100_000):
            client.send(frames.window_update(2 * (number % 500) + 1, 1))
            if number % 500 == 0:
                await asyncio.sleep(0)
                if goaway.done():
                    break
        assert ENHANCE_YOUR_CALM == await goaway
        await client.close()


@pytest.mark.slow
async def test_internal_data_buffering_cve_2019_9517() -> None:
    """A client that opens all windows and never reads its socket is disconnected, and its responses are dropped."""
    async with scene(limits=LimitsSection(in_flight_bytes_max=4 << 20)) as found:
        # A receive buffer that may grow takes all 18 MB of responses on some machines: then the server holds none.
        client = await found.attacker({frames.INITIAL_WINDOW_SIZE: (1 << 31) - 1}, receive_buffer=64 << 10)
        client.send(frames.window_update(0, (1 << 31) - 1 - 65_535))
        put = kv_pb2.PutRequest(key=b"k", value=bytes(20 << 10)).SerializeToString()
        stream_id = client.open(request_fields(PUT))
        send_data(client, stream_id, frame_message(put))
        await client.answer(stream_id)
        client.writer.transport.pause_reading()  # type: ignore[attr-defined]
        # All requests precede the first response: once responses wait to be written, the server reads no more of this client.
        found.bench.node.hold = True
        for _ in range(900):
            client.call(kv_pb2.GetRequest(key=b"k").SerializeToString(), request_fields(b"/raftcache.v1.KvService/Get"))
        await until(lambda: len(found.bench.node.held) >= 900)
        found.bench.node.hold = False
        found.bench.node.release()
        await until(lambda: len(found.bench.connections) == 1)
        assert found.bench.clients.resources.buffers.total <= 4 << 20


def send_data(client: WireClient, stream_id: int, data: bytes, *, end: bool = True) -> None:
    """DATA in frames of the largest size."""
    for position in range(0, len(data), 16_384):
        piece = data[position : position + 16_384]
        last = position + len(piece) == len(data)
        client.send(frames.frame(frames.DATA, frames.END_STREAM if last and end else 0, stream_id, piece))


@pytest.mark.slow
async def test_the_largest_connections_are_closed_at_the_memory_limit() -> None:
    """When incomplete requests exceed the memory limit, the connections that hold most are closed until the rest fits."""
    async with scene(limits=LimitsSection(in_flight_bytes_max=1 << 20)) as found:
        clients = [await found.attacker() for _ in range(8)]
        for number, client in reversed(list(enumerate(clients))):
            for _ in range(4 + number):
                send_data(client, client.open(request_fields(PUT)), b"\x00\x00\x07\x00\x00" + bytes(50_000), end=False)
            # The server has it all before the next one sends: which connection holds most does not hang on the order of reads.
            await client.round_trip()
        assert ENHANCE_YOUR_CALM == await clients[-1].goaway()
        assert await clients[0].round_trip()
        assert found.bench.clients.resources.buffers.total <= 1 << 20
        for client in clients:
            await client.close()


@pytest.mark.interpreted
async def test_too_many_streams_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Beyond SETTINGS_MAX_CONCURRENT_STREAMS a stream is refused, with no effect; the others stay."""
    monkeypatch.setattr(http2_socket, "STREAMS_MAX", 10)
    async with scene() as found:
        client = await found.attacker()
        ids = [client.open() for _ in range(11)]
        assert REFUSED_STREAM == await client.reset_code(ids[-1])
        assert await client.round_trip()
        await client.close()


@pytest.mark.slow
@pytest.mark.interpreted
async def test_slow_uploads_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    """A request that does not arrive in time is abandoned, and its stream is closed."""
    monkeypatch.setattr("raftcache.gateway.grpc.server.http2_calls.REQUEST_TIMEOUT_NS", 1)
    async with scene() as found:
        client = await found.attacker()
        stream_id = client.open(request_fields(PUT))
        fields, _ = await client.answer(stream_id)
        assert "4" == fields["grpc-status"]
        await client.close()


@pytest.mark.slow
@pytest.mark.interpreted
async def test_a_silent_connection_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client that connects and sends nothing, or does not acknowledge pings, is disconnected."""
    async with scene(behaved=False) as found:
        monkeypatch.setattr(http2_connection, "PREFACE_TIMEOUT_NS", 1)
        reader, writer = await asyncio.open_connection("127.0.0.1", found.bench.port)
        async with asyncio.timeout(60):
            with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
                await reader.readexactly(1 << 20)
        writer.close()
        await writer.wait_closed()
        monkeypatch.setattr(http2_connection, "KEEPALIVE_TIME_MS", 0)
        client = await found.attacker()
        assert (await client.until(frames.PING)) is not None
        monkeypatch.setattr(http2_connection, "KEEPALIVE_TIMEOUT_MS", 0)
        assert await client.until(frames.GOAWAY) is None
        monkeypatch.undo()


VIOLATIONS = {
    "not HTTP/2": (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", PROTOCOL_ERROR),
    "no SETTINGS first": (frames.PREFACE + frames.frame(frames.PING, 0, 0, bytes(8)), PROTOCOL_ERROR),
}


@pytest.mark.parametrize("what", VIOLATIONS)
async def test_a_bad_preface_ends_the_connection(what: str) -> None:
    """A connection that does not begin with the HTTP/2 preface is closed (RFC 9113 §3.4)."""
    data, code = VIOLATIONS[what]
    async with scene() as found:
        reader, writer = await asyncio.open_connection("127.0.0.1", found.bench.port)
        client = WireClient(reader, writer)
        found.attackers.append(client)
        client.send(data)
        assert code == await client.goaway()
        await client.close()


F = frames.frame
HEAD = frames.headers(1, b"\x83\x86\x84", end_stream=False, frame_bytes_max=16_384)
CONNECTION_ERRORS = {
    "4.2 a frame beyond the limit": (F(frames.DATA, 0, 1, bytes(16_385)), FRAME_SIZE_ERROR),
    "4.3 an undecodable block": (F(frames.HEADERS, 5, 1, b"\xff\xff\xff\xff\xff\xff"), COMPRESSION_ERROR),
    "4.3 index 0": (F(frames.HEADERS, 5, 1, b"\x80"), COMPRESSION_ERROR),
    "5.1 DATA on an idle stream": (F(frames.DATA, 0, 1, b"x"), PROTOCOL_ERROR),
    "5.1 RST_STREAM on an idle stream": (F(frames.RST_STREAM, 0, 1, bytes(4)), PROTOCOL_ERROR),
    "5.1 WINDOW_UPDATE on an idle stream": (F(frames.WINDOW_UPDATE, 0, 1, b"\0\0\0\1"), PROTOCOL_ERROR),
    "5.1.1 an even stream id": (F(frames.HEADERS, 5, 2, b"\x83\x86\x84"), PROTOCOL_ERROR),
    "6.1 DATA on stream 0": (F(frames.DATA, 0, 0, b"x"), PROTOCOL_ERROR),
    "6.1 more padding than payload": (HEAD + F(frames.DATA, 8, 1, b"\x05abc"), PROTOCOL_ERROR),
    "6.2 HEADERS on stream 0": (F(frames.HEADERS, 5, 0, b"\x83\x86\x84"), PROTOCOL_ERROR),
    "6.2 a frame inside of a block": (
        F(frames.HEADERS, 0, 1, b"\x83") + F(frames.PING, 0, 0, bytes(8)),
        PROTOCOL_ERROR,
    ),
    "6.3 PRIORITY on stream 0": (F(frames.PRIORITY, 0, 0, bytes(5)), PROTOCOL_ERROR),
    "6.4 RST_STREAM of three bytes": (HEAD + F(frames.RST_STREAM, 0, 1, bytes(3)), FRAME_SIZE_ERROR),
    "6.5 SETTINGS on a stream": (F(frames.SETTINGS, 0, 1, b""), PROTOCOL_ERROR),
    "6.5 SETTINGS of five bytes": (F(frames.SETTINGS, 0, 0, bytes(5)), FRAME_SIZE_ERROR),
    "6.5 an acknowledgement with settings": (F(frames.SETTINGS, 1, 0, bytes(6)), FRAME_SIZE_ERROR),
    "6.5.2 ENABLE_PUSH of 2": (frames.settings({2: 2}), PROTOCOL_ERROR),
    "6.5.2 a window of 2**31": (frames.settings({4: 1 << 31}), FLOW_CONTROL_ERROR),
    "6.5.2 a frame size of 1": (frames.settings({5: 1}), PROTOCOL_ERROR),
    "6.6 PUSH_PROMISE from a client": (F(frames.PUSH_PROMISE, 4, 1, bytes(8)), PROTOCOL_ERROR),
    "6.7 PING on a stream": (F(frames.PING, 0, 1, bytes(8)), PROTOCOL_ERROR),
    "6.7 PING of seven bytes": (F(frames.PING, 0, 0, bytes(7)), FRAME_SIZE_ERROR),
    "6.8 GOAWAY on a stream": (F(frames.GOAWAY, 0, 1, bytes(8)), PROTOCOL_ERROR),
    "6.9 WINDOW_UPDATE by nothing": (F(frames.WINDOW_UPDATE, 0, 0, bytes(4)), PROTOCOL_ERROR),
    "6.9 WINDOW_UPDATE of three bytes": (F(frames.WINDOW_UPDATE, 0, 0, bytes(3)), FRAME_SIZE_ERROR),
    "6.9.1 a window beyond 2**31-1": (frames.window_update(0, (1 << 31) - 1) * 2, FLOW_CONTROL_ERROR),
    "6.10 CONTINUATION alone": (HEAD + F(frames.CONTINUATION, 4, 1, b""), PROTOCOL_ERROR),
}
"""RFC 9113, by section."""


@pytest.mark.slow
@pytest.mark.parametrize("what", CONNECTION_ERRORS)
async def test_a_connection_error_ends_only_that_connection(what: str) -> None:
    """The GOAWAY has the code of the RFC, and other connections do not notice."""
    data, code = CONNECTION_ERRORS[what]
    async with scene() as found:
        client = await found.attacker()
        client.send(data)
        assert code == await client.goaway()
        await client.close()


BLOCK = b"\x83\x86\x84"  # :method POST, :scheme http, :path /
STREAM_ERRORS = {
    "8.2 an upper-case name": BLOCK + b"\x00\x01A\x01b",
    "8.2.1 a line break in a value": BLOCK + b"\x00\x01a\x03b\r\n",
    "8.2.2 a connection's field": BLOCK + b"\x00\x0aconnection\x01b",
    "8.2.2 te other than trailers": BLOCK + b"\x00\x02te\x04gzip",
    "8.3 a pseudo-header behind a field": BLOCK + b"\x00\x01a\x01b" + b"\x84",
    "8.3 an unknown pseudo-header": BLOCK + b"\x00\x02:a\x01b",
    "8.3 a response's pseudo-header": BLOCK + b"\x88",
    "8.3.1 a repeated pseudo-header": BLOCK + b"\x84",
    "8.3.1 no path": b"\x83\x86",
    "8.3.1 an empty path": b"\x83\x86\x04\x00",
}


@pytest.mark.slow
@pytest.mark.parametrize("what", STREAM_ERRORS)
async def test_a_malformed_request_ends_only_its_stream(what: str) -> None:
    """A malformed request is a stream error PROTOCOL_ERROR; the connection goes on."""
    async with scene() as found:
        client = await found.attacker()
        client.send(frames.headers(1, STREAM_ERRORS[what], end_stream=True, frame_bytes_max=16_384))
        assert PROTOCOL_ERROR == await client.reset_code(1)
        assert await client.round_trip()
        await client.close()
