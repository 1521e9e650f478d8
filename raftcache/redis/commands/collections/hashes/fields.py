"""The commands on the fields and values of hashes: HSET, HGET, HGETALL and their relatives."""

from decimal import Decimal
from typing import Final

from raftcache.redis.commands.arguments import CURSOR, add_decimals, parse_decimal
from raftcache.redis.commands.collections.replies import MAP, ReplyBuilder
from raftcache.redis.commands.collections.unordered import random_fields, remove_named, reply_for_each, scan_fields
from raftcache.redis.protocol.replies import CommandError
from raftcache.redis.runtime.command_table import RedisCommand
from raftcache.redis.runtime.pausing import paced
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import (
    INTEGER,
    KEY,
    NAME,
    OPTIONS,
    STRING,
    STRINGS,
    VALUE,
    VALUES,
    ArgumentReader,
    fixed,
    one,
    parse_integer,
    wrong_arity,
)
from raftcache.statemachine.model.limits import INTEGER_MAX, INTEGER_MIN
from raftcache.statemachine.model.results import ValueType


def _hset(view: SlotView, key: bytes, pairs: list[bytes], name: str) -> object:
    """Runs HSET, which sets fields to values and removes their TTLs. Returns the number of new fields."""
    if len(pairs) % 2:
        raise wrong_arity(name)
    fields = view.hash(key)
    added, names = 0, pairs[::2]
    for at, field in enumerate(paced(names)):
        fields.preload(names, at)
        added += fields.put(field, pairs[2 * at + 1]) is None
    view.save(key, fields.collection, b"hset")
    return added


def _hmset(view: SlotView, key: bytes, pairs: list[bytes], name: str) -> object:
    _hset(view, key, pairs, name)
    return "OK"


def _hsetnx(view: SlotView, key: bytes, field: bytes, value: bytes) -> object:
    """Runs HSETNX. Returns 1 if it has set the field, and 0 if the field already existed."""
    fields = view.hash(key)
    if fields.get(field) is not None:
        return 0
    fields.put(field, value)
    view.save(key, fields.collection, b"hset")
    return 1


def _hdel(view: SlotView, key: bytes, names: list[bytes]) -> object:
    return remove_named(view, key, names, view.hash(key), b"hdel")


def _hincrby(view: SlotView, key: bytes, field: bytes, delta: int) -> object:
    """Runs HINCRBY, which adds to the integer in a field, and returns the sum. An absent field counts as 0."""
    fields = view.hash(key)
    value = fields.get(field)
    number = delta + (0 if value is None else parse_integer(value, "ERR hash value is not an integer"))
    if not INTEGER_MIN <= number <= INTEGER_MAX:
        raise CommandError("ERR increment or decrement would overflow")
    fields.put_keeping_ttl(field, b"%d" % number)
    view.save(key, fields.collection, b"hincrby")
    return number


def _hincrbyfloat(view: SlotView, key: bytes, field: bytes, delta: Decimal) -> object:
    """Runs HINCRBYFLOAT, which adds to the number in a field, and returns the sum as text."""
    if not delta.is_finite():
        raise CommandError("ERR value is NaN or Infinity")
    fields = view.hash(key)
    value = fields.get(field)
    total = add_decimals(parse_decimal(b"0" if value is None else value, "ERR hash value is not a float"), delta)
    fields.put_keeping_ttl(field, total)
    view.save(key, fields.collection, b"hincrbyfloat")
    return total


def _hget(view: SlotView, key: bytes, field: bytes) -> object:
    """Runs HGET. Returns the value of a field, or nil if the field or the key is absent."""
    return view.hash(key, counted=True).get(field)


def _hmget(view: SlotView, key: bytes, names: list[bytes]) -> object:
    """Runs HMGET. Returns the values of the named fields in order, with nil for each absent one."""
    fields = view.hash(key, counted=True)
    return reply_for_each(view, fields, names, fields.get)


def _hexists(view: SlotView, key: bytes, field: bytes) -> object:
    """Runs HEXISTS. Returns 1 if the hash has the field, and otherwise 0."""
    return int(view.hash(key, counted=True).get(field) is not None)


def _hstrlen(view: SlotView, key: bytes, field: bytes) -> object:
    """Runs HSTRLEN. Returns the length of a field's value in bytes, or 0 if the field is absent."""
    return len(view.hash(key, counted=True).get(field) or b"")


def _hlen(view: SlotView, key: bytes) -> object:
    return view.hash(key, counted=True).length()


def _hgetall(view: SlotView, key: bytes) -> object:
    reply = ReplyBuilder(view, MAP)
    for fields, values in view.hash(key, counted=True).chunks():
        reply.add_pairs(fields, values)
    return reply.finish()


def _hkeys_or_hvals(view: SlotView, key: bytes, of_values: bool) -> object:
    reply = ReplyBuilder(view)
    for fields, values in view.hash(key, counted=True).chunks():
        reply.add(values if of_values else fields)
    return reply.finish()


def _hrandfield(view: SlotView, key: bytes, options: ArgumentReader) -> object:
    """Runs HRANDFIELD, which returns random fields. A negative count allows a field to repeat."""
    return random_fields(view, key, options, ValueType.HASH, b"WITHVALUES", bytes)


def _hscan(view: SlotView, key: bytes, cursor: int, options: ArgumentReader) -> object:
    return scan_fields(view, key, cursor, options, ValueType.HASH, bytes)


_ADDS: Final = "write denyoom fast"

COMMANDS: Final[list[RedisCommand]] = [
    RedisCommand("hset", _ADDS, KEY + VALUES.at_least(2) + NAME, _hset),
    RedisCommand("hmset", _ADDS, KEY + VALUES.at_least(2) + NAME, _hmset, access="w"),
    RedisCommand("hsetnx", _ADDS, KEY + VALUE + VALUE, _hsetnx),
    RedisCommand("hdel", "write fast", KEY + STRINGS, _hdel),
    RedisCommand("hincrby", _ADDS, KEY + VALUE + INTEGER, _hincrby),
    RedisCommand("hincrbyfloat", _ADDS, KEY + VALUE + one(parse_decimal), _hincrbyfloat),
    RedisCommand("hget", "readonly fast", KEY + STRING, _hget),
    RedisCommand("hmget", "readonly fast", KEY + STRINGS, _hmget),
    RedisCommand("hexists", "readonly fast", KEY + STRING, _hexists),
    RedisCommand("hstrlen", "readonly fast", KEY + STRING, _hstrlen),
    RedisCommand("hlen", "readonly fast", KEY, _hlen),
    RedisCommand("hgetall", "readonly", KEY, _hgetall),
    RedisCommand("hkeys", "readonly", KEY + fixed(of_values=False), _hkeys_or_hvals),
    RedisCommand("hvals", "readonly", KEY + fixed(of_values=True), _hkeys_or_hvals),
    RedisCommand("hrandfield", "readonly", KEY + OPTIONS, _hrandfield),
    RedisCommand("hscan", "readonly", KEY + CURSOR + OPTIONS, _hscan),
]
