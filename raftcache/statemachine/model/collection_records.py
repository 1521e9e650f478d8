"""The records of collections: hashes, sets, lists, sorted sets and streams.

A collection keeps its elements in trees (see `statemachine.collections`). The record of its key holds the *root*, and
the other nodes of the trees are *pages*. A small collection has no pages.

    namespace   key                               value
    the user's  the key                           `ROOT_HEAD`, then the top node of each tree (flag `COLLECTION`)
    PAGES       slot tag, collection id, number   one node of a tree
    GARBAGE     slot tag, collection id, number   ranges of page numbers that are no longer used, and are to be deleted

Pages and garbage are ordinary records in namespaces that clients cannot name, and they hash to the slot of their
collection. So the state hash, checkpoints, snapshots and the scrub need no code for them.

Rules of this file:

- Every change of a collection rewrites its key's record. So that record's revision tells whether any page has changed,
  and TTLs, watches and eviction see a collection as one key.
- Neither the id of a collection nor the number of a page is ever used again.

Invariant: every stored page is either reachable from a root or listed in a garbage record.
"""

from struct import Struct
from typing import Final

from raftcache.errors import InvalidRequest, WrongType
from raftcache.statemachine.model.layout import COLLECTION, ROOT_HEAD_BYTES, value_offset
from raftcache.statemachine.model.limits import describe_key
from raftcache.statemachine.model.results import VALUE_TYPES, KeyEntry, ValueType
from raftcache.statemachine.model.slots import tag_of
from raftcache.statemachine.model.ttl import FIELD_TIMES_BYTES, FieldTimes, field_times_at

PAGES: Final = 6
GARBAGE: Final = 7
PAGE_NAMESPACES: Final = (PAGES, GARBAGE)
"""The namespaces whose records belong to collections, and do not count as keys."""

ID_BYTES: Final = 16
ROOT_HEAD: Final = Struct(">BQ16sQ")
"""The header of a collection's root: its `ValueType`, the bytes charged to the quota, its id, and the highest page
number that it has ever used. Pages are numbered from 1. If fields of a hash have TTLs, their `FieldTimes` follow.
"""
assert ROOT_HEAD.size == ROOT_HEAD_BYTES
_ID_AT: Final = 9
_NUMBER_BYTES: Final = 8
_RANGE: Final = Struct(">QQ")
_SIZE_MAX: Final = 1 << 42
"""No collection has this many bytes or fields, or has used this many page numbers."""
_FIELD_TIME_MS_MAX: Final = 1 << 61
"""Twice the longest TTL of a field (see `collections/hash.py`)."""

PageRange = tuple[int, int]
"""The page numbers `[lo, hi)` of one collection."""


def page_prefix(slot: int, collection_id: bytes) -> bytes:
    """Returns the bytes with which the keys of all pages of a collection in `slot` begin."""
    return tag_of(slot) + collection_id


def page_record_key(prefix: bytes, number: int) -> bytes:
    """Returns the key of page `number`. `prefix` comes from `page_prefix`."""
    return prefix + number.to_bytes(_NUMBER_BYTES, "big")


def parse_page_key(key: bytes) -> tuple[bytes, int]:
    """Splits the key of a page, or of a list of unused pages, into its `page_prefix` and its page number."""
    return key[:-_NUMBER_BYTES], int.from_bytes(key[-_NUMBER_BYTES:], "big")


def id_of_root(root: bytes) -> bytes:
    return root[_ID_AT : _ID_AT + ID_BYTES]


def with_id(root: bytes, collection_id: bytes) -> bytes:
    return root[:_ID_AT] + collection_id + root[_ID_AT + ID_BYTES :]


def root_head_of(record: bytes | None) -> bytes:
    """Returns the `ROOT_HEAD` in a key's `record`, or b"" if that is None or holds no collection."""
    if record is None or not record[1] & COLLECTION:
        return b""
    at = value_offset(record)
    return record[at : at + ROOT_HEAD.size]


def last_page_number_of(root: bytes) -> int:
    """Returns the highest page number that a collection has ever used, or 0. `root` may be just its `ROOT_HEAD`."""
    return int.from_bytes(root[ROOT_HEAD_BYTES - _NUMBER_BYTES : ROOT_HEAD_BYTES], "big")


def field_times_of_root(root: bytes) -> FieldTimes | None:
    """Returns the `FieldTimes` in a root, or None unless it is that of a hash whose fields have TTLs."""
    return field_times_at(root, ROOT_HEAD_BYTES)


def shift_field_times(root: bytes, by_ms: int) -> bytes:
    """Returns `root` for a clock that is `by_ms` ahead of the one for which it was written."""
    times = field_times_of_root(root)
    if times is None:
        return root
    shifted = FieldTimes(times.offset_ms + by_ms, times.horizon_ms, times.first_ms, times.last_ms, times.count)
    return root[:ROOT_HEAD_BYTES] + shifted.encode() + root[ROOT_HEAD_BYTES + FIELD_TIMES_BYTES :]


def check_root(root: bytes) -> None:
    """Raises `InvalidRequest` unless `root` begins with a whole `ROOT_HEAD` that names a known type of collection."""
    if len(root) < ROOT_HEAD.size or not 0 < root[0] < len(VALUE_TYPES):
        raise InvalidRequest("the root of the collection is malformed")


def check_root_head(root: bytes) -> None:
    """Like `check_root`, for a root that no leader has computed. Its numbers must be so small that no counter or index
    of a shard overflows.
    """
    check_root(root)
    times = field_times_of_root(root)
    is_plausible = int.from_bytes(root[1:_ID_AT], "big") < _SIZE_MAX and last_page_number_of(root) < _SIZE_MAX
    if times is not None:
        latest_ms = max(abs(times.offset_ms), abs(times.horizon_ms), abs(times.first_ms), abs(times.last_ms))
        is_plausible &= root[0] == ValueType.HASH and latest_ms < _FIELD_TIME_MS_MAX and times.count < _SIZE_MAX
    if not is_plausible:
        raise InvalidRequest("the root of the collection is malformed")


def garbage_of_root(slot: int, root: bytes) -> tuple[bytes, bytes]:
    """Returns the `(key, value)` of a garbage record, which marks all pages of the collection `root` for deletion."""
    return page_record_key(page_prefix(slot, id_of_root(root)), 0), encode_ranges([(0, last_page_number_of(root) + 1)])


def encode_ranges(ranges: list[PageRange]) -> bytes:
    """Encodes ranges of unused page numbers as the value of a record in `GARBAGE`."""
    return b"".join([_RANGE.pack(lo, hi) for lo, hi in ranges])


def decode_ranges(value: bytes) -> list[PageRange]:
    """Decodes the `value` of a `GARBAGE` record into ranges of unused page numbers."""
    return list(_RANGE.iter_unpack(value))


def require_plain(entry: KeyEntry | None) -> None:
    """Raises `WrongType` if `entry` is a key that holds a collection. None stands for an absent key, which passes."""
    if entry is not None and entry.root:
        raise wrong_type_error(entry)


def wrong_type_error(entry: KeyEntry) -> WrongType:
    """Returns the error for an operation that needs the plain value of the key `entry`, which holds a collection."""
    return WrongType(
        f"the key {describe_key(entry.key)} holds a Redis {entry.value_type.name.lower()}, and no plain value: use a Redis "
        "client for its elements. Nothing was changed"
    )
