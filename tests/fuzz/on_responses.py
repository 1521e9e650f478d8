"""Fuzzes the HTTP/2 client connection with raw bytes, and with sequences of frames that a mutator keeps plausible.

An input is three bytes of options, followed by what a server sends. The client has a fast path for responses that match
the pattern of an earlier one. Each input is played with and without that path, and both must have the same outcome.
"""

import random
from collections.abc import Callable
from typing import Final

from raftcache.net.http2 import frames, headers
from raftcache.net.http2.client import Http2ClientConnection
from raftcache.net.http2.connection import Http2Limits
from raftcache.net.http2.errors import CANCEL, REFUSED_STREAM
from raftcache.net.http2.grpc_client import parse_response_head, status_of
from raftcache.net.http2.grpc_wire import MessageReader, WireError, frame_message
from raftcache.net.http2.hpack import HeaderList
from raftcache.net.http2.sender import RequestTemplate
from raftcache.net.http2.stream import (
    ConnectionEnded,
    DataReceived,
    GoawayReceived,
    HeadersReceived,
    Http2Event,
    Http2Stream,
    PingAcknowledged,
    StreamRefused,
    StreamReset,
    TrailersReceived,
)
from tests.framework.network.raw_http2_client import request_fields
from tests.fuzz.invariants import RequestReader, check_connection
from tests.fuzz.on_frames import Frame, mutate_frames, new_frames

LIMITS: Final = Http2Limits(stream_window=4_096, connection_window=70_000, header_list_bytes_max=2_000)
_CIRCUMSTANCES: Final = 3
_CALLS_MAX: Final = 12
_SHAPES: Final = (RequestTemplate(request_fields()), RequestTemplate(request_fields(b"/a/b")))


class FrameByFrame(Http2ClientConnection):
    """A client connection without the fast path: it parses every response frame by frame."""

    def _learn_pattern(self, head: HeaderList, trailers: HeaderList) -> None:
        pass


def run_responses(data: bytes) -> None:
    """Feeds the input to a client connection. Nothing may raise, its counters must stay consistent, every call must end
    once, and it must write valid HTTP/2.
    """
    outcomes = [_played(data, role(LIMITS, 0)) for role in (Http2ClientConnection, FrameByFrame)]
    assert outcomes[0] == outcomes[1], f"at once: {outcomes[0]}; frame by frame: {outcomes[1]}"


def _played(data: bytes, client: Http2ClientConnection) -> object:
    headers._valid_fields.clear()
    options, cut, pace = (data + bytes(_CIRCUMSTANCES))[:_CIRCUMSTANCES]
    calls = _Calls(client)
    step = cut * cut + 1
    if options & 1:
        client.receive(frames.settings({}), 0)
    if not options & 8:
        calls.begin()
    for number, position in enumerate(range(_CIRCUMSTANCES, len(data), step)):
        if options & 2:
            client.sender.set_writable(bool(number % 3))
        calls.take(client.receive(data[position : position + step], number * (pace << 22)))
        check_connection(client, LIMITS)
        if not options & 4 or number % 4 == 0:
            calls.write()
        if options & 8:
            calls.begin()
        if options & 16 and number == 1:
            calls.give_up()
    calls.take(client.end(0, ""))
    calls.write()
    check_connection(client, LIMITS)
    assert not calls.waiting, f"{calls.waiting} never ended"
    return calls.told, client._window, [(entry.name, entry.value) for entry in client._decoder._table.entries]


class _Calls:
    """A fake application above the client connection. What it sends on a stream depends on the stream's id."""

    def __init__(self, client: Http2ClientConnection) -> None:
        self._client = client
        self._reader = RequestReader()
        self._messages: dict[int, MessageReader] = {}
        """The message reader of each call whose response has begun."""
        self.waiting: dict[int, Http2Stream] = {}
        """Calls that have not ended."""
        self._over = False
        self.told: list[object] = []
        """All events and written bytes of the connection, for comparison with another run."""

    def begin(self) -> None:
        """Starts as many calls as the connection allows."""
        client = self._client
        while client.streams_available > 0 and client.last_stream_id < 2 * _CALLS_MAX - 1:
            stream = client.open()
            self.waiting[stream.id] = stream
            if stream.id % 8 == 3:
                client.sender.request(stream, _SHAPES[1], frame_message(bytes(40_000)))
            elif stream.id % 8 == 5:
                client.sender.send_headers(stream, _SHAPES[0].head)
                client.sender.send_data(stream, [bytes(3_000)] * 3 + [b""])
            else:
                client.sender.request(stream, _SHAPES[stream.id & 2 and 1], frame_message(bytes(stream.id)))

    def give_up(self) -> None:
        """Cancels every second open call."""
        for stream in list(self.waiting.values())[::2]:
            del self.waiting[stream.id]
            self._client.reset(stream, CANCEL)

    def write(self) -> None:
        while data := self._client.sender.data_to_send():
            self._reader.read(data, self._client)
            self.told.append(data)
        for stream in self._client.sender.taken:
            stream.chunks_taken = 0
        self._client.sender.taken.clear()

    def take(self, events: list[Http2Event]) -> None:
        given_up: list[Http2Stream] = []
        for event in events:
            assert not self._over, f"{event} behind the end of the connection"
            match event:
                case ConnectionEnded():
                    self._over = True
                    self.told.append((event.code, event.reason))
                case PingAcknowledged():
                    assert len(event.data) == 8
                case GoawayReceived():
                    assert self._client.streams_available == 0
                    self.told.append((event.code, event.reason))
                case _:
                    assert self.waiting.get(event.stream.id) is event.stream, f"{event}, and nobody waits for it"
                    if self._take_of(event):
                        del self.waiting[event.stream.id]
                    elif event.stream.id % 8 == 7 and len(self._client.streams) > 3:
                        given_up.append(event.stream)
        for stream in given_up:
            if self.waiting.pop(stream.id, None) is not None:
                self._client.reset(stream, CANCEL)
        assert list(self.waiting) == list(self._client.streams), f"{list(self.waiting)}: {list(self._client.streams)}"

    def _take_of(self, event: HeadersReceived | DataReceived | TrailersReceived | StreamReset | StreamRefused) -> bool:
        """Handles an event of one stream, and returns whether its call has ended."""
        stream = event.stream
        match event:
            case HeadersReceived():
                assert stream.id not in self._messages, f"stream {stream.id} was answered twice"
                assert event.ended or event.trailers is None, event
                head = parse_response_head(event.headers)
                status_of((event.trailers or event.headers).fields, head)
                self._messages[stream.id] = MessageReader(2_000, gzip=head.gzip)
                self._read(stream, event.data)
                trailers = event.trailers and event.trailers.fields
                self.told.append((stream.id, event.headers.fields, event.data, event.ended, trailers))
                return event.ended
            case DataReceived():
                assert stream.id in self._messages, f"DATA on stream {stream.id}, whose answer has not begun"
                self._read(stream, event.data)
                self.told.append((stream.id, event.data, event.ended))
                return event.ended
            case TrailersReceived():
                assert stream.id in self._messages, f"trailers on stream {stream.id}, whose answer has not begun"
                self.told.append((stream.id, event.trailers.fields))
            case StreamReset():
                self.told.append((stream.id, event.code))
            case StreamRefused():
                assert stream.id not in self._messages, f"stream {stream.id} was answered in part, and then refused"
                self.told.append((stream.id, "refused"))
        return True

    def _read(self, stream: Http2Stream, data: bytes) -> None:
        reader = self._messages[stream.id]
        try:
            reader.feed(data)
            while reader.next() is not None:
                pass
        except WireError:
            self._messages[stream.id] = MessageReader(2_000, gzip=False)
        if stream.id % 8 == 1:
            self._client.open_window(stream, 10_000)


# --- Mutation ---------------------------------------------------------------------------------------------------------

_HEADS: Final = (
    b"\x88\x0f\x10\x10application/grpc",  # :status 200, and nothing that changes the table
    b"\x88\x5f\x10application/grpc",
    b"\x88\xbe",
    b"\x88",
    b"\x88\x0f\x0d\x016",  # content-length, of a message of one byte
    b"\x08\x03103",
    b"\x8d",
)
_TRAILERS: Final = (
    b"\x00\x0bgrpc-status\x010",
    b"\x40\x0bgrpc-status\x010",
    b"\xbe",
    b"\x00\x0bgrpc-status\x0214\x00\x0cgrpc-message\x03%20",
    b"\x88",
)


def _answer(stream_id: int, head: bytes, body: bytes, last: bytes) -> list[Frame]:
    return [
        (frames.HEADERS, frames.END_HEADERS, stream_id, head),
        (frames.DATA, 0, stream_id, body),
        (frames.HEADERS, frames.END_HEADERS | frames.END_STREAM, stream_id, last),
    ]


def _seed(circumstances: bytes, *found: Frame) -> bytes:
    return circumstances + b"".join(frames.frame(*each) for each in found)


_ALIKE: Final = [_answer(stream_id, _HEADS[0], frame_message(bytes(15)), _TRAILERS[0]) for stream_id in (1, 3, 7, 9)]
SEEDS: Final = (
    # Answers that are alike, each in a piece of its own: the first is read, the others are compared with it.
    _seed(b"\1\x09\0", *(each for answer in _ALIKE for each in answer)),
    # They are alike, and their heads change the table.
    _seed(
        b"\1\x09\0",
        *(each for number in (1, 3, 7) for each in _answer(number, _HEADS[1], frame_message(bytes(16)), _TRAILERS[0])),
    ),
    # Answered in part, and then refused.
    _seed(b"\1\xff\0", _ALIKE[0][0], _ALIKE[0][1], (frames.RST_STREAM, 0, 1, REFUSED_STREAM.to_bytes(4, "big"))),
    # A GOAWAY in the middle of a response: one stream goes on, and the others are refused.
    _seed(b"\1\xff\0", *_ALIKE[0][:2], (frames.GOAWAY, 0, 0, b"\0\0\0\1" + bytes(4)), _ALIKE[0][2]),
)


def mutate_responses(data: bytes, size_max: int, seed: int, raw: Callable[[bytes, int], bytes]) -> bytes:
    """Mutates an input as `mutate_frames` does, but inserts frames that a server would send."""
    return mutate_frames(data, size_max, seed, raw, _new_answers)


def _new_answers(chance: random.Random) -> list[Frame]:
    """Returns random frames of a server: mostly whole responses that look alike, and otherwise a part of one, a GOAWAY
    or a reset.
    """
    stream_id = chance.randrange(1, 2 * _CALLS_MAX, 2)
    head, last = chance.choice(_HEADS[: chance.choice((1, 9))]), chance.choice(_TRAILERS[: chance.choice((1, 9))])
    body = frame_message(bytes(chance.choice((1, 1, 0, 300))))
    choice = chance.random()
    if choice < 0.5:
        return [
            each
            for number in range(stream_id, stream_id + 2 * chance.randrange(1, 4), 2)
            for each in _answer(number, head, body, last)
        ]
    if choice < 0.65:
        end = chance.choice((0, frames.END_STREAM))
        return [(frames.HEADERS, frames.END_HEADERS | end, stream_id, chance.choice((head, last)))]
    if choice < 0.75:
        named = chance.choice((0, stream_id, frames.WINDOW_MAX))
        return [(frames.GOAWAY, 0, 0, named.to_bytes(4, "big") + bytes(4) + b"bye")]
    if choice < 0.8:
        return [(frames.RST_STREAM, 0, stream_id, REFUSED_STREAM.to_bytes(4, "big"))]
    return new_frames(chance)
