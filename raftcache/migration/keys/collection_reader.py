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
from raftcache.clock import SystemClock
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
    reads = {key: _first_command(key, name) for key, name in types.items()}
    found: dict[bytes, list[Element]] = {}
    streams: dict[bytes, list[CollectionPart]] = {}
    for key, reply in _read_by_key(source, reads):
        if isinstance(reply, Exception):
            continue
        if types[key] != "stream":
            elements, following = _parse(types[key], reply, _START, FIRST_COUNT)
            if following is None:
                found[key] = elements
        elif parts := _whole_stream(key, by_name(reply)):
            streams[key] = parts
    reads = {key: _expiry_command(key, fields) for key, fields in found.items() if fields and types[key] == "hash"}
    for key, reply in _read_by_key(source, reads):
        try:
            found[key] = _with_expiry(found[key], reply)
        except UnreadableKey:
            del found[key]
    return streams | {key: list(into_parts(key, types[key], elements)) for key, elements in found.items()}


def _first_command(key: bytes, type_name: str) -> Command:
    """Returns the command that reads all of a small collection."""
    if type_name == "stream":
        return [b"XINFO", b"STREAM", key, b"FULL", b"COUNT", b"%d" % FIRST_COUNT]
    return _read_command(key, type_name, _START, FIRST_COUNT)


def _whole_stream(key: bytes, info: dict[bytes, Any]) -> list[CollectionPart]:
    """Returns the stream that XINFO STREAM FULL describes by `info`, or [] if that does not show all of it."""
    groups = list(map(by_name, info.get(b"groups", ())))
    if b"groups" not in info or len(info[b"entries"]) < info[b"length"]:
        return []
    if any(len(group[b"pending"]) < group[b"pel-count"] for group in groups):
        return []
    entries = [[entry_id, *fields] for entry_id, fields in info[b"entries"]]
    return list(into_parts(key, "stream", entries, lambda: _stream_state(info, list(map(_parse_group, groups)))))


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
            if is_gone(reply):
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
    info = by_name(_read_list(source, [b"XINFO", b"STREAM", key]))
    if info.get(b"groups"):  # Redis 5 lacks FULL, which a stream without groups does not need.
        info = by_name(_read_list(source, [b"XINFO", b"STREAM", key, b"FULL", b"COUNT", b"1"]))
    if not info:
        return None
    if b"groups" not in info:
        return _stream_state(info, _read_unlisted_groups(source, key))
    groups = []
    for fields in map(by_name, info[b"groups"] or []):
        groups.append(group := _parse_group(fields))
        if len(group.pending) < fields[b"pel-count"]:
            _read_pending(source, key, group)
    return _stream_state(info, groups)


def _stream_state(info: dict[bytes, Any], groups: list[GroupState]) -> StreamMetadata:
    return StreamMetadata(
        info[b"last-generated-id"], info.get(b"entries-added"), info.get(b"max-deleted-entry-id"), groups
    )


def _parse_group(info: dict[bytes, Any]) -> GroupState:
    """Returns the group that XINFO STREAM FULL describes by `info`, with the pending entries that it shows."""
    consumers = [
        ConsumerState(each[b"name"], each[b"seen-time"], each.get(b"active-time", each[b"seen-time"]))
        for each in map(by_name, info[b"consumers"])
    ]
    return _group_state(info, consumers, [PendingState(*each) for each in info[b"pending"]])


def _group_state(info: dict[bytes, Any], consumers: list[ConsumerState], pending: list[PendingState]) -> GroupState:
    entries_read = -1 if info.get(b"entries-read") is None else info[b"entries-read"]
    return GroupState(info[b"name"], info[b"last-delivered-id"], entries_read, consumers, pending)


def _read_unlisted_groups(source: CollectionSource, key: bytes) -> list[GroupState]:
    """Returns a stream's groups from a server whose XINFO STREAM leaves them out, such as Kvrocks. It tells only idle
    times, so this machine's clock dates them. Raises: `UnreadableKey`.
    """
    groups = []
    for info in map(by_name, _read_list(source, [b"XINFO", b"GROUPS", key])):
        consumers, now_ms = [], SystemClock().wall_ms()
        for each in map(by_name, _read_list(source, [b"XINFO", b"CONSUMERS", key, info[b"name"]])):
            inactive_ms = each.get(b"inactive", each[b"idle"])
            active_ms = -1 if inactive_ms < 0 else max(-1, now_ms - inactive_ms)
            consumers.append(ConsumerState(each[b"name"], max(0, now_ms - each[b"idle"]), active_ms))
        groups.append(_group_state(info, consumers, []))
        _read_pending(source, key, groups[-1])
    return groups


def _read_pending(source: CollectionSource, key: bytes, group: GroupState) -> None:
    """Adds to `group` the pending entries after those that it has. Raises: `UnreadableKey`."""
    names, now_ms, is_incomplete = {each.name for each in group.consumers}, 0, True
    while is_incomplete:
        # XPENDING tells only idle times. A page that begins with an entry whose time is known reveals the clock.
        last = group.pending[-1] if group.pending else None
        page = _read_list(source, [b"XPENDING", key, group.name, last.id if last else b"-", b"+", b"%d" % COUNT_MAX])
        for entry_id, consumer, idle_ms, deliveries in page:
            if last is not None and entry_id == last.id:
                now_ms = last.delivered_ms + idle_ms
                continue
            now_ms = now_ms or (last.delivered_ms + idle_ms if last else SystemClock().wall_ms())
            if consumer not in names:
                names.add(consumer)
                group.consumers.append(ConsumerState(consumer, now_ms, now_ms))
            group.pending.append(PendingState(entry_id, consumer, now_ms - idle_ms, deliveries))
        is_incomplete = len(page) == COUNT_MAX


def _read_list(source: CollectionSource, command: Command) -> list[Any]:
    """Returns the reply to `command`, which is empty if the key has gone. Raises: `UnreadableKey`."""
    return _unless_gone(*source.read([command])) or []


def _unless_gone(reply: Any) -> Any:
    """Returns `reply`, or None if it says that the key has gone. Raises: `UnreadableKey` for any other error."""
    if not isinstance(reply, Exception):
        return reply
    if not is_gone(reply):
        raise UnreadableKey(str(reply))
    return None


def is_gone(reply: Exception) -> bool:
    """Returns whether an error reply says that the key or the group is missing, or that the key has another type."""
    beginnings = ("no such key", "WRONGTYPE", "NOGROUP", "Invalid argument: WRONGTYPE")  # The last is from Kvrocks.
    return str(reply).removeprefix("ERR ").startswith(beginnings)


def is_wrong_arity(reply: Any) -> bool:
    """Returns whether `reply` says that the server's command takes another number of arguments."""
    return isinstance(reply, Exception) and "wrong number of arguments" in str(reply)


def by_name(reply: list[Any]) -> dict[bytes, Any]:
    """Returns a reply of alternating names and values as a dict."""
    return dict(zip(reply[::2], reply[1::2], strict=True))


def is_unknown_command(reply: Any) -> bool:
    """Returns whether `reply` says that the server lacks the command."""
    return isinstance(reply, Exception) and bool(re.search("(?i)unknown (sub)?command|unsupported", str(reply)))
