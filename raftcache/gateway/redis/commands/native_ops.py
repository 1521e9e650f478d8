"""The common commands as single native operations: no read before the write, and no conflict.

A shortcut only saves time. Where it declines, or the shard finds its operation invalid, the command's definition runs and words the
error. The tests compare both ways with Redis.
"""

from typing import Final

from raftcache.gateway.redis.commands.arguments import delta_of, set_arguments, unit_ms
from raftcache.gateway.redis.execution.command_table import Shortcut, integer
from raftcache.statemachine.model.ttl import TTL_MS_MAX, TtlKind
from raftcache.statemachine.operations import (
    Append,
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

_DURATIONS_MS: Final[dict[bytes, int]] = {b"EX": 1000, b"PX": 1}


def _put(arguments: list[bytes]) -> KeyOperation | None:
    key = arguments[1]
    if len(arguments) == 3 and len(arguments[0]) == len(b"SET"):
        return Put(key, arguments[2])
    if len(arguments) == 5 and (unit := _DURATIONS_MS.get(arguments[3])):
        # What caches send most.
        ttl_ms = integer(arguments[4]) * unit
        return Put(key, arguments[2], ttl_ms=ttl_ms) if 0 < ttl_ms < TTL_MS_MAX else None
    value, options = set_arguments(arguments)
    expiry = options.expiry(arguments[0], 0)
    if options.timing.endswith(b"AT") or (expiry is not None and expiry.ttl_ms == TTL_MS_MAX):
        return None
    put = Put(key, value, return_previous=options.get)
    if expiry is None:
        put.ttl_kind = TtlKind.KEEP
    else:
        put.ttl_ms = expiry.ttl_ms
    if options.condition:
        put.conditions = (Condition(key, ConditionKind.ABSENT if options.condition == b"NX" else ConditionKind.EXISTS),)
    return put


def _touch(arguments: list[bytes]) -> KeyOperation | None:
    if len(arguments) > 3:
        return None
    ttl_ms = integer(arguments[2]) * unit_ms(arguments[0])
    return Touch(arguments[1], ttl_ms) if 0 < ttl_ms <= TTL_MS_MAX else None


def _look(arguments: list[bytes]) -> KeyOperation | None:
    return TimeToLive(arguments[1])


def _written(result: Result) -> WriteResult:
    assert isinstance(result, WriteResult), f"a write was answered by {type(result).__name__}"
    return result


def _found(result: Result) -> KeyEntry | None:
    if isinstance(result, GetResult):
        return result.entry
    return _written(result).previous or _written(result).current


def _value(operation: KeyOperation, result: Result) -> object:
    entry = _found(result)
    return None if entry is None else entry.value


def _set_reply(operation: KeyOperation, result: Result) -> object:
    if isinstance(operation, Put) and operation.return_previous:
        return _value(operation, result)
    return "OK" if _written(result).succeeded else None


def _succeeded(operation: KeyOperation, result: Result) -> object:
    return int(_written(result).succeeded)


def _number(operation: KeyOperation, result: Result) -> object:
    assert isinstance(result, IncrementResult), f"{type(result).__name__} is no number"
    return result.value


def _left(result: Result, unit: int) -> int:
    entry = _found(result)
    if entry is None:
        return -2
    return (entry.ttl_ms + unit // 2) // unit if entry.ttl_ms else -1


GET: Final[Shortcut] = Shortcut(lambda arguments: Get(arguments[1]), _value)
SET: Final[Shortcut] = Shortcut(_put, _set_reply)
SETNX: Final[Shortcut] = Shortcut(_put, _succeeded)
GETDEL: Final[Shortcut] = Shortcut(lambda arguments: Delete(arguments[1], return_previous=True), _value)
INCR: Final[Shortcut] = Shortcut(lambda arguments: Increment(arguments[1], delta_of(arguments)), _number)
APPEND: Final[Shortcut] = Shortcut(lambda arguments: Append(arguments[1], arguments[2]), _number)
EXPIRE: Final[Shortcut] = Shortcut(_touch, _succeeded)
TTL: Final[Shortcut] = Shortcut(_look, lambda _, result: _left(result, 1000))
PTTL: Final[Shortcut] = Shortcut(_look, lambda _, result: _left(result, 1))
# These get one key: a command with more is split first.
DEL: Final[Shortcut] = Shortcut(lambda arguments: Delete(arguments[1]), lambda _, result: int(_written(result).deleted))
EXISTS: Final[Shortcut] = Shortcut(_look, lambda _, result: int(_found(result) is not None))
TOUCH: Final[Shortcut] = Shortcut(GET.operation, EXISTS.reply)
