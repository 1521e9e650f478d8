"""The binary format of results, for responses between nodes and for the replies that sessions cache.

An encoded result has a version, a tag, flags, the shard's revision, and the fields of its tag. An *outcome* is either a
result or an error. An error carries its reason and metadata. A reason that this release does not know is decoded as
`OutcomeUnknown`, unless the sender marked it as definite.

Decoding is strict and canonical, and raises only `MalformedBytes` or `UnsupportedVersion`.
"""

from struct import Struct, pack, unpack_from
from struct import error as struct_error
from typing import assert_never

from raftcache.errors import RaftCacheError, error_from_reason
from raftcache.formats import MalformedBytes, newer_version_error
from raftcache.ids import Revision
from raftcache.statemachine.model.results import (
    VALUE_TYPES,
    Failure,
    GetResult,
    IncrementResult,
    KeyEntry,
    LeaseResult,
    LockResult,
    PutManyResult,
    Result,
    ScanResult,
    SessionResult,
    TransactionResult,
    WriteResult,
)

RESULT_VERSION = 1

_RESULT = Struct(">BBBQ")
"""The head of an encoded result: version (0 in a nested result), tag, flags and revision."""
_ENTRY = Struct(">BIIQQQ")
"""The head of an encoded `KeyEntry`: flags, key length, value length, version, create revision and mod revision."""
_ENTRY_LIFETIME = Struct(">QQQQ")
"""The optional lifetime of an encoded `KeyEntry`: lease id, expiry, sliding TTL and remaining TTL."""
_NUMBER = Struct(">q")
_SESSION = Struct(">Q")
_LEASED = Struct(">QQQH")
"""The fields of a lease result (id, granted TTL, remaining TTL, key count) or a lock result (claim, holder, waiters,
value length).
"""
_SCAN = Struct(">IQI")
"""The head of an encoded scan result: number of entries, number of matches, and length of the next key."""
_COUNT = Struct(">I")
_TEXT = Struct(">H")
_MANY = Struct(">II")
"""The head of an encoded `PutManyResult`: number of puts, and number of refused puts."""

_WRITE, _GET, _INCREMENT, _SCANNED, _TRANSACTION, _OPENED, _FAILURE, _ERROR, _WROTE_MANY = range(1, 10)
_LEASE, _LOCK = 12, 13

_SUCCEEDED = 0x01
_DELETED = 0x02
_PREVIOUS = 0x04
_CURRENT = 0x08
_ENTRY_FOLLOWS = 0x01
_FAILURE_FOLLOWS = 0x01
_MORE = 0x01
_DEFINITE = 0x01
_LIFETIME = 0x02
_TYPE_SHIFT = 4
"""The flags of an encoded `KeyEntry` hold its `ValueType` from this bit on."""

_FLAGS = {
    _WRITE: _SUCCEEDED | _DELETED | _PREVIOUS | _CURRENT,
    _GET: _ENTRY_FOLLOWS,
    _INCREMENT: 0,
    _SCANNED: _MORE,
    _TRANSACTION: _SUCCEEDED,
    _OPENED: 0,
    _LEASE: 0,
    _LOCK: 0,
    _FAILURE: 0,
    _ERROR: _DEFINITE,
    _WROTE_MANY: _FAILURE_FOLLOWS,
}

TEXT_BYTES_MAX = 8192
"""The most bytes of one error message or metadata value in a response. Longer texts are truncated."""


def encode_result(result: Result) -> bytes:
    """Serializes the result of an operation. Raises: `ValueError` if a number does not fit its field."""
    # Fast path: most results are those of a plain put.
    if type(result) is WriteResult and result.previous is None and result.current is None and not result.deleted:
        return _RESULT.pack(RESULT_VERSION, _WRITE, _SUCCEEDED if result.succeeded else 0, result.revision)
    parts: list[bytes] = []
    try:
        _encode(parts, result, version=RESULT_VERSION)
    except struct_error as error:
        raise ValueError(f"a {type(result).__name__} cannot be encoded: {error}") from error
    return b"".join(parts)


def decode_result(data: bytes) -> Result:
    """Decodes a result that `encode_result` wrote. Raises: `MalformedBytes`, `UnsupportedVersion`."""
    outcome = decode_outcome(data)
    if isinstance(outcome, RaftCacheError):
        raise MalformedBytes(f"an error ({outcome.reason}) stands where a result is expected")
    return outcome


def encode_outcome(outcome: Result | RaftCacheError) -> bytes:
    """Serializes either a result or an error, for a response to another node."""
    if not isinstance(outcome, RaftCacheError):
        return encode_result(outcome)
    parts = [_RESULT.pack(RESULT_VERSION, _ERROR, _DEFINITE if outcome.definite else 0, 0)]
    _encode_text(parts, outcome.reason)
    _encode_text(parts, outcome.message)
    parts.append(_COUNT.pack(len(outcome.metadata)))
    for name, value in sorted(outcome.metadata.items()):
        _encode_text(parts, name)
        _encode_text(parts, value)
    return b"".join(parts)


def decode_outcome(data: bytes) -> Result | RaftCacheError:
    """Decodes a result or an error that `encode_outcome` wrote. An encoded error is returned, not raised.

    Raises: `MalformedBytes`, `UnsupportedVersion`.
    """
    try:
        if data[0] > RESULT_VERSION:
            raise newer_version_error("the result", found=data[0], known=RESULT_VERSION)
        outcome: Result | RaftCacheError
        if data[0] == RESULT_VERSION and data[1] == _ERROR:
            outcome, at = _decode_error(data)
        else:
            outcome, at = _decode(data, 0, version=RESULT_VERSION)
    except (struct_error, IndexError) as error:
        raise MalformedBytes(f"the result of {len(data)} bytes is cut short: {error}") from error
    if at != len(data):
        raise MalformedBytes(f"the result has {len(data)} bytes, and ends at {at}")
    return outcome


def encode_column(keys: list[bytes]) -> bytes:
    """Encodes `keys` as all their lengths (u32) followed by all their bytes. The caller stores their count."""
    return b"".join([pack(f">{len(keys)}I", *map(len, keys)), *keys])


def read_column(data: bytes, at: int, count: int) -> tuple[list[bytes], int]:
    """Decodes `count` keys at offset `at`, and returns them with the offset of their end.

    The caller must check that the end lies within `data`.

    Raises: `struct.error`.
    """
    lengths: tuple[int, ...] = unpack_from(f">{count}I", data, at)
    at += 4 * count
    keys = []
    for length in lengths:
        keys.append(data[at : at + length])
        at += length
    return keys, at


# --- Encoding ----------------------------------------------------------------------------------------------------


def _encode(parts: list[bytes], result: Result, *, version: int) -> None:
    """Appends the binary form of an operation's `result` to `parts`.

    `version` is the format version to write, or 0 for a result nested in a transaction's.
    """
    match result:
        case WriteResult():
            flags = (_SUCCEEDED if result.succeeded else 0) | (_DELETED if result.deleted else 0)
            flags |= (0 if result.previous is None else _PREVIOUS) | (0 if result.current is None else _CURRENT)
            parts.append(_RESULT.pack(version, _WRITE, flags, result.revision))
            for entry in (result.previous, result.current):
                if entry is not None:
                    _encode_entry(parts, entry)
        case GetResult():
            entry = result.entry
            parts.append(_RESULT.pack(version, _GET, 0 if entry is None else _ENTRY_FOLLOWS, result.revision))
            if entry is not None:
                _encode_entry(parts, entry)
        case IncrementResult():
            parts += (_RESULT.pack(version, _INCREMENT, 0, result.revision), _NUMBER.pack(result.value))
        case ScanResult():
            parts.append(_RESULT.pack(version, _SCANNED, _MORE if result.more else 0, result.revision))
            parts += (_SCAN.pack(len(result.entries), result.count, len(result.next_key)), result.next_key)
            for entry in result.entries:
                _encode_entry(parts, entry)
        case TransactionResult():
            flags = _SUCCEEDED if result.succeeded else 0
            parts += (_RESULT.pack(version, _TRANSACTION, flags, result.revision), _COUNT.pack(len(result.results)))
            for inner in result.results:
                _encode(parts, inner, version=0)
        case PutManyResult():
            refused, flags = result.refused, 0 if result.failure is None else _FAILURE_FOLLOWS
            parts += (
                _RESULT.pack(version, _WROTE_MANY, flags, result.revision),
                _MANY.pack(result.count, len(refused)),
            )
            parts.append(pack(f">{len(refused)}I", *refused))
            if result.failure is not None:
                _encode_text(parts, result.failure.reason)
                _encode_text(parts, result.failure.message)
        case LeaseResult():
            keys = result.keys
            parts.append(_RESULT.pack(version, _LEASE, 0, result.revision))
            parts.append(_LEASED.pack(result.lease, result.granted_ms, result.left_ms, len(keys)))
            parts.append(encode_column([*keys, result.terms]))
            parts += [_COUNT.pack(namespace) for namespace in result.namespaces]
        case LockResult():
            parts.append(_RESULT.pack(version, _LOCK, 0, result.revision))
            parts += (_LEASED.pack(result.claim, result.holder, result.waiting, len(result.value)), result.value)
        case SessionResult():
            parts += (_RESULT.pack(version, _OPENED, 0, result.revision), _SESSION.pack(result.session))
        case Failure():
            parts.append(_RESULT.pack(version, _FAILURE, 0, 0))
            _encode_text(parts, result.reason)
            _encode_text(parts, result.message)
        case _:
            assert_never(result)


def _encode_entry(parts: list[bytes], entry: KeyEntry) -> None:
    """Appends the binary form of a key with its value, version, revisions and any TTL or lease to `parts`."""
    flags = (_LIFETIME if entry.lease or entry.expiry_ms else 0) | entry.value_type << _TYPE_SHIFT
    parts.append(
        _ENTRY.pack(flags, len(entry.key), len(entry.value), entry.version, entry.create_revision, entry.mod_revision)
    )
    if flags & _LIFETIME:
        parts.append(_ENTRY_LIFETIME.pack(entry.lease, entry.expiry_ms, entry.sliding_ms, entry.ttl_ms))
    parts += (entry.key, entry.value)


def _encode_text(parts: list[bytes], text: str) -> None:
    """Appends `text` to `parts` as UTF-8 with its length in front, truncated to `TEXT_BYTES_MAX` bytes."""
    data = text.encode("utf-8", "backslashreplace")
    if len(data) > TEXT_BYTES_MAX:
        # Cut between characters, or the other side could not decode it.
        data = data[:TEXT_BYTES_MAX].decode("utf-8", "ignore").encode()
    parts += (_TEXT.pack(len(data)), data)


# --- Decoding ----------------------------------------------------------------------------------------------------


def _decode(data: bytes, at: int, *, version: int) -> tuple[Result, int]:
    """Decodes the operation result at offset `at` of `data`, and returns it with the offset of its end.

    `version` is the format version that it must have, or 0 for a result nested in a transaction's.

    Raises: `MalformedBytes`, `struct.error`.
    """
    found, tag, flags, number = _RESULT.unpack_from(data, at)
    at += _RESULT.size
    if found != version or tag not in _FLAGS or flags & ~_FLAGS[tag]:
        raise MalformedBytes(f"result before {at}: version {found}, tag {tag} or flags {flags:#x} unknown here")
    revision = Revision(number)
    if tag == _WRITE:
        previous = current = None
        if flags & _PREVIOUS:
            previous, at = _decode_entry(data, at)
        if flags & _CURRENT:
            current, at = _decode_entry(data, at)
        return WriteResult(revision, bool(flags & _SUCCEEDED), previous, current, bool(flags & _DELETED)), at
    if tag == _GET:
        entry = None
        if flags:
            entry, at = _decode_entry(data, at)
        return GetResult(revision, entry), at
    if tag == _INCREMENT:
        return IncrementResult(revision, _NUMBER.unpack_from(data, at)[0]), at + _NUMBER.size
    if tag == _LEASE:
        return _decode_lease(data, at, revision)
    if tag == _LOCK:
        claim, holder, waiting, size = _LEASED.unpack_from(data, at)
        at += _LEASED.size + size
        return LockResult(revision, claim, holder, waiting, data[at - size : at]), at
    if tag == _OPENED:
        return SessionResult(revision, _SESSION.unpack_from(data, at)[0]), at + _SESSION.size
    if tag == _SCANNED:
        entry_count, count, next_bytes = _SCAN.unpack_from(data, at)
        at += _SCAN.size + next_bytes
        next_key = data[at - next_bytes : at]
        entries: list[KeyEntry] = []
        for _ in range(entry_count):
            scanned, at = _decode_entry(data, at)
            entries.append(scanned)
        return ScanResult(revision, entries, count, bool(flags), next_key), at
    if tag == _WROTE_MANY and version:
        count, refused_count = _MANY.unpack_from(data, at)
        at += _MANY.size
        refused = unpack_from(f">{refused_count}I", data, at)
        if any(lo >= hi for lo, hi in zip(refused, (*refused[1:], count), strict=bool(refused))):
            raise MalformedBytes(f"result before {at}: refused positions {refused[:20]} of {count}")
        at += 4 * refused_count
        failure, at = _decode_failure(data, at) if flags else (None, at)
        return PutManyResult(revision, count, refused, failure), at
    if tag == _TRANSACTION and version:
        (count,) = _COUNT.unpack_from(data, at)
        at += _COUNT.size
        results: list[Result] = []
        for _ in range(count):
            inner, at = _decode(data, at, version=0)
            results.append(inner)
        return TransactionResult(revision, bool(flags), results), at
    if tag == _FAILURE and not number:
        return _decode_failure(data, at)
    raise MalformedBytes(f"result before {at}: tag {tag} cannot stand here")


def _decode_failure(data: bytes, at: int) -> tuple[Failure, int]:
    """Decodes the reason and message of a refused command at offset `at`, and returns the `Failure` with the offset of
    its end.
    """
    reason, at = _decode_text(data, at)
    message, at = _decode_text(data, at)
    return Failure(reason, message), at


def _decode_entry(data: bytes, at: int) -> tuple[KeyEntry, int]:
    """Decodes a key with its value, version, revisions and any TTL or lease at offset `at`, and returns it with the
    offset of its end.
    """
    flags, key_bytes, value_bytes, version, create_revision, mod_revision = _ENTRY.unpack_from(data, at)
    at += _ENTRY.size
    lease = expiry_ms = sliding_ms = ttl_ms = 0
    type_number, flags = flags >> _TYPE_SHIFT, flags & ((1 << _TYPE_SHIFT) - 1)
    if type_number >= len(VALUE_TYPES):
        raise MalformedBytes(f"entry before {at}: unknown type {type_number}")
    if flags:
        lease, expiry_ms, sliding_ms, ttl_ms = _ENTRY_LIFETIME.unpack_from(data, at)
        at += _ENTRY_LIFETIME.size
        if flags != _LIFETIME or not (lease or expiry_ms):
            raise MalformedBytes(f"entry before {at}: flags {flags:#x}, lease {lease}, expiry {expiry_ms}")
    value_at = at + key_bytes
    end = value_at + value_bytes
    entry = KeyEntry(
        data[at:value_at],
        data[value_at:end],
        version,
        Revision(create_revision),
        Revision(mod_revision),
        lease,
        expiry_ms,
        sliding_ms,
        ttl_ms,
        VALUE_TYPES[type_number],
    )
    return entry, end


def _decode_lease(data: bytes, at: int, revision: Revision) -> tuple[Result, int]:
    """Decodes a lease's id, TTLs, keys and terms at offset `at`, and returns them as a `LeaseResult` of this `revision`,
    with the offset of their end.
    """
    lease, granted_ms, left_ms, count = _LEASED.unpack_from(data, at)
    column, at = read_column(data, at + _LEASED.size, count + 1)
    namespaces: list[int] = [_COUNT.unpack_from(data, at + _COUNT.size * place)[0] for place in range(count)]
    result = LeaseResult(revision, lease, granted_ms, left_ms, column[:-1], namespaces, column[-1])
    return result, at + _COUNT.size * count


def _decode_text(data: bytes, at: int) -> tuple[str, int]:
    """Decodes the length-prefixed UTF-8 string at offset `at`, and returns it with the offset of its end."""
    (length,) = _TEXT.unpack_from(data, at)
    at += _TEXT.size
    try:
        return data[at : at + length].decode(), at + length
    except UnicodeDecodeError as error:
        raise MalformedBytes(f"text at {at} is not UTF-8") from error


def _decode_error(data: bytes) -> tuple[RaftCacheError, int]:
    """Decodes an error that another node sent in place of a result, and returns it as an exception, with the offset of
    its end.
    """
    _, _, flags, number = _RESULT.unpack_from(data)
    if flags & ~_DEFINITE or number:
        raise MalformedBytes(f"error with flags {flags:#x} and number {number}")
    reason, at = _decode_text(data, _RESULT.size)
    message, at = _decode_text(data, at)
    (count,) = _COUNT.unpack_from(data, at)
    at += _COUNT.size
    metadata: dict[str, str] = {}
    for _ in range(count):
        name, at = _decode_text(data, at)
        metadata[name], at = _decode_text(data, at)
    return error_from_reason(reason, message, metadata, definite=bool(flags)), at
