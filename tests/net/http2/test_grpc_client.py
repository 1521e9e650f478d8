"""The client's half of gRPC's bytes: what a request's head says, and what a reply's status is."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.net.http2.grpc_client import (
    ResponseHead,
    build_request_headers,
    parse_response_head,
    percent_decode,
    status_of,
    timeout_ms,
)
from raftcache.net.http2.grpc_timeout import NO_TIMEOUT, parse_timeout_ns
from raftcache.net.http2.grpc_wire import ErrorStatus, percent_encode, trailers_of
from raftcache.net.http2.grpc_wire import parse_request_head as head_of_request
from raftcache.net.http2.headers import validate_request
from raftcache.net.http2.hpack import Fields, HeaderList
from tests.framework.properties import CHARACTERS

GOOD = ResponseHead(None, False)


@given(st.floats(1e-6, 90_000))
def test_the_server_is_told_of_no_less_time_than_there_is(seconds: float) -> None:
    """`grpc-timeout` is rounded up, by at most 1 ms, or by 10 ms for timeouts above a second."""
    told = timeout_ms(seconds) / 1000
    assert seconds - 0.001 <= told <= seconds + (0.0011 if seconds < 1 else 0.0111)


@pytest.mark.parametrize("ms", [None, 1, 2_000])
def test_our_server_understands_the_head(ms: int | None) -> None:
    """The server parses the client's request headers as a valid gRPC request with the same method and timeout."""
    fields = build_request_headers("/a/B", ms, authority="n1:7400", scheme="http", agent="x")
    assert "" == validate_request(HeaderList(fields, False))
    head = head_of_request(HeaderList(fields, False))
    assert ("/a/B", NO_TIMEOUT if ms is None else ms * 1_000_000, None, b"200") == (
        head.method,
        parse_timeout_ns(dict(fields).get(b"grpc-timeout", b"")),
        head.error,
        head.http_status,
    )


@given(st.integers(1, 16), st.text(CHARACTERS), st.binary(max_size=100))
def test_a_status_arrives_as_it_was_sent(code: int, message: str, details: bytes) -> None:
    """A status round-trips through trailers with any message and details."""
    sent = ErrorStatus(code, message.encode("utf-8", "replace").decode(), details)
    assert sent == status_of(trailers_of(sent), GOOD)


@given(st.binary())
def test_any_bytes_are_some_message(data: bytes) -> None:
    """`percent_decode` returns a string for any bytes, including invalid escapes and invalid UTF-8."""
    assert isinstance(percent_decode(data), str)
    assert "100 %" == percent_decode(b"100 %")
    assert "ö" == percent_decode(percent_encode("ö"))


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        (((b":status", b"200"), (b"content-type", b"application/grpc+proto")), None),
        (((b":status", b"200"), (b"content-type", b"application/grpc-web")), 2),
        (((b":status", b"200"),), 2),
        (((b":status", b"401"),), 16),
        (((b":status", b"404"),), 12),
        (((b":status", b"429"),), 14),
        (((b":status", b"418"),), 2),
    ],
)
def test_what_is_no_grpc_has_a_status_as_well(fields: Fields, code: int | None) -> None:
    """A response that is not gRPC, as from a proxy, maps to the status that gRPC's specification gives."""
    refusal = parse_response_head(HeaderList(fields, False)).error_status
    assert code == (None if refusal is None else refusal.code)
