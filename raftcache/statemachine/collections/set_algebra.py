"""The intersection, difference and union of sets of any size, in short steps and bounded memory.

Each set orders its members by a hash of its own, so two sets cannot be merged in order. Instead a *block* of one set's
members is held in memory and compared with each other set (a block nested loop join): by looking its members up if the
block is small, and otherwise by reading that set once.

Each function yields the members of its result a few at a time. It also yields empty lists, so that its caller can pause
after about every page. Blocks are dictionaries, because the order of a Python set differs from process to process.
"""

from collections.abc import Iterator
from typing import Final

from raftcache.statemachine.collections.field_map import FieldMap

MEMBER_OVERHEAD_BYTES: Final = 80
"""The memory that holding a set member takes beyond its length: a `bytes` object and a dictionary entry."""

LOOKUP_COST_MEMBERS: Final = 32
"""Looking up one member of a set takes as long as scanning this many members, because each lookup reads a page."""

_STEP_MEMBERS: Final = 64
"""The most members that are yielded at once. They are fewer if they exceed `_STEP_BYTES`."""

_STEP_BYTES: Final = 4096
_STEP_LOOKUPS: Final = 8


class BlockMemory:
    """Limits the memory of the members that an operation on sets holds. Like `PageSource`, it is a base class."""

    def block_bytes_max(self) -> int:
        """Returns the most bytes of members to hold at a time, if the operation can process its input in blocks."""
        raise NotImplementedError

    def hold(self, size: int) -> None:
        """Counts `size` more bytes as held, or fewer if it is negative. Raises: `RaftCacheError` beyond a limit."""
        raise NotImplementedError


def intersection(sets: list[FieldMap], memory: BlockMemory, wanted: int = 0) -> Iterator[list[bytes]]:
    """Yields the members that all `sets` have. A caller that will stop after some members passes their number as
    `wanted`, so that the first ones are found early.
    """
    ordered = sorted(sets, key=_length_of)
    return _filtered(ordered[0], ordered[1:], memory, wanted, common=True)


def difference(sets: list[FieldMap], memory: BlockMemory) -> Iterator[list[bytes]]:
    """Yields the members of the first of `sets` that none of the others has."""
    return _filtered(sets[0], [each for each in sets[1:] if each.length()], memory, 0, common=False)


def union(sets: list[FieldMap], memory: BlockMemory) -> Iterator[list[bytes]]:
    """Yields each member of any of `sets` once. The members of all sets but the largest must fit into `memory`."""
    ordered = sorted(sets, key=_length_of)
    block: dict[bytes, None] = {}
    for each in ordered[:-1]:
        for members, _ in each.chunks():
            memory.hold(_add(block, members))
            yield []
    for members, _ in ordered[-1].chunks():
        memory.hold(-_bytes_of(_take(block, members)))
        yield members
    yield from _drained(block, memory)


def _filtered(
    first: FieldMap, others: list[FieldMap], memory: BlockMemory, wanted: int, *, common: bool
) -> Iterator[list[bytes]]:
    """Yields the intersection of `first` and `others` if `common` is set, and otherwise `first` minus `others`.

    It reads `first` in blocks. `wanted` is how many members the caller needs, or 0 for all. If it is set, the first
    block has about that many, and each further block four times as many as the last.
    """
    bytes_max = memory.block_bytes_max()
    block: dict[bytes, None] = {}
    size, left = 0, first.length()
    for members, _ in first.chunks():
        added = _add(block, members)
        memory.hold(added)
        size, left = size + added, left - len(members)
        yield []
        if left and others and size < bytes_max and not 0 < wanted <= len(block):
            continue
        for other in others:
            if not block:
                break
            found: dict[bytes, None] = {}
            yield from _move_common(block, other, found)
            for _dropped in _drained(block if common else found, memory):
                yield []
            block = found if common else block
        yield from _drained(block, memory)
        block, size, wanted = {}, 0, 4 * wanted


def _move_common(block: dict[bytes, None], other: FieldMap, found: dict[bytes, None]) -> Iterator[list[bytes]]:
    """Moves the members that `other` has from `block` to `found`, and yields an empty list after about every page."""
    if len(block) * LOOKUP_COST_MEMBERS < other.length():
        asked = list(block)
        for at, member in enumerate(asked):
            other.preload(asked, at)
            if other.get(member) is not None:
                found[member] = block.pop(member)
            if not at % _STEP_LOOKUPS:
                yield []
        return
    for members, _ in other.chunks():
        for member in _take(block, members):
            found[member] = None
        yield []
        if not block:
            return


def _drained(block: dict[bytes, None], memory: BlockMemory) -> Iterator[list[bytes]]:
    """Removes the set members in `block` a few at a time, releases their bytes from `memory`, and yields them."""
    while block:
        members: list[bytes] = []
        size = 0
        while block and len(members) < _STEP_MEMBERS and size < _STEP_BYTES:
            members.append(block.popitem()[0])
            size += len(members[-1])
        memory.hold(-_bytes_of(members))
        yield members


def _add(block: dict[bytes, None], members: list[bytes]) -> int:
    """Adds the distinct `members` to `block`, and returns the bytes of memory by which `block` has grown."""
    size = 0
    for member in members:
        if member not in block:
            block[member] = None
            size += MEMBER_OVERHEAD_BYTES + len(member)
    return size


def _take(block: dict[bytes, None], members: list[bytes]) -> list[bytes]:
    """Removes `members`, which must be distinct, from `block`. Returns the members that were in it."""
    taken = [member for member in members if member in block]
    for member in taken:
        del block[member]
    return taken


def _bytes_of(members: list[bytes]) -> int:
    """Returns the bytes of memory that `members` take as the keys of a dictionary."""
    size = MEMBER_OVERHEAD_BYTES * len(members)
    for member in members:
        size += len(member)
    return size


def _length_of(members: FieldMap) -> int:
    return members.length()
