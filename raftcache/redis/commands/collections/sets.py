"""The commands on sets: SADD, SMEMBERS, SINTER and their relatives. A set is a `FieldMap` whose values are empty.

Redis promises no order of members, but returns a small set in the order of insertion, or sorted if it has only
integers. Programs rely on that, so these commands do the same.
"""

from collections.abc import Callable, Iterator
from typing import Final

from raftcache.redis.commands.arguments import CURSOR, parse_at_least
from raftcache.redis.commands.collections.arguments import parse_negatable, parse_pop_count, preloaded, read_keys
from raftcache.redis.commands.collections.replies import ARRAY, SET, ReplyBuilder
from raftcache.redis.commands.collections.set_algebra import difference, intersection, union
from raftcache.redis.commands.collections.unordered import (
    SORTED_INTEGERS_MAX,
    are_integers,
    random_chunks,
    remove_named,
    reply_for_each,
    scan_fields,
)
from raftcache.redis.runtime.command_table import RedisCommand
from raftcache.redis.runtime.limits import CostMeter
from raftcache.redis.runtime.pausing import paced
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import (
    KEY,
    KEYS,
    NAME,
    OPTIONS,
    STRING,
    STRINGS,
    VALUES,
    ArgumentReader,
    Syntax,
    counted_keys,
    fixed,
    optional,
)
from raftcache.statemachine.collections.field_map import FieldMap
from raftcache.statemachine.collections.tree import Chunk
from raftcache.statemachine.model.results import ValueType
from raftcache.statemachine.operations.operation import LOOKUPS_AT_ONCE

_Combine = Callable[[list[FieldMap], CostMeter], Iterator[list[bytes]]]
"""A function that yields the intersection, union or difference of sets, a few members at a time."""


def _set_to_read(view: SlotView, key: bytes) -> FieldMap:
    """Returns the set under `key`, which is empty if the key is absent, and counts a keyspace hit or miss."""
    return FieldMap(view.collection(key, ValueType.SET, counted=True))


def _set_to_write(view: SlotView, key: bytes) -> FieldMap:
    """Returns the set under `key`, or a new one if the key is absent."""
    return FieldMap(view.collection(key, ValueType.SET))


def _members_in(chunks: Iterator[Chunk]) -> Iterator[list[bytes]]:
    """Yields the members of each chunk. A set stores its members as fields with empty values, which are dropped."""
    for members, _ in chunks:
        yield members


def _reply_with(view: SlotView, parts: Iterator[list[bytes]], kind: bytes = SET) -> object:
    """Returns a reply of the RESP type `kind` with the members in `parts`. A small set of integers is sorted."""
    reply = ReplyBuilder(view, kind)
    integers: list[bytes] = []
    for members in parts:
        if not reply.count and len(integers) + len(members) <= SORTED_INTEGERS_MAX and are_integers(members):
            integers += members
        elif members:
            reply.add(integers + members)
            integers = []
    reply.add(sorted(integers, key=int))
    return reply.finish()


# --- One set ----------------------------------------------------------------------------------------------------------


def _sadd(view: SlotView, key: bytes, added: list[bytes]) -> object:
    """Runs SADD, which adds members. Returns the number of those that are new."""
    members = _set_to_write(view, key)
    before = members.length()
    for member in preloaded(members, added):
        members.put(member, b"")
    if members.length() > before:
        view.save(key, members.collection, b"sadd")
    return members.length() - before


def _srem(view: SlotView, key: bytes, names: list[bytes]) -> object:
    return remove_named(view, key, names, _set_to_write(view, key), b"srem")


def _spop(view: SlotView, key: bytes, wanted: int | None) -> object:
    """Runs SPOP, which removes random members. Without a count it returns one member or nil, and with one a set."""
    members = _set_to_write(view, key)
    count = min(1 if wanted is None else wanted, members.length())
    reply: object
    if wanted is None:
        reply = _pop(view, members) if count else None
    elif count == members.length():
        reply = _reply_with(view, _members_in(members.chunks()))
        if count:
            view.notify(key, b"spop")
            view.delete(key)
        return reply
    else:
        popped = ReplyBuilder(view, SET)
        while popped.count < count:
            chosen: list[bytes] = []
            for names, _ in random_chunks(view, members, min(LOOKUPS_AT_ONCE, count - popped.count)):
                popped.add(names)
                chosen += names
            for member in chosen:
                members.remove(member)
        reply = popped.finish()
    if count:
        view.save(key, members.collection, b"spop")
    return reply


def _pop(view: SlotView, members: FieldMap) -> bytes:
    """Removes a random member from a set that is not empty, and returns it."""
    member = members.item_at(view.random.randrange(members.length()))[0]
    members.remove(member)
    return member


def _scard(view: SlotView, key: bytes) -> object:
    """Runs SCARD. Returns the number of members, which is 0 for an absent key."""
    return _set_to_read(view, key).length()


def _sismember(view: SlotView, key: bytes, member: bytes) -> object:
    """Runs SISMEMBER. Returns 1 if the set has the member, and otherwise 0."""
    return int(_set_to_read(view, key).get(member) is not None)


def _smismember(view: SlotView, key: bytes, names: list[bytes]) -> object:
    """Runs SMISMEMBER. Returns for each argument 1 if the set has it as a member, and otherwise 0."""
    members = _set_to_read(view, key)
    return reply_for_each(view, members, names, lambda member: int(members.get(member) is not None))


def _smembers(view: SlotView, key: bytes) -> object:
    return _reply_with(view, _members_in(_set_to_read(view, key).chunks()))


def _srandmember(view: SlotView, key: bytes, count: int | None) -> object:
    """Runs SRANDMEMBER, which returns random members. A negative count allows a member to repeat."""
    members = _set_to_read(view, key)
    if count is None:
        return members.item_at(view.random.randrange(members.length()))[0] if members.length() else None
    if count >= members.length():
        return _reply_with(view, _members_in(members.chunks()), ARRAY)
    reply = ReplyBuilder(view)
    for chosen, _ in random_chunks(view, members, count):
        reply.add(chosen)
    return reply.finish()


def _sscan(view: SlotView, key: bytes, cursor: int, options: ArgumentReader) -> object:
    """Runs SSCAN. Returns the next cursor and some members."""
    return scan_fields(view, key, cursor, options, ValueType.SET, None)


# --- Several sets -----------------------------------------------------------------------------------------------------


def _smove(view: SlotView, key: bytes, destination: bytes, member: bytes) -> object:
    """Runs SMOVE, which moves a member from one set to another. Returns 1 if the first set had it, and otherwise 0."""
    source = _set_to_write(view, key)
    if not source.length():
        return 0
    target = _set_to_write(view, destination)
    if key == destination:
        return int(source.get(member) is not None)
    if source.remove(member) is None:
        return 0
    view.save(key, source.collection, b"srem")
    if target.put(member, b"") is None:
        view.save(destination, target.collection, b"sadd")
    return 1


def _sets_to_read(view: SlotView, keys: list[bytes]) -> list[FieldMap]:
    """Returns the sets at `keys`, each once. The first may come twice, because `SDIFF a a` is not `SDIFF a`."""
    sets = [_set_to_read(view, keys[0])]
    seen: set[bytes] = set()
    for key in paced(keys[1:]):
        if key not in seen:
            seen.add(key)
            sets.append(_set_to_read(view, key))
    return sets


def _combine(view: SlotView, keys: list[bytes], combine: _Combine) -> object:
    """Runs SINTER, SUNION or SDIFF, which return the members that are in all sets, in any, or only in the first."""
    return _reply_with(view, combine(_sets_to_read(view, keys), view.meter))


def _combine_and_store(view: SlotView, destination: bytes, keys: list[bytes], combine: _Combine, name: str) -> object:
    """Runs SINTERSTORE, SUNIONSTORE or SDIFFSTORE. Returns the size of the result, which replaces `destination`."""
    sets = _sets_to_read(view, keys)
    result = FieldMap(view.new_collection(ValueType.SET))
    for members in combine(sets, view.meter):
        for member in members:
            result.put(member, b"")
    view.save(destination, result.collection, name.encode())
    return result.length()


def _sintercard(view: SlotView, keys: list[bytes], options: ArgumentReader) -> object:
    """Runs SINTERCARD. Returns the size of the sets' intersection, capped at LIMIT. A LIMIT of 0 means no cap."""
    limit = 0
    while options.accept(b"LIMIT"):
        limit = parse_at_least(options.take(), 0, "ERR LIMIT can't be negative")
    options.finish()
    return sum([len(members) for members in intersection(_sets_to_read(view, keys), view.meter, limit)])


_INTER: Final[Syntax[_Combine]] = fixed(combine=intersection)
_UNION: Final[Syntax[_Combine]] = fixed(combine=union)
_DIFF: Final[Syntax[_Combine]] = fixed(combine=difference)
_COUNTED_KEYS: Final = counted_keys(
    lambda reader: read_keys(reader, "ERR Number of keys can't be greater than number of args")
)

_STORES: Final = "write denyoom"

COMMANDS: Final[list[RedisCommand]] = [
    RedisCommand("sadd", "write denyoom fast", KEY + VALUES, _sadd),
    RedisCommand("srem", "write fast", KEY + STRINGS, _srem),
    RedisCommand("spop", "write fast", KEY + optional(parse_pop_count), _spop),
    RedisCommand("scard", "readonly fast", KEY, _scard),
    RedisCommand("sismember", "readonly fast", KEY + STRING, _sismember),
    RedisCommand("smismember", "readonly fast", KEY + STRINGS, _smismember),
    RedisCommand("smembers", "readonly", KEY, _smembers),
    RedisCommand("srandmember", "readonly", KEY + optional(parse_negatable), _srandmember),
    RedisCommand("sscan", "readonly", KEY + CURSOR + OPTIONS, _sscan),
    RedisCommand("smove", "write fast", KEY + KEY + STRING, _smove, access="rw w"),
    RedisCommand("sinter", "readonly", KEYS + _INTER, _combine),
    RedisCommand("sunion", "readonly", KEYS + _UNION, _combine),
    RedisCommand("sdiff", "readonly", KEYS + _DIFF, _combine),
    RedisCommand("sinterstore", _STORES, KEY + KEYS + _INTER + NAME, _combine_and_store, access="w r"),
    RedisCommand("sunionstore", _STORES, KEY + KEYS + _UNION + NAME, _combine_and_store, access="w r"),
    RedisCommand("sdiffstore", _STORES, KEY + KEYS + _DIFF + NAME, _combine_and_store, access="w r"),
    RedisCommand("sintercard", "readonly movablekeys", _COUNTED_KEYS + OPTIONS, _sintercard),
]
