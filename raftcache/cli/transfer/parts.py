"""The parts in which collections (Redis' hashes, sets, lists, sorted sets and streams) are copied, so that one of any
size needs little memory.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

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

Element = list[bytes]
"""One element of a collection: a hash's field and value, a member of a set or a list, a sorted set's member and score,
or a stream entry's id with its fields and values. A hash's field with a TTL also has its Unix time of expiry in milliseconds.
"""


@dataclass(slots=True)
class StreamCounters:
    """What a stream holds besides its entries, as XINFO STREAM shows it. Redis before 7.0 has only the last id."""

    last_id: bytes
    entries_added: int | None = None
    max_deleted_id: bytes | None = None


@dataclass(slots=True)
class CollectionPart:
    """Some consecutive elements of the collection under `key`. The parts of one collection follow each other."""

    key: bytes
    type: str
    """One of `COLLECTION_TYPES`."""
    elements: list[Element] = field(default_factory=list)
    number: int = 0
    """The position among the collection's parts, from 0."""
    more: bool = False
    """Whether another part of the collection follows. The fields after this one are set only in the last part."""
    changed: bool = False
    """Whether the collection changed while it was read, so that the parts may not add up to any version of it."""
    stream: StreamCounters | None = None
    groups: int = 0
    """The number of a stream's consumer groups, which are not copied."""


def bytes_of(elements: list[Element]) -> int:
    """Returns the total length of all strings in `elements`."""
    return sum(len(word) for element in elements for word in element)


def batch_elements(elements: Iterable[Element]) -> Iterator[list[Element]]:
    """Groups `elements` into non-empty lists that each fit one part. An oversized element gets a list of its own."""
    part: list[Element] = []
    size = 0
    for element in elements:
        own = sum(STRING_OVERHEAD_BYTES + len(word) for word in element)
        if part and (len(part) == PART_ELEMENTS_MAX or size + own > PART_BYTES_MAX):
            yield part
            part, size = [], 0
        part.append(element)
        size += own
    if part:
        yield part
