"""The parts in which collections (Redis' hashes, sets, lists, sorted sets and streams) are copied, so that one of any
size needs little memory. Payloads, files and servers are all read into parts, and written from them.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain
from typing import NamedTuple

COLLECTION_TYPES = ("hash", "set", "list", "zset", "stream")
PART_ELEMENTS_MAX = 500
PART_BYTES_MAX = 256 << 10
"""The most bytes of elements in one part of a collection, unless the part has a single element. `PART_ELEMENTS_MAX`
limits a part too. A node writes a part in a few milliseconds.
"""
STRING_OVERHEAD_BYTES = 32
"""The bytes that each string counts towards `PART_BYTES_MAX`, besides its length. This limits a part of several
elements to 8,192 strings, which is half of the protobuf fields that a node accepts in one request.
"""
BITMAP_ELEMENT_BYTES_MAX = 16 << 10
"""The most bytes in an element of a bitmap: about one stored chunk, so that long runs of zeros are left out."""

Element = list[bytes]
"""One element of a collection: a member of a set or a list, a sorted set's member and score, a stream entry's id with
its fields and values, or a hash's field and value. A field with a TTL also has its Unix time of expiry in milliseconds.
An element of a bitmap is an offset and the bytes there, as for SETRANGE.
Numbers and ids are text, as in Redis' commands.
"""


class ConsumerState(NamedTuple):
    """A consumer of a stream, with the Unix times of its last attempt and of its last success, which may be -1."""

    name: bytes
    seen_ms: int
    active_ms: int


class PendingState(NamedTuple):
    """An entry that a consumer has received and not acknowledged. The stream may no longer have the entry."""

    id: bytes
    consumer: bytes
    delivered_ms: int
    deliveries: int


class GroupState(NamedTuple):
    """A consumer group. Its pending entries are in the order of their ids. `entries_read` is -1 if it is unknown."""

    name: bytes
    last_id: bytes
    entries_read: int
    consumers: list[ConsumerState]
    pending: list[PendingState]


@dataclass(slots=True)
class StreamMetadata:
    """What a stream holds besides its entries, as XINFO STREAM shows it. Redis before 7.0 lacks the two counters."""

    last_id: bytes
    entries_added: int | None = None
    max_deleted_id: bytes | None = None
    groups: list[GroupState] = field(default_factory=list)


@dataclass(slots=True)
class CollectionPart:
    """Some consecutive elements of the collection under `key`. The parts of one collection follow each other."""

    key: bytes
    type: str
    """One of `COLLECTION_TYPES`, or `bitmap` for a long string."""
    elements: list[Element] = field(default_factory=list)
    number: int = 0
    """The position among the collection's parts, from 0."""
    more: bool = False
    """Whether another part of the collection follows. The fields after this one are set only in the last part."""
    changed: bool = False
    """Whether the collection changed while it was read, so that the parts may not add up to any version of it."""
    stream: StreamMetadata | None = None


def into_parts(
    key: bytes,
    type_name: str,
    elements: Iterable[Element],
    read_state: Callable[[], StreamMetadata | None] | None = None,
) -> Iterator[CollectionPart]:
    """Yields a collection in parts, or nothing if it is empty. `read_state` is called after a stream's last entry."""
    part = CollectionPart(key, type_name)
    for batch in batch_elements(elements):
        if part.elements:
            part.more = True
            yield part
            part = CollectionPart(key, type_name, number=part.number + 1)
        part.elements = batch
    part.stream = read_state() if read_state else None
    if part.elements or part.stream:
        yield part


def bitmap_parts(key: bytes, length: int, ranges: Iterable[tuple[int, bytes]]) -> Iterator[CollectionPart]:
    """Yields a string of `length` bytes in parts. `ranges` has offsets and the bytes there; all other bytes are zero."""

    def elements() -> Iterator[Element]:
        # The first element sets the length, so that a destination which cannot hold the string says so early.
        yield [b"%d" % (length - 1), b"\0"]
        for offset, data in ranges:
            for at in range(0, len(data), BITMAP_ELEMENT_BYTES_MAX):
                piece = data[at : at + BITMAP_ELEMENT_BYTES_MAX]
                if piece != bytes(len(piece)):
                    rest = piece.lstrip(b"\0")
                    yield [b"%d" % (offset + at + len(piece) - len(rest)), rest.rstrip(b"\0")]

    return into_parts(key, "bitmap", elements())


def split_id(entry_id: bytes) -> tuple[int, int]:
    """Returns the two numbers of a stream id such as `5-1`. Raises: `ValueError`."""
    first, second = entry_id.split(b"-")
    time_ms, sequence = int(first), int(second)
    if (time_ms | sequence) >> 64:
        raise ValueError("a number in a stream id has over 64 bits")
    return time_ms, sequence


def bytes_of(elements: list[Element]) -> int:
    """Returns the total length of all strings in `elements`."""
    return sum(map(len, chain.from_iterable(elements)))


def fits_one_part(elements: list[Element]) -> bool:
    """Returns whether `batch_elements` makes exactly one list of `elements`."""
    size = STRING_OVERHEAD_BYTES * sum(map(len, elements)) + bytes_of(elements)
    return len(elements) == 1 or (1 < len(elements) <= PART_ELEMENTS_MAX and size <= PART_BYTES_MAX)


def batch_elements(elements: Iterable[Element]) -> Iterator[list[Element]]:
    """Groups `elements` into non-empty lists that each fit one part. An oversized element gets a list of its own."""
    part: list[Element] = []
    size = 0
    for element in elements:
        own = 0
        for string in element:
            own += STRING_OVERHEAD_BYTES + len(string)
        if part and (len(part) == PART_ELEMENTS_MAX or size + own > PART_BYTES_MAX):
            yield part
            part, size = [], 0
        part.append(element)
        size += own
    if part:
        yield part
