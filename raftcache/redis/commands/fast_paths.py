"""Maps the common Redis commands to single operations of the state machine, which need no read before the write
and cannot conflict.

A fast path only saves time. If it cannot express the arguments, or the shard finds the operation invalid, the
command's general implementation runs and produces the error text. The tests compare both paths with Redis.
"""

# ruff: noqa: PLW0108 - compiled, a lambda builds an operation faster than a call of its class does

from typing import Final

from raftcache.redis.commands.arguments import SET_FLAGS, TIME_UNITS, SetOptions, TimeUnit
from raftcache.redis.runtime.command_table import FastPathFunctions
from raftcache.redis.runtime.syntax import ArgumentReader, parse_integer
from raftcache.statemachine.model.ttl import TTL_MS_MAX, TtlKind
from raftcache.statemachine.operations import (
    Append,
    AppendResult,
    Condition,
    ConditionKind,
    Delete,
    Get,
    GetResult,
    Increment,
    IncrementResult,
    KeyEntry,
    KeyOperation,
    Put,
    Result,
    TimeToLive,
    Touch,
    WriteResult,
)

_DURATIONS: Final = (b"EX", b"PX")


def _set(key: bytes, value: bytes, options: ArgumentReader) -> KeyOperation | None:
    """Returns the `Put` for a SET, or None if it has IFEQ, or its expiry is absolute or out of range."""
    if not options.left():
        return Put(key, value)
    if options.left() == 2 and (timing := options.accept_any(_DURATIONS)):
        # This is the form that caches send most.
        return _setex(key, options.integer(), value, TIME_UNITS[timing], options.name)
    wanted = SetOptions(options, SET_FLAGS)
    expiry = wanted.expiry(0)
    is_far = expiry is not None and expiry.ttl_ms > TTL_MS_MAX
    if wanted.condition == b"IFEQ" or wanted.timing.endswith(b"AT") or is_far:
        return None
    put = Put(key, value, return_previous=wanted.get)
    if expiry is None:
        put.ttl_kind = TtlKind.KEEP
    else:
        put.ttl_ms = expiry.ttl_ms
    if wanted.condition:
        put.conditions = (Condition(key, ConditionKind.ABSENT if wanted.condition == b"NX" else ConditionKind.EXISTS),)
    return put


def _setex(key: bytes, time: int, value: bytes, unit: TimeUnit, name: str) -> KeyOperation | None:
    """Returns the `Put` for a SETEX or PSETEX, or None if its TTL is out of range."""
    ttl_ms = time * unit.ms
    return Put(key, value, ttl_ms=ttl_ms) if 0 < ttl_ms <= TTL_MS_MAX else None


def _setnx(key: bytes, value: bytes) -> KeyOperation | None:
    return Put(key, value, conditions=(Condition(key, ConditionKind.ABSENT),))


def _expire(key: bytes, time: bytes, options: ArgumentReader, unit: TimeUnit) -> KeyOperation | None:
    """Returns the `Touch` for an EXPIRE or PEXPIRE, or None if it has options or its TTL is out of range."""
    if options.left():
        return None
    ttl_ms = parse_integer(time) * unit.ms
    return Touch(key, ttl_ms) if 0 < ttl_ms <= TTL_MS_MAX else None


def _as_write_result(result: Result) -> WriteResult:
    assert isinstance(result, WriteResult), f"a write returned {type(result).__name__}"
    return result


def _entry_of(result: Result) -> KeyEntry | None:
    """Returns the stored key that a read or write has found, or None if the key was absent."""
    if isinstance(result, GetResult):
        return result.entry
    return _as_write_result(result).previous or _as_write_result(result).current


def _value_reply(operation: KeyOperation, result: Result) -> object:
    """Returns the value that the operation has found as a Redis reply, or nil if the key was absent."""
    entry = _entry_of(result)
    return None if entry is None else entry.value


def _exists_reply(operation: KeyOperation, result: Result) -> object:
    return int(_entry_of(result) is not None)


def _set_reply(operation: KeyOperation, result: Result) -> object:
    """Returns the reply of SET: the previous value with GET, and otherwise OK, or nil if its condition failed."""
    if isinstance(operation, Put) and operation.return_previous:
        return _value_reply(operation, result)
    return "OK" if _as_write_result(result).succeeded else None


def _success_reply(operation: KeyOperation, result: Result) -> object:
    return int(_as_write_result(result).succeeded)


def _number_reply(operation: KeyOperation, result: Result) -> object:
    """Returns the number that an increment or an append has produced: the new value or the new length."""
    if isinstance(result, AppendResult):
        return result.length
    assert isinstance(result, IncrementResult), f"{type(result).__name__} is not a number"
    return result.value


def ttl_reply(entry: KeyEntry | None, unit: int) -> int:
    """Returns the time left in units of `unit` milliseconds, -1 for a key without TTL, or -2 for an absent key."""
    if entry is None:
        return -2
    return (entry.ttl_ms + unit // 2) // unit if entry.ttl_ms else -1


GET: Final[FastPathFunctions[bytes]] = (lambda key: Get(key), _value_reply)
SETEX: Final[FastPathFunctions[bytes, int, bytes, TimeUnit, str]] = (_setex, _set_reply)
GETSET: Final[FastPathFunctions[bytes, bytes]] = (
    lambda key, value: Put(key, value, return_previous=True),
    _value_reply,
)
SET: Final[FastPathFunctions[bytes, bytes, ArgumentReader]] = (_set, _set_reply)
SETNX: Final[FastPathFunctions[bytes, bytes]] = (_setnx, _success_reply)
GETDEL: Final[FastPathFunctions[bytes]] = (lambda key: Delete(key, return_previous=True), _value_reply)
INCR: Final[FastPathFunctions[bytes, int]] = (lambda key, delta: Increment(key, delta), _number_reply)
APPEND: Final[FastPathFunctions[bytes, bytes]] = (lambda key, suffix: Append(key, suffix), _number_reply)
EXPIRE: Final[FastPathFunctions[bytes, bytes, ArgumentReader, TimeUnit]] = (_expire, _success_reply)
TTL: Final[FastPathFunctions[bytes, TimeUnit]] = (
    lambda key, _: TimeToLive(key),
    lambda _, result: ttl_reply(_entry_of(result), 1000),
)
PTTL: Final[FastPathFunctions[bytes, TimeUnit]] = (
    lambda key, _: TimeToLive(key),
    lambda _, result: ttl_reply(_entry_of(result), 1),
)
# These get one key: a command with more is first divided into one command for each key.
MGET: Final[FastPathFunctions[list[bytes]]] = (
    lambda keys: Get(keys[0]),
    lambda get, result: [_value_reply(get, result)],
)
DEL: Final[FastPathFunctions[list[bytes]]] = (
    lambda keys: Delete(keys[0]),
    lambda _, result: int(_as_write_result(result).deleted),
)
EXISTS: Final[FastPathFunctions[list[bytes]]] = (lambda keys: TimeToLive(keys[0]), _exists_reply)
TOUCH: Final[FastPathFunctions[list[bytes]]] = (lambda keys: Get(keys[0]), _exists_reply)
