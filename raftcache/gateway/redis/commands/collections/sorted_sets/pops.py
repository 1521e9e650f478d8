"""The commands that remove and return the members of a sorted set with the lowest or the highest scores.

The functions of the blocking commands, such as BZPOPMIN, make one attempt. The package `blocking` repeats them.
"""

from collections.abc import Generator
from typing import Final

from raftcache.gateway.redis.commands.collections.arguments import (
    ELEMENTS_PER_STEP,
    mpop_keys,
    parse_at_least,
    parse_mpop,
    parse_timeout_seconds,
)
from raftcache.gateway.redis.commands.collections.replies import ReplyBuilder
from raftcache.gateway.redis.commands.collections.sorted_sets.members import sorted_set_to_write
from raftcache.gateway.redis.commands.collections.sorted_sets.ranges import remove_ranks
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.execution.command_table import NO_KEYS, ONE_KEY, Needs, RedisCommand, Steps, Wait, in_steps
from raftcache.gateway.redis.execution.slot_view import SlotView
from raftcache.gateway.redis.protocol.replies import NULL_ARRAY, SYNTAX_ERROR, CommandError, keyword
from raftcache.statemachine.model.results import ValueType


def _zpop(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs ZPOPMIN or ZPOPMAX. Returns the members that it has removed with their scores: one, or up to the given
    count.
    """
    if len(arguments) > 3:
        raise CommandError(SYNTAX_ERROR)
    counted = len(arguments) == 3
    count = parse_at_least(arguments[2], 0, "ERR value is out of range, must be positive") if counted else 1
    reply, lowest = ReplyBuilder(view), keyword(arguments[0]).endswith(b"MIN")
    yield from _pop(view, arguments[1], count, reply, lowest=lowest, nested=counted and view.protocol == 3)
    return reply.finish()


def _bzpop(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs one attempt of BZPOPMIN or BZPOPMAX, which pop from the first of their sorted sets that exists. Returns that
    key, the member and its score, or nil.
    """
    parse_timeout_seconds(arguments[-1])
    key = yield from _first_existing(view, arguments[1:-1])
    if key is None:
        return NULL_ARRAY
    reply = ReplyBuilder(view)
    reply.add([key])
    yield from _pop(view, key, 1, reply, lowest=keyword(arguments[0]).endswith(b"MIN"), nested=False)
    return reply.finish()


def _zmpop(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs ZMPOP, or one attempt of BZMPOP, which pop up to COUNT members from the first of their sorted sets that
    exists. Returns that key and the pairs of a member and its score, or nil.
    """
    keys, lowest, count = parse_mpop(arguments, (b"MIN", b"MAX"))
    key = yield from _first_existing(view, keys)
    if key is None:
        return NULL_ARRAY
    reply = ReplyBuilder(view)
    yield from _pop(view, key, count, reply, lowest=lowest, nested=True)
    return [key, reply.finish()]


def _first_existing(view: SlotView, keys: list[bytes]) -> Generator[None, None, bytes | None]:
    """Returns the first of `keys` that exists, whatever its type is, or None if none does."""
    for at, key in enumerate(keys, 1):
        if view.get(key) is not None:
            return key
        if not at % ELEMENTS_PER_STEP:
            yield
    return None


def _pop(view: SlotView, key: bytes, count: int, reply: ReplyBuilder, *, lowest: bool, nested: bool) -> Steps:
    """Removes up to `count` members from the sorted set under `key`, and appends them with their scores to `reply`. It
    takes those with the lowest scores if `lowest` is set, and otherwise those with the highest. With `nested`, each
    member and its score form an array of their own.
    """
    members = sorted_set_to_write(view, key)
    length = members.length()
    lo, hi = (0, min(count, length)) if lowest else (max(0, length - count), length)
    for names, scores in members.chunks(lo, hi, reverse=not lowest):
        pairs = [[name, scores[at]] for at, name in enumerate(names)]
        reply.add(pairs if nested else [part for pair in pairs for part in pair])
        if count > 1:
            yield
    yield from remove_ranks(view, key, members, (lo, hi), b"zpopmin" if lowest else b"zpopmax")
    return None


def _pop_waits(arguments: list[bytes]) -> Wait:
    """Returns the timeout of a BZPOPMIN or BZPOPMAX and what it waits for: one member in any of its sorted sets."""
    return Wait(ValueType.ZSET, parse_timeout_seconds(arguments[-1]))


def _mpop_waits(arguments: list[bytes]) -> Wait:
    """Returns the timeout of a BZMPOP and what it waits for: members in any of its sorted sets."""
    count = parse_mpop(arguments, (b"MIN", b"MAX"))[2]
    return Wait(ValueType.ZSET, parse_timeout_seconds(arguments[1]), count)


_KEYS_BEFORE_TIMEOUT: Final = (1, -2, 1)

COMMANDS: Final[list[RedisCommand[RedisClient]]] = [
    RedisCommand("zpopmin", -2, "write fast", ONE_KEY, in_steps(_zpop)),
    RedisCommand("zpopmax", -2, "write fast", ONE_KEY, in_steps(_zpop)),
    RedisCommand("zmpop", -4, "write movablekeys", NO_KEYS, in_steps(_zmpop), find_keys=mpop_keys, needs=Needs.KEYS),
    RedisCommand("bzpopmin", -3, "write blocking fast", _KEYS_BEFORE_TIMEOUT, in_steps(_bzpop), waits=_pop_waits),
    RedisCommand("bzpopmax", -3, "write blocking fast", _KEYS_BEFORE_TIMEOUT, in_steps(_bzpop), waits=_pop_waits),
    RedisCommand(
        "bzmpop",
        -5,
        "write blocking movablekeys",
        NO_KEYS,
        in_steps(_zmpop),
        find_keys=mpop_keys,
        needs=Needs.KEYS,
        waits=_mpop_waits,
    ),
]
