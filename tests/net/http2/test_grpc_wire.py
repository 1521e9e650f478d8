"""gRPC's bytes: timeouts, metadata, statuses, messages."""

import gzip
import itertools
from urllib.parse import unquote

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.gateway.grpc.server.handlers import ErrorStatus
from raftcache.net.http2 import grpc_wire
from raftcache.net.http2.grpc_wire import (
    INTERNAL,
    RESOURCE_EXHAUSTED,
    MessageReader,
    WireError,
    frame_message,
    parse_request_head,
)
from raftcache.net.http2.headers import validate_trailers
from raftcache.net.http2.hpack import Fields, HeaderList
from tests.framework.network.raw_http2_client import request_fields
from tests.framework.properties import CHARACTERS


def head_of(*more: tuple[bytes, bytes], fields: Fields | None = None) -> grpc_wire.RequestHead:
    return parse_request_head(HeaderList((fields or request_fields()) + more, too_large=False))


@pytest.mark.parametrize("text", [b"S", b"1", b"1s", b"-1S", b"123456789S", b"1.5S"])
def test_bad_timeouts_fail_the_call(text: bytes) -> None:
    """A malformed `grpc-timeout` fails the call with INTERNAL instead of meaning no deadline."""
    error = head_of((b"grpc-timeout", text)).error
    assert error is not None
    assert INTERNAL == error.code


@pytest.mark.parametrize(
    ("content_type", "status"),
    [
        (b"application/grpc", b"200"),
        (b"application/grpc+proto", b"200"),
        (b"application/grpc-web", b"415"),
        (b"text/html", b"415"),
    ],
)
def test_content_type_decides_the_http_status(content_type: bytes, status: bytes) -> None:
    """A request whose content type is not gRPC gets an HTTP error status."""
    fields = tuple((name, content_type if name == b"content-type" else value) for name, value in request_fields())
    assert status == head_of(fields=fields).http_status


def test_unknown_compression_is_unimplemented() -> None:
    """An unknown `grpc-encoding` fails the call with UNIMPLEMENTED."""
    error = head_of((b"grpc-encoding", b"snappy")).error
    assert error is not None
    assert grpc_wire.UNIMPLEMENTED == error.code


def test_metadata_is_parsed() -> None:
    """Metadata decodes `-bin` values with or without padding, keeps the last of repeated keys, and omits protocol
    headers.
    """
    fields = request_fields(
        b"/a/b",
        (b"x", b"1"),
        (b"x", b"2"),
        (b"a-bin", b"AP8"),
        (b"b-bin", b"AP8="),
        (b"c-bin", b"AA,AP8"),
        (b"d-bin", b"!"),
        (b"e-bin", b"AAAA="),
    )
    assert {"x": "2", "a-bin": b"\0\xff", "b-bin": b"\0\xff", "c-bin": b"\0\xff"} == grpc_wire.metadata_of(fields)


@given(st.text(CHARACTERS))
def test_messages_of_statuses_are_percent_encoded(message: str) -> None:
    """A status message is printable ASCII on the wire and decodes to the original text, with lone surrogates
    escaped.
    """
    encoded = grpc_wire.percent_encode(message)
    assert all(0x20 <= byte <= 0x7E for byte in encoded)
    assert message.encode("utf-8", "backslashreplace").decode() == unquote(encoded.decode())


@pytest.mark.parametrize("message", [" ", " a", "a ", "  a b  "])
def test_spaces_at_the_ends_of_a_message_are_encoded(message: str) -> None:
    """Leading and trailing spaces of a status message are percent-encoded, because RFC 9113 §8.2.1 forbids them."""
    trailers = grpc_wire.trailers_of(ErrorStatus(5, message))
    assert "" == validate_trailers(trailers)
    assert message == unquote(dict(trailers)[b"grpc-message"].decode())


def test_trailers_carry_details_without_padding() -> None:
    """Status details are sent as base64 without padding, as other implementations do."""
    trailers = dict(grpc_wire.trailers_of(ErrorStatus(5, "no", b"\0")))
    assert {b"grpc-status": b"5", b"grpc-message": b"no", b"grpc-status-details-bin": b"AA"} == trailers


@given(st.lists(st.binary(max_size=50), max_size=8), st.lists(st.integers(0, 400), max_size=10))
def test_messages_may_be_cut_anywhere(messages: list[bytes], cuts: list[int]) -> None:
    """Plain and gzipped messages are read the same however their bytes are split."""
    data = b"".join(
        frame_message(message) if number % 2 else b"\x01" + frame_message(gzip.compress(message))[1:]
        for number, message in enumerate(messages)
    )
    reader = MessageReader(1_000, gzip=True)
    places = sorted({0, len(data), *(cut for cut in cuts if cut < len(data))})
    found = []
    for lo, hi in itertools.pairwise(places):
        reader.feed(data[lo:hi])
        while (message := reader.next()) is not None:
            found.append(message)
    assert messages == found
    assert (0, grpc_wire.PREFIX_BYTES) == (reader.buffered, reader.missing)


def test_a_bomb_is_not_unpacked() -> None:
    """A message that unpacks to more than is allowed is refused at the limit."""
    reader = MessageReader(10_000, gzip=True)
    packed = gzip.compress(bytes(5_000_000))
    reader.feed(b"\x01" + frame_message(packed)[1:])
    with pytest.raises(WireError) as caught:
        reader.next()
    assert RESOURCE_EXHAUSTED == caught.value.error_status.code


@pytest.mark.parametrize("more", [b"more", gzip.compress(b"more", mtime=0)], ids=["anything", "a second member"])
def test_what_is_behind_gzip_data_is_not_lost_in_silence(more: bytes) -> None:
    """Bytes after the gzip data of a message fail the call, as in gRPC's own libraries."""
    reader = MessageReader(10_000, gzip=True)
    reader.feed(b"\x01" + frame_message(gzip.compress(b"first") + more)[1:])
    with pytest.raises(WireError) as caught:
        reader.next()
    assert INTERNAL == caught.value.error_status.code


def test_a_message_is_not_lost_by_what_follows_it() -> None:
    """A complete message is returned before the error in the next message's prefix, however the bytes are split."""
    reader = MessageReader(1_000, gzip=False)
    reader.feed(frame_message(b"good") + b"\x02\x00\x00\x00\x00")
    assert b"good" == reader.next()
    with pytest.raises(WireError):
        reader.next()


def test_a_message_that_cannot_be_unpacked_stays_counted() -> None:
    """A message that cannot be decompressed still counts as buffered, so that the caller's byte count returns to
    zero.
    """
    reader = MessageReader(1_000, gzip=True)
    reader.feed(data := b"\x01" + frame_message(b"no gzip")[1:])
    with pytest.raises(WireError):
        reader.next()
    assert len(data) == reader.buffered


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (b"\x00\x7f\xff\xff\xff", RESOURCE_EXHAUSTED),
        (b"\x02\x00\x00\x00\x00", INTERNAL),
        (b"\x01\x00\x00\x00\x01x", INTERNAL),
    ],
)
def test_bad_prefixes_are_refused_before_the_message_comes(data: bytes, code: int) -> None:
    """A prefix that is too long, has an unknown flag or claims unannounced compression is refused before the message
    arrives.
    """
    with pytest.raises(WireError) as caught:
        MessageReader(1_000, gzip=False).feed(data)
    assert code == caught.value.error_status.code
