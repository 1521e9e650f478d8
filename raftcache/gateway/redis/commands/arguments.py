"""Parses the arguments that several commands read, or both a command and its fast path. All errors are
`CommandError`s with Redis' own texts.
"""

import re
from dataclasses import dataclass
from decimal import Decimal
from typing import Final

from raftcache.gateway.redis.execution.slot_view import DEFAULT_EXPIRY, NO_EXPIRY, KeyExpiry, expiry_at, expiry_in
from raftcache.gateway.redis.execution.syntax import ArgumentReader, one, parse_integer
from raftcache.gateway.redis.protocol.replies import SYNTAX_ERROR, CommandError
from raftcache.statemachine.model.limits import INTEGER_MAX, INTEGER_MIN

SET_FLAGS: Final = (b"NX", b"XX", b"GET", b"KEEPTTL")
GETEX_FLAGS: Final = (b"PERSIST",)

_FLOAT: Final = re.compile(rb"(?i)[+-]?(?:(?:\d{1,2000}(?:\.\d{0,2000})?|\.\d{1,2000})(?:e[+-]?\d{1,3})?|inf|infinity)")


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
    """The parsed options of SET or GETEX, such as `NX`, `GET` and `EX 60`."""

    def __init__(self, options: ArgumentReader, flags: tuple[bytes, ...]) -> None:
        """Parses `options`. It accepts the words in `flags`, and the expiry options in `TIME_UNITS`.

        Raises: `CommandError` for an unknown option, or for options that exclude each other.
        """
        self.condition = b""
        """The condition of the write: `NX`, `XX` or empty."""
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


def parse_timeout_ms(argument: bytes) -> int:
    """Parses the timeout of XREAD or WAIT. Raises: `CommandError`."""
    timeout_ms = parse_integer(argument, "ERR timeout is not an integer or out of range")
    if timeout_ms < 0:
        raise CommandError("ERR timeout is negative")
    return timeout_ms


def parse_decimal(value: bytes, error: str = "ERR value is not a valid float") -> Decimal:
    """Parses an operand of INCRBYFLOAT or HINCRBYFLOAT. Raises: `CommandError` with the text `error`."""
    if not _FLOAT.fullmatch(value):
        raise CommandError(error)
    return Decimal(value.decode())


def add_decimals(number: Decimal, delta: Decimal) -> bytes:
    """Returns the sum of two numbers as INCRBYFLOAT stores it: without an exponent, and with at most 17 decimals.
    Raises: `CommandError` if one of them is infinite.
    """
    if not (number.is_finite() and delta.is_finite()):
        raise CommandError("ERR increment would produce NaN or Infinity")
    return format(number + delta, "z.17f").rstrip("0").rstrip(".").encode()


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
