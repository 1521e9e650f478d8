"""Reads collections by Redis commands, from a real Redis or from a namespace.

Rules of this file:
- A collection that one command returns whole is consistent. Any other is checked for changes while it was read.
- Nothing says in advance how large elements are. So the first read asks for few, and the number adapts to the replies.
"""

import re
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Protocol

from raftcache.client.model.arguments import UINT64_MAX
from raftcache.migration.keys.namespace_commands import Command
from raftcache.rdb.parts import (
    PART_BYTES_MAX,
    CollectionPart,
    ConsumerState,
    Element,
    GroupState,
    PendingState,
    StreamMetadata,
    batch_elements,
    bitmap_parts,
    bytes_of,
    into_parts,
    split_id,
)

FIRST_COUNT = 32
COUNT_MAX = 256
"""The most elements that one command reads. It bounds the memory if large elements follow small ones."""
READS_MAX = 3
"""How often a key is read whose type changes between the question for its type and that for its value."""
RANGE_BYTES = 512 << 10
"""The bytes of a bitmap that one command reads, which fit the lowest `limits.batch_reply_bytes_max`."""

_SCANS = {"hash": b"HSCAN", "set": b"SSCAN", "zset": b"ZSCAN"}
_START = b"0"
_NO_TTL, _NO_FIELD = -1, -2


class CollectionSource(Protocol):
    """A Redis database or a namespace from which collections are read."""

    def read(self, commands: list[Command]) -> list[Any]:
        """Runs commands that change nothing, and returns their replies. An error reply is returned as an exception."""
        ...

    def watch(self, key: bytes) -> Callable[[], bool]:
        """Starts to watch `key`. Returns a function that tells whether the key has been written or removed since; it
        may be called only once.
        """
        ...


class UnreadableKey(Exception):
    """Raised when the source refuses to return a collection. The text is its error reply."""


def read_small(source: CollectionSource, types: dict[bytes, str]) -> dict[bytes, list[CollectionPart]]:
    """Reads collections of up to about `FIRST_COUNT` elements together, given the type of each key. Returns the parts of
    each, or [] for a key that is gone. The keys that it leaves out need `read_parts`.
    """
    reads = {key: _read_command(key, name, _START, FIRST_COUNT) for key, name in types.items() if name != "stream"}
    found: dict[bytes, list[Element]] = {}
    for key, reply in _read_by_key(source, reads):
        if not isinstance(reply, Exception):
            elements, following = _parse(types[key], reply, _START, FIRST_COUNT)
            if following is None:
                found[key] = elements
    reads = {key: _expiry_command(key, fields) for key, fields in found.items() if fields and types[key] == "hash"}
    for key, reply in _read_by_key(source, reads):
        try:
            found[key] = _with_expiry(found[key], reply)
        except UnreadableKey:
            del found[key]
    return {key: list(into_parts(key, types[key], elements)) for key, elements in found.items()}


def _read_by_key(source: CollectionSource, commands: dict[bytes, Command]) -> Iterator[tuple[bytes, Any]]:
    return zip(commands, source.read(list(commands.values())) if commands else [], strict=True)


def read_parts(source: CollectionSource, key: bytes, type_name: str) -> Iterator[CollectionPart]:
    """Yields a collection in parts, or nothing if it is gone. An element of a hash, set or sorted set may repeat.

    Raises: `UnreadableKey`, possibly after some parts.
    """
    has_changed = source.watch(key)
    read_state = partial(_read_stream_state, source, key) if type_name == "stream" else None
    if type_name != "bitmap":
        parts = into_parts(key, type_name, _read_elements(source, key, type_name), read_state)
    elif length := _unless_gone(*source.read([[b"STRLEN", key]])):
        parts = bitmap_parts(key, length, _read_ranges(source, key))
    else:
        return
    for part in parts:
        part.changed = not part.more and has_changed()
        yield part


def read_exact_expiries(source: CollectionSource, keys: list[bytes]) -> dict[bytes, int]:
    """Returns when `keys` expire, in milliseconds since 1970. It is for the far expiries that mean "never": programs
    compare them, so they must not be copied as durations. Redis 6 cannot tell them, and then no key is returned.
    """
    replies = _read_by_key(source, {key: [b"PEXPIRETIME", key] for key in keys})
    return {key: at_ms for key, at_ms in replies if isinstance(at_ms, int) and at_ms > 0}


def _read_ranges(source: CollectionSource, key: bytes) -> Iterator[tuple[int, bytes]]:
    """Yields the offset and the bytes of those ranges of a bitmap that have a set bit. Raises: `UnreadableKey`."""
    lo = 0
    while (bit := _unless_gone(*source.read([[b"BITPOS", key, b"1", b"%d" % lo]]))) not in (None, -1):
        lo = bit // 8
        yield lo, _unless_gone(*source.read([[b"GETRANGE", key, b"%d" % lo, b"%d" % (lo + RANGE_BYTES - 1)]])) or b""
        lo += RANGE_BYTES


def _read_elements(source: CollectionSource, key: bytes, type_name: str) -> Iterator[Element]:
    """Yields a collection's elements, and stops if its type changes. Raises: `UnreadableKey`."""
    position: bytes | None = _START
    count = FIRST_COUNT
    while position is not None:
        (reply,) = source.read([_read_command(key, type_name, position, count)])
        if isinstance(reply, Exception):
            if str(reply).startswith("WRONGTYPE"):
                return
            if count == 1:
                raise UnreadableKey(str(reply))
            count = 1  # The reply may have been too large.
            continue
        elements, position = _parse(type_name, reply, position, count)
        for batch in batch_elements(elements):
            yield from (
                _with_expiry(batch, *source.read([_expiry_command(key, batch)])) if type_name == "hash" else batch
            )
        count = max(1, min(4 * count, COUNT_MAX, count * 4 * PART_BYTES_MAX // max(1, bytes_of(elements))))


def _read_command(key: bytes, type_name: str, position: bytes, count: int) -> Command:
    """Returns the command that reads about `count` elements from `position`: an index, a stream id or a cursor."""
    if type_name == "list":
        return [b"LRANGE", key, position, b"%d" % (int(position) + count - 1)]
    if type_name == "stream":
        return [b"XRANGE", key, position, b"+", b"COUNT", b"%d" % count]
    return [_SCANS[type_name], key, position, b"COUNT", b"%d" % count]


def _parse(type_name: str, reply: Any, position: bytes, count: int) -> tuple[list[Element], bytes | None]:
    """Parses the reply to a `_read_command` into the elements and the next position, which is None at the end."""
    if type_name == "list":
        return [[each] for each in reply], None if len(reply) < count else b"%d" % (int(position) + count)
    if type_name == "stream":
        entries = [[entry_id, *fields] for entry_id, fields in reply]
        return entries, None if len(reply) < count else _id_after(entries[-1][0])
    cursor, words = reply
    width = 1 if type_name == "set" else 2
    return [words[at : at + width] for at in range(0, len(words), width)], None if cursor == _START else cursor


def _id_after(entry_id: bytes) -> bytes | None:
    """Returns the stream id after `entry_id`, if there is one, because Redis before 6.2 has no exclusive ranges."""
    time, sequence = split_id(entry_id)
    if sequence < UINT64_MAX:
        return b"%d-%d" % (time, sequence + 1)
    return b"%d-0" % (time + 1) if time < UINT64_MAX else None


def _expiry_command(key: bytes, fields: list[Element]) -> Command:
    return [b"HPEXPIRETIME", key, b"FIELDS", b"%d" % len(fields), *(field for field, _ in fields)]


def _with_expiry(fields: list[Element], reply: Any) -> list[Element]:
    """Adds the `reply` to their `_expiry_command` to the fields of a hash, and leaves out those that are gone."""
    if is_unknown_command(reply):  # Before Redis 7.4 no field has a TTL.
        return fields
    pairs = zip(fields, _unless_gone(reply) or [], strict=False)
    return [each if at_ms == _NO_TTL else [*each, b"%d" % at_ms] for each, at_ms in pairs if at_ms != _NO_FIELD]


def _read_stream_state(source: CollectionSource, key: bytes) -> StreamMetadata | None:
    """Returns a stream's counters and consumer groups, or None if it is gone. Raises: `UnreadableKey`."""
    info = by_name(_unless_gone(*source.read([[b"XINFO", b"STREAM", key]])) or [])
    if info and info[b"groups"]:
        info = by_name(_unless_gone(*source.read([[b"XINFO", b"STREAM", key, b"FULL", b"COUNT", b"1"]])) or [])
    if not info:
        return None
    groups = [_read_group(source, key, by_name(group)) for group in info[b"groups"] or []]
    return StreamMetadata(
        info[b"last-generated-id"], info.get(b"entries-added"), info.get(b"max-deleted-entry-id"), groups
    )


def _read_group(source: CollectionSource, key: bytes, info: dict[bytes, Any]) -> GroupState:
    """Returns the group that XINFO STREAM FULL describes by `info`, with all its pending entries."""
    consumers = {
        each[b"name"]: ConsumerState(each[b"name"], each[b"seen-time"], each.get(b"active-time", each[b"seen-time"]))
        for each in map(by_name, info[b"consumers"])
    }
    pending, now_ms, is_incomplete = [PendingState(*each) for each in info[b"pending"]], 0, info[b"pel-count"] > 1
    while is_incomplete:
        # XPENDING tells only idle times. Each page begins with an entry whose time is known, and so reveals the clock.
        last = pending[-1]
        page = _unless_gone(*source.read([[b"XPENDING", key, info[b"name"], last.id, b"+", b"%d" % COUNT_MAX]])) or []
        for entry_id, consumer, idle_ms, deliveries in page:
            if entry_id == last.id or not now_ms:
                now_ms = last.delivered_ms + idle_ms
            if entry_id != last.id:
                consumers.setdefault(consumer, ConsumerState(consumer, now_ms, now_ms))
                pending.append(PendingState(entry_id, consumer, now_ms - idle_ms, deliveries))
        is_incomplete = len(page) == COUNT_MAX
    entries_read = -1 if info.get(b"entries-read") is None else info[b"entries-read"]
    return GroupState(info[b"name"], info[b"last-delivered-id"], entries_read, list(consumers.values()), pending)


def _unless_gone(reply: Any) -> Any:
    """Returns `reply`, or None if it says that the key has gone. Raises: `UnreadableKey` for any other error."""
    if not isinstance(reply, Exception):
        return reply
    if not str(reply).removeprefix("ERR ").startswith(("no such key", "WRONGTYPE", "NOGROUP")):
        raise UnreadableKey(str(reply))
    return None


def by_name(reply: list[Any]) -> dict[bytes, Any]:
    """Returns a reply of alternating names and values as a dict."""
    return dict(zip(reply[::2], reply[1::2], strict=True))


def is_unknown_command(reply: Any) -> bool:
    """Returns whether `reply` says that the server lacks the command."""
    return isinstance(reply, Exception) and bool(re.search("unknown command|unsupported", str(reply), re.IGNORECASE))
