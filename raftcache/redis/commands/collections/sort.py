"""SORT and SORT_RO, which sort the elements of a list, a set or a sorted set.

Their options BY and GET take a *pattern*, in which an element replaces the first `*` to name another key. Such keys are
not among the command's arguments. So a pattern needs a pinned database, which keeps all keys in one slot, and the right
to read every key.

Caveat: ALPHA compares bytes, as Redis does in the locale `C`.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from heapq import heappop, heappush
from typing import Final

from raftcache.redis.commands.collections.replies import ReplyBuilder
from raftcache.redis.commands.collections.sorted_sets.scores import SCORE_BYTES_MAX, parse_score
from raftcache.redis.commands.collections.unordered import sorted_integers
from raftcache.redis.protocol.replies import SHARDED_HINT, SYNTAX_ERROR, WRONGTYPE, CommandError, keyword, refusal
from raftcache.redis.runtime.command_table import CommandAccess, RedisCommand
from raftcache.redis.runtime.limits import ELEMENT_WORK_BYTES
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import KEY, OPTIONS, ArgumentReader, fixed
from raftcache.statemachine.collections.collection import Collection
from raftcache.statemachine.collections.element_list import ElementList
from raftcache.statemachine.collections.field_map import FieldMap
from raftcache.statemachine.collections.sorted_set import SortedSet
from raftcache.statemachine.model.limits import LOOKUP_KEY_BYTES_MAX
from raftcache.statemachine.model.results import ValueType
from raftcache.statemachine.model.slots import is_pinned

ELEMENT_OVERHEAD_BYTES: Final = 140
"""The memory that SORT needs for each element, in addition to the element and the weight by which it is ordered."""

LOOKUP_COST_BYTES: Final = 2048
"""The work that SORT counts for each lookup through a BY or GET pattern, in bytes. The lengths of the pattern and the
element are added to it.
"""

_OPERANDS: Final = {b"LIMIT": 2, b"BY": 1, b"GET": 1, b"STORE": 1}
"""How many arguments follow each option that has any."""

_Weighted = tuple[float | bytes, bytes]
"""The pair `(weight, element)`. SORT orders by the weight, and the element breaks ties."""


@dataclass(slots=True)
class _SortOptions:
    """The options of one SORT command."""

    descending: bool = False
    alpha: bool = False
    """Whether weights are compared as bytes, and not as numbers."""
    sorts: bool = True
    """False after a BY pattern without `*`, which leaves the elements in the order of their collection."""
    offset: int = 0
    count: int = -1
    """The most elements to return. A negative number means all."""
    by: bytes | None = None
    gets: list[bytes] = field(default_factory=list)
    store: bytes | None = None
    has_pattern: bool = False
    """Whether a BY or GET pattern contains `*`, so that the command reads other keys."""


def _operands_of(reader: ArgumentReader, wanted: tuple[bytes, ...]) -> Iterator[bytes]:
    """Yields the operands of the `wanted` options of SORT. It skips invalid options, which fail when SORT runs."""
    while reader.left():
        option = keyword(reader.take())
        if option in _OPERANDS:
            operands = reader.take_many(min(_OPERANDS[option], reader.left()))
            if option in wanted:
                yield from operands


def _parse_options(reader: ArgumentReader, may_store: bool) -> _SortOptions:
    """Returns the options of SORT or SORT_RO. Raises: `CommandError`."""
    options = _SortOptions()
    while reader.left():
        if order := reader.accept_any((b"ASC", b"DESC")):
            options.descending = order == b"DESC"
        elif reader.accept(b"ALPHA"):
            options.alpha = True
        elif reader.accept(b"LIMIT", 2):
            options.offset, options.count = max(0, reader.integer()), reader.integer()
        elif reader.accept(b"BY"):
            options.by = reader.take()
            options.sorts &= b"*" in options.by
            options.has_pattern |= b"*" in options.by
        elif reader.accept(b"GET"):
            options.gets.append(reader.take())
            options.has_pattern |= b"*" in options.gets[-1]
        elif may_store and reader.accept(b"STORE"):
            options.store = reader.take()
        else:
            raise CommandError(SYNTAX_ERROR)
    return options


def _sort_keys(key: bytes, reader: ArgumentReader, may_store: bool) -> list[bytes]:
    """Returns the keys of a SORT command: the source key, and the destination of the last STORE option, if any."""
    return [key, *list(_operands_of(reader, (b"STORE",)))[-1:]]


def _has_pattern(key: bytes, reader: ArgumentReader, may_store: bool) -> bool:
    """Returns whether a SORT has a BY or GET pattern with `*`, and so reads keys that its arguments do not name."""
    return any(b"*" in pattern for pattern in _operands_of(reader, (b"BY", b"GET")))


def _sort(view: SlotView, key: bytes, reader: ArgumentReader, may_store: bool) -> object:
    """Runs SORT or SORT_RO. With STORE, the result is stored as a list, and its length is returned."""
    options = _parse_options(reader, may_store)
    if not is_pinned(view.call.namespace) and options.has_pattern:
        raise refusal(f"ERR BY and GET patterns of SORT may name keys of other slots. {SHARDED_HINT}")
    item = view.look_up(key)
    source = view.new_collection(ValueType.LIST) if item is None else item.collection
    if source is None or source.value_type not in (ValueType.LIST, ValueType.SET, ValueType.ZSET):
        raise CommandError(WRONGTYPE)
    parts = _selected(view, source, options, in_script=view.call.commands[view.position] is not reader.arguments)
    reply, stored = ReplyBuilder(view), ElementList(view.new_collection(ValueType.LIST))
    for elements in parts:
        for element in elements:
            for pattern in options.gets or [b"#"]:
                value = _look_up(view, pattern, element) if options.gets else element
                if options.store is None:
                    reply.add([value])
                else:
                    stored.push(value or b"", left=False)
    if options.store is None:
        return reply.finish()
    view.save(options.store, stored.collection, b"sortstore")
    return stored.length()


def _selected(view: SlotView, source: Collection, options: _SortOptions, *, in_script: bool) -> Iterator[list[bytes]]:
    """Returns the elements that LIMIT selects, in the order of the result, a few at a time."""
    if not options.sorts and source.value_type is ValueType.SET and (options.store is not None or in_script):
        # Redis sorts here too, because what is stored must not depend on the arbitrary order of a set.
        options.sorts, options.alpha, options.by = True, True, None
    lo = min(options.offset, source.length())
    hi = source.length() if options.count < 0 else min(source.length(), lo + options.count)
    return _sorted(view, source, options, lo, hi) if options.sorts else _chunks(source, lo, hi, options.descending)


def _chunks(source: Collection, lo: int, hi: int, descending: bool) -> Iterator[list[bytes]]:
    """Yields the elements at the positions `[lo, hi)` of a list, set or sorted set, a page at a time. With `descending`
    the positions of a list or a sorted set count from its end.
    """
    length = source.length()
    if source.value_type is ValueType.LIST:
        yield from ElementList(source).chunks(lo, hi, left=not descending)
    elif source.value_type is ValueType.SET and (integers := sorted_integers(FieldMap(source))):
        yield integers[lo:hi]
    elif source.value_type is ValueType.SET:
        for members, _ in FieldMap(source).chunks(lo, hi):
            yield members
    else:
        first, end = (length - hi, length - lo) if descending else (lo, hi)
        for members, _ in SortedSet(source).chunks(first, end, reverse=descending):
            yield members


def _sorted(view: SlotView, source: Collection, options: _SortOptions, lo: int, hi: int) -> Iterator[list[bytes]]:
    """Sorts `source`, and yields the elements at the positions `[lo, hi)` of the result. It uses heapsort, because
    `list.sort` cannot pause. Raises: `CommandError` if a weight is not a number.
    """
    heap: list[_Weighted] = []
    held_bytes = 0
    try:
        for elements in _chunks(source, 0, source.length(), descending=False):
            for element in elements:
                weight = _weight_of(view, element, options)
                size = ELEMENT_OVERHEAD_BYTES + len(element) + (len(weight) if isinstance(weight, bytes) else 0)
                view.meter.count_read(size)
                view.meter.count_scan(LOOKUP_COST_BYTES + size)
                held_bytes += size
                heappush(heap, (weight, element))
    except CommandError:
        view.meter.release_read(held_bytes)
        raise
    first, end = (len(heap) - hi, len(heap) - lo) if options.descending else (lo, hi)
    selected: list[bytes] = []
    for position in range(len(heap)):
        # The elements behind the selected ones need no order, but freeing them at once would take long.
        element = (heappop(heap) if position < end else heap.pop())[1]
        view.meter.pace(4 * ELEMENT_WORK_BYTES + len(element))
        if first <= position < end:
            selected.append(element)
    # The selected elements move into the reply or the stored list, which count them again.
    view.meter.release_read(held_bytes)
    if not options.descending:
        selected.reverse()
    while selected:
        yield [selected.pop()]


def _weight_of(view: SlotView, element: bytes, options: _SortOptions) -> float | bytes:
    """Returns the value by which SORT orders `element`. If the BY pattern finds nothing, that is 0, or with ALPHA the
    lowest value. Raises: `CommandError` if it must be a number and is not.
    """
    value = element if options.by is None else _look_up(view, options.by, element)
    if options.alpha:
        return b"" if options.by is None or value is None else b"+" + value
    # Redis reads the number as a C string, which may be empty or begin with spaces.
    number = (value or b"")[: SCORE_BYTES_MAX + 1].partition(b"\0")[0]
    if not number:
        return 0.0
    number = number.lstrip() if len(number) <= SCORE_BYTES_MAX else number
    return parse_score(number, "ERR One or more scores can't be converted into double")


def _look_up(view: SlotView, pattern: bytes, element: bytes) -> bytes | None:
    """Returns what a BY or GET pattern, such as `#` or `user:*->name`, finds for `element`, or None."""
    view.meter.count_scan(LOOKUP_COST_BYTES + len(pattern) + len(element))
    prefix, star, rest = pattern.partition(b"*")
    if not star:
        return element if pattern == b"#" else None
    suffix, _, name = rest.partition(b"->")
    key = prefix + element + (suffix if name else rest)
    item = view.look_up(key) if len(key) <= LOOKUP_KEY_BYTES_MAX else None
    if not name:
        return view.string_of(item)
    return None if item is None or item.value_type is not ValueType.HASH else view.hash(key).get(name)


COMMANDS: Final[list[RedisCommand]] = [
    RedisCommand(
        "sort",
        "write denyoom movablekeys",
        (KEY + OPTIONS + fixed(may_store=True)).with_keys(_sort_keys),
        _sort,
        access=CommandAccess("r w", reads_any_key_if=_has_pattern),
    ),
    RedisCommand(
        "sort_ro",
        "readonly movablekeys",
        KEY + OPTIONS + fixed(may_store=False),
        _sort,
        access=CommandAccess("r", reads_any_key_if=_has_pattern),
    ),
]
