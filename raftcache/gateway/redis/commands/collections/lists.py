"""The commands on lists: LPUSH, RPOP, LRANGE, LMOVE and their relatives.

The functions of the blocking commands, such as BLPOP, make one attempt. The package `blocking` repeats them.
"""

from collections.abc import Generator
from typing import Final

from raftcache.gateway.redis.commands.collections.arguments import (
    ELEMENTS_PER_STEP,
    check_elements,
    mpop_keys,
    parse_at_least,
    parse_mpop,
    parse_timeout_seconds,
    rank_range,
)
from raftcache.gateway.redis.commands.collections.replies import ReplyBuilder
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.execution.command_table import (
    NO_KEYS,
    ONE_KEY,
    TWO_KEYS,
    Needs,
    RedisCommand,
    SteppedReply,
    Steps,
    Wait,
    in_steps,
    parse_integer,
    wrong_arity,
)
from raftcache.gateway.redis.execution.slot_view import SlotView
from raftcache.gateway.redis.protocol.replies import NULL_ARRAY, SYNTAX_ERROR, CommandError, keyword
from raftcache.statemachine.collections.element_list import ElementList
from raftcache.statemachine.model.limits import INTEGER_MAX, INTEGER_MIN
from raftcache.statemachine.model.results import ValueType

_ENDS: Final = (b"LEFT", b"RIGHT")

_COPY_RATIO_MIN: Final = 200
_COPY_BYTES_MAX: Final = 1 << 20
"""The most bytes of elements that LTRIM copies to a new list instead of trimming in place. It copies only if the list
is `_COPY_RATIO_MIN` times as long as the part that it keeps. Dropping a whole list takes constant time, while each page
that is removed from a list takes 8 bytes of the log.
"""


def _list_to_read(view: SlotView, key: bytes) -> ElementList:
    """Returns the list under `key`, which is empty if the key is absent, and counts a keyspace hit or miss."""
    return ElementList(view.collection(key, ValueType.LIST, counted=True))


def _list_to_write(view: SlotView, key: bytes) -> ElementList:
    """Returns the list under `key`, or a new one if the key is absent."""
    return ElementList(view.collection(key, ValueType.LIST))


def _is_l(letter: int) -> bool:
    """Returns whether a byte of a command's name is the letter L in either case, which stands for the left end."""
    return letter | 0x20 == 0x6C


def _is_left(argument: bytes) -> bool:
    """Returns whether an argument is LEFT. Raises: `CommandError` if it is not RIGHT either."""
    if keyword(argument) not in _ENDS:
        raise CommandError(SYNTAX_ERROR)
    return keyword(argument) == b"LEFT"


def _push(view: SlotView, arguments: list[bytes]) -> object:
    """Runs LPUSH or RPUSH, which add elements at one end, or LPUSHX or RPUSHX, which do so only if the list exists.
    Returns the new length.
    """
    elements, left = _list_to_write(view, arguments[1]), _is_l(arguments[0][0])
    if len(arguments[0]) == len(b"LPUSHX") and not elements.length():
        return 0
    if len(arguments) > 3:
        return SteppedReply(_push_many(view, arguments, elements, left=left))
    elements.push(arguments[2], left=left)
    view.save(arguments[1], elements.collection, b"lpush" if left else b"rpush")
    return elements.length()


def _push_many(view: SlotView, arguments: list[bytes], elements: ElementList, *, left: bool) -> Steps:
    """Adds the elements among the arguments of a push command to one end of its list, and returns the new length."""
    for at in range(2, len(arguments)):
        elements.push(arguments[at], left=left)
        if not at % ELEMENTS_PER_STEP:
            yield
    view.save(arguments[1], elements.collection, b"lpush" if left else b"rpush")
    return elements.length()


def _pop(view: SlotView, arguments: list[bytes]) -> object:
    """Runs LPOP or RPOP. Without a count it removes and returns the element at one end, and with one an array of up to
    so many. It returns nil if the key is absent.
    """
    key, left = arguments[1], _is_l(arguments[0][0])
    if len(arguments) == 2:
        elements = _list_to_write(view, key)
        return _pop_one(view, key, elements, left=left) if elements.length() else None
    if len(arguments) > 3:
        raise wrong_arity("lpop" if left else "rpop")
    count = parse_at_least(arguments[2], 0, "ERR value is out of range, must be positive")
    elements = _list_to_write(view, key)
    return SteppedReply(_pop_many(view, key, elements, count, left=left)) if elements.length() else NULL_ARRAY


def _pop_one(view: SlotView, key: bytes, elements: ElementList, *, left: bool) -> bytes:
    """Removes and returns the element at one end of `elements`, which is the list under `key` and not empty."""
    element = elements.pop(left=left)
    view.save(key, elements.collection, b"lpop" if left else b"rpop")
    return element


def _pop_many(view: SlotView, key: bytes, elements: ElementList, count: int, *, left: bool) -> Steps:
    """Removes up to `count` elements from one end of `elements`, the list under `key`, and returns them as an array."""
    reply = ReplyBuilder(view)
    for chunk in elements.chunks(0, min(count, elements.length()), left=left):
        reply.add(chunk)
        yield
    if reply.count:
        elements.remove_range(0, reply.count, left=left)
        view.save(key, elements.collection, b"lpop" if left else b"rpop")
    return reply.finish()


def _bpop(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs one attempt of BLPOP or BRPOP, which pop from the first of their lists that exists. Returns that key and the
    element, or nil.
    """
    parse_timeout_seconds(arguments[-1])
    for at in range(1, len(arguments) - 1):
        key = arguments[at]
        if view.get(key) is not None:
            return [key, _pop_one(view, key, _list_to_write(view, key), left=_is_l(arguments[0][1]))]
        if not at % ELEMENTS_PER_STEP:
            yield
    return NULL_ARRAY


def _mpop(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs LMPOP, or one attempt of BLMPOP, which pop up to COUNT elements from the first of their lists that exists.
    Returns that key and an array of the elements, or nil.
    """
    keys, left, count = parse_mpop(arguments, _ENDS)
    for at, key in enumerate(keys, 1):
        if view.get(key) is not None:
            popped = yield from _pop_many(view, key, _list_to_write(view, key), count, left=left)
            return [key, popped]
        if not at % ELEMENTS_PER_STEP:
            yield
    return NULL_ARRAY


def _parse_ends(arguments: list[bytes]) -> tuple[bool, bool]:
    """Returns whether LMOVE, RPOPLPUSH or a blocking form of them pops at the left end, and whether it pushes there."""
    return (_is_left(arguments[3]), _is_left(arguments[4])) if len(arguments) > 4 else (False, True)


def _move(view: SlotView, arguments: list[bytes]) -> object:
    """Runs LMOVE or RPOPLPUSH, or one attempt of BLMOVE or BRPOPLPUSH. They move an element from one end of a list to
    one end of another or the same. Returns the element, or nil if the source is absent.
    """
    from_left, to_left = _parse_ends(arguments)
    if not len(arguments) % 2:
        parse_timeout_seconds(arguments[-1])
    source = _list_to_write(view, arguments[1])
    if not source.length():
        return None
    target = _list_to_write(view, arguments[2])
    element = source.pop(left=from_left)
    target.push(element, left=to_left)
    view.save(arguments[2], target.collection, b"lpush" if to_left else b"rpush")
    view.save(arguments[1], source.collection, b"lpop" if from_left else b"rpop")
    return element


def _llen(view: SlotView, arguments: list[bytes]) -> object:
    """Runs LLEN. Returns the number of elements, which is 0 for an absent key."""
    return _list_to_read(view, arguments[1]).length()


def _position_of(index: bytes, length: int) -> int:
    """Returns the position that the argument `index` names among `length` elements, or -1 if it names none. A negative
    index counts from the end. Raises: `CommandError` if it is no integer.
    """
    number = parse_integer(index)
    return number % length if -length <= number < length else -1


def _lindex(view: SlotView, arguments: list[bytes]) -> object:
    """Runs LINDEX. Returns the element at an index, or nil if there is none."""
    elements = _list_to_read(view, arguments[1])
    position = _position_of(arguments[2], elements.length()) if elements.length() else -1
    return None if position < 0 else elements.get(position)


def _lset(view: SlotView, arguments: list[bytes]) -> object:
    """Runs LSET, which replaces the element at an index."""
    elements = _list_to_write(view, arguments[1])
    if not elements.length():
        raise CommandError("ERR no such key")
    position = _position_of(arguments[2], elements.length())
    if position < 0:
        raise CommandError("ERR index out of range")
    elements.replace(position, arguments[3])
    view.save(arguments[1], elements.collection, b"lset")
    return "OK"


def _lrange(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs LRANGE. Returns the elements between two indexes, both included."""
    start, stop = parse_integer(arguments[2]), parse_integer(arguments[3])
    elements, reply = _list_to_read(view, arguments[1]), ReplyBuilder(view)
    lo, hi = rank_range(start, stop, elements.length())
    for chunk in elements.chunks(lo, hi):
        reply.add(chunk)
        yield
    return reply.finish()


def _ltrim(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs LTRIM, which keeps only the elements between two indexes, both included."""
    start, stop = parse_integer(arguments[2]), parse_integer(arguments[3])
    elements = _list_to_write(view, arguments[1])
    length = elements.length()
    lo, hi = rank_range(start, stop, length)
    if lo == hi:
        view.delete(arguments[1])
    elif (yield from _is_cheap_to_copy(view, elements, lo, hi)):
        yield from _keep_copy(view, arguments[1], elements, lo, hi)
    elif hi - lo < length:
        yield from elements.remove_end(length - hi, left=False)
        yield from elements.remove_end(lo, left=True)
        view.save(arguments[1], elements.collection, b"ltrim")
    return "OK"


def _is_cheap_to_copy(view: SlotView, elements: ElementList, lo: int, hi: int) -> Generator[None, None, bool]:
    """Returns whether LTRIM should copy the positions `[lo, hi)` of a stored list instead of trimming it in place."""
    length = elements.length()
    bytes_left = min(_COPY_BYTES_MAX, view.limits.transaction_bytes_max // 4)
    estimate = (hi - lo) * elements.collection.stored_footprint // length
    if length <= _COPY_RATIO_MIN * (hi - lo) or not 0 < estimate < _COPY_BYTES_MAX:
        return False
    # The kept elements may be far larger than the average.
    for chunk in elements.chunks(lo, hi):
        bytes_left -= sum([len(element) for element in chunk])
        if bytes_left < 0:
            return False
        yield
    return True


def _keep_copy(view: SlotView, key: bytes, elements: ElementList, lo: int, hi: int) -> Generator[None, None, None]:
    """Replaces `elements`, the list under `key`, by a new one with its positions `[lo, hi)`. The key keeps its TTL."""
    item, kept = view.get(key), ElementList(view.new_collection(ValueType.LIST))
    assert item is not None, "a list with elements has a key"
    for chunk in elements.chunks(lo, hi):
        for element in chunk:
            kept.push(element, left=False)
        yield
    # The copy replaces the larger list, so a full disk must accept it.
    kept.collection.stored_footprint = elements.collection.stored_footprint
    view.save(key, kept.collection, b"ltrim", item.expiry)


def _lrem(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs LREM, which removes the first `count` elements equal to a given one, the last ones if `count` is negative,
    or all if it is 0. Returns how many it has removed.
    """
    count, elements = parse_integer(arguments[2]), _list_to_write(view, arguments[1])
    before = elements.length()
    yield from elements.remove_equal(arguments[3], abs(count) or before, left=count >= 0)
    if elements.length() < before:
        view.save(arguments[1], elements.collection, b"lrem")
    return before - elements.length()


def _linsert(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs LINSERT, which inserts an element before or after the first one equal to a pivot. Returns the new length, -1
    if there is no such pivot, or 0 if the key is absent.
    """
    if keyword(arguments[2]) not in (b"BEFORE", b"AFTER"):
        raise CommandError(SYNTAX_ERROR)
    elements, position = _list_to_write(view, arguments[1]), int(keyword(arguments[2]) == b"AFTER")
    for chunk in elements.chunks(0, elements.length()):
        if arguments[3] in chunk:
            elements.insert(position + chunk.index(arguments[3]), arguments[4])
            view.save(arguments[1], elements.collection, b"linsert")
            return elements.length()
        position += len(chunk)
        yield
    return -1 if elements.length() else 0


def _lpos(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs LPOS. Returns the index of the first element equal to a given one, or nil; with COUNT, an array of indexes.
    RANK says with which match to begin and from which end, and MAXLEN how many elements to compare.
    """
    rank, count, compared_max = yield from _parse_lpos(arguments)
    elements, reply = _list_to_read(view, arguments[1]), ReplyBuilder(view)
    length, skipped, distance = elements.length(), abs(rank) - 1, 0
    for chunk in elements.chunks(0, min(compared_max or length, length), left=rank > 0):
        if arguments[2] in chunk:
            matches = [distance + at for at, each in enumerate(chunk) if each == arguments[2]]
            found = [each if rank > 0 else length - 1 - each for each in matches[min(skipped, len(matches)) :]]
            skipped = max(0, skipped - len(matches))
            if found and count < 0:
                return found[0]
            reply.add(found[: min(count - reply.count, len(found))] if count > 0 else found)
            if 0 < count == reply.count:
                break
        distance += len(chunk)
        yield
    return None if count < 0 else reply.finish()


def _parse_lpos(arguments: list[bytes]) -> Generator[None, None, tuple[int, int, int]]:
    """Returns the options RANK, COUNT and MAXLEN of LPOS, which are 1, -1 and 0 if absent. Raises: `CommandError`."""
    rank, count, compared_max = 1, -1, 0
    for at in range(3, len(arguments), 2):
        option = keyword(arguments[at]) if at + 1 < len(arguments) else b""
        if option == b"RANK":
            rank = parse_integer(arguments[at + 1])
            if rank == INTEGER_MIN:
                raise CommandError(f"ERR value is out of range, value must between {-INTEGER_MAX} and {INTEGER_MAX}")
            if not rank:
                raise CommandError(
                    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative "
                    "to start from the end of the list"
                )
        elif option == b"COUNT":
            count = parse_at_least(arguments[at + 1], 0, "ERR COUNT can't be negative")
        elif option == b"MAXLEN":
            compared_max = parse_at_least(arguments[at + 1], 0, "ERR MAXLEN can't be negative")
        else:
            raise CommandError(SYNTAX_ERROR)
        if at % 64 == 1:
            yield
    return rank, count, compared_max


def _pop_waits(arguments: list[bytes]) -> Wait:
    """Returns the timeout of a BLPOP or BRPOP and what it waits for: one element in any of its lists."""
    return Wait(ValueType.LIST, parse_timeout_seconds(arguments[-1]))


def _mpop_waits(arguments: list[bytes]) -> Wait:
    """Returns the timeout of a BLMPOP and what it waits for: elements in any of its lists."""
    count = parse_mpop(arguments, _ENDS)[2]
    return Wait(ValueType.LIST, parse_timeout_seconds(arguments[1]), count)


def _move_waits(arguments: list[bytes]) -> Wait:
    """Returns the timeout of a BLMOVE or BRPOPLPUSH and what it waits for: one element in its source, the first key."""
    _parse_ends(arguments)
    return Wait(ValueType.LIST, parse_timeout_seconds(arguments[-1]), first_key_only=True)


_ADDS: Final = "write denyoom fast"
_BLOCKING_MOVE: Final = "write denyoom blocking"
_KEYS_BEFORE_TIMEOUT: Final = (1, -2, 1)

COMMANDS: Final[list[RedisCommand[RedisClient]]] = [
    RedisCommand("lpush", -3, _ADDS, ONE_KEY, _push, check=check_elements, bulk=True, access="w"),
    RedisCommand("rpush", -3, _ADDS, ONE_KEY, _push, check=check_elements, bulk=True, access="w"),
    RedisCommand("lpushx", -3, _ADDS, ONE_KEY, _push, check=check_elements, bulk=True, access="w"),
    RedisCommand("rpushx", -3, _ADDS, ONE_KEY, _push, check=check_elements, bulk=True, access="w"),
    RedisCommand("lpop", -2, "write fast", ONE_KEY, _pop),
    RedisCommand("rpop", -2, "write fast", ONE_KEY, _pop),
    RedisCommand("lmpop", -4, "write movablekeys", NO_KEYS, in_steps(_mpop), find_keys=mpop_keys, needs=Needs.KEYS),
    RedisCommand("lmove", 5, "write denyoom", TWO_KEYS, _move, access="rw w"),
    RedisCommand("rpoplpush", 3, "write denyoom", TWO_KEYS, _move, access="rw w"),
    RedisCommand("llen", 2, "readonly fast", ONE_KEY, _llen),
    RedisCommand("lindex", 3, "readonly", ONE_KEY, _lindex),
    RedisCommand("lrange", 4, "readonly", ONE_KEY, in_steps(_lrange)),
    RedisCommand("lpos", -3, "readonly", ONE_KEY, in_steps(_lpos)),
    RedisCommand("lset", 4, "write denyoom", ONE_KEY, _lset, check=check_elements, access="w"),
    RedisCommand("linsert", 5, "write denyoom", ONE_KEY, in_steps(_linsert), check=check_elements),
    RedisCommand("ltrim", 4, "write", ONE_KEY, in_steps(_ltrim), access="w"),
    RedisCommand("lrem", 4, "write", ONE_KEY, in_steps(_lrem)),
    RedisCommand("blpop", -3, "write blocking", _KEYS_BEFORE_TIMEOUT, in_steps(_bpop), waits=_pop_waits),
    RedisCommand("brpop", -3, "write blocking", _KEYS_BEFORE_TIMEOUT, in_steps(_bpop), waits=_pop_waits),
    RedisCommand(
        "blmpop",
        -5,
        "write blocking movablekeys",
        NO_KEYS,
        in_steps(_mpop),
        find_keys=mpop_keys,
        needs=Needs.KEYS,
        waits=_mpop_waits,
    ),
    RedisCommand("blmove", 6, _BLOCKING_MOVE, TWO_KEYS, _move, access="rw w", waits=_move_waits),
    RedisCommand("brpoplpush", 4, _BLOCKING_MOVE, TWO_KEYS, _move, access="rw w", waits=_move_waits),
]
