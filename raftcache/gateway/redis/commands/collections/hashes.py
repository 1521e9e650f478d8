"""The commands on hashes, which map fields to values: HSET, HGET, HGETALL and their relatives.

Caveat: a small hash keeps its fields in the order of their insertion, as in Redis, but only while it fits into one page
(`limits.collection_page_bytes`). Redis promises no order either.
"""

from typing import Final

from raftcache.gateway.redis.commands.arguments import add_decimals, parse_decimal
from raftcache.gateway.redis.commands.collections.arguments import ELEMENTS_PER_STEP, check_elements
from raftcache.gateway.redis.commands.collections.replies import ARRAY, MAP, ReplyBuilder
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
    Steps,
    in_steps,
    parse_integer,
    wrong_arity,
)
from raftcache.gateway.redis.execution.slot_view import SlotView
from raftcache.gateway.redis.protocol.replies import SYNTAX_ERROR, CommandError, keyword
from raftcache.statemachine.collections.field_map import FieldMap
from raftcache.statemachine.model.limits import INTEGER_MAX, INTEGER_MIN
from raftcache.statemachine.model.results import ValueType


def _hash_to_read(view: SlotView, key: bytes) -> FieldMap:
    """Returns the hash under `key`, which is empty if the key is absent, and counts a keyspace hit or miss."""
    return FieldMap(view.collection(key, ValueType.HASH, counted=True))


def _hash_to_write(view: SlotView, key: bytes) -> FieldMap:
    """Returns the hash under `key`, or a new one if the key is absent."""
    return FieldMap(view.collection(key, ValueType.HASH))


def _hset(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs HSET or HMSET, which set fields to values. HSET returns the number of new fields, and HMSET returns OK."""
    if len(arguments) % 2:
        raise wrong_arity(arguments[0].decode().lower())
    fields = _hash_to_write(view, arguments[1])
    before = fields.length()
    for at in range(2, len(arguments), 2):
        fields.put(arguments[at], arguments[at + 1])
        if not at % (2 * ELEMENTS_PER_STEP):
            yield
    view.save(arguments[1], fields.collection, b"hset")
    return fields.length() - before if len(arguments[0]) == len(b"HSET") else "OK"


def _hsetnx(view: SlotView, arguments: list[bytes]) -> object:
    """Runs HSETNX. Returns 1 if it has set the field, and 0 if the field already existed."""
    fields = _hash_to_write(view, arguments[1])
    if fields.get(arguments[2]) is not None:
        return 0
    fields.put(arguments[2], arguments[3])
    view.save(arguments[1], fields.collection, b"hset")
    return 1


def _hdel(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs HDEL, which removes fields, and the key with the last one.
    Returns the number of fields that it has removed.
    """
    return remove_named(view, arguments, _hash_to_write(view, arguments[1]), b"hdel")


def _hincrby(view: SlotView, arguments: list[bytes]) -> object:
    """Runs HINCRBY, which adds to the integer in a field, and returns the sum. An absent field counts as 0."""
    delta, fields = parse_integer(arguments[3]), _hash_to_write(view, arguments[1])
    value = fields.get(arguments[2])
    number = delta + (0 if value is None else parse_integer(value, "ERR hash value is not an integer"))
    if not INTEGER_MIN <= number <= INTEGER_MAX:
        raise CommandError("ERR increment or decrement would overflow")
    fields.put(arguments[2], b"%d" % number)
    view.save(arguments[1], fields.collection, b"hincrby")
    return number


def _hincrbyfloat(view: SlotView, arguments: list[bytes]) -> object:
    """Runs HINCRBYFLOAT, which adds to the number in a field in decimal arithmetic, and returns the sum as text."""
    delta = parse_decimal(arguments[3])
    if not delta.is_finite():
        raise CommandError("ERR value is NaN or Infinity")
    fields = _hash_to_write(view, arguments[1])
    value = fields.get(arguments[2])
    total = add_decimals(parse_decimal(b"0" if value is None else value, "ERR hash value is not a float"), delta)
    fields.put(arguments[2], total)
    view.save(arguments[1], fields.collection, b"hincrbyfloat")
    return total


def _hget(view: SlotView, arguments: list[bytes]) -> object:
    """Runs HGET. Returns the value of a field, or nil if the field or the key is absent."""
    return _hash_to_read(view, arguments[1]).get(arguments[2])


def _hmget(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs HMGET. Returns the values of the named fields in order, with nil for each absent one."""
    fields, reply = _hash_to_read(view, arguments[1]), ReplyBuilder(view)
    for at in range(2, len(arguments), ELEMENTS_PER_STEP):
        reply.add([fields.get(field) for field in arguments[at : at + ELEMENTS_PER_STEP]])
        yield
    return reply.finish()


def _hexists(view: SlotView, arguments: list[bytes]) -> object:
    """Runs HEXISTS. Returns 1 if the hash has the field, and otherwise 0."""
    return int(_hash_to_read(view, arguments[1]).get(arguments[2]) is not None)


def _hstrlen(view: SlotView, arguments: list[bytes]) -> object:
    """Runs HSTRLEN. Returns the length of a field's value in bytes, or 0 if the field is absent."""
    return len(_hash_to_read(view, arguments[1]).get(arguments[2]) or b"")


def _hlen(view: SlotView, arguments: list[bytes]) -> object:
    """Runs HLEN. Returns the number of fields, which is 0 for an absent key."""
    return _hash_to_read(view, arguments[1]).length()


def _hgetall(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs HGETALL, HKEYS or HVALS, which return all fields with their values, only the fields, or only the values."""
    name = keyword(arguments[0])
    reply = ReplyBuilder(view, MAP if name == b"HGETALL" else ARRAY)
    for fields, values in _hash_to_read(view, arguments[1]).chunks():
        if name == b"HGETALL":
            reply.add_pairs(fields, values)
        else:
            reply.add(fields if name == b"HKEYS" else values)
        yield
    return reply.finish()


def _hrandfield(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs HRANDFIELD. Without a count it returns one random field, or nil. With one it returns an array of fields,
    each followed by its value if WITHVALUES is given. A negative count allows a field to repeat.
    """
    if len(arguments) == 2:
        fields = _hash_to_read(view, arguments[1])
        return fields.item_at(view.random.randrange(fields.length()))[0] if fields.length() else None
    with_values = len(arguments) == 4 and keyword(arguments[3]) == b"WITHVALUES"
    count = parse_random_count(arguments[2], with_values=with_values)
    if len(arguments) > 3 and not with_values:
        raise CommandError(SYNTAX_ERROR)
    reply = ReplyBuilder(view)
    for names, values in random_chunks(view, _hash_to_read(view, arguments[1]), count):
        if with_values:
            reply.add_pairs(names, values)
        else:
            reply.add(names)
        yield
    return reply.finish()


def _hscan(view: SlotView, arguments: list[bytes]) -> Steps:
    """Runs HSCAN. Returns the next cursor, and some fields with their values."""
    return scan_fields(view, arguments, ValueType.HASH, bytes)


_ADDS: Final = "write denyoom fast"

COMMANDS: Final[list[RedisCommand[RedisClient]]] = [
    RedisCommand("hset", -4, _ADDS, ONE_KEY, in_steps(_hset), check=check_elements, bulk=True),
    RedisCommand("hmset", -4, _ADDS, ONE_KEY, in_steps(_hset), check=check_elements, bulk=True, access="w"),
    RedisCommand("hsetnx", 4, _ADDS, ONE_KEY, _hsetnx, check=check_elements),
    RedisCommand("hdel", -3, "write fast", ONE_KEY, in_steps(_hdel), bulk=True),
    RedisCommand("hincrby", 4, _ADDS, ONE_KEY, _hincrby, check=check_elements),
    RedisCommand("hincrbyfloat", 4, _ADDS, ONE_KEY, _hincrbyfloat, check=check_elements),
    RedisCommand("hget", 3, "readonly fast", ONE_KEY, _hget),
    RedisCommand("hmget", -3, "readonly fast", ONE_KEY, in_steps(_hmget), bulk=True),
    RedisCommand("hexists", 3, "readonly fast", ONE_KEY, _hexists),
    RedisCommand("hstrlen", 3, "readonly fast", ONE_KEY, _hstrlen),
    RedisCommand("hlen", 2, "readonly fast", ONE_KEY, _hlen),
    RedisCommand("hgetall", 2, "readonly", ONE_KEY, in_steps(_hgetall)),
    RedisCommand("hkeys", 2, "readonly", ONE_KEY, in_steps(_hgetall)),
    RedisCommand("hvals", 2, "readonly", ONE_KEY, in_steps(_hgetall)),
    RedisCommand("hrandfield", -2, "readonly", ONE_KEY, in_steps(_hrandfield)),
    RedisCommand("hscan", -3, "readonly", ONE_KEY, in_steps(_hscan)),
]
