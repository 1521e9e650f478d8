"""Protobuf requests, parsed within bounded time and memory.

A field may take two bytes on the wire, and a hundred bytes and several microseconds once it is parsed and translated. So the size of a
request does not bound its cost. The fields of a large request are counted before it is parsed, and a large batch is parsed one
operation at a time.
"""

from collections.abc import Callable
from typing import Any, Final, TypeVar

from google.protobuf.message import DecodeError, Message

from raftcache.errors import BatchTooLarge, InvalidRequest
from raftcache.v1 import kv_pb2

FIELDS_MAX: Final = 16_384
"""The maximum number of fields, nested ones included, in one request or one operation of a batch. A transaction has
about 1,800 with the default of `limits.transaction_operations_max`, and 14,000 with the highest value of that
setting."""
UNCOUNTED_BYTES_MAX: Final = 2 * FIELDS_MAX
"""A message up to this size is parsed without counting its fields. Except for packed numbers, a field takes at least
two bytes, so such a message has at most `FIELDS_MAX` fields.
"""

_VARINT: Final = 0
_FIXED64: Final = 1
_LENGTH_DELIMITED: Final = 2
_FIXED32: Final = 5
"""The protobuf wire type of a four-byte field (https://protobuf.dev/programming-guides/encoding/)."""

AnyMessage = TypeVar("AnyMessage", bound=Message)
LazyOperation = kv_pb2.Operation | bytes
"""One operation of a batch: either the parsed protobuf message, or its bytes, to be parsed when it is started."""


def parse(from_string: Callable[[bytes], AnyMessage], data: bytes) -> AnyMessage:
    """Parses `data`. Raises: `InvalidRequest` if it is malformed; `BatchTooLarge` beyond `FIELDS_MAX` fields."""
    if len(data) > UNCOUNTED_BYTES_MAX:
        _check_fields(from_string(b"").DESCRIPTOR, data)
    try:
        return from_string(data)
    except DecodeError as error:
        raise _malformed(str(error)) from error


def parse_batch(
    from_string: Callable[[bytes], Any], data: bytes, operations_max: int
) -> tuple[Any, list[LazyOperation]]:
    """Parses a `BatchRequest` or `PipelineRequest`, and returns `(request, operations)`.

    The operations of a large request are returned as unparsed bytes, and are missing from `request`. Parsing stops
    early if there are far more than `operations_max`. The list is then still too long, so the caller can reject it.

    Raises: `InvalidRequest` if `data` is malformed; `BatchTooLarge` if it has too many other fields.
    """
    if len(data) <= UNCOUNTED_BYTES_MAX:
        request = parse(from_string, data)
        return request, list(request.operations)
    number = from_string(b"").DESCRIPTOR.fields_by_name["operations"].number
    operations: list[LazyOperation] = []
    others: list[bytes] = []
    at = 0
    while at < len(data) and len(operations) <= operations_max + FIELDS_MAX:
        tag, begin, end = _field(data, at, len(data))
        if tag == number << 3 | _LENGTH_DELIMITED:
            operations.append(data[begin:end])
        elif len(others) < FIELDS_MAX:
            others.append(data[at:end])
        else:
            raise _too_many_fields()
        at = end
    return parse(from_string, b"".join(others)), operations


def unknown_enum_error(field: str, number: int) -> InvalidRequest:
    """Returns the error for an enum value that this release lacks. `field` is its path in the request."""
    name = field.rpartition(".")[2]
    return InvalidRequest(f"the {name} {number} is not known to this release", metadata={"field": field})


def _check_fields(descriptor: Any, data: bytes) -> None:
    """Counts a message's fields, also nested ones, without parsing it. Raises: the errors of `parse`."""
    count = 0
    messages: list[tuple[Any, int, int]] = [(descriptor, 0, len(data))]
    while messages:
        descriptor, at, message_end = messages.pop()
        fields = descriptor.fields_by_number
        while at < message_end:
            tag, begin, at = _field(data, at, message_end)
            count += 1
            field = fields.get(tag >> 3) if tag & 7 == _LENGTH_DELIMITED and begin < at else None
            if field is not None and field.message_type is not None:
                messages.append((field.message_type, begin, at))
            elif field is not None and field.type not in (field.TYPE_BYTES, field.TYPE_STRING):
                count += at - begin  # Packed numbers, of at least a byte each.
            if count > FIELDS_MAX:
                raise _too_many_fields()


def _field(data: bytes, at: int, message_end: int) -> tuple[int, int, int]:
    """Locates the protobuf field at offset `at` of `data`, and returns its tag and the offsets at which its content
    begins and ends. Raises: `InvalidRequest` if it is malformed or extends beyond `message_end`.
    """
    tag, begin = _varint(data, at, message_end)
    kind = tag & 7
    if kind == _LENGTH_DELIMITED:
        size, begin = _varint(data, begin, message_end)
        end = begin + size
    elif kind == _VARINT:
        end = _varint(data, begin, message_end)[1]
    elif kind in (_FIXED64, _FIXED32):
        end = begin + (8 if kind == _FIXED64 else 4)
    else:
        raise _malformed(f"a field has the wire type {kind}")
    if end > message_end or tag >> 32:
        raise _malformed("a field is truncated, or its number is too large")
    return tag, begin, end


def _varint(data: bytes, at: int, end: int) -> tuple[int, int]:
    """Returns the varint at `at` and the offset after it. Raises: `InvalidRequest` if it is cut short or too long."""
    number = shift = 0
    while at < end and shift < 64:
        byte = data[at]
        at += 1
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number, at
        shift += 7
    raise _malformed("a number is truncated or too long")


def _malformed(why: str) -> InvalidRequest:
    return InvalidRequest(f"the request is not a valid message of its type: {why}")


def _too_many_fields() -> BatchTooLarge:
    return BatchTooLarge(
        f"the request has more than {FIELDS_MAX} protobuf fields, nested ones included: split it",
        metadata={"limit": str(FIELDS_MAX)},
    )
