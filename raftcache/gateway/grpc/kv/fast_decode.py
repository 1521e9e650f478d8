"""Decodes the most frequent requests without the protobuf library: a Get with only a key, a simple Put, and a batch of
simple puts.

A *simple* put has a key, a value, and at most a fixed TTL and a session stamp. The library takes a microsecond per put
to build an object and return its fields. For a message with any other field, or in an unusual encoding, these functions
return None and the library takes over. So this module need not know the rest of the schema.

Source: https://protobuf.dev/programming-guides/encoding, proto/raftcache/v1/kv.proto and types.proto.
"""

from typing import Final, NamedTuple

from raftcache.model.ids import NAMESPACE_NAME_BYTES_MAX, UserId
from raftcache.statemachine.model.ttl import TTL_MS_MAX
from raftcache.statemachine.operations import SessionStamp

_KEY: Final = 0x0A
_VALUE: Final = 0x12
_TTL: Final = 0x50
_STAMP: Final = 0x6A
_OPERATION: Final = 0x0A
_PUT: Final = 0x12
_NAMESPACE: Final = b"\x9a\x02"


class PutColumns(NamedTuple):
    """The puts of one batch as parallel lists, which spares the garbage collector thousands of small objects."""

    keys: list[bytes]
    values: list[bytes]
    sessions: list[int]
    """The session id of each put. With `sequences` and `first_unacked` it forms the session stamps; all three are empty
    if the puts have none.
    """
    sequences: list[int]
    first_unacked: list[int]
    ttl_ms: int
    """The TTL in milliseconds that all puts share, or 0 for none."""
    after: dict[int, int]
    """The predecessors of the puts that have one, by position."""

    def stamp(self, position: int, user: UserId) -> SessionStamp | None:
        """Returns the session stamp of the put at `position`, or None if the puts have none."""
        if not self.sessions:
            return None
        after = self.after.get(position, 0)
        return SessionStamp(
            self.sessions[position], self.sequences[position], self.first_unacked[position], user, after
        )


def strip_namespace(data: bytes) -> tuple[bytes, str]:
    """Splits a trailing `namespace` field off a serialised request, and returns `(rest, name)`, or `(data, "")` if
    there is no such field.

    The end of a value may happen to look like this field. That is safe: `rest` is then a truncated message, which the
    decoders of this module reject.
    """
    at = data.rfind(_NAMESPACE, -(NAMESPACE_NAME_BYTES_MAX + 3))
    name = b"" if at < 0 else data[at + 3 :]
    if name and data[at + 2] == len(name) and name.isascii():
        return data[:at], name.decode()
    return data, ""


def fast_decode_get(data: bytes) -> bytes | None:
    """Returns the key of a serialised `GetRequest`, or None if it has any other field."""
    try:
        if data[0] == _KEY:
            size, at = _varint(data, 1)
            if size and at + size == len(data):
                return data[at:]
    except IndexError:
        pass
    return None


def fast_decode_put(data: bytes) -> tuple[bytes, bytes, int, SessionStamp | None] | None:
    """Returns `(key, value, ttl_ms, stamp)` of a serialised `PutRequest`, or None if it has any other field."""
    try:
        key_at, key_end, value_at, value_end = _put(data, 0, len(data))
        if key_at < 0:
            return None
        stamp = None
        ttl_ms, stamp_at = _ttl(data, value_end, len(data))
        if stamp_at < len(data):
            session, sequence, first, after = _stamp(data, stamp_at, len(data))
            if not session:
                return None
            stamp = SessionStamp(session, sequence, first, after=after)
        return data[key_at:key_end], data[value_at:value_end], ttl_ms, stamp
    except IndexError:
        return None


def fast_decode_put_batch(data: bytes, puts_max: int = 1 << 30) -> PutColumns | None:
    """Decodes a `BatchRequest` of at most `puts_max` simple puts, and returns None for any other request. A simple put
    has only a key, a value, and optionally a TTL and a session stamp. All puts must have the same TTL, and either all
    or none a stamp.

    Most batches hold puts of one size. The framing bytes around key and value then repeat, and are compared instead of
    decoded.
    """
    keys: list[bytes] = []
    values: list[bytes] = []
    sessions: list[int] = []
    sequences: list[int] = []
    first_unacked: list[int] = []
    predecessors: dict[int, int] = {}
    at, end = 0, len(data)
    head = between = b""
    key_at = key_end = value_at = value_end = size = ttl_ms = 0
    try:
        while at < end and len(keys) < puts_max:
            # Compiled, slices are faster than `startswith`.
            if not (head and data[at : at + key_at] == head and data[at + key_end : at + value_at] == between):
                size, key_at, key_end, value_at, value_end = _put_operation(data, at)
                if key_at < 0:
                    return None
                # After a put without a value, the next one is decoded in full: it might have a value where this one has
                # its stamp.
                head = data[at : at + key_at] if value_at < value_end else b""
                between = data[at + key_end : at + value_at]
            keys.append(data[at + key_at : at + key_end])
            values.append(data[at + value_at : at + value_end])
            own_ttl_ms, stamp_at = _ttl(data, at + value_end, at + size)
            if at and own_ttl_ms != ttl_ms:
                return None
            ttl_ms = own_ttl_ms
            if stamp_at < at + size:
                session, sequence, first, after = _stamp(data, stamp_at, at + size)
                if not session:
                    return None
                if after:
                    predecessors[len(sessions)] = after
                sessions.append(session)
                sequences.append(sequence)
                first_unacked.append(first)
            at += size
    except IndexError:
        return None
    if at != end or (sessions and len(sessions) != len(keys)):
        return None
    return PutColumns(keys, values, sessions, sequences, first_unacked, ttl_ms, predecessors)


def _put_operation(data: bytes, at: int) -> tuple[int, int, int, int, int]:
    """Returns the size of the batch operation at `at`, followed by the offsets of `_put` relative to `at`. The offsets
    are negative unless the operation is a put that `_put` understands. Raises: `IndexError` if the data is truncated.
    """
    if data[at] == _OPERATION:
        length, operation_at = _varint(data, at + 1)
        end = operation_at + length
        if data[operation_at] == _PUT:
            length, put_at = _varint(data, operation_at + 1)
            if put_at + length == end <= len(data):
                key_at, key_end, value_at, value_end = _put(data, put_at, end)
                return end - at, key_at - at, key_end - at, value_at - at, value_end - at
    return 0, -1, -1, -1, -1


def _put(data: bytes, at: int, end: int) -> tuple[int, int, int, int]:
    """Returns the start and end offsets of the key and of the value in the serialised `PutRequest` at `data[at:end]`.
    All four are -1 if it begins with other fields.

    Fields after the value are left to the caller. Raises: `IndexError` if the data is truncated.
    """
    if data[at] == _KEY:
        size, key_at = _varint(data, at + 1)
        key_end = key_at + size
        if size and key_end <= end:
            if key_end == end or data[key_end] == _STAMP:
                return key_at, key_end, key_end, key_end
            if data[key_end] == _VALUE:
                size, value_at = _varint(data, key_end + 1)
                if size and value_at + size <= end:
                    return key_at, key_end, value_at, value_at + size
    return -1, -1, -1, -1


def _ttl(data: bytes, at: int, end: int) -> tuple[int, int]:
    """Decodes the `ttl_ms` field at the start of `data[at:end]`, and returns it with the offset after it. Without a
    valid one it returns `(0, at)`. Raises: `IndexError` if the data is truncated.
    """
    if at < end and data[at] == _TTL:
        ttl_ms, behind = _varint(data, at + 1)
        if 0 < ttl_ms <= TTL_MS_MAX and behind <= end:
            return ttl_ms, behind
    return 0, at


def _stamp(data: bytes, at: int, end: int) -> tuple[int, int, int, int]:
    """Returns `(session, sequence, first_unacked, after)` if `data[at:end]` is the field `stamp`, and otherwise zeros.

    Raises: `IndexError` if the data is truncated.
    """
    if data[at] == _STAMP:
        size, at = _varint(data, at + 1)
        if at + size == end and data[at] == 0x08:
            session, at = _varint(data, at + 1)
            if data[at] == 0x10:
                sequence, at = _varint(data, at + 1)
                if data[at] == 0x18:
                    first_unacked, at = _varint(data, at + 1)
                    after = 0
                    if at < end and data[at] == 0x20:
                        after, at = _varint(data, at + 1)
                    if at == end:
                        return session, sequence, first_unacked, after
    return 0, 0, 0, 0


def _varint(data: bytes, at: int) -> tuple[int, int]:
    """Returns the varint at `at` and the offset after it. Raises: `IndexError` if it is truncated or over 64 bits."""
    number = data[at]
    if number < 0x80:
        return number, at + 1
    number &= 0x7F
    shift = 7
    while True:
        at += 1
        following = data[at]
        number |= (following & 0x7F) << shift
        if following < 0x80:
            break
        shift += 7
        if shift > 63:
            raise IndexError(at)
    if number >> 64:
        raise IndexError(at)
    return number, at + 1
