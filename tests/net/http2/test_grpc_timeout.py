"""The `grpc-timeout` header: its syntax, and what it costs a server when it differs in every call."""

import itertools
from random import Random

import hpack as oracle
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.net.http2 import frames, huffman
from raftcache.net.http2.connection import Http2Limits
from raftcache.net.http2.errors import PROTOCOL_ERROR, HpackError
from raftcache.net.http2.grpc_timeout import NO_TIMEOUT, parse_coded_timeout, parse_timeout_ns
from raftcache.net.http2.hpack import TIMEOUT_PLACEHOLDER, Fields, HpackDecoder
from raftcache.net.http2.server import Http2ServerConnection
from raftcache.net.http2.stream import HeadersReceived

TIMEOUT = b"grpc-timeout"


def request(path: bytes = b"/a/Get", timeout: bytes | None = None) -> Fields:
    """Returns the headers of a gRPC request, in the order of grpc-go."""
    fields = (
        (b":method", b"POST"),
        (b":scheme", b"http"),
        (b":path", path),
        (b":authority", b"n1:7400"),
        (b"content-type", b"application/grpc"),
        (b"te", b"trailers"),
    )
    return fields if timeout is None else (*fields, (TIMEOUT, timeout))


def serve(requests: list[Fields]) -> tuple[list[HeadersReceived], bytes]:
    """Sends requests to a server with an encoder that indexes every header, as that of grpc-go does. Returns the
    requests that the server accepted, and what it sent.
    """
    server, encoder = Http2ServerConnection(Http2Limits(), 0), oracle.Encoder()
    data = [frames.PREFACE, frames.settings({})]
    for stream, fields in zip(itertools.count(1, 2), requests):
        data.append(frames.frame(frames.HEADERS, frames.END_HEADERS, stream, encoder.encode(fields)))
    events = server.receive(b"".join(data), 0)
    return [event for event in events if isinstance(event, HeadersReceived)], server.sender.data_to_send()


@pytest.mark.parametrize(
    ("value", "ns"),
    [
        (b"0n", 0),
        (b"1n", 1),
        (b"2u", 2_000),
        (b"3m", 3_000_000),
        (b"4S", 4 * 10**9),
        (b"05M", 300 * 10**9),
        (b"99999999H", 99999999 * 3600 * 10**9),
        *[(value, NO_TIMEOUT) for value in (b"", b"S", b"1", b"1s", b"-1S", b"1:S", b"1/S", b"123456789S")],
    ],
)
def test_timeouts_are_parsed(value: bytes, ns: int) -> None:
    """`grpc-timeout` is parsed in every unit, up to the maximum number of digits, and nothing else is a timeout."""
    assert ns == parse_timeout_ns(value)
    coded = huffman.encode(value)
    assert (ns, 0 if ns == NO_TIMEOUT else len(value)) == parse_coded_timeout(b"x" + coded + b"x", 1, len(coded) + 1)


def test_a_coded_timeout_is_parsed_as_its_decoded_text() -> None:
    """Parsing Huffman-coded bytes directly gives what decoding and parsing gives, also if they are damaged."""
    random = Random(1)
    for _ in range(3_000):
        text = bytes(random.choices(b"0123456789", k=random.randrange(10)) + random.choices(b"HMSmuna"))
        coded = bytearray(huffman.encode(text) + b"\xff" * (random.random() < 0.1))
        if random.random() < 0.5:
            coded[random.randrange(len(coded))] ^= 1 << random.randrange(8)
        try:
            text = huffman.decode(bytes(coded))
        except HpackError:
            text = b""
        ns = parse_timeout_ns(text)
        assert (ns, 0 if ns == NO_TIMEOUT else len(text)) == parse_coded_timeout(bytes(coded), 0, len(coded)), coded


@pytest.mark.parametrize("coded", [False, True])
def test_separated_timeouts_fill_the_table_by_their_real_size(coded: bool) -> None:
    """The decoder's table has as many entries as the encoder's, whatever the lengths of the timeouts."""
    decoder, encoder = HpackDecoder(1 << 20, for_requests=True), oracle.Encoder()
    for number in range(200):
        decoder.decode(encoder.encode([(TIMEOUT, b"%du" % (number << number % 19))], huffman=coded))
        assert len(encoder.header_table.dynamic_entries) == len(decoder._table.entries)


@pytest.mark.parametrize("rest", [b"", b"\x83\x0d", b"\xff"])
def test_a_block_that_ends_inside_of_a_timeout_is_refused(rest: bytes) -> None:
    """A header block that ends before or within the value of `grpc-timeout` is malformed."""
    with pytest.raises(HpackError):
        HpackDecoder(1 << 20, for_requests=True).decode(b"\x40\x0c" + TIMEOUT + rest)


def test_calls_that_differ_only_in_their_deadline_share_one_header_list() -> None:
    """The headers of each method are validated and parsed once, although the timeouts evict them from the table."""
    paths = [b"/a/Get", b"/a/Put", b"/a/Get"] * 100
    received, _ = serve([request(path, b"%du" % (4_999_000 + at)) for at, path in enumerate(paths)])
    assert [(4_999_000 + at) * 1000 for at in range(300)] == [event.stream.timeout_ns for event in received]
    assert paths == [dict(event.headers.fields)[b":path"] for event in received]
    assert 2 == len({id(event.headers) for event in received})


def test_no_call_gets_the_deadline_of_another() -> None:
    """A timeout is right also if it is sent as an index or in a repeated block, and a call without one gets none."""
    timeouts = [b"1S", b"2S", None, b"1S", b"2S", None, b"1S", b"2S", b"soon", b"1S"]
    received, _ = serve([request(timeout=timeout) for timeout in timeouts])
    assert [parse_timeout_ns(timeout or b"") for timeout in timeouts] == [each.stream.timeout_ns for each in received]
    assert request(timeout=b"soon") == received[8].headers.fields


@pytest.mark.parametrize("fields", [((TIMEOUT, b"1S"), *request()), request(timeout=b"1S\n")])
def test_a_timeout_is_validated_like_any_header(fields: Fields) -> None:
    """A timeout before the pseudo-headers, or with a forbidden character, resets its stream."""
    received, sent = serve([fields])
    assert [] == received
    assert sent.endswith(frames.rst_stream(1, PROTOCOL_ERROR))


@pytest.mark.slow
@given(
    st.lists(
        st.lists(st.tuples(st.sampled_from([TIMEOUT, b"x"]), st.sampled_from([b"1S", b"20m", b"", b"v" * 1_500]))),
        max_size=30,
    )
)
def test_separating_timeouts_changes_nothing_else(lists: list[list[tuple[bytes, bytes]]]) -> None:
    """Each list decodes to its own headers, with a placeholder for well-formed timeouts, of which the last counts."""
    decoder, encoder = HpackDecoder(1 << 20, for_requests=True), oracle.Encoder()
    for fields in lists:
        hidden = [name == TIMEOUT and value in (b"1S", b"20m") for name, value in fields]
        expected = tuple(
            (name, TIMEOUT_PLACEHOLDER if hide else value) for (name, value), hide in zip(fields, hidden, strict=True)
        )
        assert expected == decoder.decode(encoder.encode(fields, huffman=False)).fields
        timeouts = [value for _, value in itertools.compress(fields, hidden)]
        assert (parse_timeout_ns(timeouts[-1]) if timeouts else NO_TIMEOUT) == decoder.timeout_ns
