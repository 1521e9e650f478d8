"""The commands that remove and return the members of a sorted set with the lowest or the highest scores, and those
that move members to another one.

The functions of the blocking commands, such as BZPOPMIN, make one attempt. The gateway's `BlockedClients` repeats them.
"""

from typing import Final

from raftcache.formats.feature_level import REDIS_8_WRITES
from raftcache.redis.commands.arguments import parse_at_least
from raftcache.redis.commands.collections.arguments import (
    MPOP_COUNT,
    MPOP_KEYS,
    TIMEOUT,
    first_existing,
    parse_pop_count,
    parse_timeout_seconds,
    preloaded,
    read_count_option,
)
from raftcache.redis.commands.collections.replies import ReplyBuilder
from raftcache.redis.commands.collections.sorted_sets.members import sorted_set_to_write
from raftcache.redis.commands.collections.sorted_sets.ranges import RankFinder, ranks_by_score, remove_ranks
from raftcache.redis.commands.upgrades import needs_level
from raftcache.redis.protocol.replies import NULL_ARRAY, SYNTAX_ERROR, CommandError
from raftcache.redis.runtime.command_table import RedisCommand, Wait
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import (
    KEY,
    KEYS,
    OPTIONS,
    STRING,
    ArgumentReader,
    fixed,
    one_of,
    optional,
    parse_keyword,
    wrong_arity,
)
from raftcache.statemachine.collections.sorted_set import SortedSet
from raftcache.statemachine.model.limits import INTEGER_MAX
from raftcache.statemachine.model.results import ValueType

_ENDS: Final = {b"MIN": True, b"MAX": False}


def _zpop(view: SlotView, key: bytes, count: int | None, lowest: bool) -> object:
    """Runs ZPOPMIN or ZPOPMAX. Returns the members that it has removed, with their scores."""
    reply, nested = ReplyBuilder(view), count is not None and view.protocol == 3
    _pop(view, key, 1 if count is None else count, reply, lowest=lowest, nested=nested)
    return reply.finish()


def _bzpop(view: SlotView, keys: list[bytes], timeout_ms: int, lowest: bool) -> object:
    """Runs one attempt of BZPOPMIN or BZPOPMAX. Returns [key, member, score] for the first key that exists, or nil."""
    key = first_existing(view, keys)
    if key is None:
        return NULL_ARRAY
    reply = ReplyBuilder(view)
    reply.add([key])
    _pop(view, key, 1, reply, lowest=lowest, nested=False)
    return reply.finish()


def _zmpop(view: SlotView, keys: list[bytes], lowest: bool, count: int) -> object:
    """Runs ZMPOP. Returns the first key that exists and up to `count` of its members with their scores, or nil."""
    key = first_existing(view, keys)
    if key is None:
        return NULL_ARRAY
    reply = ReplyBuilder(view)
    _pop(view, key, count, reply, lowest=lowest, nested=True)
    return [key, reply.finish()]


def _bzmpop(view: SlotView, timeout: bytes, keys: list[bytes], lowest: bool, count: int) -> object:
    """Runs BZMPOP once, without waiting. As in Redis, `timeout` is validated after the other arguments."""
    parse_timeout_seconds(timeout)
    return _zmpop(view, keys, lowest, count)


def _pop(view: SlotView, key: bytes, count: int, reply: ReplyBuilder, *, lowest: bool, nested: bool) -> None:
    """Moves up to `count` members with their scores into `reply`. With `nested`, each pair is an array of its own."""
    members = sorted_set_to_write(view, key)
    lo, hi = _outermost((0, members.length()), count, lowest=lowest)
    for names, scores in members.chunks(lo, hi, reverse=not lowest):
        pairs = [[name, scores[at]] for at, name in enumerate(names)]
        reply.add(pairs if nested else [part for pair in pairs for part in pair])
    remove_ranks(view, key, members, (lo, hi), b"zpopmin" if lowest else b"zpopmax")


def _outermost(ranks: tuple[int, int], count: int, *, lowest: bool) -> tuple[int, int]:
    """Returns the lowest or the highest `count` of the `ranks` `[lo, hi)`."""
    lo, hi = ranks
    return (lo, min(hi, lo + count)) if lowest else (max(lo, hi - count), hi)


class _Move:
    """One ZMOVE or ZMOVEMEMBER. The command removes the members from `source`, and saves it before it calls `finish`."""

    def __init__(self, view: SlotView, key: bytes, destination: bytes) -> None:
        self.source: SortedSet = sorted_set_to_write(view, key)
        self.target: SortedSet = sorted_set_to_write(view, destination) if self.source.length() else self.source
        self.is_possible: bool = self.source.length() > 0 and key != destination
        self.moved = ReplyBuilder(view)
        self._view = view
        self._destination = destination
        self._has_changed_target = False

    def add(self, name: bytes, score: float) -> None:
        self._has_changed_target |= self.target.put(name, score)
        self.moved.add([[name, score]])

    def finish(self) -> object:
        """Saves the destination. Returns the moved members with their scores, or nil if there are none."""
        if self._has_changed_target:
            self._view.save(self._destination, self.target.collection, b"zadd")
        return self.moved.finish() if self.moved.count else NULL_ARRAY


def _zmove(view: SlotView, key: bytes, destination: bytes, options: ArgumentReader) -> object:
    """Runs ZMOVE, which moves the members at one end, or the lowest ones between two scores."""
    find: RankFinder | None = None
    lowest = True
    if not options.accept(b"BYSCORE"):
        lowest = parse_keyword(options.take(), _ENDS)
    elif options.left() < 2:
        raise wrong_arity("zmove")
    else:
        find = ranks_by_score(options.take(), options.take())
    if options.left() not in (0, 2):
        raise CommandError(SYNTAX_ERROR)
    count = read_count_option(options) if find is None or options.left() else INTEGER_MAX
    move = _Move(view, key, destination)
    if move.is_possible:
        lo, hi = _outermost((0, move.source.length()) if find is None else find(move.source), count, lowest=lowest)
        for names, scores in move.source.chunks(lo, hi, reverse=not lowest):
            for at, name in enumerate(preloaded(move.target, names)):
                move.add(name, scores[at])
        event = b"zrem" if find is not None else b"zpopmin" if lowest else b"zpopmax"
        remove_ranks(view, key, move.source, (lo, hi), event)
    return move.finish()


def _zmovemember(view: SlotView, key: bytes, destination: bytes, options: ArgumentReader) -> object:
    """Runs ZMOVEMEMBER, which moves the named members. With NX or XX, only those that `destination` lacks or has."""
    condition, names = _read_moved_members(options)
    move = _Move(view, key, destination)
    for name in preloaded(move.source, names if move.is_possible else []):
        score = move.source.score(name)
        if score is not None and (not condition or (move.target.score(name) is None) == (condition == b"NX")):
            move.add(name, score)
            move.source.remove(name)
    if move.moved.count:
        view.save(key, move.source.collection, b"zrem")
    return move.finish()


def _read_moved_members(options: ArgumentReader) -> tuple[bytes, list[bytes]]:
    """Reads the options of ZMOVEMEMBER. Returns NX, XX or b"", and the members. Raises: `CommandError`."""
    conditions: list[bytes] = []
    names: list[bytes] = []
    while options.left():
        if options.peek() in (b"NX", b"XX") and options.peek() not in conditions:
            conditions.append(options.take().upper())
        elif not names and options.accept(b"MEMBERS", 1):
            count = parse_at_least(options.take(), 1, "ERR Number of members must be a positive integer")
            names = options.take_many(count, "ERR The `num-members` parameter must match the number of arguments")
        else:
            raise CommandError(SYNTAX_ERROR)
    if not names:
        raise CommandError("ERR Mandatory argument MEMBERS is missing")
    if len(conditions) > 1:
        raise CommandError("ERR XX and NX options at the same time are not compatible")
    return b"".join(conditions), names


def _pop_waits(keys: list[bytes], timeout_ms: int, lowest: bool) -> Wait:
    """Returns the timeout of a BZPOPMIN or BZPOPMAX and what it waits for: one member in any of its sorted sets."""
    return Wait(ValueType.ZSET, timeout_ms)


def _mpop_waits(timeout: bytes, keys: list[bytes], lowest: bool, count: int) -> Wait:
    """Returns the timeout of a BZMPOP and what it waits for: members in any of its sorted sets."""
    return Wait(ValueType.ZSET, parse_timeout_seconds(timeout), count)


_MIN: Final = fixed(lowest=True)
_MAX: Final = fixed(lowest=False)
_END: Final = one_of(_ENDS)

COMMANDS: Final[list[RedisCommand]] = [
    RedisCommand("zpopmin", "write fast", KEY + optional(parse_pop_count) + _MIN, _zpop),
    RedisCommand("zpopmax", "write fast", KEY + optional(parse_pop_count) + _MAX, _zpop),
    RedisCommand("zmpop", "write movablekeys", MPOP_KEYS + _END + MPOP_COUNT, _zmpop),
    RedisCommand(
        "zmove",
        "write denyoom",
        KEY + KEY + OPTIONS.at_least(1),
        _zmove,
        handler=needs_level(REDIS_8_WRITES, "ZMOVE"),
        access="rw w",
    ),
    RedisCommand(
        "zmovemember",
        "write denyoom",
        KEY + KEY + OPTIONS.at_least(3),
        _zmovemember,
        handler=needs_level(REDIS_8_WRITES, "ZMOVEMEMBER"),
    ),
    RedisCommand("bzpopmin", "write blocking fast", KEYS + TIMEOUT + _MIN, _bzpop, waits=_pop_waits),
    RedisCommand("bzpopmax", "write blocking fast", KEYS + TIMEOUT + _MAX, _bzpop, waits=_pop_waits),
    RedisCommand(
        "bzmpop", "write blocking movablekeys", STRING + MPOP_KEYS + _END + MPOP_COUNT, _bzmpop, waits=_mpop_waits
    ),
]
