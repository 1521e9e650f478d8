"""Reads a replica's expiry index without changing it, compares it with the records, and damages it."""

from collections.abc import Callable

from raftcache.statemachine.indexes.expiry import time_in_queue
from raftcache.statemachine.indexes.expiry_queues import KINDS
from raftcache.statemachine.indexes.packed_keys import SEPARATOR, unescape
from raftcache.statemachine.indexes.scored_keys import SCORE_BYTES, score_of
from raftcache.statemachine.model.layout import (
    DATA_PREFIX_BYTES,
    HASH_BYTES,
    KEYS_END,
    TABLE_DATA,
    TABLE_EXPIRY,
    namespace_of,
    seal,
    table_end,
)
from raftcache.statemachine.tables.keys import KeyTable


def segments(table: KeyTable) -> dict[bytes, bytes]:
    return dict(table.records.scan(TABLE_EXPIRY, table_end(TABLE_EXPIRY)))


def entries(table: KeyTable) -> list[tuple[int, int, bytes, int]]:
    """Returns the namespace, the kind, the stored key and the time of every entry, in memory or in a segment."""
    buffered = [
        (namespace, kind, key, time_ms)
        for namespace, each in table.indexes.expiries.namespaces.items()
        for kind in KINDS
        for time_ms, key in each.queues[kind].buffer.since(0)
    ]
    return buffered + [
        (namespace_of(key), key[DATA_PREFIX_BYTES], unescape(item)[SCORE_BYTES:], score_of(item))
        for key, segment in segments(table).items()
        for item in segment[1:-HASH_BYTES].split(SEPARATOR)
    ]


def unindexed(table: KeyTable) -> list[bytes]:
    """Returns the record keys that lack an entry by their expiry, although their namespace counts as complete."""
    namespaces = table.indexes.expiries.namespaces
    first_ms = {
        (namespace, kind, key): time_ms
        for namespace, kind, key, time_ms in sorted(entries(table), reverse=True)
        if namespace in namespaces and namespaces[namespace].queues[kind].first_ms() <= time_ms
    }
    return [
        key
        for key, record in table.records.scan(TABLE_DATA, KEYS_END)
        for kind in KINDS
        if table.indexes.expiries.is_complete(namespace_of(key))
        and 0 < time_in_queue(kind, record) < first_ms.get((namespace_of(key), kind, key[DATA_PREFIX_BYTES:]), 1 << 64)
    ]


def _with_other_key(segment: bytes) -> bytes:
    """Returns the body of a segment whose last entry names another key."""
    return segment[: -HASH_BYTES - 1] + b"?"


HARMS: dict[str, Callable[[bytes, bytes], bytes | None]] = {
    "flipped": lambda key, segment: _with_other_key(segment) + segment[-HASH_BYTES:],
    "lost": lambda key, segment: None,
    "outdated": lambda key, segment: seal(key, _with_other_key(segment)),
}
"""What the record of a segment may turn into. An outdated one has a valid checksum and the right number of entries."""
