"""Reads collections by Redis commands, from a real Redis or from a namespace.

Rules of this file:
- A collection that one command returns whole is consistent. Any other is checked for changes while it was read.
  The TTLs of a hash's fields are read after its values.
- Nothing says in advance how large elements are. So the first read asks for few, and the number adapts to the replies.
"""

from collections.abc import Callable, Iterator
from typing import Any, Protocol

from raftcache.cli.transfer.namespace_commands import Command
from raftcache.cli.transfer.parts import (
    PART_BYTES_MAX,
    CollectionPart,
    Element,
    StreamCounters,
    batch_elements,
    bytes_of,
)
from raftcache.client.model.arguments import UINT64_MAX

FIRST_COUNT = 32
COUNT_MAX = 256
"""The most elements that one command reads. It bounds the memory if large elements follow small ones."""

_SCANS = {"hash": b"HSCAN", "set": b"SSCAN", "zset": b"ZSCAN"}
_START = b"0"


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


def first_read(key: bytes, type_name: str) -> Command:
    """Returns the command that reads about the first `FIRST_COUNT` elements, which is all of a small collection."""
    return _read_command(key, type_name, _START, FIRST_COUNT)


def whole_collection(key: bytes, type_name: str, reply: Any) -> list[CollectionPart] | None:
    """Returns a whole small collection as parts, given the `reply` to its `first_read`, or [] if the key is gone.

    Returns None if the reply does not hold the whole collection. The caller must then use `read_parts`.
    """
    if isinstance(reply, Exception) or type_name == "stream":
        return None
    elements, following = _parse(type_name, reply, _START, FIRST_COUNT)
    if following is not None:
        return None
    groups = list(batch_elements(elements))
    return [CollectionPart(key, type_name, group, at, at + 1 < len(groups)) for at, group in enumerate(groups)]


def read_parts(source: CollectionSource, key: bytes, type_name: str) -> Iterator[CollectionPart]:
    """Yields a collection in parts, or nothing if it is gone. An element of a hash, set or sorted set may repeat.

    Raises: `UnreadableKey`, possibly after some parts.
    """
    has_changed = source.watch(key)
    part = CollectionPart(key, type_name)
    for elements in _read_elements(source, key, type_name):
        if part.elements:
            part.more = True
            yield part
            part = CollectionPart(key, type_name, number=part.number + 1)
        part.elements = elements
    if type_name == "stream":
        _read_stream_state(source, part)
    part.changed = has_changed()
    if part.elements or part.stream is not None:
        yield part


def add_field_expiries(source: CollectionSource, parts: list[CollectionPart]) -> None:
    """Appends its time of expiry to each field with a TTL in `parts`. A field that is gone by now gets a time long past.

    Raises: `UnreadableKey`.
    """
    hashes = [part for part in parts if part.type == "hash"]
    commands = [
        [b"HPEXPIRETIME", part.key, b"FIELDS", b"%d" % len(part.elements), *(element[0] for element in part.elements)]
        for part in hashes
    ]
    for part, reply in zip(hashes, source.read(commands) if commands else [], strict=True):
        if isinstance(reply, Exception) and not str(reply).startswith("WRONGTYPE"):
            if len(hashes) == 1:
                raise UnreadableKey(str(reply))
            add_field_expiries(source, [part])  # The commands may have been too large together.
            continue
        for at, element in enumerate(part.elements):
            at_ms = 1 if isinstance(reply, Exception) else reply[at]
            if at_ms != -1:
                element.append(b"%d" % max(1, at_ms))


def _read_elements(source: CollectionSource, key: bytes, type_name: str) -> Iterator[list[Element]]:
    """Yields a collection's elements in bounded lists, and stops if its type changes. Raises: `UnreadableKey`."""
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
        yield from batch_elements(elements)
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
    """Returns the lowest possible stream id above `entry_id`, or None if there is none. It is needed because Redis
    before 6.2 has no exclusive ranges.
    """
    time, sequence = map(int, entry_id.split(b"-"))
    if sequence < UINT64_MAX:
        return b"%d-%d" % (time, sequence + 1)
    return b"%d-0" % (time + 1) if time < UINT64_MAX else None


def _read_stream_state(source: CollectionSource, part: CollectionPart) -> None:
    """Stores a stream's counters and number of consumer groups in its last `part`, if the stream still exists. Raises:
    `UnreadableKey`.
    """
    (reply,) = source.read([[b"XINFO", b"STREAM", part.key]])
    if isinstance(reply, Exception):
        if not str(reply).removeprefix("ERR ").startswith(("no such key", "WRONGTYPE")):
            raise UnreadableKey(str(reply))
        return
    info = dict(zip(reply[::2], reply[1::2], strict=True))
    part.stream = StreamCounters(
        info[b"last-generated-id"], info.get(b"entries-added"), info.get(b"max-deleted-entry-id")
    )
    part.groups = info[b"groups"]
