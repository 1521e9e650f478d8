"""Private formats, on disk and between nodes: a type is the format, and msgspec checks bytes against it.

    class Claim(Packed):
        revision: Unsigned[Revision]
        namespace: U32

    CLAIM: Final = Format("a claim", Claim)

Rules for a format:
- Every number declares its range. Only decoding checks it, so whoever builds a value must keep to it.
- `__post_init__` checks what types cannot say, and raises `ValueError`. It runs when a value is built or decoded.
- A stored format is a `VersionedFormat`. Messages need no version, because the handshake compares the peer protocol.
- A released format changes only with a feature level. `tests/compatibility` knows a format by its `what`.
- If replicas hash or compare the bytes, a test checks them, so that another msgspec release cannot make replicas differ.

Caveats: msgspec reads annotations at run time, and mypyc erases them. So the types must not be defined in compiled
modules, which may use them all the same. The client is installed without msgspec, and must not import this module.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Generic, TypeVar

from msgspec import Meta, Struct, json, msgpack

from raftcache.errors import UnsupportedVersion

if TYPE_CHECKING:
    from typing_extensions import TypeForm

T = TypeVar("T")
IdT = TypeVar("IdT", bound=int)

U8 = Annotated[int, Meta(ge=0, lt=1 << 8)]
U16 = Annotated[int, Meta(ge=0, lt=1 << 16)]
U32 = Annotated[int, Meta(ge=0, lt=1 << 32)]
U64 = Annotated[int, Meta(ge=0)]
"""An unsigned 64-bit integer. MessagePack itself sets the upper limit, which msgspec cannot express."""
I64 = Annotated[int, Meta(ge=-(1 << 63), le=(1 << 63) - 1)]
Unsigned = Annotated[IdT, Meta(ge=0)]
"""An id or a position with the range of `U64`, such as `Unsigned[Index]`."""
Unsigned32 = Annotated[IdT, Meta(ge=0, lt=1 << 32)]
"""An id with the range of `U32`, such as `Unsigned32[ShardId]`."""

LOCAL = "local"
Local = Annotated[T, LOCAL]
"""A field that `DataclassFormat` leaves out, such as `Local[bytes]`."""

_DECODE_ERRORS = (ValueError, RecursionError, MemoryError)
"""The errors that msgspec raises for malformed input. A few bytes can declare endless nesting, or billions of items."""


class Packed(Struct, array_like=True, forbid_unknown_fields=True):
    """A class that is encoded as the array of its fields, without their names. So their order is part of the format."""


class MalformedBytes(ValueError):
    """Raised when bytes are not a valid encoding. They are damaged, or their encoder has a bug."""


def newer_version_error(what: str, *, found: int, known: int) -> UnsupportedVersion:
    """Returns the error for data whose format version `found` is above the `known` one."""
    return UnsupportedVersion(
        f"{what} has format version {found}, but this release supports only versions up to {known}: it was written by "
        "a newer release; upgrade this node",
        metadata={"found": str(found), "known": str(known)},
    )


class Format(Generic[T]):
    """Encodes and decodes the values of one type as MessagePack.

    `what` names a value in error messages. For malformed bytes, `decode` raises `error(message)`.
    """

    def __init__(self, what: str, value_type: TypeForm[T], error: Callable[[str], Exception] = MalformedBytes) -> None:
        self.what = what
        self.value_type = value_type
        self.error = error
        self.encode: Callable[[T], bytes] = msgpack.Encoder().encode
        self._decode: Callable[[bytes | memoryview], T] = msgpack.Decoder(value_type).decode

    def decode(self, data: bytes | memoryview) -> T:
        """Returns the value in `data`. Raises: the format's `error` unless `data` is exactly one valid value."""
        try:
            return self._decode(data)
        except _DECODE_ERRORS as cause:
            raise self._malformed(cause) from cause

    def _malformed(self, cause: Exception) -> Exception:
        why = "it is nested too deeply" if isinstance(cause, RecursionError) else str(cause) or "it is too large"
        return self.error(f"{self.what} is malformed: {why}")


class VersionedFormat(Format[T]):
    """A format whose first byte is its version. Decoding a newer one raises `UnsupportedVersion`."""

    def __init__(
        self, what: str, value_type: TypeForm[T], error: Callable[[str], Exception] = MalformedBytes, *, version: int
    ) -> None:
        super().__init__(what, value_type, error)
        self.version = version
        first_byte, encode = bytes([version]), self.encode
        self.encode = lambda value: first_byte + encode(value)

    def decode(self, data: bytes | memoryview) -> T:
        if data and data[0] != self.version:
            if data[0] > self.version:
                raise newer_version_error(self.what, found=data[0], known=self.version)
            raise self.error(f"{self.what} is malformed: it has version {data[0]}, not {self.version}")
        try:
            return self._decode(data[1:])
        except _DECODE_ERRORS as cause:
            raise self._malformed(cause) from cause


class JsonFormat(Format[T]):
    """A format that people can read. With `sort_keys`, equal values have equal bytes, and all keys must be strings."""

    def __init__(
        self,
        what: str,
        value_type: TypeForm[T],
        error: Callable[[str], Exception] = MalformedBytes,
        *,
        sort_keys: bool = True,
    ) -> None:
        super().__init__(what, value_type, error)
        self.encode = json.Encoder(order="deterministic" if sort_keys else None).encode
        self._decode = json.Decoder(value_type).decode
