"""The commands on string values: GET, SET, MGET, INCR, APPEND and their relatives.

Caveat: INCRBYFLOAT adds decimal numbers, whereas Redis adds the platform's `long double`. So its last digits lack
Redis' rounding noise.
"""

from typing import Final

from raftcache.config.settings import LimitsSection
from raftcache.gateway.redis.commands import native_ops
from raftcache.gateway.redis.commands.arguments import (
    GETEX_FLAGS,
    SetOptions,
    add_decimals,
    increment_delta,
    parse_decimal,
    parse_set,
)
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.execution.command_table import (
    ALL_KEYS,
    ONE_KEY,
    PAIRS,
    RedisCommand,
    SplitRule,
    parse_integer,
    wrong_arity,
)
from raftcache.gateway.redis.execution.slot_view import DEFAULT_EXPIRY, SlotView
from raftcache.gateway.redis.protocol.replies import OK, CommandError, array, keyword, refusal
from raftcache.statemachine.model.limits import INTEGER_MAX, INTEGER_MIN, check_value

_READING_OPTIONS: Final = frozenset([b"GET", b"NX", b"XX"])


def _get(view: SlotView, arguments: list[bytes]) -> object:
    """Runs GET on the slot's keys in `view`. Returns the key's value, or nil if it is absent."""
    return view.value(arguments[1], counted=True)


def _set(view: SlotView, arguments: list[bytes]) -> object:
    """Runs SET, SETEX, PSETEX or GETSET on the slot's keys in `view`. Returns the previous value for GETSET or the
    option GET, and otherwise OK, or nil if NX or XX prevents the write.
    """
    key = arguments[1]
    value, options = parse_set(arguments)
    expiry = options.expiry(arguments[0], view.now_ms)
    previous = view.value(key, counted=True) if options.get else None
    if options.condition and options.condition == (b"XX" if view.get(key) is None else b"NX"):
        return previous if options.get else None
    view.put(key, value, expiry)
    return previous if options.get else "OK"


def _set_reads(arguments: list[bytes]) -> bool:
    """Returns whether a SET has the option GET, NX or XX, with which its reply reveals something about the key."""
    for at in range(3, len(arguments)):  # noqa: SIM110 - a generator would cost every SET more
        if keyword(arguments[at]) in _READING_OPTIONS:
            return True
    return False


def _setnx(view: SlotView, arguments: list[bytes]) -> object:
    """Runs SETNX. Returns 1 if it has set the key, and 0 if the key already existed."""
    return int(_set(view, arguments) is not None)


def _getdel(view: SlotView, arguments: list[bytes]) -> object:
    """Runs GETDEL, which deletes a key and returns its value, or nil if it was absent."""
    value = view.value(arguments[1], counted=True)
    view.delete(arguments[1])
    return value


def _getex(view: SlotView, arguments: list[bytes]) -> object:
    """Runs GETEX, which returns a key's value, or nil if it is absent, and changes its TTL as the options say."""
    options = SetOptions(arguments[2:], GETEX_FLAGS)
    value = view.value(arguments[1], counted=True)
    if value is not None and options.timing and (expiry := options.expiry(arguments[0], view.now_ms)):
        view.set_expiry(arguments[1], expiry)
    return value


def _mget(view: SlotView, arguments: list[bytes]) -> object:
    """Runs MGET on keys of one slot. Returns their values in order, with nil for each key that is absent or holds a
    collection.
    """
    items = [view.look_up(key) for key in arguments[1:]]
    return [None if item is None or item.collection is not None else item.value for item in items]


def _join_values(replies: list[bytes]) -> bytes:
    """Merges the encoded replies of an MGET for each single key into the reply of one MGET for all."""
    return array([reply[len(b"*1\r\n") :] for reply in replies])


def _mset(view: SlotView, arguments: list[bytes]) -> object:
    """Runs MSET on keys of one slot, which sets each key to its value and replaces its TTL by the default. Returns
    OK.
    """
    for at in range(1, len(arguments), 2):
        view.put(arguments[at], arguments[at + 1], DEFAULT_EXPIRY)
    return "OK"


def _msetnx(view: SlotView, arguments: list[bytes]) -> object:
    """Runs MSETNX, which sets all the keys and returns 1, or sets none and returns 0 if one of them exists."""
    if any(view.get(key) is not None for key in arguments[1::2]):
        return 0
    _mset(view, arguments)
    return 1


def _incr(view: SlotView, arguments: list[bytes]) -> object:
    """Runs INCR, DECR, INCRBY or DECRBY on `view`, and returns the new number."""
    delta, value = increment_delta(arguments), view.value(arguments[1])
    number = delta + (0 if value is None else parse_integer(value))
    if not INTEGER_MIN <= number <= INTEGER_MAX:
        raise CommandError("ERR increment or decrement would overflow")
    view.put(arguments[1], b"%d" % number)
    return number


def _incrbyfloat(view: SlotView, arguments: list[bytes]) -> object:
    """Runs INCRBYFLOAT in decimal arithmetic, and returns the new value as text. Raises: `CommandError` if the value or
    the increment is not a finite number.
    """
    value = view.value(arguments[1])
    total = add_decimals(parse_decimal(b"0" if value is None else value), parse_decimal(arguments[2]))
    view.put(arguments[1], total)
    return total


def _append(view: SlotView, arguments: list[bytes]) -> object:
    """Runs APPEND, which appends to a key's value or creates the key, and returns the new length."""
    value = (view.value(arguments[1]) or b"") + arguments[2]
    view.put(arguments[1], value)
    return len(value)


def _strlen(view: SlotView, arguments: list[bytes]) -> object:
    """Runs STRLEN. Returns the length of the key's value in bytes, or 0 if the key is absent."""
    return len(view.value(arguments[1], counted=True) or b"")


def _getrange(view: SlotView, arguments: list[bytes]) -> object:
    """Runs GETRANGE or SUBSTR. Returns the bytes of the value between two inclusive offsets, of which negative ones
    count from the end.
    """
    first, last = parse_integer(arguments[2]), parse_integer(arguments[3])
    value = view.value(arguments[1], counted=True) or b""
    if last < first < 0:
        return b""
    lo, hi = [max(0, len(value) + at) if at < 0 else min(at, len(value)) for at in (first, last)]
    # Compiled, a slice that ends before it begins raises `SystemError`.
    return value[lo : hi + 1] if lo <= hi else b""


def _setrange(view: SlotView, arguments: list[bytes]) -> object:
    """Runs SETRANGE, which overwrites a value from an offset on and pads it with zero bytes if necessary. Returns the
    new length.
    """
    offset, part = parse_integer(arguments[2]), arguments[3]
    if offset < 0:
        raise CommandError("ERR offset is out of range")
    value = view.value(arguments[1]) or b""
    if part:
        value = value[:offset].ljust(offset, b"\0") + part + value[offset + len(part) :]
        view.put(arguments[1], value)
    return len(value)


def _check_value(arguments: list[bytes], limits: LimitsSection) -> None:
    """Raises `ValueTooLarge` if the value of a command like `SET key value` exceeds the limit."""
    check_value(arguments[2], limits)


def _check_setex(arguments: list[bytes], limits: LimitsSection) -> None:
    """Raises `ValueTooLarge` if the value of SETEX or PSETEX exceeds the limit."""
    check_value(arguments[3], limits)


def _check_pairs(arguments: list[bytes], limits: LimitsSection) -> None:
    """Checks that the arguments of MSET or MSETNX are pairs of key and value, and that no value exceeds the limit."""
    if len(arguments) % 2 == 0:
        raise wrong_arity(arguments[0].decode().lower())
    for value in arguments[2::2]:
        check_value(value, limits)


def _check_setrange(arguments: list[bytes], limits: LimitsSection) -> None:
    """Raises `InvalidRequest` if SETRANGE would make the value longer than the limit."""
    try:
        offset = parse_integer(arguments[2])
    except CommandError:
        return  # Redis reports this when the command runs.
    if arguments[3] and offset >= 0 and offset + len(arguments[3]) > limits.value_bytes_max:
        raise refusal(f"ERR string exceeds maximum allowed size (limits.value_bytes_max, {limits.value_bytes_max})")


COMMANDS: Final[list[RedisCommand[RedisClient]]] = [
    RedisCommand("get", 2, "readonly fast", ONE_KEY, _get, native_op=native_ops.GET),
    RedisCommand(
        "set",
        -3,
        "write denyoom",
        ONE_KEY,
        _set,
        check=_check_value,
        native_op=native_ops.SET,
        access="w",
        reads_if=_set_reads,
    ),
    RedisCommand("setex", 4, "write denyoom", ONE_KEY, _set, check=_check_setex, native_op=native_ops.SET, access="w"),
    RedisCommand("psetex", 4, "write denyoom", ONE_KEY, _set, check=_check_setex, native_op=native_ops.SET, access="w"),
    RedisCommand("getset", 3, "write denyoom fast", ONE_KEY, _set, check=_check_value, native_op=native_ops.SET),
    RedisCommand("setnx", 3, "write denyoom fast", ONE_KEY, _setnx, check=_check_value, native_op=native_ops.SETNX),
    RedisCommand("getdel", 2, "write fast", ONE_KEY, _getdel, native_op=native_ops.GETDEL),
    RedisCommand("getex", -2, "write fast", ONE_KEY, _getex),
    RedisCommand(
        "mget", -2, "readonly fast", ALL_KEYS, _mget, native_op=native_ops.MGET, split=SplitRule(b"MGET", _join_values)
    ),
    RedisCommand(
        "mset", -3, "write denyoom", PAIRS, _mset, check=_check_pairs, split=SplitRule(b"SET", lambda _: OK), access="w"
    ),
    RedisCommand("msetnx", -3, "write denyoom", PAIRS, _msetnx, check=_check_pairs),
    RedisCommand("incr", 2, "write denyoom fast", ONE_KEY, _incr, native_op=native_ops.INCR),
    RedisCommand("decr", 2, "write denyoom fast", ONE_KEY, _incr, native_op=native_ops.INCR),
    RedisCommand("incrby", 3, "write denyoom fast", ONE_KEY, _incr, native_op=native_ops.INCR),
    RedisCommand("decrby", 3, "write denyoom fast", ONE_KEY, _incr, native_op=native_ops.INCR),
    RedisCommand("incrbyfloat", 3, "write denyoom fast", ONE_KEY, _incrbyfloat),
    RedisCommand("append", 3, "write denyoom fast", ONE_KEY, _append, check=_check_value, native_op=native_ops.APPEND),
    RedisCommand("strlen", 2, "readonly fast", ONE_KEY, _strlen),
    RedisCommand("getrange", 4, "readonly", ONE_KEY, _getrange),
    RedisCommand("substr", 4, "readonly", ONE_KEY, _getrange),
    RedisCommand("setrange", 4, "write denyoom", ONE_KEY, _setrange, check=_check_setrange),
]
