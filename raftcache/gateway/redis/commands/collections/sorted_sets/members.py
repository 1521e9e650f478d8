"""The commands on single members of a sorted set, such as ZADD, ZREM, ZSCORE and ZRANK, and also ZRANDMEMBER
and ZSCAN.
"""

import math
from typing import Final

from raftcache.gateway.redis.commands.collections.arguments import ELEMENTS_PER_STEP, check_elements
from raftcache.gateway.redis.commands.collections.replies import ReplyBuilder
from raftcache.gateway.redis.commands.collections.sorted_sets.scores import parse_score
from raftcache.gateway.redis.commands.collections.unordered import (
    parse_random_count,
    random_chunks,
    remove_named,
    scan_fields,
)
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.execution.command_table import (
    ONE_KEY,
    RedisCommand,
    SteppedReply,
    Steps,
    in_steps,
    wrong_arity,
)
from raftcache.gateway.redis.execution.slot_view import SlotView
from raftcache.gateway.redis.protocol.replies import NULL_ARRAY, SYNTAX_ERROR, CommandError, format_double, keyword
from raftcache.statemachine.collections.field_map import FieldMap
from raftcache.statemachine.collections.sorted_set import SortedSet, decode_score
from raftcache.statemachine.model.results import ValueType

_ADD_OPTIONS: Final = frozenset([b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR"])


def sorted_set_to_read(view: SlotView, key: bytes) -> SortedSet:
    """Returns the sorted set under `key`, which is empty if the key is absent, and counts a keyspace hit or miss."""
    return SortedSet(view.collection(key, ValueType.ZSET, counted=True))


def sorted_set_to_write(view: SlotView, key: bytes) -> SortedSet:
    """Returns the sorted set under `key`, or a new one if the key is absent."""
    return SortedSet(view.collection(key, ValueType.ZSET))


def _zadd(view: SlotView, arguments: list[bytes]) -> object:
    """Runs ZADD, which adds members or changes their scores. The most common form, with one member and no option, needs
    no generator.
    """
    if len(arguments) > 4 or arguments[2][:1].isalpha():
        return SteppedReply(_add(view, arguments, set()))
    score = parse_score(arguments[2])
    members = sorted_set_to_write(view, arguments[1])
    before = members.length()
    if members.put(arguments[3], score):
        view.save(arguments[1], members.collection, b"zadd")
    return members.length() - before


def _zincrby(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs ZINCRBY, which adds to a member's score, and returns the sum. An absent member counts as 0."""
    return _add(view, arguments, {b"INCR"})


def _add(view: SlotView, arguments: list[bytes], options: set[bytes]) -> Steps:
    """Runs ZADD with the options among its arguments, in addition to the given `options`. Returns the number of new
    members or, with CH, of new and changed members. With INCR it returns the new score, or nil if another option has
    prevented the change.
    """
    first = _parse_add_options(arguments, options)
    scores: list[float] = []
    for at in range(first, len(arguments), 2):
        scores.append(parse_score(arguments[at]))
        if not len(scores) % ELEMENTS_PER_STEP:
            yield
    members = sorted_set_to_write(view, arguments[1])
    before, changed = members.length(), 0
    allowed: float | None = None
    for at, score in enumerate(scores):
        member = arguments[first + 2 * at + 1]
        allowed = _allowed_score(members.score(member), score, options) if options else score
        if allowed is not None and members.put(member, allowed):
            changed += 1
        if not (at + 1) % ELEMENTS_PER_STEP:
            yield
    if changed:
        view.save(arguments[1], members.collection, b"zincr" if b"INCR" in options else b"zadd")
    if b"INCR" in options:
        return allowed
    return changed if b"CH" in options else members.length() - before


def _parse_add_options(arguments: list[bytes], options: set[bytes]) -> int:
    """Adds the options of a ZADD command to `options`, and returns the position of its first score.

    Raises: `CommandError` if options exclude each other, or no pairs of a score and a member follow.
    """
    first = 2
    while first < len(arguments) and (option := keyword(arguments[first])) in _ADD_OPTIONS:
        options.add(option)
        first += 1
    left = len(arguments) - first
    if not left or left % 2:
        raise CommandError(SYNTAX_ERROR)
    if b"NX" in options and b"XX" in options:
        raise CommandError("ERR XX and NX options at the same time are not compatible")
    if int(b"NX" in options) + int(b"GT" in options) + int(b"LT" in options) > 1:
        raise CommandError("ERR GT, LT, and/or NX options at the same time are not compatible")
    if b"INCR" in options and left > 2:
        raise CommandError("ERR INCR option supports a single increment-element pair")
    return first


def _allowed_score(old: float | None, given: float, options: set[bytes]) -> float | None:
    """Returns the score that ZADD with `options` and the score `given` sets for a member, or None if it must leave the
    member alone. `old` is the member's score, or None if it is absent. Raises: `CommandError` if a sum is NaN.
    """
    if old is None:
        return None if b"XX" in options else given
    if b"NX" in options:
        return None
    score = old + given if b"INCR" in options else given
    if math.isnan(score):
        raise CommandError("ERR resulting score is not a number (NaN)")
    return None if (b"GT" in options and score <= old) or (b"LT" in options and score >= old) else score


def _zrem(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs ZREM, which removes members, and the key with the last one. Returns the number of members that it has
    removed.
    """
    return remove_named(view, arguments, sorted_set_to_write(view, arguments[1]), b"zrem")


def _zcard(view: SlotView, arguments: list[bytes]) -> object:
    """Runs ZCARD. Returns the number of members, which is 0 for an absent key."""
    return sorted_set_to_read(view, arguments[1]).length()


def _zscore(view: SlotView, arguments: list[bytes]) -> object:
    """Runs ZSCORE. Returns the score of a member, or nil if the member or the key is absent."""
    return sorted_set_to_read(view, arguments[1]).score(arguments[2])


def _zmscore(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs ZMSCORE. Returns the scores of the named members in order, with nil for each absent one."""
    members, reply = sorted_set_to_read(view, arguments[1]), ReplyBuilder(view)
    for at in range(2, len(arguments), ELEMENTS_PER_STEP):
        reply.add([members.score(member) for member in arguments[at : at + ELEMENTS_PER_STEP]])
        yield
    return reply.finish()


def _zrank(view: SlotView, arguments: list[bytes]) -> object:
    """Runs ZRANK or ZREVRANK.
    Returns a member's position from the lowest or the highest score, or nil if it is absent. With WITHSCORE it returns
    the position and the score.
    """
    if len(arguments) > 4:
        raise wrong_arity(arguments[0].decode().lower())
    with_score = len(arguments) == 4
    if with_score and keyword(arguments[3]) != b"WITHSCORE":
        raise CommandError(SYNTAX_ERROR)
    members = sorted_set_to_read(view, arguments[1])
    rank = members.rank(arguments[2])
    if rank is None:
        return NULL_ARRAY if with_score else None
    position = rank if len(arguments[0]) == len(b"ZRANK") else members.length() - 1 - rank
    return [position, members.score(arguments[2])] if with_score else position


def _zrandmember(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs ZRANDMEMBER. Without a count it returns one random member, or nil. With one it returns an array of members,
    each with its score if WITHSCORES is given. A negative count allows a member to repeat.
    """
    if len(arguments) == 2:
        fields = FieldMap(sorted_set_to_read(view, arguments[1]).collection)
        return fields.item_at(view.random.randrange(fields.length()))[0] if fields.length() else None
    with_scores = len(arguments) == 4 and keyword(arguments[3]) == b"WITHSCORES"
    count = parse_random_count(arguments[2], with_values=with_scores)
    if len(arguments) > 3 and not with_scores:
        raise CommandError(SYNTAX_ERROR)
    reply = ReplyBuilder(view)
    for names, scores in random_chunks(view, FieldMap(sorted_set_to_read(view, arguments[1]).collection), count):
        if with_scores:
            reply.add_pairs(names, [decode_score(score) for score in scores])
        else:
            reply.add(names)
        yield
    return reply.finish()


def _zscan(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs ZSCAN. Returns the next cursor, and some members with their scores, which are strings in RESP3 too."""
    return scan_fields(view, arguments, ValueType.ZSET, _score_text)


def _score_text(encoded: bytes) -> bytes:
    """Returns an encoded score as Redis prints it."""
    return format_double(decode_score(encoded))


COMMANDS: Final[list[RedisCommand[RedisClient]]] = [
    RedisCommand("zadd", -4, "write denyoom fast", ONE_KEY, _zadd, check=check_elements, bulk=True),
    RedisCommand("zincrby", 4, "write denyoom fast", ONE_KEY, in_steps(_zincrby), check=check_elements),
    RedisCommand("zrem", -3, "write fast", ONE_KEY, in_steps(_zrem), bulk=True),
    RedisCommand("zcard", 2, "readonly fast", ONE_KEY, _zcard),
    RedisCommand("zscore", 3, "readonly fast", ONE_KEY, _zscore),
    RedisCommand("zmscore", -3, "readonly fast", ONE_KEY, in_steps(_zmscore), bulk=True),
    RedisCommand("zrank", -3, "readonly fast", ONE_KEY, _zrank),
    RedisCommand("zrevrank", -3, "readonly fast", ONE_KEY, _zrank),
    RedisCommand("zrandmember", -2, "readonly", ONE_KEY, in_steps(_zrandmember)),
    RedisCommand("zscan", -3, "readonly", ONE_KEY, in_steps(_zscan)),
]
