"""The declaration of an RPC between nodes: its number, the types of its request and response, and its timeout.

Values travel as MessagePack, and msgspec checks them against the declared type when they arrive. A `Struct` ignores
unknown fields, so a later release may add fields that have defaults. If the whole type is `bytes`, the value is sent
as it is, without a copy: that is for bulk data, and for hot paths with a format of their own.

As for every format, the types must not be defined in compiled modules (see `raftcache.formats.struct_format`).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Generic, TypeVar, cast

from msgspec import msgpack, to_builtins

from raftcache.formats.struct_format import Format

if TYPE_CHECKING:
    from typing_extensions import TypeForm

BOOTSTRAP_RPCS: Final = range(16, 32)
"""The numbers of the RPCs that pass between nodes that do not share a cluster yet, such as init and join."""
REQUEST_BYTES_MAX: Final = 1 << 20
"""The default limit of an encoded request. Decoding that much blocks the event loop for some milliseconds at most."""

T = TypeVar("T")
RequestT = TypeVar("RequestT")
ResponseT = TypeVar("ResponseT")

_declared_numbers: set[int] = set()


def _encode(value: object) -> bytes:
    """Returns `value` as MessagePack. Text that is not valid Unicode is sent with backslash escapes."""
    try:
        return msgpack.encode(value)
    except UnicodeEncodeError:
        # A file name that is not UTF-8 holds surrogates, and status reports and settings name files.
        return msgpack.encode(_escape_surrogates(to_builtins(value, builtin_types=(bytes,))))


def _escape_surrogates(value: object) -> object:
    """Returns a copy of nested lists, tuples and dicts in which each surrogate in a string is a backslash escape."""
    if isinstance(value, str):
        return value.encode(errors="backslashreplace").decode()
    if isinstance(value, dict):
        return {_escape_surrogates(key): _escape_surrogates(item) for key, item in value.items()}
    return [_escape_surrogates(item) for item in value] if isinstance(value, list | tuple) else value


class MessageCodec(Generic[T]):
    """Encodes and decodes the values of one type, which is the request or the response of an RPC."""

    def __init__(self, message_type: TypeForm[T], bytes_max: int | None) -> None:
        is_raw = cast("object", message_type) is bytes
        # `bytes(value)` returns a `bytes` object itself, without a copy.
        self.encode = cast("Callable[[T], bytes]", bytes if is_raw else _encode)
        self._decode = cast("Callable[[bytes], T]", bytes if is_raw else Format("the message", message_type).decode)
        self._bytes_max = bytes_max

    def decode(self, payload: bytes) -> T:
        """Returns the value in `payload`. Raises: `ValueError` if it is too large, malformed, or of another type."""
        if self._bytes_max is not None and len(payload) > self._bytes_max:
            raise ValueError(f"it has {len(payload)} bytes, and the limit is {self._bytes_max}")
        return self._decode(payload)


class Rpc(Generic[RequestT, ResponseT]):
    """One kind of request between nodes, with the types of its request and its response.

    `number` identifies it on the wire. Releases run side by side during an upgrade, so a number is never reused.
    `timeout_ms` applies unless the caller gives a deadline. The receiver refuses a request that is larger than
    `request_bytes_max`; with None, only the transport's frame size limits it.

    Raises: `ValueError` if the number is already declared, or does not fit into a byte.
    """

    def __init__(
        self,
        number: int,
        request: TypeForm[RequestT],
        response: TypeForm[ResponseT],
        *,
        timeout_ms: int,
        request_bytes_max: int | None = REQUEST_BYTES_MAX,
    ) -> None:
        if not 0 < number < 256:
            raise ValueError(f"an RPC number must be between 1 and 255, not {number}")
        if number in _declared_numbers:
            raise ValueError(f"RPC {number} is already declared")
        self.number = number
        self.request = MessageCodec(request, request_bytes_max)
        self.response = MessageCodec(response, None)  # The transport limits responses.
        self.timeout_ms = timeout_ms
        _declared_numbers.add(number)
