"""The intersection, difference and union of sets of any size, in bounded memory.

Each set orders its members by a hash of its own, so two sets cannot be merged in order. Instead a *block* of one set's
members is held in memory and compared with each other set (a block nested loop join): by looking its members up if the
block is small, and otherwise by reading that set once.

Each function yields the members of its result a few at a time. Blocks are dictionaries, because the order of a Python
set differs from process to process. They are emptied in steps, because freeing a large one at once takes long.
"""

from collections.abc import Iterator
from functools import partial
from typing import Final

from raftcache.redis.commands.collections.arguments import preloaded
from raftcache.redis.runtime.limits import ELEMENT_WORK_BYTES, CostMeter
from raftcache.statemachine.collections.field_map import FieldMap

MEMBER_OVERHEAD_BYTES: Final = 80
"""The memory that holding a set member takes beyond its length: a `bytes` object and a dictionary entry."""

LOOKUP_COST_MEMBERS: Final = 32
"""Looking up one member of a set takes as long as scanning this many members, because each lookup reads a page."""

_POPPED_BYTES: Final = 8192
"""The memory of the members that leave a block in one step."""


def intersection(sets: list[FieldMap], meter: CostMeter, limit: int = 0) -> Iterator[list[bytes]]:
    """Yields the members that all `sets` have, but at most `limit` unless that is 0."""
    ordered = sorted(sets, key=partial(paced_length, meter))
    return _filtered(ordered[0], ordered[1:], meter, limit, common=True)


def difference(sets: list[FieldMap], meter: CostMeter) -> Iterator[list[bytes]]:
    """Yields the members of the first of `sets` that none of the others has."""
    return _filtered(sets[0], sets[1:], meter, 0, common=False)


def union(sets: list[FieldMap], meter: CostMeter) -> Iterator[list[bytes]]:
    """Yields each member of any of `sets` once. It holds the members of all sets but the largest."""
    ordered = sorted(sets, key=partial(paced_length, meter))
    block: dict[bytes, None] = {}
    for each in ordered[:-1]:
        meter.pace(ELEMENT_WORK_BYTES)
        for members, _ in each.chunks():
            _add(block, members, meter)
    for members, _ in ordered[-1].chunks():
        for member in _take(block, members):
            meter.release_read(MEMBER_OVERHEAD_BYTES + len(member))
        yield members
    while block:
        yield _pop_some(block, meter)


def _filtered(
    first: FieldMap, others: list[FieldMap], meter: CostMeter, limit: int, *, common: bool
) -> Iterator[list[bytes]]:
    """Yields the intersection of `first` and `others` if `common` is set, and otherwise `first` minus `others`.

    A block takes up to half of the memory that the call may still use. With a `limit` on the result, the first block
    has about that many members, and each further block four times as many as the last.
    """
    bytes_max, wanted, missing = meter.read_bytes_left() // 2, limit, limit or first.length()
    block: dict[bytes, None] = {}
    size, left = 0, first.length()
    for members, _ in first.chunks():
        size, left = size + _add(block, members, meter), left - len(members)
        if left and others and size < bytes_max and not 0 < wanted <= len(block):
            continue
        for other in others:
            if not block:
                break
            found = _take_common(block, other, meter)
            block, dropped = (found, block) if common else (block, found)
            while dropped:
                _pop_some(dropped, meter)
        while block:
            result = _pop_some(block, meter)[:missing]
            missing -= len(result)
            yield result
        if not missing:
            return
        block, size, wanted = {}, 0, 4 * wanted


def _take_common(block: dict[bytes, None], other: FieldMap, meter: CostMeter) -> dict[bytes, None]:
    """Removes the members that `other` has from `block`, and returns them."""
    meter.pace(ELEMENT_WORK_BYTES)
    found: dict[bytes, None] = {}
    if len(block) * LOOKUP_COST_MEMBERS < other.length():
        asked = list(block)
        for member in preloaded(other, asked):
            if other.get(member) is not None:
                found[member] = block.pop(member)
        return found
    for members, _ in other.chunks():
        for member in _take(block, members):
            found[member] = None
        if not block:
            break
    return found


def _pop_some(block: dict[bytes, None], meter: CostMeter) -> list[bytes]:
    """Removes and returns a few members of `block`, and no longer counts their memory."""
    members: list[bytes] = []
    size = 0
    while block and size < _POPPED_BYTES:
        members.append(block.popitem()[0])
        size += MEMBER_OVERHEAD_BYTES + len(members[-1])
    meter.release_read(size)
    meter.pace(ELEMENT_WORK_BYTES * len(members))
    return members


def _add(block: dict[bytes, None], members: list[bytes], meter: CostMeter) -> int:
    """Adds the distinct `members` to `block`. Counts and returns the bytes of memory by which it has grown."""
    size = 0
    for member in members:
        if member not in block:
            block[member] = None
            size += MEMBER_OVERHEAD_BYTES + len(member)
    meter.count_read(size)
    return size


def _take(block: dict[bytes, None], members: list[bytes]) -> list[bytes]:
    """Removes `members`, which must be distinct, from `block`. Returns the members that were in it."""
    taken = [member for member in members if member in block]
    for member in taken:
        del block[member]
    return taken


def paced_length(meter: CostMeter, members: FieldMap) -> int:
    """Returns the length of one of many sets, and may pause."""
    meter.pace(ELEMENT_WORK_BYTES)
    return members.length()
