"""An HTTP/2 client that writes frames by hand, so that a test can send what no correct client would."""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from hpack import Decoder as OracleDecoder

from raftcache.net.http2 import frames
from raftcache.net.http2.grpc_wire import frame_message
from raftcache.net.http2.hpack import Fields, HpackEncoder

SHARD_MAP = b"/raftcache.v1.KvService/ShardMap"
PUT = b"/raftcache.v1.KvService/Put"
PIPELINE = b"/raftcache.v1.KvService/Pipeline"


@dataclass
class Frame:
    """A frame that was received."""

    kind: int
    flags: int
    stream_id: int
    payload: bytes


def request_fields(path: bytes = SHARD_MAP, *more: tuple[bytes, bytes]) -> Fields:
    """Returns the header list of a gRPC request to `path`, followed by `more`."""
    return (
        (b":method", b"POST"),
        (b":scheme", b"http"),
        (b":path", path),
        (b":authority", b"test"),
        (b"te", b"trailers"),
        (b"content-type", b"application/grpc"),
        *more,
    )


@dataclass
class WireClient:
    """One HTTP/2 connection that a test drives frame by frame. It reads only on request."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    encoder: HpackEncoder = field(default_factory=HpackEncoder)
    decoder: OracleDecoder = field(default_factory=OracleDecoder)
    next_id: int = 1
    _together: list[bytes] | None = None

    @classmethod
    async def connect(
        cls, port: int, settings: dict[int, int] | None = None, *, limit: int = 1 << 24, receive_buffer: int = 0
    ) -> "WireClient":
        """Opens a connection, and sends the preface and `settings`. `receive_buffer` is the socket's buffer in bytes; 0
        leaves it to the kernel.
        """
        reader, writer = await asyncio.open_connection("127.0.0.1", port, limit=limit)
        if receive_buffer:
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_buffer)
        client = cls(reader, writer)
        client.send(frames.PREFACE + frames.settings(settings or {}))
        return client

    def send(self, data: bytes) -> None:
        if self._together is None:
            self.writer.write(data)
        else:
            self._together.append(data)

    @contextmanager
    def call_all(self) -> Iterator[None]:
        """Sends everything inside the block in one write, so that the server reads all of it before it responds."""
        self._together = parts = list[bytes]()
        yield
        self._together = None
        self.send(b"".join(parts))

    def open(self, fields: Fields | None = None, *, end: bool = False) -> int:
        """Opens a stream with a HEADERS frame, and returns its id."""
        stream_id, self.next_id = self.next_id, self.next_id + 2
        block = self.encoder.encode(fields or request_fields())
        self.send(frames.headers(stream_id, block, end_stream=end, frame_bytes_max=16_384))
        return stream_id

    def call(self, message: bytes = b"", fields: Fields | None = None) -> int:
        """Sends a whole unary call, and returns its stream id."""
        stream_id = self.open(fields)
        self.send(frames.frame(frames.DATA, frames.END_STREAM, stream_id, frame_message(message)))
        return stream_id

    async def frame(self) -> Frame | None:
        """Returns the next frame, or None at the end of the connection."""
        async with asyncio.timeout(60):
            try:
                head = await self.reader.readexactly(frames.FRAME_HEADER_BYTES)
                upper, lower, kind, flags, stream_id = frames.FRAME_HEADER.unpack(head)
                return Frame(kind, flags, stream_id, await self.reader.readexactly(upper << 8 | lower))
            except (asyncio.IncompleteReadError, ConnectionError):
                return None

    async def until(self, kind: int, stream_id: int | None = None) -> Frame | None:
        """Reads on to a frame of this kind; None if the connection ends before."""
        while (found := await self.frame()) is not None:
            if found.kind == kind and stream_id in (None, found.stream_id):
                return found
        return None

    async def goaway(self) -> int | None:
        """Returns the error code of the next GOAWAY, or None if the connection ends first."""
        found = await self.until(frames.GOAWAY)
        return None if found is None else int.from_bytes(found.payload[4:8], "big")

    async def reset_code(self, stream_id: int) -> int | None:
        """Returns the error code of the stream's RST_STREAM, or None if the connection ends first."""
        found = await self.until(frames.RST_STREAM, stream_id)
        return None if found is None else int.from_bytes(found.payload, "big")

    async def answer(self, stream_id: int) -> tuple[dict[str, str], bytes]:
        """Reads to the end of the stream, and returns its header and trailer fields and its data."""
        fields: dict[str, str] = {}
        data = b""
        while (found := await self.frame()) is not None:
            if found.kind == frames.HEADERS:
                decoded = self.decoder.decode(found.payload)
                if found.stream_id == stream_id:
                    fields |= {str(name): str(value) for name, value in decoded}
            elif found.kind == frames.DATA and found.stream_id == stream_id:
                data += found.payload
            if found.stream_id == stream_id and found.kind in (frames.HEADERS, frames.DATA):
                if found.flags & frames.END_STREAM:
                    break
        return fields, data

    async def round_trip(self) -> bool:
        """Sends a PING, and returns whether it was acknowledged. If so, the server has handled everything sent
        before.
        """
        self.send(frames.frame(frames.PING, 0, 0, b"finished"))
        while (found := await self.until(frames.PING)) is not None:
            if found.payload == b"finished":
                return True
        return False

    async def close(self) -> None:
        self.writer.close()
        try:
            await self.writer.wait_closed()
        except ConnectionError:
            return
