"""The commands on single members of a sorted set, such as ZADD, ZREM, ZSCORE and ZRANK, and also ZRANDMEMBER
and ZSCAN.
"""

import math
from functools import partial
from typing import Final

from raftcache.redis.commands.arguments import CURSOR
from raftcache.redis.commands.collections.sorted_sets.scores import parse_score
from raftcache.redis.commands.collections.unordered import random_fields, remove_named, reply_for_each, scan_fields
from raftcache.redis.protocol.replies import NULL_ARRAY, SYNTAX_ERROR, CommandError, format_double, keyword
from raftcache.redis.runtime.command_table import RedisCommand
from raftcache.redis.runtime.pausing import paced
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import (
    KEY,
    OPTIONS,
    STRING,
    STRINGS,
    VALUE,
    ArgumentReader,
    fixed,
    optional,
    parse_keyword,
)
from raftcache.statemachine.collections.field_map import FieldMap
from raftcache.statemachine.collections.sorted_set import SortedSet, decode_score
from raftcache.statemachine.model.limits import check_value
from raftcache.statemachine.model.results import ValueType

_ADD_OPTIONS: Final = frozenset([b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR"])


def sorted_set_to_read(view: SlotView, key: bytes) -> SortedSet:
    """Returns the sorted set under `key`, which is empty if the key is absent, and counts a keyspace hit or miss."""
    return SortedSet(view.collection(key, ValueType.ZSET, counted=True))


def sorted_set_to_write(view: SlotView, key: bytes) -> SortedSet:
    """Returns the sorted set under `key`, or a new one if the key is absent."""
    return SortedSet(view.collection(key, ValueType.ZSET))


def _zadd(view: SlotView, key: bytes, reader: ArgumentReader) -> object:
    """Runs ZADD. One member without options, which is the usual case, takes a shorter way."""
    options = _read_add_options(reader)
    if options or reader.left() > 2:
        return add_members(view, key, reader.rest(), options)
    score, member = parse_score(reader.take()), reader.take()
    members = sorted_set_to_write(view, key)
    before = members.length()
    if members.put(member, score):
        view.save(key, members.collection, b"zadd")
    return members.length() - before


def _zincrby(view: SlotView, key: bytes, delta: bytes, member: bytes) -> object:
    """Runs ZINCRBY, which adds to a member's score, and returns the sum. An absent member counts as 0."""
    # Redis parses this command as a ZADD, which then lacks its score.
    if keyword(delta) in _ADD_OPTIONS:
        raise CommandError(SYNTAX_ERROR)
    return add_members(view, key, [delta, member], {b"INCR"})


def add_members(view: SlotView, key: bytes, pairs: list[bytes], options: set[bytes]) -> object:
    """Runs ZADD on `pairs` of a score and a member. Returns the number of new members or, with CH, of new and changed
    members. With INCR it returns the new score, or nil if another option has prevented the change.
    """
    scores = [parse_score(score) for score in paced(pairs[::2])]
    members = sorted_set_to_write(view, key)
    before, changed = members.length(), 0
    allowed: float | None = None
    names, find_score = pairs[1::2], partial(members.count_below_score, or_equal=False)
    for at, member in enumerate(paced(names)):
        members.preload(names, at)
        members.collection.pager.source.preload(find_score, scores, at)
        score = scores[at]
        allowed = _allowed_score(members.score(member), score, options) if options else score
        if allowed is not None and members.put(member, allowed):
            changed += 1
    if changed:
        view.save(key, members.collection, b"zincr" if b"INCR" in options else b"zadd")
    if b"INCR" in options:
        return allowed
    return changed if b"CH" in options else members.length() - before


def _read_add_options(reader: ArgumentReader) -> set[bytes]:
    """Reads the options of ZADD, up to its first score. Raises: `CommandError`."""
    options: set[bytes] = set()
    while option := reader.accept_any(_ADD_OPTIONS):
        options.add(option)
    left = reader.left()
    if not left or left % 2:
        raise CommandError(SYNTAX_ERROR)
    if b"NX" in options and b"XX" in options:
        raise CommandError("ERR XX and NX options at the same time are not compatible")
    if int(b"NX" in options) + int(b"GT" in options) + int(b"LT" in options) > 1:
        raise CommandError("ERR GT, LT, and/or NX options at the same time are not compatible")
    if b"INCR" in options and left > 2:
        raise CommandError("ERR INCR option supports a single increment-element pair")
    return options


def _allowed_score(old: float | None, given: float, options: set[bytes]) -> float | None:
    """Returns a member's new score under ZADD, or None if `options` forbid the change. `given` is the score in the
    command. `old` is the current score, or None for an absent member. Raises: `CommandError` if a sum is NaN.
    """
    if old is None:
        return None if b"XX" in options else given
    if b"NX" in options:
        return None
    score = old + given if b"INCR" in options else given
    if math.isnan(score):
        raise CommandError("ERR resulting score is not a number (NaN)")
    return None if (b"GT" in options and score <= old) or (b"LT" in options and score >= old) else score


def _zrem(view: SlotView, key: bytes, names: list[bytes]) -> object:
    return remove_named(view, key, names, sorted_set_to_write(view, key), b"zrem")


def _zcard(view: SlotView, key: bytes) -> object:
    return sorted_set_to_read(view, key).length()


def _zscore(view: SlotView, key: bytes, member: bytes) -> object:
    return sorted_set_to_read(view, key).score(member)


def _zmscore(view: SlotView, key: bytes, names: list[bytes]) -> object:
    """Runs ZMSCORE. Returns the scores of the named members in order, with nil for each absent one."""
    members = sorted_set_to_read(view, key)
    return reply_for_each(view, FieldMap(members.collection), names, members.score)


def _zrank(view: SlotView, key: bytes, member: bytes, with_score: bool | None, reverse: bool) -> object:
    """Runs ZRANK or ZREVRANK. Returns a member's position, with its score if asked, or nil if it is absent."""
    members = sorted_set_to_read(view, key)
    rank = members.rank(member)
    if rank is None:
        return NULL_ARRAY if with_score else None
    position = members.length() - 1 - rank if reverse else rank
    return [position, members.score(member)] if with_score else position


def _zrandmember(view: SlotView, key: bytes, options: ArgumentReader) -> object:
    """Runs ZRANDMEMBER, which returns random members. A negative count allows a member to repeat."""
    return random_fields(view, key, options, ValueType.ZSET, b"WITHSCORES", decode_score)


def _zscan(view: SlotView, key: bytes, cursor: int, options: ArgumentReader) -> object:
    """Runs ZSCAN. Returns the next cursor, and some members with their scores, which are strings in RESP3 too."""
    return scan_fields(view, key, cursor, options, ValueType.ZSET, _score_text)


def _score_text(encoded: bytes) -> bytes:
    return format_double(decode_score(encoded))


_WITH_SCORE: Final = optional(lambda argument: parse_keyword(argument, {b"WITHSCORE": True}), arity_error=True)

COMMANDS: Final[list[RedisCommand]] = [
    RedisCommand("zadd", "write denyoom fast", KEY + OPTIONS.at_least(2).checked(check_value), _zadd, only_pushes=True),
    RedisCommand("zincrby", "write denyoom fast", KEY + STRING + VALUE, _zincrby),
    RedisCommand("zrem", "write fast", KEY + STRINGS, _zrem),
    RedisCommand("zcard", "readonly fast", KEY, _zcard),
    RedisCommand("zscore", "readonly fast", KEY + STRING, _zscore),
    RedisCommand("zmscore", "readonly fast", KEY + STRINGS, _zmscore),
    RedisCommand("zrank", "readonly fast", KEY + STRING + _WITH_SCORE + fixed(reverse=False), _zrank),
    RedisCommand("zrevrank", "readonly fast", KEY + STRING + _WITH_SCORE + fixed(reverse=True), _zrank),
    RedisCommand("zrandmember", "readonly", KEY + OPTIONS, _zrandmember),
    RedisCommand("zscan", "readonly", KEY + CURSOR + OPTIONS, _zscan),
]
