"""What the commands on hashes, sets and sorted sets share, because all three keep their elements in a `FieldMap`:
finding and removing named elements, scanning with a cursor, and choosing elements at random.
"""

from collections.abc import Callable, Generator, Iterator
from random import Random
from typing import Any, Final

from raftcache.formats.feature_level import SHORT_CURSORS
from raftcache.redis.commands.arguments import NOVALUES_ERROR
from raftcache.redis.commands.collections.arguments import parse_negatable, preloaded
from raftcache.redis.commands.collections.replies import ReplyBuilder
from raftcache.redis.protocol.patterns import STEP_BYTES, GlobPattern
from raftcache.redis.protocol.replies import SYNTAX_ERROR, CommandError
from raftcache.redis.runtime.limits import ELEMENT_WORK_BYTES
from raftcache.redis.runtime.pausing import paced, run_steps
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import ArgumentReader, parse_integer
from raftcache.statemachine.collections.field_map import SMALL_ELEMENT_BYTES_MAX, SMALL_LENGTH_MAX, FieldMap
from raftcache.statemachine.collections.hash import LOOKUPS_PER_RANK, Hash
from raftcache.statemachine.collections.sorted_set import SortedSet
from raftcache.statemachine.collections.tree import Chunk
from raftcache.statemachine.model.limits import INTEGER_MAX
from raftcache.statemachine.model.results import ValueType
from raftcache.statemachine.operations.operation import LOOKUPS_AT_ONCE

SCAN_COUNT_MAX: Final = 1000
"""The most elements that a SCAN command on a collection reads in one step, which takes about a millisecond."""

SCAN_BYTES_MAX: Final = 4 << 20
"""A SCAN command on a collection returns early once it has read this many bytes of elements, whatever its COUNT is."""

_ADDED_AT_ONCE: Final = 8
"""How many elements are looked up before they are added to a reply, which only then counts their memory."""

SORTED_INTEGERS_MAX: Final = 512
"""A set of up to this many integers is returned sorted, and in one SSCAN (Redis' `set-max-intset-entries`)."""

ORDERED_BYTES_MAX: Final = 128 << 10
"""ZSCAN returns a sorted set whole and in order only up to this size, as quotas count it. A small one always fits."""

ValueFormat = Callable[[bytes], Any]
"""A function that turns the stored value of a field into its form in a reply, such as a score into its text."""


def _fields_to_read(view: SlotView, key: bytes, value_type: ValueType) -> FieldMap:
    if value_type is ValueType.HASH:
        return view.hash(key, counted=True)
    return FieldMap(view.collection(key, value_type, counted=True))


def remove_named(
    view: SlotView, key: bytes, names: list[bytes], elements: FieldMap | SortedSet, event: bytes
) -> object:
    """Runs HDEL, SREM or ZREM on `elements`, the collection under `key`. Returns how many it has removed."""
    before = elements.length()
    for name in preloaded(elements, names):
        elements.remove(name)
    removed = before - elements.length()
    if removed:
        view.save(key, elements.collection, event)
    return removed


def reply_for_each(view: SlotView, fields: FieldMap, names: list[bytes], look_up: Callable[[bytes], object]) -> object:
    """Runs HMGET, SMISMEMBER or ZMSCORE. Returns what `look_up` finds in `fields` for each of `names`."""
    reply = ReplyBuilder(view)
    for at in range(0, len(names), _ADDED_AT_ONCE):
        fields.preload(names, at)
        reply.add([look_up(name) for name in paced(names[at : at + _ADDED_AT_ONCE])])
    return reply.finish()


def scan_fields(
    view: SlotView, key: bytes, cursor: int, options: ArgumentReader, value_type: ValueType, show: ValueFormat | None
) -> object:
    """Runs HSCAN, SSCAN or ZSCAN on a collection of `value_type`. Returns the next cursor, and the fields that match.
    Unless `show` is None or NOVALUES is given, each field is followed by its value as `show` formats it.
    """
    fields = _fields_to_read(view, key, value_type)
    if not fields.stored_length():
        return [b"0", []]
    count, pattern, no_values = _scan_options(options, value_type)
    reply, bytes_left = ReplyBuilder(view), SCAN_BYTES_MAX
    whole, is_short = _all_in_order(fields), view.feature_level() >= SHORT_CURSORS
    while True:
        most = min(count, SCAN_COUNT_MAX)
        cursor, names, values = (0, *whole) if whole else fields.scan(cursor, most, bytes_left, is_short=is_short)
        for at, name in enumerate(names):
            bytes_left -= len(name) + len(values[at])
            if (pattern is None or _matches(view, pattern, name)) and not fields.is_expired(name):
                reply.add([name] if show is None or no_values else [name, show(values[at])])
        count -= len(names)
        if not cursor or count <= 0 or bytes_left <= 0:
            return [b"%d" % cursor, reply.finish()]


def _all_in_order(fields: FieldMap) -> Chunk | None:
    """Returns the ordered fields and values of a collection that Redis scans in a single reply, or else None."""
    collection = fields.collection
    if collection.value_type is ValueType.SET and (integers := sorted_integers(fields)):
        return integers, integers
    if (
        collection.value_type is ValueType.ZSET
        and fields.length() <= SMALL_LENGTH_MAX[ValueType.ZSET]
        and collection.stored_footprint <= ORDERED_BYTES_MAX
    ):
        pairs = sorted(pair for names, scores in fields.chunks() for pair in zip(scores, names, strict=True))
        return [name for _, name in pairs], [score for score, _ in pairs]
    return None


def sorted_integers(members: FieldMap) -> list[bytes]:
    """Returns the members in numerical order, or [] unless they are at most `SORTED_INTEGERS_MAX` integers."""
    integers: list[bytes] = []
    if members.length() <= SORTED_INTEGERS_MAX:
        for names, _ in members.chunks():
            if not are_integers(names):
                return []
            integers += names
    return sorted(integers, key=int)


def encoding_of(fields: FieldMap) -> bytes:
    """Returns the name of the encoding that Redis would give a new hash, set or sorted set with these elements."""
    value_type = fields.collection.value_type
    if value_type is ValueType.SET and sorted_integers(fields):
        return b"intset"
    general = b"skiplist" if value_type is ValueType.ZSET else b"hashtable"
    if fields.length() > SMALL_LENGTH_MAX[value_type]:
        return general
    for names, values in fields.chunks():
        if max(map(len, names + values), default=0) > SMALL_ELEMENT_BYTES_MAX:
            return general
    return b"listpack" if fields.collection.field_times is None else b"listpackex"


def are_integers(members: list[bytes]) -> bool:
    """Returns whether all `members` are signed 64-bit integers in their shortest decimal form."""
    try:
        for member in members:
            parse_integer(member)
    except CommandError:
        return False
    return True


def _scan_options(options: ArgumentReader, value_type: ValueType) -> tuple[int, GlobPattern | None, bool]:
    """Parses the options COUNT, MATCH and NOVALUES. The pattern is None if everything matches."""
    count, glob, no_values = 10, b"*", False
    while options.left():
        if options.accept(b"NOVALUES"):
            if value_type is not ValueType.HASH:
                raise CommandError(NOVALUES_ERROR)
            no_values = True
        elif options.accept(b"MATCH"):
            glob = options.take()
        elif not options.accept(b"COUNT") or (count := options.integer()) < 1:
            raise CommandError(SYNTAX_ERROR)
    return count, None if glob == b"*" else GlobPattern(glob), no_values


def _matches(view: SlotView, pattern: GlobPattern, name: bytes) -> bool:
    """Returns whether `pattern` matches `name`, and counts the work. A long match pauses."""
    view.meter.count_scan(ELEMENT_WORK_BYTES + 8 * pattern.match_cost * len(name))
    return pattern.matches(name) if len(name) <= STEP_BYTES else bool(run_steps(pattern.matches_in_steps(name)))


def random_fields(
    view: SlotView, key: bytes, options: ArgumentReader, value_type: ValueType, flag: bytes, show: ValueFormat
) -> object:
    """Runs HRANDFIELD or ZRANDMEMBER. With the option `flag`, each field has its value as `show` formats it."""
    if not options.left():
        fields = _fields_to_read(view, key, value_type)
        if fields.length() < fields.stored_length():
            return next(random_chunks(view, fields, -1))[0][0]
        return fields.item_at(view.random.randrange(fields.length()))[0] if fields.length() else None
    count, with_values = parse_negatable(options.take()), options.accept(flag)
    options.finish()
    if with_values and abs(count) > INTEGER_MAX // 2:
        raise CommandError("ERR value is out of range")
    reply = ReplyBuilder(view)
    for names, values in random_chunks(view, _fields_to_read(view, key, value_type), count):
        if with_values:
            reply.add_pairs(names, [show(value) for value in values])
        else:
            reply.add(names)
    return reply.finish()


def random_chunks(view: SlotView, fields: FieldMap, count: int) -> Iterator[Chunk]:
    """Yields up to `count` distinct random fields with their values, a few at a time. A negative `count` yields
    `-count` fields, which may repeat. The map must not change meanwhile.
    """
    length, stored = fields.length(), fields.stored_length()
    if count >= length:
        yield from fields.chunks()
    elif length:
        # Drawing among all stored fields takes `stored / length` attempts for each result.
        is_mostly_expired = length * length * LOOKUPS_PER_RANK < stored * abs(count)
        live = fields.few_live_ranks() if is_mostly_expired and isinstance(fields, Hash) else None
        end = length if live else stored
        ranks: Iterator[int] = _distinct_ranks(view.random, end) if count > 0 else _any_ranks(view.random, end)
        if live:
            ranks = map(live.__getitem__, ranks)
        elif length < stored:
            ranks = _unexpired_ranks(view, fields, ranks)
        drawn: list[int] = []
        for done in range(0, abs(count), _ADDED_AT_ONCE):
            if not (at := done % LOOKUPS_AT_ONCE):
                drawn = [next(ranks) for _ in range(min(LOOKUPS_AT_ONCE, abs(count) - done))]
                fields.collection.pager.source.preload(fields.item_at, drawn, 0)
            # This bounds the work, and the memory of the ranks that were drawn.
            view.meter.count_page_read(0)
            items = [fields.item_at(rank) for rank in drawn[at : at + _ADDED_AT_ONCE]]
            yield [name for name, _ in items], [value for _, value in items]


def _unexpired_ranks(view: SlotView, fields: FieldMap, ranks: Iterator[int]) -> Iterator[int]:
    for rank in ranks:
        view.meter.count_scan(ELEMENT_WORK_BYTES)
        if not fields.is_expired(fields.item_at(rank)[0]):
            yield rank


def _any_ranks(random: Random, length: int) -> Generator[int, None, None]:
    """Yields independent random numbers in `[0, length)` for ever."""
    while True:
        yield random.randrange(length)


def _distinct_ranks(random: Random, length: int) -> Generator[int, None, None]:
    """Yields the numbers in `[0, length)` in a random order. Its memory grows only with the numbers that were taken."""
    # The Fisher-Yates shuffle, which stores only the positions that no longer hold their own number.
    moved: dict[int, int] = {}
    for at in range(length):
        chosen = random.randrange(at, length)
        yield moved.get(chosen, chosen)
        moved[chosen] = moved.pop(at, at)
