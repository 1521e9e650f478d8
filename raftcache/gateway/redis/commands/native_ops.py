"""Maps the common Redis commands to single native operations of the state machine, which need no read before the write
and cannot conflict.

A native operation only saves time. If a command's arguments have none, or the shard finds the operation invalid, the
command's general implementation runs and produces the error text. The tests compare both paths with Redis.
"""

from typing import Final

from raftcache.gateway.redis.commands.arguments import increment_delta, parse_set, unit_ms
from raftcache.gateway.redis.execution.command_table import NativeOp, parse_integer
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

_DURATIONS_MS: Final[dict[bytes, int]] = {b"EX": 1000, b"PX": 1}


def _set_operation(arguments: list[bytes]) -> KeyOperation | None:
    """Translates the arguments of SET or one of its variants into a single `Put` of the state machine. Returns None if
    the expiry is absolute or out of range, so that the command's general implementation runs instead.
    """
    key = arguments[1]
    if len(arguments) == 3 and len(arguments[0]) == len(b"SET"):
        return Put(key, arguments[2])
    if len(arguments) == 5 and (unit := _DURATIONS_MS.get(arguments[3])):
        # This is the form that caches send most.
        ttl_ms = parse_integer(arguments[4]) * unit
        return Put(key, arguments[2], ttl_ms=ttl_ms) if 0 < ttl_ms < TTL_MS_MAX else None
    value, options = parse_set(arguments)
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


def _expire_operation(arguments: list[bytes]) -> KeyOperation | None:
    """Translates the arguments of EXPIRE or PEXPIRE into a `Touch`, the state machine's operation that sets a TTL.
    Returns None if the command has options or its TTL is out of range, so that its general implementation runs instead.
    """
    if len(arguments) > 3:
        return None
    ttl_ms = parse_integer(arguments[2]) * unit_ms(arguments[0])
    return Touch(arguments[1], ttl_ms) if 0 < ttl_ms <= TTL_MS_MAX else None


def _ttl_operation(arguments: list[bytes]) -> KeyOperation | None:
    """Returns an operation that reads whether the command's key exists and its TTL, without its value."""
    return TimeToLive(arguments[1])


def _as_write_result(result: Result) -> WriteResult:
    """Returns `result` unchanged, after asserting that it is the result of a write, which narrows its type."""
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


def _set_reply(operation: KeyOperation, result: Result) -> object:
    """Returns the reply of SET: the previous value with the option GET, and otherwise OK, or nil if its condition
    failed.
    """
    if isinstance(operation, Put) and operation.return_previous:
        return _value_reply(operation, result)
    return "OK" if _as_write_result(result).succeeded else None


def _success_reply(operation: KeyOperation, result: Result) -> object:
    """Returns the Redis reply 1 if the write took effect, and 0 if not."""
    return int(_as_write_result(result).succeeded)


def _number_reply(operation: KeyOperation, result: Result) -> object:
    """Returns the number that an increment or an append has produced: the new value or the new length."""
    if isinstance(result, AppendResult):
        return result.length
    assert isinstance(result, IncrementResult), f"{type(result).__name__} is not a number"
    return result.value


def _ttl_reply(result: Result, unit: int) -> int:
    """Returns the reply of TTL or PTTL: the time left in units of `unit` milliseconds, -1 for a key without TTL, or -2
    for an absent key.
    """
    entry = _entry_of(result)
    if entry is None:
        return -2
    return (entry.ttl_ms + unit // 2) // unit if entry.ttl_ms else -1


GET: Final[NativeOp] = NativeOp(lambda arguments: Get(arguments[1]), _value_reply)
MGET: Final[NativeOp] = NativeOp(GET.operation, lambda operation, result: [_value_reply(operation, result)])
SET: Final[NativeOp] = NativeOp(_set_operation, _set_reply)
SETNX: Final[NativeOp] = NativeOp(_set_operation, _success_reply)
GETDEL: Final[NativeOp] = NativeOp(lambda arguments: Delete(arguments[1], return_previous=True), _value_reply)
INCR: Final[NativeOp] = NativeOp(lambda arguments: Increment(arguments[1], increment_delta(arguments)), _number_reply)
APPEND: Final[NativeOp] = NativeOp(lambda arguments: Append(arguments[1], arguments[2]), _number_reply)
EXPIRE: Final[NativeOp] = NativeOp(_expire_operation, _success_reply)
TTL: Final[NativeOp] = NativeOp(_ttl_operation, lambda _, result: _ttl_reply(result, 1000))
PTTL: Final[NativeOp] = NativeOp(_ttl_operation, lambda _, result: _ttl_reply(result, 1))
# These get one key: a command with more is split first.
DEL: Final[NativeOp] = NativeOp(
    lambda arguments: Delete(arguments[1]), lambda _, result: int(_as_write_result(result).deleted)
)
EXISTS: Final[NativeOp] = NativeOp(_ttl_operation, lambda _, result: int(_entry_of(result) is not None))
TOUCH: Final[NativeOp] = NativeOp(GET.operation, EXISTS.reply)
