"""A gRPC client's side of one HTTP/2 connection, without I/O: bytes in, events out.

    open(message) ──► outgoing bytes          receive(bytes) ──► [(stream, message) | (stream, status)]

It exists because grpcio's own client costs more than the servers it would measure, and because `raftcache.net.http2` is a part of what is
measured: the generator shares no code with it, and is the same for etcd. It does what a load generator needs: many requests of one method, each a message that is framed already, unary or as a stream; the statuses of all of them; flow control.

Rules of this file:
- every response's gRPC status is read and reported: a load that fails fast must not look fast;
- the peer is trusted to speak HTTP/2 correctly; what it does that is not understood raises `ProtocolError`;
- every unary call has a deadline that differs from the last one's, encoded as grpc-go encodes it (`unary_blocks`);
- frames are written into one list, which leaves in one write.

RFC 9113; the gRPC mapping is grpc's `doc/PROTOCOL-HTTP2.md`.
"""

import functools
import itertools
import random
import struct
from collections import deque
from collections.abc import Iterator
from typing import TypeAlias

import hpack

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(10)
END_STREAM, ACK, END_HEADERS, PADDED, PRIORITISED = 0x1, 0x1, 0x4, 0x8, 0x20
HEADER_TABLE_SIZE, ENABLE_PUSH, MAX_CONCURRENT_STREAMS, INITIAL_WINDOW_SIZE, MAX_FRAME_SIZE = range(1, 6)

FRAME_HEADER_BYTES = 9
WINDOW_DEFAULT = 65_535
WINDOW_MAX = (1 << 31) - 1
"""Our receive window: the largest that HTTP/2 allows, so that flow control never holds the server up."""
TABLE_DEFAULT = 4_096
TIMEOUT_US = 10_000_000
"""The timeout of a unary call, which is also what a node gives to a call without one."""
DISTINCT_TIMEOUTS = 1_200
"""The number of calls after which the timeouts repeat. It is far more than an HPACK table holds."""
STATUS_NONE = -1
"""The stream was reset, or ended without a `grpc-status`."""

Event: TypeAlias = tuple[int, bytes | None, int]
"""A stream id, then either a message and 0, or None and the gRPC status with which the stream ended."""

_FRAME = struct.Struct(">IBI")
_SETTING = struct.Struct(">HI")
_LONG = struct.Struct(">I")


class ProtocolError(Exception):
    """The server did what this client does not understand, or ended the connection."""


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    """Returns one encoded HTTP/2 frame."""
    return _FRAME.pack(len(payload) << 8 | kind, flags, stream) + payload


class Connection:
    """The client side of one HTTP/2 connection that calls one gRPC method. It does no I/O: bytes go in, and events come
    out.
    """

    def __init__(
        self, authority: str, path: str, *, deadlines: bool = True, authorization: str = "", keyed: bool = False
    ) -> None:
        """Creates a connection that calls the method `path`. Without `deadlines`, its unary calls have none.
        `authorization` is the value of that header in its unary calls, or "" for no such header. If `keyed`, each has
        a new idempotency key.
        """
        self._unary_blocks = unary_blocks(
            authority, path, deadlines=deadlines, authorization=authorization, keyed=keyed
        )
        self._stream_block = stream_block(authority, path)
        self._next_stream = 1
        self._buffer = b""
        self._messages: dict[int, bytearray] = {}
        """Bytes of messages that are not complete, by stream."""
        self._statuses: dict[bytes, int | None] = {}
        """A cache of the gRPC status in each distinct header block, or None if it has none."""
        self._window = WINDOW_DEFAULT
        """Bytes that may be sent on the connection."""
        self._initial_window = WINDOW_DEFAULT
        self._windows: dict[int, int] = {}
        """The send window of each stream that still has data to send, in bytes."""
        self._blocked: deque[tuple[int, bytes, bool]] = deque()
        """The data that waits for a send window: the stream id, the bytes, and whether the stream ends after them."""
        self._frame_bytes_max = 16_384
        self._received = 0
        """Bytes of DATA since the connection's window was last enlarged."""
        settings = _SETTING.pack(HEADER_TABLE_SIZE, 0) + _SETTING.pack(ENABLE_PUSH, 0)
        self._outgoing = [
            PREFACE,
            frame(SETTINGS, 0, 0, settings + _SETTING.pack(INITIAL_WINDOW_SIZE, WINDOW_MAX)),
            frame(WINDOW_UPDATE, 0, 0, _LONG.pack(WINDOW_MAX - WINDOW_DEFAULT)),
        ]

    def take_outgoing(self) -> bytes:
        """Returns the bytes that must be written to the socket now, and forgets them."""
        outgoing = b"".join(self._outgoing)
        self._outgoing.clear()
        return outgoing

    # --- Out ----------------------------------------------------------------------------------------------------------

    def open(self, data: bytes, *, end: bool = True) -> int:
        """Starts a stream with a framed message; returns its number. `end`: there will be no other message."""
        stream = self._next_stream
        self._next_stream += 2
        block = next(self._unary_blocks) if end else self._stream_block
        self._outgoing.append(_FRAME.pack(len(block) << 8 | HEADERS, END_HEADERS, stream) + block)
        size = len(data)
        if (
            end
            and not self._blocked
            and size <= self._frame_bytes_max
            and size <= min(self._window, self._initial_window)
        ):
            # The usual case: one frame, and the stream needs no window of its own.
            self._window -= size
            self._outgoing.append(_FRAME.pack(size << 8, END_STREAM, stream) + data)
            return stream
        self._windows[stream] = self._initial_window
        self.send(stream, data, end=end)
        return stream

    def send(self, stream: int, data: bytes, *, end: bool = False) -> None:
        """Sends another framed message on an open stream."""
        self._blocked.append((stream, data, end))
        self._send_blocked()

    def half_close(self, stream: int) -> None:
        """Ends the sending side of a stream."""
        self.send(stream, b"", end=True)

    def _send_blocked(self) -> None:
        """Sends what the windows allow. Streams wait for each other, which a load generator can live with."""
        while self._blocked:
            stream, data, end = self._blocked[0]
            window = self._windows.get(stream)
            if window is None:
                # The stream ended from the other side meanwhile.
                self._blocked.popleft()
                continue
            size = min(len(data), self._window, window, self._frame_bytes_max)
            if size <= 0 and data:
                return
            self._window -= size
            self._windows[stream] = window - size
            last = size == len(data)
            self._outgoing.append(frame(DATA, END_STREAM if end and last else 0, stream, data[:size]))
            if last:
                self._blocked.popleft()
                if end:
                    del self._windows[stream]
            else:
                self._blocked[0] = (stream, data[size:], end)

    # --- In -----------------------------------------------------------------------------------------------------------

    def receive(self, data: bytes) -> list[Event]:
        """Takes what was read; returns messages and ends of streams. Raises: `ProtocolError`."""
        if self._buffer:
            data = self._buffer + data
        events: list[Event] = []
        position, size = 0, len(data)
        while position + FRAME_HEADER_BYTES <= size:
            word, flags, stream = _FRAME.unpack_from(data, position)
            end = position + FRAME_HEADER_BYTES + (word >> 8)
            if end > size:
                break
            payload = data[position + FRAME_HEADER_BYTES : end]
            kind = word & 0xFF
            if kind == DATA:
                self._on_data(events, stream, flags, payload)
            elif kind == HEADERS:
                self._on_headers(events, stream, flags, payload)
            else:
                self._on_control(events, kind, flags, stream, payload)
            position = end
        self._buffer = data[position:]
        return events

    def _on_data(self, events: list[Event], stream: int, flags: int, payload: bytes) -> None:
        self._received += len(payload)
        if self._received > WINDOW_MAX // 2:
            self._outgoing.append(frame(WINDOW_UPDATE, 0, 0, _LONG.pack(self._received)))
            self._received = 0
        if flags & PADDED:
            payload = payload[1 : len(payload) - payload[0]]
        partial = self._messages.get(stream)
        if partial is None and len(payload) >= 5 and int.from_bytes(payload[1:5], "big") == len(payload) - 5:
            events.append((stream, payload[5:], 0))
        elif payload:
            if partial is None:
                partial = self._messages[stream] = bytearray()
            partial += payload
            while len(partial) >= 5:
                end = 5 + int.from_bytes(partial[1:5], "big")
                if len(partial) < end:
                    break
                events.append((stream, bytes(partial[5:end]), 0))
                del partial[:end]
            if not partial:
                del self._messages[stream]
        if flags & END_STREAM:
            self._end(events, stream, STATUS_NONE)

    def _on_headers(self, events: list[Event], stream: int, flags: int, payload: bytes) -> None:
        if not flags & END_HEADERS:
            raise ProtocolError("a header block in several frames")
        if flags & PADDED:
            payload = payload[1 : len(payload) - payload[0]]
        if flags & PRIORITISED:
            payload = payload[5:]
        if payload in self._statuses:
            status = self._statuses[payload]
        else:
            status = self._statuses[payload] = _status_of(payload)
        if flags & END_STREAM:
            self._end(events, stream, STATUS_NONE if status is None else status)

    def _end(self, events: list[Event], stream: int, status: int) -> None:
        self._messages.pop(stream, None)
        self._windows.pop(stream, None)
        events.append((stream, None, status))

    def _on_control(self, events: list[Event], kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == WINDOW_UPDATE:
            (more,) = _LONG.unpack(payload)
            if stream == 0:
                self._window += more
            elif stream in self._windows:
                self._windows[stream] += more
            self._send_blocked()
        elif kind == SETTINGS:
            if not flags & ACK:
                self._on_settings(payload)
                self._outgoing.append(frame(SETTINGS, ACK, 0))
        elif kind == PING:
            if not flags & ACK:
                self._outgoing.append(frame(PING, ACK, 0, payload))
        elif kind == RST_STREAM:
            self._end(events, stream, STATUS_NONE)
        elif kind == GOAWAY:
            raise ProtocolError(f"the server ends the connection: {payload[4:]!r}")
        elif kind in (PUSH_PROMISE, CONTINUATION):
            raise ProtocolError(f"a frame of kind {kind}")
        # RFC 9113 section 4.1: others are ignored, PRIORITY among them.

    def _on_settings(self, payload: bytes) -> None:
        for identifier, value in _SETTING.iter_unpack(payload):
            if identifier == INITIAL_WINDOW_SIZE:
                for stream in self._windows:
                    self._windows[stream] += value - self._initial_window
                self._initial_window = value
            elif identifier == MAX_FRAME_SIZE:
                self._frame_bytes_max = value
            elif identifier == HEADER_TABLE_SIZE and value < TABLE_DEFAULT:
                raise ProtocolError(f"the server keeps a header table of {value} bytes only")
        self._send_blocked()


def unary_blocks(
    authority: str, path: str, *, deadlines: bool = True, authorization: str = "", keyed: bool = False
) -> Iterator[bytes]:
    """Yields the header blocks of the unary calls on one connection, without end. They must be sent in this order.

    They are encoded as grpc-go does it: every header is Huffman-coded and added to the server's HPACK table, even
    `grpc-timeout`, which has microseconds and differs in each call. So the indexes of the other headers shift with each
    call, and after about 70 calls those headers are evicted and sent again.
    """
    fields = _request_fields(authority, path) + ([("authorization", authorization)] if authorization else [])
    if keyed:
        return _blocks_with_keys(tuple(fields))
    if deadlines:
        # The first block refers to no earlier one, so the sequence may begin again.
        return itertools.cycle(_blocks_with_deadlines(tuple(fields)))
    encoder = hpack.Encoder()
    return itertools.chain([encoder.encode(fields)], itertools.repeat(encoder.encode(fields)))


def stream_block(authority: str, path: str) -> bytes:
    """Returns the header block of a streaming call. It has no deadline, and does not use the server's HPACK table."""
    fields = [hpack.NeverIndexedHeaderTuple(*field) for field in _request_fields(authority, path)]
    return hpack.Encoder().encode(fields)


@functools.cache
def _blocks_with_deadlines(fields: tuple[tuple[str, str], ...]) -> list[bytes]:
    """Returns the header blocks of `DISTINCT_TIMEOUTS` consecutive calls with the headers `fields`. They are encoded before the load begins,
    because that takes longer than a call.
    """
    encoder = hpack.Encoder()
    timeouts_us = range(TIMEOUT_US - DISTINCT_TIMEOUTS, TIMEOUT_US)
    return [encoder.encode([*fields, ("grpc-timeout", f"{timeout_us}u")]) for timeout_us in timeouts_us]


def _blocks_with_keys(fields: tuple[tuple[str, str], ...]) -> Iterator[bytes]:
    """Yields header blocks with a deadline and a random `idempotency-key` of 36 characters, which is a UUID's length."""
    beginnings, groups = _keyed_block_parts(fields)
    return (beginning + b"".join(random.choices(groups, k=9)) for beginning in itertools.cycle(beginnings))


@functools.cache
def _keyed_block_parts(fields: tuple[tuple[str, str], ...]) -> tuple[list[bytes], list[bytes]]:
    """Returns header blocks that lack the value of their key, and groups of four Huffman-coded characters to complete them."""
    alphabet, encoder = "3456789bdf-", hpack.Encoder()  # Each of these characters has a code of six bits.
    beginnings = []
    for timeout_us in range(TIMEOUT_US - DISTINCT_TIMEOUTS, TIMEOUT_US):
        key = "".join(random.choices(alphabet, k=36))
        beginnings.append(encoder.encode([*fields, ("grpc-timeout", f"{timeout_us}u"), ("idempotency-key", key)])[:-27])
    return beginnings, [
        encoder.huffman_coder.encode(bytes(each)) for each in itertools.product(alphabet.encode(), repeat=4)
    ]


def _request_fields(authority: str, path: str) -> list[tuple[str, str]]:
    """Returns the headers that grpc-go sends with every call of the method `path`, in its order."""
    return [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", path),
        (":authority", authority),
        ("content-type", "application/grpc"),
        ("user-agent", "raftcache-load"),
        ("te", "trailers"),
    ]


def _status_of(block: bytes) -> int | None:
    """Returns the gRPC status in a response's header block. The server keeps no HPACK table, so each block stands alone."""
    decoder = hpack.Decoder()
    decoder.max_allowed_table_size = decoder.header_table_size = 0
    try:
        fields = decoder.decode(block)
    except hpack.HPACKError as error:
        raise ProtocolError(f"header block {block.hex()}: {error}") from error
    for name, value in fields:
        if name == ":status" and value != "200":
            raise ProtocolError(f"the server responds with HTTP status {value}")
        if name == "grpc-status":
            return int(value)
    return None
