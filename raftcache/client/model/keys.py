"""What callers may give for keys and values.

A key may be a `str`: it is sent as UTF-8. A value may not: which encoding a reader will assume is the caller's to say. Bytes
of any kind are taken for both.
"""

from raftcache.errors import InvalidRequest

NAME_BYTES_MAX = 200
"""Of a name that becomes part of a key: half of what a key may have by default."""


def encode_key(key: str | bytes) -> bytes:
    """The key's bytes. Raises: `TypeError`, `InvalidRequest` for the empty key."""
    if type(key) is str:
        key = key.encode()
    elif type(key) is not bytes:
        if isinstance(key, str):
            key = key.encode()
        elif isinstance(key, bytes | bytearray | memoryview):
            key = bytes(key)
        else:
            raise TypeError(f"a key is str or bytes, not {type(key).__name__}")
    if not key:
        raise InvalidRequest("the key is empty; it must have at least one byte", metadata={"field": "key"})
    return key


def encode_value(value: bytes) -> bytes:
    """The value's bytes. Raises: `TypeError`."""
    if type(value) is bytes:
        return value
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    advice = ": encode it first, as in value.encode()" if isinstance(value, str) else ""
    raise TypeError(f"a value is bytes, not {type(value).__name__}{advice}")


def range_bounds(prefix: str | bytes | None, start: str | bytes | None, end: str | bytes | None) -> tuple[bytes, bytes]:
    """A scan's range `[lo, hi)`; an empty bound is open. Raises: `TypeError`."""
    if prefix is not None:
        if start is not None or end is not None:
            raise TypeError("give either prefix, or start and end")
        lo = _encode_bound(prefix)
        return lo, prefix_end(lo)
    return _encode_bound(start), _encode_bound(end)


def prefix_end(prefix: bytes) -> bytes:
    """The first key that is greater than all keys with this prefix; empty if there is none."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else b""


def shorten_name(name: str) -> bytes:
    """A name of any length as part of a key: a long one ends in its hash. Raises: as `encode_key`."""
    data = encode_key(name)
    if len(data) < NAME_BYTES_MAX:
        return data
    import hashlib  # Here: it loads OpenSSL, which a command of one key does without.

    digest = hashlib.sha256(data).hexdigest().encode()
    return data[: NAME_BYTES_MAX - len(digest)] + digest


def tag_key(tag: str) -> bytes:
    """Where `cached` keeps the token of a tag."""
    return b"cached-tag:" + shorten_name(tag)


def _encode_bound(key: str | bytes | None) -> bytes:
    return b"" if key is None or not key else encode_key(key)
