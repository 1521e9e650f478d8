"""Codecs convert Python objects to bytes and back. Pass one as `codec=` to `@cached`, or use it directly:

    from raftcache import codecs

    rc.put("user:42", codecs.JSON.encode({"name": "Ada"}))

- `BYTES` stores bytes unchanged.
- `JSON` stores numbers, strings, booleans, None, lists, and dicts with string keys.
- `MSGPACK` also stores bytes and dicts with numeric keys. It requires the `msgpack` package.
- `signed_pickle(secret)` returns a codec that stores most Python objects.
- `Codec(name, encode, decode)` defines your own format.

There is no codec for unsigned pickles, because anyone who can write a key could then run code in every application that
reads it.
"""

import hmac
import json
import pickle
from collections.abc import Callable
from dataclasses import dataclass
from importlib import import_module
from types import ModuleType
from typing import Any

from raftcache.client.model.keys import encode_value
from raftcache.errors import ConfigError

__all__ = ["BYTES", "JSON", "MSGPACK", "Codec", "signed_pickle"]

SECRET_BYTES_MIN = 32
SIGNATURE_BYTES = 32
"""The length of an HMAC-SHA256 signature. A secret must be at least as long (RFC 2104, section 3)."""
_PURPOSE = b"raftcache pickle\0"
"""A prefix that is signed with each pickle, so that other data signed with the same secret is never accepted as a
pickle.
"""


@dataclass(frozen=True, slots=True)
class Codec:
    """A named pair of functions that convert objects to bytes and back. Create an instance to define your own
    format.
    """

    name: str
    """The name of the format. `@cached` treats a result that was stored by a codec with a different name as a miss."""
    encode: Callable[[Any], bytes]
    """Converts an object to bytes."""
    decode: Callable[[bytes], Any]
    """Converts bytes back to an object. It must raise `ValueError` if the bytes are invalid."""
    trusted: bool = False
    """If True, `@cached` does not check that a decoded result has the value and types of the original. Set this if
    your objects cannot be compared with `==`.
    """


def signed_pickle(secret: bytes, *older: bytes) -> Codec:
    """Returns a codec that pickles values and signs them with HMAC-SHA256. It unpickles a value only if the signature
    is valid.

    New values are signed with `secret`. To rotate the secret, pass the previous secrets as `older`, so that values
    signed with them remain readable. Each secret must be at least 32 bytes long, such as the result of
    `secrets.token_bytes()`.

    Signed values are not encrypted. They are also not tied to the cache key under which they are stored. If someone
    with write access copies a signed value to another key, its signature remains valid.

    Raises: `ConfigError` if a secret is not `bytes` or is too short.
    """
    secrets = (secret, *older)
    if not all(type(each) is bytes and len(each) >= SECRET_BYTES_MIN for each in secrets):
        raise ConfigError(
            f"a secret must have at least {SECRET_BYTES_MIN} bytes: generate one with secrets.token_bytes()"
        )

    def encode(value: Any) -> bytes:
        data = pickle.dumps(value, protocol=5)
        return _signature(secret, data) + data

    def decode(signed: bytes) -> Any:
        signature, data = signed[:SIGNATURE_BYTES], signed[SIGNATURE_BYTES:]
        if not any(hmac.compare_digest(signature, _signature(each, data)) for each in secrets):
            raise ValueError("the value is not signed with a known secret; it was not unpickled")
        try:
            return pickle.loads(data)
        except (AttributeError, ImportError, TypeError) as error:
            raise ValueError(f"the value's class no longer exists or has changed: {error}") from error

    return Codec("signed pickle", encode, decode, trusted=True)


def _signature(secret: bytes, data: bytes) -> bytes:
    return hmac.digest(secret, _PURPOSE + data, "sha256")


def _msgpack() -> ModuleType:
    """Imports and returns the optional package msgpack. Raises: `ImportError` that says how to install it."""
    try:
        return import_module("msgpack")
    except ImportError as error:
        raise ImportError("codecs.MSGPACK requires the msgpack package: pip install msgpack") from error


def _unpack(data: bytes) -> Any:
    """Decodes MessagePack. Raises: `ValueError` if it is invalid, or Python's types cannot represent it."""
    try:
        return _msgpack().unpackb(data, strict_map_key=False)
    except TypeError as error:
        raise ValueError(f"a map contains a key that cannot be used in a Python dict: {error}") from error


BYTES = Codec("bytes", encode_value, bytes)
JSON = Codec("json", lambda value: json.dumps(value, separators=(",", ":")).encode(), json.loads)
MSGPACK = Codec("msgpack", lambda value: _msgpack().packb(value), _unpack)
