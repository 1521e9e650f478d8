"""Parses the arguments that several commands read, or both a command and its fast path. All errors are
`CommandError`s with Redis' own texts.
"""

import math
import re
from dataclasses import dataclass
from decimal import Context, Decimal
from functools import lru_cache
from typing import Final

from raftcache.redis.protocol.replies import SYNTAX_ERROR, CommandError
from raftcache.redis.runtime.read_write_set import DEFAULT_EXPIRY, NO_EXPIRY, KeyExpiry, expiry_at, expiry_in
from raftcache.redis.runtime.syntax import ArgumentReader, one, parse_integer
from raftcache.statemachine.model.limits import INTEGER_MAX, INTEGER_MIN

DATABASES: Final = 16
"""The number of Redis databases. It is Redis' default, and a quarter of the namespaces that a cluster may have."""

SET_FLAGS: Final = (b"NX", b"XX", b"IFEQ", b"GET", b"KEEPTTL")
MSETEX_FLAGS: Final = (b"NX", b"XX", b"KEEPTTL")
GETEX_FLAGS: Final = (b"PERSIST",)

NOVALUES_ERROR: Final = "ERR NOVALUES option can only be used in HSCAN"

_FLOAT_BYTES_MAX: Final = 5119
"""The longest text of a `long double` that Redis reads."""
_DECIMAL: Final = re.compile(rb"(?i)[+-]?(?:(?:\d++\.?\d*|\.\d+)(?:e[+-]?\d{1,5})?|inf|infinity)")
_HEXADECIMAL: Final = re.compile(rb"(?i)[+-]?0x(?:[\da-f]{1,16}\.?[\da-f]{0,16}|\.[\da-f]{1,16})(?:p[+-]?\d{1,2})?")
_LONG_DOUBLE_MIN: Final = Decimal("2e-4951")
_LONG_DOUBLE_MAX: Final = Decimal("1.18973149535723176505e4932")
_FORTY_DIGITS: Final = Context(prec=40)
"""Twice the digits of a `long double`. Cutting operands to these bounds the time to round them."""
_EXACT: Final = Context(prec=20_000)
"""Enough digits to round no sum or product of two `long double`s."""


@dataclass(slots=True)
class TimeUnit:
    """The unit of an expiry in a command or its reply: seconds or milliseconds, as a duration or as a Unix time."""

    ms: int
    absolute: bool
    """Whether the time is a Unix time, and not a duration."""

    def expiry(self, time: int, now_ms: int, name: str, *, positive: bool = True) -> KeyExpiry:
        """Returns the expiry for a `time` in this unit. `name` is the command's name, for the error message.

        Raises: `CommandError` if the time overflows 64 bits, or if `positive` is set and the time is 0 or less.
        """
        time_ms = time * self.ms
        if not (1 if positive else INTEGER_MIN) <= time_ms <= INTEGER_MAX - (0 if self.absolute else now_ms):
            raise CommandError(f"ERR invalid expire time in '{name}' command")
        return expiry_at(time_ms, now_ms=now_ms) if self.absolute else expiry_in(time_ms)


SECONDS: Final = TimeUnit(1000, absolute=False)
MILLISECONDS: Final = TimeUnit(1, absolute=False)
UNIX_SECONDS: Final = TimeUnit(1000, absolute=True)
UNIX_MILLISECONDS: Final = TimeUnit(1, absolute=True)
TIME_UNITS: Final = {b"EX": SECONDS, b"PX": MILLISECONDS, b"EXAT": UNIX_SECONDS, b"PXAT": UNIX_MILLISECONDS}


class SetOptions:
    """The parsed options of SET, MSETEX or GETEX, such as `NX`, `GET` and `EX 60`."""

    def __init__(self, options: ArgumentReader, flags: tuple[bytes, ...]) -> None:
        """Parses `options`. It accepts the words in `flags`, and the expiry options in `TIME_UNITS`.

        Raises: `CommandError` for an unknown option, or for options that exclude each other.
        """
        self.condition = b""
        """The condition of the write: `NX`, `XX`, `IFEQ` or empty."""
        self.expected = b""
        """The operand of IFEQ."""
        self.get = False
        self.timing = b""
        """The expiry option: a key of `TIME_UNITS`, whose operand is in `_time`; or `KEEPTTL`, `PERSIST` or empty."""
        self._time = b""
        self._name = options.name
        while option := options.accept_any(TIME_UNITS) or options.accept_any(flags):
            if option in TIME_UNITS:
                self._time = options.take()
            if option == b"GET":
                self.get = True
            elif option == b"IFEQ":
                if self.condition:
                    raise CommandError(SYNTAX_ERROR)
                self.condition, self.expected = option, options.take()
            elif option in (b"NX", b"XX"):
                self.condition = _exclusive_option(option, before=self.condition)
            else:
                self.timing = _exclusive_option(option, before=self.timing)
        options.finish()

    def expiry(self, now_ms: int) -> KeyExpiry | None:
        """Returns the expiry that the options ask for, or None to keep the key's TTL. Raises: `CommandError`."""
        if self.timing not in TIME_UNITS:
            return {b"": DEFAULT_EXPIRY, b"PERSIST": NO_EXPIRY}.get(self.timing)
        return TIME_UNITS[self.timing].expiry(parse_integer(self._time), now_ms, self._name)


def parse_at_least(argument: bytes, least: int, error: str) -> int:
    """Parses an integer that is at least `least`. Raises: `CommandError` with the text `error` otherwise."""
    number = parse_integer(argument, error)
    if number < least:
        raise CommandError(error)
    return number


def parse_int32(argument: bytes, error: str = "") -> int:
    """Parses a signed 32-bit integer. Raises: `CommandError`, whose usual text a non-empty `error` replaces."""
    number = parse_integer(argument, error) if error else parse_integer(argument)
    if not -(1 << 31) <= number < 1 << 31:
        raise CommandError(error or "ERR value is out of range, value must between -2147483648 and 2147483647")
    return number


def checked_database(database: int) -> int:
    """Returns `database`. Raises: `CommandError` if there is no database with this number."""
    if not 0 <= database < DATABASES:
        raise CommandError("ERR DB index is out of range")
    return database


def namespace_of_database(database: int) -> str:
    """Returns the name of the namespace that holds the Redis database with this number."""
    return f"redis-{database}"


def parse_timeout_ms(argument: bytes) -> int:
    """Parses the timeout of XREAD or WAIT. Raises: `CommandError`."""
    timeout_ms = parse_integer(argument, "ERR timeout is not an integer or out of range")
    if timeout_ms < 0:
        raise CommandError("ERR timeout is negative")
    return timeout_ms


def parse_decimal(value: bytes, error: str = "ERR value is not a valid float") -> Decimal:
    """Parses what Redis reads as a `long double`, which may be infinite. Raises: `CommandError` with `error`."""
    if len(value) <= _FLOAT_BYTES_MAX:
        if _DECIMAL.fullmatch(value):
            number = _FORTY_DIGITS.create_decimal(value.decode())
            if not number or number.is_infinite() or _LONG_DOUBLE_MIN <= number.copy_abs() <= _LONG_DOUBLE_MAX:
                return number
        elif _HEXADECIMAL.fullmatch(value):
            return Decimal(float.fromhex(value.decode()))
    raise CommandError(error)


def add_decimals(number: Decimal, delta: Decimal) -> bytes:
    """Returns the sum of two numbers as INCRBYFLOAT stores it: without an exponent, and with at most 17 decimals. It has
    the rounding errors of Redis on x86-64, whatever this machine is. Raises: `CommandError` if it is not finite.
    """
    if number.is_finite() and delta.is_finite():
        total = _long_double(_EXACT.add(_long_double(number), _long_double(delta)))
        if total.copy_abs() <= _LONG_DOUBLE_MAX:
            return format(total, "z.17f").rstrip("0").rstrip(".").encode()
    raise CommandError("ERR increment would produce NaN or Infinity")


def _long_double(number: Decimal) -> Decimal:
    """Rounds a finite number to 64 significant bits, and a tie to the even neighbour."""
    if abs(number.adjusted()) > 310:  # Beyond the range of a double, exact rounding would take milliseconds.
        return _FORTY_DIGITS.plus(number)
    # Multiplied by 2 ** shift, the number has 64 to 68 bits before its point.
    shift = 63 - math.floor(number.adjusted() * math.log2(10))
    scaled = _EXACT.multiply(number, _power_of_two(shift))
    excess = int(scaled).bit_length() - 64
    mantissa = _EXACT.to_integral_value(_EXACT.multiply(scaled, _power_of_two(-excess)))
    return _EXACT.multiply(mantissa, _power_of_two(excess - shift))


@lru_cache
def _power_of_two(exponent: int) -> Decimal:
    return _EXACT.power(2, exponent) if exponent >= 0 else _EXACT.scaleb(_EXACT.power(5, -exponent), exponent)


def _parse_cursor(argument: bytes) -> int:
    """Parses the cursor of SCAN, HSCAN, SSCAN or ZSCAN as an unsigned 64-bit number. Raises: `CommandError`."""
    if not re.fullmatch(rb"\s?\+?\d{1,20}", argument) or int(argument) >> 64:
        raise CommandError("ERR invalid cursor")
    return int(argument)


def _exclusive_option(word: bytes, *, before: bytes) -> bytes:
    """Returns `word`, one of several mutually exclusive options. `before` is the option chosen earlier, or empty.

    Raises: `CommandError` if a different option was chosen earlier.
    """
    if before and before != word:
        raise CommandError(SYNTAX_ERROR)
    return word


CURSOR: Final = one(_parse_cursor)
