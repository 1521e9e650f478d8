"""The commands that remove and return the members of a sorted set with the lowest or the highest scores.

The functions of the blocking commands, such as BZPOPMIN, make one attempt. The gateway's `BlockedClients` repeats them.
"""

from typing import Final

from raftcache.redis.commands.collections.arguments import (
    MPOP_COUNT,
    MPOP_KEYS,
    TIMEOUT,
    first_existing,
    parse_pop_count,
    parse_timeout_seconds,
)
from raftcache.redis.commands.collections.replies import ReplyBuilder
from raftcache.redis.commands.collections.sorted_sets.members import sorted_set_to_write
from raftcache.redis.commands.collections.sorted_sets.ranges import remove_ranks
from raftcache.redis.protocol.replies import NULL_ARRAY
from raftcache.redis.runtime.command_table import RedisCommand, Wait
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import KEY, KEYS, STRING, fixed, one_of, optional
from raftcache.statemachine.model.results import ValueType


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
    length = members.length()
    lo, hi = (0, min(count, length)) if lowest else (max(0, length - count), length)
    for names, scores in members.chunks(lo, hi, reverse=not lowest):
        pairs = [[name, scores[at]] for at, name in enumerate(names)]
        reply.add(pairs if nested else [part for pair in pairs for part in pair])
    remove_ranks(view, key, members, (lo, hi), b"zpopmin" if lowest else b"zpopmax")


def _pop_waits(keys: list[bytes], timeout_ms: int, lowest: bool) -> Wait:
    """Returns the timeout of a BZPOPMIN or BZPOPMAX and what it waits for: one member in any of its sorted sets."""
    return Wait(ValueType.ZSET, timeout_ms)


def _mpop_waits(timeout: bytes, keys: list[bytes], lowest: bool, count: int) -> Wait:
    """Returns the timeout of a BZMPOP and what it waits for: members in any of its sorted sets."""
    return Wait(ValueType.ZSET, parse_timeout_seconds(timeout), count)


_MIN: Final = fixed(lowest=True)
_MAX: Final = fixed(lowest=False)
_END: Final = one_of({b"MIN": True, b"MAX": False})

COMMANDS: Final[list[RedisCommand]] = [
    RedisCommand("zpopmin", "write fast", KEY + optional(parse_pop_count) + _MIN, _zpop),
    RedisCommand("zpopmax", "write fast", KEY + optional(parse_pop_count) + _MAX, _zpop),
    RedisCommand("zmpop", "write movablekeys", MPOP_KEYS + _END + MPOP_COUNT, _zmpop),
    RedisCommand("bzpopmin", "write blocking fast", KEYS + TIMEOUT + _MIN, _bzpop, waits=_pop_waits),
    RedisCommand("bzpopmax", "write blocking fast", KEYS + TIMEOUT + _MAX, _bzpop, waits=_pop_waits),
    RedisCommand(
        "bzmpop", "write blocking movablekeys", STRING + MPOP_KEYS + _END + MPOP_COUNT, _bzmpop, waits=_mpop_waits
    ),
]
