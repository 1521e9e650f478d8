"""The commands on values.

Caveat: INCRBYFLOAT adds decimals, where Redis adds the platform's `long double`: it lacks Redis' noise in the last digits.
"""

import re
from decimal import Decimal
from typing import Final

from raftcache.gateway.redis.commands import native_ops
from raftcache.gateway.redis.commands.arguments import OF_GETEX, Options, delta_of, set_arguments
from raftcache.gateway.redis.execution.command_table import (
    ALL_KEYS,
    ONE_KEY,
    PAIRS,
    Command,
    Split,
    integer,
    wrong_arity,
)
from raftcache.gateway.redis.execution.slot_view import UNSTATED, View
from raftcache.gateway.redis.protocol.replies import OK, CommandError, array, refusal
from raftcache.statemachine.model.limits import INTEGER_MAX, INTEGER_MIN, KvLimits, check_value

_FLOAT: Final = re.compile(rb"(?i)[+-]?(?:(?:\d{1,2000}(?:\.\d{0,2000})?|\.\d{1,2000})(?:e[+-]?\d{1,3})?|inf|infinity)")


def _get(view: View, arguments: list[bytes]) -> object:
    return view.value(arguments[1], counted=True)


def _set(view: View, arguments: list[bytes]) -> object:
    key = arguments[1]
    value, options = set_arguments(arguments)
    expiry = options.expiry(arguments[0], view.now_ms)
    previous = view.value(key, counted=options.get) if options.get or options.condition else None
    if options.condition == (b"XX" if previous is None else b"NX"):
        return previous if options.get else None
    view.put(key, value, expiry)
    return previous if options.get else "OK"


def _setnx(view: View, arguments: list[bytes]) -> object:
    return int(_set(view, arguments) is not None)


def _getdel(view: View, arguments: list[bytes]) -> object:
    value = view.value(arguments[1], counted=True)
    view.delete(arguments[1])
    return value


def _getex(view: View, arguments: list[bytes]) -> object:
    options = Options(arguments[2:], OF_GETEX)
    value = view.value(arguments[1], counted=True)
    if value is not None and options.timing and (expiry := options.expiry(arguments[0], view.now_ms)):
        view.retime(arguments[1], expiry)
    return value


def _mget(view: View, arguments: list[bytes]) -> object:
    return [view.value(key, counted=True) for key in arguments[1:]]


def _mset(view: View, arguments: list[bytes]) -> object:
    for at in range(1, len(arguments), 2):
        view.put(arguments[at], arguments[at + 1], UNSTATED)
    return "OK"


def _msetnx(view: View, arguments: list[bytes]) -> object:
    if any(view.get(key) is not None for key in arguments[1::2]):
        return 0
    _mset(view, arguments)
    return 1


def _incr(view: View, arguments: list[bytes]) -> object:
    delta, value = delta_of(arguments), view.value(arguments[1])
    number = delta + (0 if value is None else integer(value))
    if not INTEGER_MIN <= number <= INTEGER_MAX:
        raise CommandError("ERR increment or decrement would overflow")
    view.put(arguments[1], b"%d" % number)
    return number


def _incrbyfloat(view: View, arguments: list[bytes]) -> object:
    value = view.value(arguments[1])
    number, delta = _decimal(b"0" if value is None else value), _decimal(arguments[2])
    if not (number.is_finite() and delta.is_finite()):
        raise CommandError("ERR increment would produce NaN or Infinity")
    total = format(number + delta, "z.17f").rstrip("0").rstrip(".").encode()
    view.put(arguments[1], total)
    return total


def _decimal(value: bytes) -> Decimal:
    if not _FLOAT.fullmatch(value):
        raise CommandError("ERR value is not a valid float")
    return Decimal(value.decode())


def _append(view: View, arguments: list[bytes]) -> object:
    value = (view.value(arguments[1]) or b"") + arguments[2]
    view.put(arguments[1], value)
    return len(value)


def _strlen(view: View, arguments: list[bytes]) -> object:
    return len(view.value(arguments[1], counted=True) or b"")


def _getrange(view: View, arguments: list[bytes]) -> object:
    first, last = integer(arguments[2]), integer(arguments[3])
    value = view.value(arguments[1], counted=True) or b""
    if last < first < 0:
        return b""
    lo, hi = [max(0, len(value) + at) if at < 0 else min(at, len(value)) for at in (first, last)]
    # Compiled, a slice that ends before it begins raises `SystemError`.
    return value[lo : hi + 1] if lo <= hi else b""


def _setrange(view: View, arguments: list[bytes]) -> object:
    offset, part = integer(arguments[2]), arguments[3]
    if offset < 0:
        raise CommandError("ERR offset is out of range")
    value = view.value(arguments[1]) or b""
    if part:
        value = value[:offset].ljust(offset, b"\0") + part + value[offset + len(part) :]
        view.put(arguments[1], value)
    return len(value)


def _check_value(arguments: list[bytes], limits: KvLimits) -> None:
    check_value(arguments[2], limits)


def _check_setex(arguments: list[bytes], limits: KvLimits) -> None:
    check_value(arguments[3], limits)


def _check_pairs(arguments: list[bytes], limits: KvLimits) -> None:
    if len(arguments) % 2 == 0:
        raise wrong_arity(arguments[0].decode().lower())
    for value in arguments[2::2]:
        check_value(value, limits)


def _check_setrange(arguments: list[bytes], limits: KvLimits) -> None:
    try:
        offset = integer(arguments[2])
    except CommandError:
        return  # Redis reports this when the command runs.
    if arguments[3] and offset >= 0 and offset + len(arguments[3]) > limits.value_bytes_max:
        raise refusal(f"ERR string exceeds maximum allowed size (limits.value_bytes_max, {limits.value_bytes_max})")


COMMANDS: Final[list[Command]] = [
    Command("get", 2, "readonly fast", ONE_KEY, _get, shortcut=native_ops.GET),
    Command("set", -3, "write denyoom", ONE_KEY, _set, check=_check_value, shortcut=native_ops.SET),
    Command("setex", 4, "write denyoom", ONE_KEY, _set, check=_check_setex, shortcut=native_ops.SET),
    Command("psetex", 4, "write denyoom", ONE_KEY, _set, check=_check_setex, shortcut=native_ops.SET),
    Command("getset", 3, "write denyoom fast", ONE_KEY, _set, check=_check_value, shortcut=native_ops.SET),
    Command("setnx", 3, "write denyoom fast", ONE_KEY, _setnx, check=_check_value, shortcut=native_ops.SETNX),
    Command("getdel", 2, "write fast", ONE_KEY, _getdel, shortcut=native_ops.GETDEL),
    Command("getex", -2, "write fast", ONE_KEY, _getex),
    Command("mget", -2, "readonly fast", ALL_KEYS, _mget, split=Split(b"GET", array)),
    Command("mset", -3, "write denyoom", PAIRS, _mset, check=_check_pairs, split=Split(b"SET", lambda _: OK)),
    Command("msetnx", -3, "write denyoom", PAIRS, _msetnx, check=_check_pairs),
    Command("incr", 2, "write denyoom fast", ONE_KEY, _incr, shortcut=native_ops.INCR),
    Command("decr", 2, "write denyoom fast", ONE_KEY, _incr, shortcut=native_ops.INCR),
    Command("incrby", 3, "write denyoom fast", ONE_KEY, _incr, shortcut=native_ops.INCR),
    Command("decrby", 3, "write denyoom fast", ONE_KEY, _incr, shortcut=native_ops.INCR),
    Command("incrbyfloat", 3, "write denyoom fast", ONE_KEY, _incrbyfloat),
    Command("append", 3, "write denyoom fast", ONE_KEY, _append, check=_check_value, shortcut=native_ops.APPEND),
    Command("strlen", 2, "readonly fast", ONE_KEY, _strlen),
    Command("getrange", 4, "readonly", ONE_KEY, _getrange),
    Command("substr", 4, "readonly", ONE_KEY, _getrange),
    Command("setrange", 4, "write denyoom", ONE_KEY, _setrange, check=_check_setrange),
]
