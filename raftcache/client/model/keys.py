"""Checks and encodes the keys, values and key ranges that callers pass.

A key may be a `str`, which is sent as UTF-8. A value must be bytes, because only the caller knows which encoding its
readers assume. `bytearray` and `memoryview` are accepted for both.
"""

from raftcache.errors import InvalidRequest
from raftcache.model.key_range import prefix_end

NAME_BYTES_MAX = 200
"""The maximum length of a cache key or tag that `cached` embeds in a key. Short keys are cheaper to store."""


def encode_key(key: str | bytes, *, may_be_empty: bool = False) -> bytes:
    """Returns a key as bytes; a `str` is encoded as UTF-8. Lookups pass `may_be_empty`, because for them the empty key
    is merely absent.

    Raises: `TypeError` for other types; `InvalidRequest` for the empty key, unless `may_be_empty`.
    """
    if type(key) is str:
        key = key.encode()
    elif type(key) is not bytes:
        if isinstance(key, str):
            key = key.encode()
        elif isinstance(key, bytes | bytearray | memoryview):
            key = bytes(key)
        else:
            raise TypeError(f"a key must be str or bytes, not {type(key).__name__}")
    if not key and not may_be_empty:
        raise InvalidRequest("the key is empty; it must have at least one byte", metadata={"field": "key"})
    return key


def encode_value(value: bytes) -> bytes:
    """Returns a bytes-like value as `bytes`. Raises: `TypeError` for other types, including `str`."""
    if type(value) is bytes:
        return value
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    advice = ": encode it first, as in value.encode()" if isinstance(value, str) else ""
    raise TypeError(f"a value must be bytes, not {type(value).__name__}{advice}")


def range_bounds(prefix: str | bytes | None, start: str | bytes | None, end: str | bytes | None) -> tuple[bytes, bytes]:
    """Returns the key range `[lo, hi)` for either a prefix, or a start and an end. An empty bound means unbounded.
    Raises: `TypeError` if both are given.
    """
    if prefix is not None:
        if start is not None or end is not None:
            raise TypeError("pass either prefix, or start and end")
        lo = _encode_bound(prefix)
        return lo, prefix_end(lo) or b""
    return _encode_bound(start), _encode_bound(end)


def shorten_name(name: str) -> bytes:
    """Encodes the name of a cached result or tag as UTF-8 for use inside a key. A name of `NAME_BYTES_MAX` or more is
    cut to that length, and ends in its SHA-256 hash so that it stays unique.

    Raises: `InvalidRequest` for the empty name.
    """
    data = encode_key(name)
    if len(data) < NAME_BYTES_MAX:
        return data
    import hashlib  # Imported late: it loads OpenSSL, which most commands do not need.

    digest = hashlib.sha256(data).hexdigest().encode()
    return data[: NAME_BYTES_MAX - len(digest)] + digest


def tag_key(tag: str, prefix: str = "") -> bytes:
    """Returns the key that stands for a `@cached` tag. Deleting the key invalidates all results with that tag."""
    return prefix.encode() + b"cached-tag:" + shorten_name(tag)


def _encode_bound(key: str | bytes | None) -> bytes:
    """Returns a bound or prefix of a key range as bytes. None and the empty key give `b""`, which means unbounded."""
    return b"" if key is None or not key else encode_key(key)
