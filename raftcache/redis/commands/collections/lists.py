"""The commands on lists: LPUSH, RPOP, LRANGE, LMOVE and their relatives.

The functions of the blocking commands, such as BLPOP, make one attempt. The gateway's `BlockedClients` repeats them.
"""

from typing import Final

from raftcache.formats.feature_level import REDIS_8_WRITES
from raftcache.redis.commands.arguments import parse_at_least
from raftcache.redis.commands.collections.arguments import (
    MPOP_COUNT,
    MPOP_KEYS,
    TIMEOUT,
    first_existing,
    parse_negatable,
    parse_pop_count,
    parse_timeout_seconds,
    rank_range,
)
from raftcache.redis.commands.collections.replies import ReplyBuilder
from raftcache.redis.commands.upgrades import needs_level
from raftcache.redis.protocol.replies import NULL_ARRAY, SYNTAX_ERROR, CommandError
from raftcache.redis.runtime.command_table import RedisCommand, Wait
from raftcache.redis.runtime.limits import KEPT_ITEM_BYTES
from raftcache.redis.runtime.pausing import paced
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import (
    INTEGER,
    KEY,
    KEYS,
    OPTIONS,
    STRING,
    VALUE,
    VALUES,
    ArgumentReader,
    fixed,
    one_of,
    optional,
    parse_integer,
    parse_keyword,
)
from raftcache.statemachine.collections.element_list import ElementList
from raftcache.statemachine.model.results import ValueType

_ENDS: Final = {b"LEFT": True, b"RIGHT": False}


def _list_to_read(view: SlotView, key: bytes) -> ElementList:
    """Returns the list under `key`, which is empty if the key is absent, and counts a keyspace hit or miss."""
    return ElementList(view.collection(key, ValueType.LIST, counted=True))


def _list_to_write(view: SlotView, key: bytes) -> ElementList:
    """Returns the list under `key`, or a new one if the key is absent."""
    return ElementList(view.collection(key, ValueType.LIST))


def _push(view: SlotView, key: bytes, added: list[bytes], left: bool) -> object:
    """Runs LPUSH or RPUSH, which add elements at one end. Returns the new length."""
    elements = _list_to_write(view, key)
    for element in paced(added):
        elements.push(element, left=left)
    view.save(key, elements.collection, b"lpush" if left else b"rpush")
    return elements.length()


def _pushx(view: SlotView, key: bytes, added: list[bytes], left: bool) -> object:
    """Runs LPUSHX or RPUSHX, which push only if the list exists."""
    return 0 if view.find(key) is None else _push(view, key, added, left)


def _pop(view: SlotView, key: bytes, count: int | None, left: bool) -> object:
    """Runs LPOP or RPOP. Returns one element, an array if `count` is given, or nil if the key is absent."""
    elements = _list_to_write(view, key)
    if count is None:
        return _pop_one(view, key, elements, left=left) if elements.length() else None
    return _pop_many(view, key, elements, count, left=left) if elements.length() else NULL_ARRAY


def _pop_one(view: SlotView, key: bytes, elements: ElementList, *, left: bool) -> bytes:
    """Removes and returns the element at one end of `elements`, which is the list under `key` and not empty."""
    element = elements.pop(left=left)
    view.save(key, elements.collection, b"lpop" if left else b"rpop")
    return element


def _pop_many(view: SlotView, key: bytes, elements: ElementList, count: int, *, left: bool) -> object:
    """Removes up to `count` elements from one end of `elements`, the list under `key`, and returns them as an array."""
    reply = ReplyBuilder(view)
    for chunk in elements.chunks(0, min(count, elements.length()), left=left):
        reply.add(chunk)
    if reply.count:
        elements.remove_range(0, reply.count, left=left)
        view.save(key, elements.collection, b"lpop" if left else b"rpop")
    return reply.finish()


def _bpop(view: SlotView, keys: list[bytes], timeout_ms: int, left: bool) -> object:
    """Runs one attempt of BLPOP or BRPOP. Returns the key of the first list that exists and its element, or nil."""
    key = first_existing(view, keys)
    return NULL_ARRAY if key is None else [key, _pop_one(view, key, _list_to_write(view, key), left=left)]


def _mpop(view: SlotView, keys: list[bytes], left: bool, count: int) -> object:
    """Runs LMPOP. Returns the key of the first list that exists and up to `count` of its elements, or nil."""
    key = first_existing(view, keys)
    return NULL_ARRAY if key is None else [key, _pop_many(view, key, _list_to_write(view, key), count, left=left)]


def _blmpop(view: SlotView, timeout: bytes, keys: list[bytes], left: bool, count: int) -> object:
    """Runs BLMPOP once, without waiting. As in Redis, `timeout` is validated after the other arguments."""
    parse_timeout_seconds(timeout)
    return _mpop(view, keys, left, count)


def _move(
    view: SlotView, key: bytes, destination: bytes, from_left: bool, to_left: bool, timeout_ms: int = 0
) -> object:
    """Runs LMOVE, RPOPLPUSH or one attempt of their blocking forms. Returns the moved element, or nil."""
    source = _list_to_write(view, key)
    if not source.length():
        return None
    target = _list_to_write(view, destination)
    element = source.pop(left=from_left)
    target.push(element, left=to_left)
    view.save(destination, target.collection, b"lpush" if to_left else b"rpush")
    view.save(key, source.collection, b"lpop" if from_left else b"rpop")
    return element


def _lmovem(view: SlotView, key: bytes, destination: bytes, options: ArgumentReader) -> object:
    """Runs LMOVEM, which moves several elements. Returns them in the order that they have in `destination`, or nil.

    All are removed before the first is added. With OBO they are pushed in that order, and with BULK they keep their order.
    """
    from_left, to_left = parse_keyword(options.take(), _ENDS), parse_keyword(options.take(), _ENDS)
    is_exact, count, is_bulk = False, 1, False
    if options.left() == 3:
        is_exact = parse_keyword(options.take(), {b"COUNT": False, b"EXACTLY": True})
        count = parse_at_least(options.take(), 1, "ERR count should be greater than 0")
        is_bulk = parse_keyword(options.take(), {b"OBO": False, b"BULK": True})
    options.finish()
    source = _list_to_write(view, key)
    if source.length() < (count if is_exact else 1):
        return NULL_ARRAY
    target, held_bytes = _list_to_write(view, destination), 0
    moved: list[bytes] = []
    for chunk in source.chunks(0, min(count, source.length()), left=from_left):
        view.meter.count_read(size := KEPT_ITEM_BYTES * len(chunk) + sum(map(len, chunk)))
        moved += chunk
        held_bytes += size
    source.remove_range(0, len(moved), left=from_left)
    if is_bulk and from_left == to_left:
        moved.reverse()
    for element in paced(moved):
        target.push(element, left=to_left)
    view.save(destination, target.collection, b"lpush" if to_left else b"rpush")
    view.save(key, source.collection, b"lpop" if from_left else b"rpop")
    view.meter.release_read(held_bytes)
    return moved[::-1] if to_left else moved


def _llen(view: SlotView, key: bytes) -> object:
    """Runs LLEN. Returns the number of elements, which is 0 for an absent key."""
    return _list_to_read(view, key).length()


def _position_of(index: bytes, length: int) -> int:
    """Returns the position for an index that may be negative, or -1 if it is out of range. Raises: `CommandError`."""
    number = parse_integer(index)
    return number % length if -length <= number < length else -1


def _lindex(view: SlotView, key: bytes, index: bytes) -> object:
    elements = _list_to_read(view, key)
    position = _position_of(index, elements.length()) if elements.length() else -1
    return None if position < 0 else elements.get(position)


def _lset(view: SlotView, key: bytes, index: bytes, element: bytes) -> object:
    elements = _list_to_write(view, key)
    if not elements.length():
        raise CommandError("ERR no such key")
    position = _position_of(index, elements.length())
    if position < 0:
        raise CommandError("ERR index out of range")
    elements.replace(position, element)
    view.save(key, elements.collection, b"lset")
    return "OK"


def _lrange(view: SlotView, key: bytes, start: int, stop: int) -> object:
    """Runs LRANGE. Returns the elements between two indexes, both included."""
    elements, reply = _list_to_read(view, key), ReplyBuilder(view)
    lo, hi = rank_range(start, stop, elements.length())
    for chunk in elements.chunks(lo, hi):
        reply.add(chunk)
    return reply.finish()


def _ltrim(view: SlotView, key: bytes, start: int, stop: int) -> object:
    """Runs LTRIM, which keeps only the elements between two indexes, both included."""
    elements = _list_to_write(view, key)
    length = elements.length()
    lo, hi = rank_range(start, stop, length)
    if lo == hi and length:
        view.notify(key, b"ltrim")
        view.delete(key)
    elif length:
        elements.remove_range(hi, length)
        elements.remove_range(0, lo)
        view.save(key, elements.collection, b"ltrim")
    return "OK"


def _lrem(view: SlotView, key: bytes, count: int, element: bytes) -> object:
    """Runs LREM, which removes the first `count` matches, the last ones if that is negative, or all if it is 0."""
    elements = _list_to_write(view, key)
    before = elements.length()
    elements.remove_equal(element, abs(count) or before, left=count >= 0)
    if elements.length() < before:
        view.save(key, elements.collection, b"lrem")
    return before - elements.length()


def _linsert(view: SlotView, key: bytes, after: bool, pivot: bytes, element: bytes) -> object:
    """Runs LINSERT. Returns the new length, -1 if no element equals `pivot`, or 0 if the key is absent."""
    elements, position = _list_to_write(view, key), int(after)
    for chunk in elements.chunks(0, elements.length()):
        if pivot in chunk:
            elements.insert(position + chunk.index(pivot), element)
            view.save(key, elements.collection, b"linsert")
            return elements.length()
        position += len(chunk)
    return -1 if elements.length() else 0


def _lpos(view: SlotView, key: bytes, element: bytes, options: ArgumentReader) -> object:
    """Runs LPOS. RANK says with which match to begin and from which end, and MAXLEN how many elements to compare."""
    rank, count, compared_max = _parse_lpos(options)
    elements, reply = _list_to_read(view, key), ReplyBuilder(view)
    length, skipped, distance = elements.length(), abs(rank) - 1, 0
    for chunk in elements.chunks(0, min(compared_max or length, length), left=rank > 0):
        if element in chunk:
            matches = [distance + at for at, each in enumerate(chunk) if each == element]
            found = [each if rank > 0 else length - 1 - each for each in matches[min(skipped, len(matches)) :]]
            skipped = max(0, skipped - len(matches))
            if found and count < 0:
                return found[0]
            reply.add(found[: min(count - reply.count, len(found))] if count > 0 else found)
            if 0 < count == reply.count:
                break
        distance += len(chunk)
    return None if count < 0 else reply.finish()


def _parse_lpos(options: ArgumentReader) -> tuple[int, int, int]:
    """Returns the options RANK, COUNT and MAXLEN of LPOS, which are 1, -1 and 0 if absent. Raises: `CommandError`."""
    rank, count, compared_max = 1, -1, 0
    while options.left():
        if options.accept(b"RANK"):
            rank = parse_negatable(options.take())
            if not rank:
                raise CommandError(
                    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative "
                    "to start from the end of the list"
                )
        elif options.accept(b"COUNT"):
            count = parse_at_least(options.take(), 0, "ERR COUNT can't be negative")
        elif options.accept(b"MAXLEN"):
            compared_max = parse_at_least(options.take(), 0, "ERR MAXLEN can't be negative")
        else:
            raise CommandError(SYNTAX_ERROR)
    return rank, count, compared_max


def _pop_waits(keys: list[bytes], timeout_ms: int, left: bool) -> Wait:
    """Returns the timeout of a BLPOP or BRPOP and what it waits for: one element in any of its lists."""
    return Wait(ValueType.LIST, timeout_ms)


def _mpop_waits(timeout: bytes, keys: list[bytes], left: bool, count: int) -> Wait:
    """Returns the timeout of a BLMPOP and what it waits for: elements in any of its lists."""
    return Wait(ValueType.LIST, parse_timeout_seconds(timeout), count)


def _move_waits(key: bytes, destination: bytes, from_left: bool, to_left: bool, timeout_ms: int) -> Wait:
    """Returns the timeout of a BLMOVE or BRPOPLPUSH and what it waits for: one element in its source, the first key."""
    return Wait(ValueType.LIST, timeout_ms, first_key_only=True)


_LEFT: Final = fixed(left=True)
_RIGHT: Final = fixed(left=False)
_END: Final = one_of(_ENDS)
_SIDE: Final = one_of({b"BEFORE": False, b"AFTER": True})
_COUNT: Final = optional(parse_pop_count, arity_error=True)

_ADDS: Final = "write denyoom fast"
_BLOCKING_MOVE: Final = "write denyoom blocking"

COMMANDS: Final[list[RedisCommand]] = [
    RedisCommand("lpush", _ADDS, KEY + VALUES + _LEFT, _push, access="w", only_pushes=True),
    RedisCommand("rpush", _ADDS, KEY + VALUES + _RIGHT, _push, access="w", only_pushes=True),
    RedisCommand("lpushx", _ADDS, KEY + VALUES + _LEFT, _pushx, access="w"),
    RedisCommand("rpushx", _ADDS, KEY + VALUES + _RIGHT, _pushx, access="w"),
    RedisCommand("lpop", "write fast", KEY + _COUNT + _LEFT, _pop),
    RedisCommand("rpop", "write fast", KEY + _COUNT + _RIGHT, _pop),
    RedisCommand("lmpop", "write movablekeys", MPOP_KEYS + _END + MPOP_COUNT, _mpop),
    RedisCommand("lmove", "write denyoom", KEY + KEY + _END + _END, _move, access="rw w"),
    RedisCommand(
        "lmovem",
        "write denyoom",
        KEY + KEY + OPTIONS.at_least(2),
        _lmovem,
        handler=needs_level(REDIS_8_WRITES, "LMOVEM"),
        access="rw w",
    ),
    RedisCommand("rpoplpush", "write denyoom", KEY + KEY + _RIGHT + _LEFT, _move, access="rw w"),
    RedisCommand("llen", "readonly fast", KEY, _llen),
    RedisCommand("lindex", "readonly", KEY + STRING, _lindex),
    RedisCommand("lrange", "readonly", KEY + INTEGER + INTEGER, _lrange),
    RedisCommand("lpos", "readonly", KEY + STRING + OPTIONS, _lpos),
    RedisCommand("lset", "write denyoom", KEY + STRING + VALUE, _lset, access="w"),
    RedisCommand("linsert", "write denyoom", KEY + _SIDE + VALUE + VALUE, _linsert),
    RedisCommand("ltrim", "write", KEY + INTEGER + INTEGER, _ltrim, access="w"),
    RedisCommand("lrem", "write", KEY + INTEGER + STRING, _lrem),
    RedisCommand("blpop", "write blocking", KEYS + TIMEOUT + _LEFT, _bpop, waits=_pop_waits),
    RedisCommand("brpop", "write blocking", KEYS + TIMEOUT + _RIGHT, _bpop, waits=_pop_waits),
    RedisCommand(
        "blmpop", "write blocking movablekeys", STRING + MPOP_KEYS + _END + MPOP_COUNT, _blmpop, waits=_mpop_waits
    ),
    RedisCommand("blmove", _BLOCKING_MOVE, KEY + KEY + _END + _END + TIMEOUT, _move, access="rw w", waits=_move_waits),
    RedisCommand(
        "brpoplpush",
        _BLOCKING_MOVE,
        KEY + KEY + _RIGHT + _LEFT + TIMEOUT,
        _move,
        access="rw w",
        waits=_move_waits,
    ),
]
