"""Encodes keyspace events in the notes of changes (`Change.note`), and derives the events of the other changes.

A commit's note for a key lists the key's events, each as its position among all events of the commit and its number.
`new` is not listed, because a write need not know whether its key exists.

Events are recorded even while notifications are off, so that a leader need not know `notify-keyspace-events`.
"""

from collections.abc import Iterator
from struct import Struct
from typing import Final

from raftcache.statemachine.model.layout import ends_with_fields, expiry_of
from raftcache.statemachine.tables.changes import APPENDED, INCREMENTED, TTL_KEPT, Change, ChangeKind

_NAMES_BY_CLASS: Final = {
    "g": "del expire persist rename_from rename_to copy_to restore",
    "$": "set setrange setbit incrby incrbyfloat append pfadd",
    "l": "lpush rpush lpop rpop linsert lset lrem ltrim sortstore",
    "s": "sadd srem spop sinterstore sunionstore sdiffstore",
    "h": "hset hdel hincrby hincrbyfloat hexpire hpersist hexpired",
    "z": "zadd zincr zrem zremrangebyscore zremrangebyrank zremrangebylex zpopmin zpopmax zinterstore zunionstore "
    "zdiffstore zrangestore geosearchstore georadiusstore",
    "t": "xadd xtrim xdel xsetid xgroup-create xgroup-setid xgroup-destroy xgroup-createconsumer xgroup-delconsumer",
    "x": "expired",
    "e": "evicted",
    "n": "new",
}
"""The events, by their flag in `notify-keyspace-events`. Their order numbers them, and is part of the log's format."""
EVENT_CLASSES: Final = {name.encode(): flag for flag, names in _NAMES_BY_CLASS.items() for name in names.split()}
_NAMES: Final = list(EVENT_CLASSES)
_NUMBERS: Final = {name: number for number, name in enumerate(_NAMES)}
_EVENT: Final = Struct(">IB")

_REMOVING: Final = frozenset([b"del", b"expired", b"rename_from"])
_REPLACING: Final = frozenset([b"rename_to", b"copy_to", b"restore"])
"""The events before which Redis reports a new key even if there was one."""


def encode_event(position: int, name: bytes) -> bytes:
    """Returns the bytes to append to a note for the event `name`, which has this position in its commit."""
    return _EVENT.pack(position, _NUMBERS[name])


def note_of(change: Change) -> bytes:
    """Returns the events of any change in the form of a commit's note."""
    kind, note, has_ttl = change.kind, change.note, change.new is not None and expiry_of(change.new) > 0
    if kind is ChangeKind.EXPIRED and change.old is not None and ends_with_fields(change.old):
        return encode_event(0, b"hexpired") + encode_event(0, b"del")
    if kind is ChangeKind.EXPIRED or kind is ChangeKind.EVICTED:
        return encode_event(0, b"expired" if kind is ChangeKind.EXPIRED else b"evicted")
    if note in (INCREMENTED, APPENDED):
        return encode_event(0, b"incrby" if note == INCREMENTED else b"append")
    if note is not None:
        return encode_event(0, b"set") if note == TTL_KEPT else note
    if kind is ChangeKind.PUT:
        return encode_event(0, b"set") + (encode_event(0, b"expire") if has_ttl else b"")
    return encode_event(0, b"del" if kind is ChangeKind.DELETED else b"expire" if has_ttl else b"persist")


def is_field_expiry(note: bytes) -> bool:
    """Returns whether a commit's note says only that fields of a hash have expired, which may have emptied the hash."""
    if len(note) not in (_EVENT.size, 2 * _EVENT.size):
        return False
    return [_NAMES[number] for _, number in _EVENT.iter_unpack(note)] in ([b"hexpired"], [b"hexpired", b"del"])


def events_in(note: bytes, key: bytes, *, was_absent: bool) -> Iterator[tuple[int, bytes, bytes]]:
    """Yields `(rank, key, event)` for the events of a note. The ranks order the events of one revision."""
    for position, number in _EVENT.iter_unpack(note):
        name = _NAMES[number]
        if was_absent or name in _REPLACING:
            # The new key of a RENAME is reported before `rename_from`.
            yield 2 * position - (3 if name == b"rename_to" else 0), key, b"new"
        yield 2 * position, key, name
        was_absent = name in _REMOVING
