"""Validation of HTTP/2 header lists (RFC 9113 §8.2 and §8.3).

Rules of this file:
- A function returns "" for a valid list, and else what is wrong. An invalid list ends its stream, not the connection.
- A `content-length` is recorded in the list. `connection` checks the body against it.
- Headers repeat from call to call, so a bounded number of valid ones is cached.
"""

import re
from typing import Final

from raftcache.net.http2.hpack import NEVER_INDEXED, Field, Fields, HeaderList

_bad_name: Final = re.compile(rb"[^!#$%&'*+\-.^_`|~0-9a-z]").search
"""Finds a character that a header name must not contain: anything but lower-case token characters (RFC 9113 §8.2.1)."""
_bad_value: Final = re.compile(rb"[\x00\r\n]|^[ \t]|[ \t]\Z").search
_length: Final = re.compile(rb"[0-9]{1,18}").fullmatch

_is_status: Final = re.compile(rb"[1-9][0-9]{2}").fullmatch

_CONNECTION_SPECIFIC: Final = frozenset(
    {b"connection", b"proxy-connection", b"keep-alive", b"transfer-encoding", b"upgrade"}
)
"""The HTTP/1 connection headers, which HTTP/2 forbids (RFC 9113 §8.2.2)."""
_REQUEST_PSEUDO: Final = frozenset({b":method", b":scheme", b":path", b":authority"})

_valid_fields: set[Field] = set()
_VALID_FIELDS_MAX: Final = 1_024
_VALID_FIELD_BYTES_MAX: Final = 256


def validate_request(headers: HeaderList) -> str:
    """Returns what is wrong with the headers of a request, or "" if they are valid."""
    fields = headers.fields
    pseudo: dict[bytes, bytes] = {}
    count = 0
    for field in fields:
        name, value = field
        if name[:1] != b":":
            break
        if name not in _REQUEST_PSEUDO or name in pseudo:
            return f"pseudo-header {name!r} is unknown or repeated"
        if field not in _valid_fields:
            if _bad_value(value):
                return f"the value of {name!r} has characters that are not allowed"
            _remember(field)
        pseudo[name] = value
        count += 1
    if b":method" not in pseudo or b":scheme" not in pseudo or not pseudo.get(b":path"):
        return "a request needs :method, :scheme and :path"
    return _validate_regular_fields(fields[count:], headers)


def validate_response(headers: HeaderList) -> str:
    """Returns what is wrong with the headers of a response, or "" if they are valid."""
    fields = headers.fields
    if not fields or fields[0][0] != b":status" or not _is_status(fields[0][1]):
        return "a response must begin with a :status of three digits"
    return _validate_regular_fields(fields[1:], headers)


def validate_trailers(fields: Fields) -> str:
    """Returns what is wrong with the trailers, such as a pseudo-header (RFC 9113 §8.1), or ""."""
    return _validate_regular_fields(fields, None)


def _validate_regular_fields(fields: Fields, head: HeaderList | None) -> str:
    """Returns what is wrong with the header `fields`, or "" if they are valid. A pseudo-header among them is an error.
    It also sets `head.content_length` if they have a `content-length`.
    """
    for field in fields:
        # A good pseudo-header is good only in its place.
        if field in _valid_fields and field[0][:1] != b":":
            continue
        name, value = field
        # A colon is no token character, so this finds a pseudo-header behind a regular one, too (§8.3).
        if not name or _bad_name(name):
            return f"the field name {name!r} is not allowed here"
        if _bad_value(value):
            return f"the value of {name!r} has characters that are not allowed"
        if name in _CONNECTION_SPECIFIC or (name == b"te" and value != b"trailers"):
            return f"{name!r} is a field of HTTP/1 connections"
        if name == b"content-length":
            if not _length(value) or (head is not None and head.content_length not in (None, int(value))):
                return f"content-length is {value!r}"
            if head is not None:
                head.content_length = int(value)
            continue  # not remembered, so that it is seen again
        _remember(field)
    return ""


def _remember(field: Field) -> None:
    """Caches a valid header, unless it is large or holds a secret."""
    if len(field[0]) + len(field[1]) <= _VALID_FIELD_BYTES_MAX and field[0] not in NEVER_INDEXED:
        if len(_valid_fields) >= _VALID_FIELDS_MAX:
            _valid_fields.clear()
        _valid_fields.add(field)
