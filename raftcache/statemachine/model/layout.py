"""The format of a shard's stored records.

A *record key* is a one-byte table, then for user data the namespace (u32), then the key. It has at most 511 bytes,
which is LMDB's limit, so a long key is folded (`long_keys.py`). The tables, in scan order:

    D   data        D namespace key      -> a key's record, see `decode_record`
    H   hashes      H page               -> counts and hashes of a page of slots (`tables/state_hash.py`)
    M   meta        M name               -> the state machine's own state (`tables/meta.py`)
    S   sessions    S session id         -> a session and its cached replies (`tables/sessions.py`)
    T   expiry      T namespace ...      -> a segment of the replica's own expiry index (`indexes/expiry_queues.py`)
    V   Merkle tree V level, first key   -> a node of the tree over table D (`merkle/`)
    W   idempotency W expiry             -> the results of writes with idempotency keys (`idempotency/`)

Rules of this file:
- Every record is *sealed*: it ends in an XXH3-64 hash of its key and body. Every reader checks it, and so finds a
  flipped bit or a record under the wrong key. The same hash is the record's part of the state hash, so a write hashes
  the old and the new record once each.
- The first byte of every body is its format version. A newer one raises `UnsupportedVersion`, and the replica stops.
- All integers are unsigned and big-endian.

XXH3 detects damage. It does not withstand an attacker who can choose records, and need not.
"""

from collections.abc import Iterator
from struct import Struct
from typing import Final

from xxhash import xxh3_64, xxh3_64_digest

from raftcache.errors import Corruption, RecordDamaged
from raftcache.formats.struct_format import newer_version_error
from raftcache.model.ids import Slot
from raftcache.statemachine.model.results import VALUE_TYPES, KeyEntry
from raftcache.statemachine.model.slots import slot_in
from raftcache.statemachine.model.ttl import FieldTimes, Lifetime, field_times_at

RECORD_KEY_BYTES_MAX = 511
"""The longest record key in bytes, which is LMDB's compiled-in `MDB_MAXKEYSIZE`."""
PROBED_RECORD_BYTES: Final = 256 << 10
"""A record of this size is never read without a probe. It would take 64 page faults in a row, of up to 1 ms each."""

TABLE_DATA: Final = b"D"
TABLE_HASHES = b"H"
TABLE_META = b"M"
TABLE_SESSIONS = b"S"
TABLE_EXPIRY: Final = b"T"
TABLE_TREE: Final = b"V"
TABLE_IDEMPOTENCY = b"W"
"""It must stay the last table, because `WriteBack` treats all records from here on as segments."""

DEFAULT_NAMESPACE: Final = 0
"""The number of the default namespace in a new cluster. A restore in place gives that name another number."""
SYSTEM_NAMESPACE: Final = 1
"""The namespace of the cluster metadata and of read barriers. Only nodes can access it, and only it has no slots."""
FIRST_NAMED_NAMESPACE: Final = 16
"""Namespaces that users create are numbered from here. Lower numbers are the default and the internal namespaces."""

DATA_PREFIX_BYTES: Final = 5
_NAMESPACE: Final = Struct(">I")

RECORD_VERSION: Final = 1
RECORD_HEAD: Final = Struct(">BBQQQ")
"""The head of a key's record: format version, flags, create revision, mod revision, and writes since creation."""
HAS_LIFETIME: Final = 0x01
"""The record flag which says that a lease id and an expiry follow the head."""
SLIDING: Final = 0x02
"""The record flag which says that a sliding TTL follows the expiry. It is only valid together with `HAS_LIFETIME`."""
COLLECTION: Final = 0x04
"""The record flag which says that the value is the root of a collection (see `collection_records`)."""
LONG_KEY: Final = 0x08
"""The record flag which says that the key is too long for LMDB, and is stored under a shortened form. Its length (u32)
and the whole key then precede the value.
"""
TOUCHED: Final = 0x10
"""The record flag which says that `KeyEntry.touch_revision` (u64) follows the head and the lifetime."""
EXACT: Final = 0x20
"""The record flag which says that `Lifetime.unix_ms` follows the expiry. It needs `HAS_LIFETIME`, and excludes `SLIDING`."""
LIFETIME_FLAGS: Final = HAS_LIFETIME | SLIDING | EXACT
_LIFETIMES: Final = {
    HAS_LIFETIME: Struct(">QQ"),
    HAS_LIFETIME | SLIDING: Struct(">QQQ"),
    HAS_LIFETIME | EXACT: Struct(">QQQ"),
}
_MOD_REVISION: Final = Struct(">10xQ")
_HEAD_BYTES: Final[int] = RECORD_HEAD.size
_EXPIRY_AT: Final = RECORD_HEAD.size + 8

ROOT_HEAD_BYTES: Final = 33
"""The size of `collection_records.ROOT_HEAD`."""
KEY_LENGTH_BYTES: Final = 4
HASH_BYTES: Final = 8
RECORD_BYTES_MIN: Final = RECORD_HEAD.size + HASH_BYTES
LARGE_RECORD_BYTES: Final = 16 << 10
"""From this record size on, hashing the key and body in place is faster than concatenating them first."""


def table_end(table: bytes) -> bytes:
    """Returns the exclusive upper bound of the record keys that start with the one-byte prefix `table`."""
    return bytes([table[0] + 1])


KEYS_END: Final = table_end(TABLE_DATA)
"""The exclusive upper bound of the record keys of `TABLE_DATA`."""


DEFAULT_PREFIX: Final = TABLE_DATA + _NAMESPACE.pack(DEFAULT_NAMESPACE)


_PREFIXES: Final[dict[int, bytes]] = {}
"""Recent results of `data_prefix`, which every lookup needs. Building one takes as long as a fifth of the lookup."""
_PREFIXES_MAX: Final = 4096


def data_prefix(namespace: int) -> bytes:
    prefix = _PREFIXES.get(namespace)
    if prefix is None:
        if len(_PREFIXES) >= _PREFIXES_MAX:
            _PREFIXES.clear()
        prefix = _PREFIXES[namespace] = TABLE_DATA + _NAMESPACE.pack(namespace)
    return prefix


# --- Checksums --------------------------------------------------------------------------------------------------------

_digest: Final = xxh3_64_digest
"""Compiled code calls a constant without looking up its name, and this function runs for every record."""


def digest_of(record_key: bytes, body: bytes) -> bytes:
    """Returns a record's 8-byte checksum. Its seed is the key's length, so it also covers where the key ends."""
    if len(body) < LARGE_RECORD_BYTES:
        return _digest(record_key + body, len(record_key))
    return digest_in_place(record_key, memoryview(body))


def digest_in_place(record_key: bytes, body: memoryview) -> bytes:
    """Returns the 8-byte checksum of a large record's key and body, without copying them into one buffer first."""
    digest = xxh3_64(record_key, len(record_key))
    digest.update(body)
    return digest.digest()


def is_sealed(record_key: bytes, record: bytes) -> bool:
    """Returns whether the record ends in the hash of its key and body."""
    if len(record) < LARGE_RECORD_BYTES:
        return record[-HASH_BYTES:] == _digest(record_key + record[:-HASH_BYTES], len(record_key))
    return record[-HASH_BYTES:] == digest_in_place(record_key, memoryview(record)[:-HASH_BYTES])


def seal(record_key: bytes, body: bytes) -> bytes:
    """Returns the record to store under `record_key`: `body` followed by the checksum of key and body."""
    return body + digest_of(record_key, body)


def seal_large(record_key: bytes, *, head: bytes, value: bytes) -> bytes:
    """Returns `seal(record_key, head + value)`, but copies a large `value` only once."""
    if len(value) < LARGE_RECORD_BYTES:
        return seal(record_key, head + value)
    digest = xxh3_64(record_key + head, len(record_key))
    digest.update(value)
    return b"".join([head, value, digest.digest()])


def unseal(record_key: bytes, record: bytes) -> bytes:
    """Verifies a record's checksum, and returns its body. Raises: `Corruption` if the checksum does not match."""
    body = record[:-HASH_BYTES]
    if not body or record[-HASH_BYTES:] != digest_of(record_key, body):
        raise damaged_record_error(record_key, record)
    return body


def hash_of(record: bytes) -> int:
    """Returns a record's checksum, unverified, as an integer. The state hash is the sum of these integers."""
    return int.from_bytes(record[-HASH_BYTES:], "big")


def with_one_bit_flipped(data: bytes, bytes_max: int | None = None) -> Iterator[bytes]:
    """Yields `data` itself, and then each variant that differs in one bit of its first `bytes_max` bytes."""
    yield data
    for at, byte in enumerate(data[:bytes_max]):
        before, after = data[:at], data[at + 1 :]
        for bit in range(8):
            yield before + bytes([byte ^ 1 << bit]) + after


def damaged_record_error(record_key: bytes, record: bytes, why: str = "fails its checksum") -> Corruption:
    """Returns the error for a damaged record. The message leaves out the value, which is user data."""
    return damage_at(record_key, f"the record under {record_key[:80]!r} ({len(record)} bytes) {why}")


def damage_at(record_key: bytes, message: str) -> Corruption:
    """Returns the error for damage at or near `record_key`. It is a `RecordDamaged` if the Merkle tree covers that key.
    A node of the tree counts as damage at the first key that it covers.
    """
    place = record_key[2:] if record_key.startswith(TABLE_TREE) else record_key
    if place.startswith(TABLE_DATA):
        return RecordDamaged(message, metadata={"record_key": place.hex()})
    return Corruption(message)


# --- Records of keys ---------------------------------------------------------------------------------------------


def decode_record(record_key: bytes, record: bytes) -> KeyEntry:
    """Verifies and decodes the stored record of a key. Raises: `Corruption`, `UnsupportedVersion`."""
    if len(record) < RECORD_BYTES_MIN or not is_sealed(record_key, record):
        raise damaged_record_error(record_key, record)
    version, flags, create_revision, mod_revision, writes = RECORD_HEAD.unpack_from(record)
    if version == RECORD_VERSION and not flags:
        return KeyEntry(
            record_key[DATA_PREFIX_BYTES:],
            record[_HEAD_BYTES:-HASH_BYTES],
            writes,
            create_revision,
            mod_revision,
        )
    if version > RECORD_VERSION:
        raise newer_version_error(f"the record under {record_key[:80]!r}", found=version, known=RECORD_VERSION)
    form = _LIFETIMES.get(flags & LIFETIME_FLAGS)
    at = value_offset(record)
    known = COLLECTION | LONG_KEY | TOUCHED | (0 if form is None else LIFETIME_FLAGS)
    if version != RECORD_VERSION or flags & ~known or len(record) < at + HASH_BYTES:
        raise damaged_record_error(
            record_key, record, f"has version {version} and flags {flags:#x}, which no release wrote"
        )
    key = long_key_of(record) if flags & LONG_KEY else record_key[DATA_PREFIX_BYTES:]
    entry = KeyEntry(key, record[at:-HASH_BYTES], writes, create_revision, mod_revision)
    if form is not None:
        lifetime = form.unpack_from(record, RECORD_HEAD.size)
        entry.lease, entry.expiry_ms = lifetime[0], lifetime[1]
        if flags & SLIDING:
            entry.sliding_ms = lifetime[2]
        elif flags & EXACT:
            entry.unix_ms = lifetime[2]
    if flags & TOUCHED:
        end = _fixed_fields_end(flags)
        entry.touch_revision = u32_at(record, end - 8) << 32 | u32_at(record, end - 4)
    if flags & COLLECTION:
        if not entry.value or not 0 < entry.value[0] < len(VALUE_TYPES):
            raise damaged_record_error(record_key, record, "holds a collection of no known type")
        entry.value_type, entry.root, entry.value = VALUE_TYPES[entry.value[0]], entry.value, b""
    return entry


def value_offset(record: bytes) -> int:
    """Returns the offset at which the value begins in the stored record of a key."""
    at = _fixed_fields_end(record[1])
    return at + KEY_LENGTH_BYTES + long_key_bytes(record) if record[1] & LONG_KEY else at


def _fixed_fields_end(flags: int) -> int:
    """Returns the offset in a key's record after the head and, by `flags`, the lifetime and the touch revision."""
    return (
        _HEAD_BYTES
        + (16 if flags & HAS_LIFETIME else 0)
        + (8 if flags & (SLIDING | EXACT) else 0)
        + (8 if flags & TOUCHED else 0)
    )


def encode_long_key(key: bytes) -> bytes:
    """Returns the bytes that hold the whole `key` in a record with the flag `LONG_KEY`."""
    return len(key).to_bytes(KEY_LENGTH_BYTES, "big") + key


def long_key_bytes(record: bytes) -> int:
    at = _fixed_fields_end(record[1])
    return int.from_bytes(record[at : at + KEY_LENGTH_BYTES], "big")


def long_key_of(record: bytes) -> bytes:
    """Returns the whole key in a record with the flag `LONG_KEY`."""
    return record[_fixed_fields_end(record[1]) + KEY_LENGTH_BYTES : value_offset(record)]


def verify_record(record_key: bytes, record: bytes) -> int:
    """Like `decode_record`, but returns only the revision of the key's last write."""
    if len(record) >= RECORD_BYTES_MIN and record[0] == RECORD_VERSION and is_sealed(record_key, record):
        flags = record[1]
        if not flags or (flags & ~TOUCHED in _LIFETIMES and len(record) >= _fixed_fields_end(flags) + HASH_BYTES):
            return mod_revision_of(record)
    return decode_record(record_key, record).mod_revision


def encode_lifetime(lifetime: Lifetime) -> tuple[int, bytes]:
    """Returns `(record flags, encoded lifetime)`. In a record, the encoded lifetime follows the head."""
    if lifetime.sliding_ms:
        flags = HAS_LIFETIME | SLIDING
        return flags, _LIFETIMES[flags].pack(lifetime.lease, lifetime.expiry_ms, lifetime.sliding_ms)
    if lifetime.unix_ms:
        flags = HAS_LIFETIME | EXACT
        return flags, _LIFETIMES[flags].pack(lifetime.lease, lifetime.expiry_ms, lifetime.unix_ms)
    if lifetime.expiry_ms or lifetime.lease:
        return HAS_LIFETIME, _LIFETIMES[HAS_LIFETIME].pack(lifetime.lease, lifetime.expiry_ms)
    return 0, b""


def is_recreated(old: bytes, new: bytes) -> bool:
    """Returns whether two verified records of one key differ in their create revision."""
    return old[2:10] != new[2:10]


def mod_revision_of(record: bytes) -> int:
    """Returns the revision of the last write of a verified record."""
    revision: int = _MOD_REVISION.unpack_from(record)[0]
    return revision


def expiry_of(record: bytes) -> int:
    """Returns the shard time in milliseconds at which the key of a verified record expires, or 0 if it never does.
    A hash also expires with its last field.
    """
    own_ms, times = own_expiry_of(record), field_times_of(record)
    if times is None or not times.last_ms:
        return own_ms
    last_ms = times.shard_time_of(times.last_ms)
    return min(own_ms or last_ms, last_ms)


def own_expiry_of(record: bytes) -> int:
    """Like `expiry_of`, but ignores the TTLs of a hash's fields."""
    return int.from_bytes(record[_EXPIRY_AT : _EXPIRY_AT + 8]) if record[1] & HAS_LIFETIME else 0


def ends_with_fields(record: bytes) -> bool:
    """Returns whether a verified record holds a hash whose last field expires before the key's own TTL is over."""
    return expiry_of(record) != own_expiry_of(record)


def field_times_of(record: bytes) -> FieldTimes | None:
    """Returns the `FieldTimes` in a verified record, or None unless it holds a hash whose fields have TTLs."""
    return field_times_at(record, value_offset(record) + ROOT_HEAD_BYTES) if record[1] & COLLECTION else None


def lease_of(record: bytes) -> int:
    """Returns the id of the lease that the key of a verified record is attached to, or 0 if it has none."""
    return int.from_bytes(record[_EXPIRY_AT - 8 : _EXPIRY_AT]) if record[1] & HAS_LIFETIME else 0


def namespace_of(record_key: bytes) -> int:
    return int.from_bytes(record_key[1:DATA_PREFIX_BYTES])


def slot_of_record(record_key: bytes) -> Slot:
    return slot_in(namespace_of(record_key), record_key[DATA_PREFIX_BYTES:])


def u32_at(data: bytes, at: int) -> int:
    """Returns the big-endian number at offset `at`. Compiled, this is ten times as fast as `int.from_bytes`."""
    return data[at] << 24 | data[at + 1] << 16 | data[at + 2] << 8 | data[at + 3]
