"""Where each record lies and what stands in it.

Record keys are a one-byte table, for data then the namespace (u32, big-endian), then the key: 511 bytes at most, which
is what LMDB takes. Tables, in the order of a scan:

    D   data        D namespace key      -> record of a key, see `decode_record`
    H   hashes      H page               -> counts and hashes of a page of slots (`state_hash.py`)
    M   meta        M name               -> the machine's own state (`meta.py`)
    S   sessions    S session id         -> a session and its cached replies (`sessions.py`)

Rules of this file:
- every record ends in its hash, XXH3-64 over its key and its body, so a flipped bit in either, or a record that turns
  up under another key, is found by whoever reads it; *nobody reads a record without that check*. The same hash is what
  the record adds to the state hash, so a write computes one hash of what was there and one of what is there now;
- the first byte of every body is its format version; a newer one raises `UnsupportedVersion`, and the replica stops;
- all integers are unsigned and big-endian.

XXH3 finds damage; it is not built to withstand somebody who can choose records at will, and need not be.
"""

from struct import Struct
from typing import Final

from xxhash import xxh3_64, xxh3_64_digest

from raftcache.errors import Corruption, UnsupportedVersion
from raftcache.statemachine.model.results import KeyEntry
from raftcache.statemachine.model.ttl import Lifetime

RECORD_KEY_BYTES_MAX = 511
"""LMDB's MDB_MAXKEYSIZE as built."""

TABLE_DATA = b"D"
TABLE_HASHES = b"H"
TABLE_META = b"M"
TABLE_SESSIONS = b"S"

DEFAULT_NAMESPACE: Final = 0
SYSTEM_NAMESPACE: Final = 1
"""Keys of the catalog; reachable from inside the node only. All other namespaces are divided into slots."""
FIRST_NAMED_NAMESPACE: Final = 16
"""The first number of the namespaces that users create. Those between the default one and this are the cluster's own."""

DATA_PREFIX_BYTES: Final = 5
_NAMESPACE = Struct(">I")

RECORD_VERSION: Final = 1
RECORD_HEAD: Final = Struct(">BBQQQ")
"""Version, flags, create revision, mod revision, version (count of writes since creation)."""
HAS_LIFETIME: Final = 0x01
"""Flag: lease and expiry follow the head."""
SLIDING: Final = 0x02
"""Flag, with `HAS_LIFETIME` only: a sliding TTL follows them."""
_LIFETIMES: Final = {HAS_LIFETIME: Struct(">QQ"), HAS_LIFETIME | SLIDING: Struct(">QQQ")}
_EXPIRY_AT: Final = RECORD_HEAD.size + 8

HASH_BYTES: Final = 8
RECORD_BYTES_MIN: Final = RECORD_HEAD.size + HASH_BYTES
LARGE_RECORD_BYTES: Final = 16 << 10
"""From this size on, hashing a record in place is faster than copying it behind its key first."""


def table_end(table: bytes) -> bytes:
    """The end of a table's range: its first key is the table's byte itself."""
    return bytes([table[0] + 1])


def data_prefix(namespace: int) -> bytes:
    """What the record keys of a namespace begin with."""
    return TABLE_DATA + _NAMESPACE.pack(namespace)


DEFAULT_PREFIX: Final = data_prefix(DEFAULT_NAMESPACE)


# --- The seal ----------------------------------------------------------------------------------------------------


def digest_of(record_key: bytes, body: bytes) -> bytes:
    """The hash that a record of `body` under `record_key` ends in.

    Seeded with the key's length: without it, a key and a body could trade bytes and hash alike.
    """
    if len(body) < LARGE_RECORD_BYTES:
        return xxh3_64_digest(record_key + body, len(record_key))
    return _digest_in_place(record_key, memoryview(body))


def _digest_in_place(record_key: bytes, body: memoryview) -> bytes:
    digest = xxh3_64(record_key, len(record_key))
    digest.update(body)
    return digest.digest()


def is_sealed(record_key: bytes, record: bytes) -> bool:
    """Returns whether the record ends in the hash of its key and body."""
    if len(record) < LARGE_RECORD_BYTES:
        return record[-HASH_BYTES:] == xxh3_64_digest(record_key + record[:-HASH_BYTES], len(record_key))
    return record[-HASH_BYTES:] == _digest_in_place(record_key, memoryview(record)[:-HASH_BYTES])


def seal(record_key: bytes, body: bytes) -> bytes:
    """The record to store for `body` under `record_key`."""
    return body + digest_of(record_key, body)


def unseal(record_key: bytes, record: bytes) -> bytes:
    """The body of a record. Raises: `Corruption` where the record is not what was written under this key."""
    body = record[:-HASH_BYTES]
    if not body or record[-HASH_BYTES:] != digest_of(record_key, body):
        raise damaged_record_error(record_key, record)
    return body


def hash_of(record: bytes) -> int:
    """What a record adds to a state hash: the hash that it ends in. Call it on records that were sealed or verified."""
    return int.from_bytes(record[-HASH_BYTES:], "big")


def damaged_record_error(record_key: bytes, record: bytes, why: str = "fails its checksum") -> Corruption:
    """The error for a record that is not what was written. The value is not shown: it may be anybody's data."""
    return Corruption(
        f"the record under {record_key[:80]!r} ({len(record)} bytes) of the live state {why}; this replica stops, "
        f"discards its live state and rebuilds it from checkpoint and log, or from its peers",
        metadata={"record_key": record_key.hex(), "record_bytes": str(len(record))},
    )


class MalformedBytes(ValueError):
    """Bytes are not what any release of this version wrote: damage, or a bug of whoever encoded them."""


def newer_version_error(what: str, *, found: int, known: int) -> UnsupportedVersion:
    """The error for bytes that a newer release wrote."""
    return UnsupportedVersion(
        f"{what} has format version {found}, and this release knows versions up to {known}: it was written by a newer "
        f"release; upgrade this node",
        metadata={"found": str(found), "known": str(known)},
    )


# --- Records of keys ---------------------------------------------------------------------------------------------


def decode_record(record_key: bytes, record: bytes) -> KeyEntry:
    """A key as stored. Raises: `Corruption` for a damaged record, `UnsupportedVersion` for one of a newer release."""
    if len(record) < RECORD_BYTES_MIN or not is_sealed(record_key, record):
        raise damaged_record_error(record_key, record)
    version, flags, create_revision, mod_revision, writes = RECORD_HEAD.unpack_from(record)
    if version == RECORD_VERSION and not flags:
        return KeyEntry(
            record_key[DATA_PREFIX_BYTES:],
            record[RECORD_HEAD.size : -HASH_BYTES],
            writes,
            create_revision,
            mod_revision,
        )
    if version > RECORD_VERSION:
        raise newer_version_error(f"the record under {record_key[:80]!r}", found=version, known=RECORD_VERSION)
    form = _LIFETIMES.get(flags)
    if version != RECORD_VERSION or form is None or len(record) < RECORD_BYTES_MIN + form.size:
        raise damaged_record_error(
            record_key, record, f"has version {version} and flags {flags:#x}, which no release wrote"
        )
    lifetime = form.unpack_from(record, RECORD_HEAD.size)
    key, value = record_key[DATA_PREFIX_BYTES:], record[RECORD_HEAD.size + form.size : -HASH_BYTES]
    sliding_ms = lifetime[2] if flags & SLIDING else 0
    return KeyEntry(key, value, writes, create_revision, mod_revision, lifetime[0], lifetime[1], sliding_ms)


def encode_lifetime(lifetime: Lifetime) -> tuple[int, bytes]:
    """The flags of a record, and what stands between its head and its value."""
    if lifetime.sliding_ms:
        flags = HAS_LIFETIME | SLIDING
        return flags, _LIFETIMES[flags].pack(lifetime.lease, lifetime.expiry_ms, lifetime.sliding_ms)
    if lifetime.expiry_ms or lifetime.lease:
        return HAS_LIFETIME, _LIFETIMES[HAS_LIFETIME].pack(lifetime.lease, lifetime.expiry_ms)
    return 0, b""


def expiry_of(record: bytes) -> int:
    """When the key of a verified record expires, in shard time; 0: never."""
    return int.from_bytes(record[_EXPIRY_AT : _EXPIRY_AT + 8]) if record[1] else 0


def lease_of(record: bytes) -> int:
    """The lease of a verified record's key; 0: none."""
    return int.from_bytes(record[_EXPIRY_AT - 8 : _EXPIRY_AT]) if record[1] else 0


def namespace_of(record_key: bytes) -> int:
    """The inverse of `data_prefix`."""
    return int.from_bytes(record_key[1:DATA_PREFIX_BYTES])
