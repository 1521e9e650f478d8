"""The commands on sets: SADD, SMEMBERS, SINTER and their relatives. A set is a `FieldMap` whose values are empty.

Redis promises no order of members, but returns a small set of integers sorted, and programs rely on that. So do these.
"""

from collections.abc import Generator, Iterator
from typing import Final

from raftcache.errors import BatchTooLarge
from raftcache.gateway.redis.commands.collections.arguments import (
    ELEMENTS_PER_STEP,
    check_elements,
    counted_keys,
    parse_at_least,
)
from raftcache.gateway.redis.commands.collections.replies import ARRAY, SET, ReplyBuilder
from raftcache.gateway.redis.commands.collections.unordered import (
    SORTED_INTEGERS_MAX,
    are_integers,
    parse_random_count,
    random_chunks,
    remove_named,
    scan_fields,
)
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.execution.command_table import (
    ALL_KEYS,
    ONE_KEY,
    TWO_KEYS,
    Needs,
    RedisCommand,
    Steps,
    in_steps,
)
from raftcache.gateway.redis.execution.limits import CostMeter
from raftcache.gateway.redis.execution.slot_view import SlotView
from raftcache.gateway.redis.protocol.replies import SYNTAX_ERROR, CommandError, keyword
from raftcache.statemachine.collections.field_map import FieldMap
from raftcache.statemachine.collections.set_algebra import BlockMemory, difference, intersection, union
from raftcache.statemachine.collections.tree import Chunk
from raftcache.statemachine.model.results import ValueType


class _MeteredMemory(BlockMemory):
    """Counts the members that an operation on sets holds against the limits of the commands that `meter` belongs to."""

    def __init__(self, meter: CostMeter) -> None:
        self._meter = meter
        self.held_bytes = 0

    def block_bytes_max(self) -> int:
        """Returns how many bytes of members an operation on sets should hold at a time: half of the memory that the
        commands may still use. The other half is for their reply.
        """
        return self._meter.read_bytes_left() // 2

    def hold(self, size: int) -> None:
        """Counts `size` more bytes as held, or fewer if it is negative. Raises: `BatchTooLarge`, `Overloaded`."""
        if size > self._meter.read_bytes_left():
            raise BatchTooLarge(
                "combining these sets takes more memory than limits.batch_reply_bytes_max allows: read them with SSCAN"
            )
        self._meter.count_read(size)
        self.held_bytes += size


def _set_to_read(view: SlotView, key: bytes) -> FieldMap:
    """Returns the set under `key`, which is empty if the key is absent, and counts a keyspace hit or miss."""
    return FieldMap(view.collection(key, ValueType.SET, counted=True))


def _set_to_write(view: SlotView, key: bytes) -> FieldMap:
    """Returns the set under `key`, or a new one if the key is absent."""
    return FieldMap(view.collection(key, ValueType.SET))


def _members_in(chunks: Iterator[Chunk]) -> Iterator[list[bytes]]:
    """Yields the members in each of the `chunks` of a set, without their empty values."""
    for members, _ in chunks:
        yield members


def _reply_with(view: SlotView, parts: Iterator[list[bytes]], kind: bytes = SET) -> Steps:
    """Returns a reply with the members in all `parts`. `kind` is its RESP type, such as `SET`. As in Redis, a small set
    of integers is returned sorted.
    """
    reply = ReplyBuilder(view, kind)
    integers: list[bytes] = []
    for members in parts:
        if not reply.count and len(integers) + len(members) <= SORTED_INTEGERS_MAX and are_integers(members):
            integers += members
        elif members:
            reply.add(integers + members)
            integers = []
        yield
    reply.add(sorted(integers, key=int))
    return reply.finish()


# --- One set ----------------------------------------------------------------------------------------------------------


def _sadd(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs SADD, which adds members. Returns the number of those that are new."""
    members = _set_to_write(view, arguments[1])
    before = members.length()
    for at in range(2, len(arguments)):
        members.put(arguments[at], b"")
        if not at % ELEMENTS_PER_STEP:
            yield
    if members.length() > before:
        view.save(arguments[1], members.collection, b"sadd")
    return members.length() - before


def _srem(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs SREM, which removes members, and the key with the last one. Returns the number of members that it has
    removed.
    """
    return remove_named(view, arguments, _set_to_write(view, arguments[1]), b"srem")


def _spop(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs SPOP, which removes random members. Without a count it returns one member or nil, and with one a set."""
    if len(arguments) > 3:
        raise CommandError(SYNTAX_ERROR)
    count = 1 if len(arguments) == 2 else parse_at_least(arguments[2], 0, "ERR value is out of range, must be positive")
    members = _set_to_write(view, arguments[1])
    count = min(count, members.length())
    reply: object
    if len(arguments) == 2:
        reply = _pop(view, members) if count else None
    elif count == members.length():
        reply = yield from _reply_with(view, _members_in(members.chunks()))
        if count:
            view.delete(arguments[1])
        return reply
    else:
        popped = ReplyBuilder(view, SET)
        while popped.count < count:
            popped.add([_pop(view, members) for _ in range(min(ELEMENTS_PER_STEP // 2, count - popped.count))])
            yield
        reply = popped.finish()
    if count:
        view.save(arguments[1], members.collection, b"spop")
    return reply


def _pop(view: SlotView, members: FieldMap) -> bytes:
    """Removes a random member from a set that is not empty, and returns it."""
    member = members.item_at(view.random.randrange(members.length()))[0]
    members.remove(member)
    return member


def _scard(view: SlotView, arguments: list[bytes]) -> object:
    """Runs SCARD. Returns the number of members, which is 0 for an absent key."""
    return _set_to_read(view, arguments[1]).length()


def _sismember(view: SlotView, arguments: list[bytes]) -> object:
    """Runs SISMEMBER. Returns 1 if the set has the member, and otherwise 0."""
    return int(_set_to_read(view, arguments[1]).get(arguments[2]) is not None)


def _smismember(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs SMISMEMBER. Returns for each argument 1 if the set has it as a member, and otherwise 0."""
    members, reply = _set_to_read(view, arguments[1]), ReplyBuilder(view)
    for at in range(2, len(arguments), ELEMENTS_PER_STEP):
        reply.add([int(members.get(member) is not None) for member in arguments[at : at + ELEMENTS_PER_STEP]])
        yield
    return reply.finish()


def _smembers(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs SMEMBERS. Returns all members."""
    return _reply_with(view, _members_in(_set_to_read(view, arguments[1]).chunks()))


def _srandmember(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs SRANDMEMBER. Without a count it returns one random member, or nil. With one it returns an array of members.
    A negative count allows a member to repeat.
    """
    if len(arguments) > 3:
        raise CommandError(SYNTAX_ERROR)
    count = 1 if len(arguments) == 2 else parse_random_count(arguments[2])
    members = _set_to_read(view, arguments[1])
    if len(arguments) == 2:
        return members.item_at(view.random.randrange(members.length()))[0] if members.length() else None
    if count >= members.length():
        return (yield from _reply_with(view, _members_in(members.chunks()), ARRAY))
    reply = ReplyBuilder(view)
    for chosen, _ in random_chunks(view, members, count):
        reply.add(chosen)
        yield
    return reply.finish()


def _sscan(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs SSCAN. Returns the next cursor and some members."""
    return scan_fields(view, arguments, ValueType.SET, None)


# --- Several sets -----------------------------------------------------------------------------------------------------


def _smove(view: SlotView, arguments: list[bytes]) -> object:
    """Runs SMOVE, which moves a member from one set to another. Returns 1 if the first set had it, and otherwise 0."""
    source, member = _set_to_write(view, arguments[1]), arguments[3]
    if not source.length():
        return 0
    target = _set_to_write(view, arguments[2])
    if arguments[1] == arguments[2]:
        return int(source.get(member) is not None)
    if source.remove(member) is None:
        return 0
    view.save(arguments[1], source.collection, b"srem")
    if target.put(member, b"") is None:
        view.save(arguments[2], target.collection, b"sadd")
    return 1


def _sets_to_read(view: SlotView, keys: list[bytes]) -> Generator[None, None, list[FieldMap]]:
    """Returns the sets under `keys`, in order, and yields between them. Duplicates among the keys after the first are
    read only once. The first key may appear again, which matters for SDIFF.
    """
    sets = [_set_to_read(view, keys[0])]
    seen: set[bytes] = set()
    for key in keys[1:]:
        if key not in seen:
            seen.add(key)
            sets.append(_set_to_read(view, key))
        yield
    return sets


def _combined(view: SlotView, name: bytes, sets: list[FieldMap]) -> Iterator[list[bytes]]:
    """Yields the intersection, union or difference of `sets`, a few members at a time. The command's `name`, which
    begins with SINTER, SUNION or SDIFF, selects the operation.
    """
    memory = _MeteredMemory(view.meter)
    if name.startswith(b"SINTER"):
        return intersection(sets, memory)
    return union(sets, memory) if name.startswith(b"SUNION") else difference(sets, memory)


def _combine(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs SINTER, SUNION or SDIFF, which return the members that are in all sets, in any, or only in the first."""
    sets = yield from _sets_to_read(view, arguments[1:])
    return (yield from _reply_with(view, _combined(view, keyword(arguments[0]), sets)))


def _combine_and_store(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs SINTERSTORE, SUNIONSTORE or SDIFFSTORE. They replace the first key by the set that SINTER, SUNION or SDIFF
    returns for the others, or delete it if that is empty, and return the number of members.
    """
    sets = yield from _sets_to_read(view, arguments[2:])
    result = FieldMap(view.new_collection(ValueType.SET))
    for members in _combined(view, keyword(arguments[0]), sets):
        for member in members:
            result.put(member, b"")
            if not result.length() % ELEMENTS_PER_STEP:
                yield
        yield
    view.save(arguments[1], result.collection, arguments[0].lower())
    return result.length()


def _sintercard(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs SINTERCARD. Returns the number of members that are in all sets, but no more than a LIMIT other than 0."""
    end, limit = 2 + _key_count(arguments), 0
    for at in range(end, len(arguments), 2):
        if keyword(arguments[at]) != b"LIMIT" or at + 1 == len(arguments):
            raise CommandError(SYNTAX_ERROR)
        limit = parse_at_least(arguments[at + 1], 0, "ERR LIMIT can't be negative")
        yield
    sets = yield from _sets_to_read(view, arguments[2:end])
    count, memory = 0, _MeteredMemory(view.meter)
    for members in intersection(sets, memory, limit):
        count += len(members)
        if 0 < limit <= count:
            view.meter.release_read(memory.held_bytes)
            return limit
        yield
    return count


def _key_count(arguments: list[bytes]) -> int:
    """Returns the number of keys that the arguments of SINTERCARD announce. Raises: `CommandError` if it is invalid."""
    count = parse_at_least(arguments[1], 1, "ERR numkeys should be greater than 0")
    if count > len(arguments) - 2:
        raise CommandError("ERR Number of keys can't be greater than number of args")
    return count


def _sintercard_keys(arguments: list[bytes]) -> list[bytes]:
    """Returns the keys of SINTERCARD, or an empty list if its argument `numkeys` is invalid."""
    return counted_keys(arguments, 1)


_STORES: Final = "write denyoom"

COMMANDS: Final[list[RedisCommand[RedisClient]]] = [
    RedisCommand("sadd", -3, "write denyoom fast", ONE_KEY, in_steps(_sadd), check=check_elements, bulk=True),
    RedisCommand("srem", -3, "write fast", ONE_KEY, in_steps(_srem), bulk=True),
    RedisCommand("spop", -2, "write fast", ONE_KEY, in_steps(_spop)),
    RedisCommand("scard", 2, "readonly fast", ONE_KEY, _scard),
    RedisCommand("sismember", 3, "readonly fast", ONE_KEY, _sismember),
    RedisCommand("smismember", -3, "readonly fast", ONE_KEY, in_steps(_smismember), bulk=True),
    RedisCommand("smembers", 2, "readonly", ONE_KEY, in_steps(_smembers)),
    RedisCommand("srandmember", -2, "readonly", ONE_KEY, in_steps(_srandmember)),
    RedisCommand("sscan", -3, "readonly", ONE_KEY, in_steps(_sscan)),
    RedisCommand("smove", 4, "write fast", TWO_KEYS, _smove, access="rw w"),
    RedisCommand("sinter", -2, "readonly", ALL_KEYS, in_steps(_combine)),
    RedisCommand("sunion", -2, "readonly", ALL_KEYS, in_steps(_combine)),
    RedisCommand("sdiff", -2, "readonly", ALL_KEYS, in_steps(_combine)),
    RedisCommand("sinterstore", -3, _STORES, ALL_KEYS, in_steps(_combine_and_store), access="w r"),
    RedisCommand("sunionstore", -3, _STORES, ALL_KEYS, in_steps(_combine_and_store), access="w r"),
    RedisCommand("sdiffstore", -3, _STORES, ALL_KEYS, in_steps(_combine_and_store), access="w r"),
    RedisCommand(
        "sintercard",
        -3,
        "readonly movablekeys",
        run=in_steps(_sintercard),
        find_keys=_sintercard_keys,
        needs=Needs.KEYS,
    ),
]
