"""Parses the arguments that several commands read, or both a command and its native operation. All errors are
`CommandError`s with Redis' own texts.
"""

import re
from decimal import Decimal
from typing import Final

from raftcache.gateway.redis.execution.command_table import parse_integer
from raftcache.gateway.redis.execution.slot_view import DEFAULT_EXPIRY, NO_EXPIRY, KeyExpiry, expiry_at, expiry_in
from raftcache.gateway.redis.protocol.replies import SYNTAX_ERROR, CommandError, keyword, text
from raftcache.statemachine.model.limits import INTEGER_MAX, INTEGER_MIN

UNITS_MS: Final = {b"EX": 1000, b"PX": 1, b"EXAT": 1000, b"PXAT": 1}
"""The milliseconds per unit of each expiry option of SET and GETEX."""
SET_FLAGS: Final = (b"NX", b"XX", b"GET", b"KEEPTTL")
GETEX_FLAGS: Final = (b"PERSIST",)

_FLOAT: Final = re.compile(rb"(?i)[+-]?(?:(?:\d{1,2000}(?:\.\d{0,2000})?|\.\d{1,2000})(?:e[+-]?\d{1,3})?|inf|infinity)")


class SetOptions:
    """The parsed options of SET or GETEX, such as `NX`, `GET` and `EX 60`."""

    def __init__(self, words: list[bytes], allowed: tuple[bytes, ...]) -> None:
        """Parses `words`, the options of a SET or GETEX command. Besides EX, PX, EXAT and PXAT, only the flags in
        `allowed` are valid.

        Raises: `CommandError` for an unknown option, or for options that exclude each other.
        """
        self.condition = b""
        """The condition of the write: `NX`, `XX` or empty."""
        self.get = False
        self.timing = b""
        """The expiry option: a key of `UNITS_MS`, whose argument is in `time`; or `KEEPTTL`, `PERSIST` or empty."""
        self.time = b""
        at = 0
        while at < len(words):
            word = keyword(words[at])
            at += 1
            if word in UNITS_MS and at < len(words):
                self.time = words[at]
                at += 1
            elif word not in allowed:
                raise CommandError(SYNTAX_ERROR)
            if word == b"GET":
                self.get = True
            elif word in (b"NX", b"XX"):
                self.condition = _exclusive_option(word, before=self.condition)
            else:
                self.timing = _exclusive_option(word, before=self.timing)

    def expiry(self, name: bytes, now_ms: int) -> KeyExpiry | None:
        """Returns the expiry that the options ask for, or None to keep the key's TTL.

        Raises: `CommandError`, which mentions the command `name`, if the time is invalid.
        """
        if self.timing not in UNITS_MS:
            return {b"": DEFAULT_EXPIRY, b"PERSIST": NO_EXPIRY}.get(self.timing)
        number = parse_integer(self.time)
        if number <= 0:
            raise _invalid_time(name)
        return checked_expiry(name, number * UNITS_MS[self.timing], absolute=self.timing.endswith(b"AT"), now_ms=now_ms)


def parse_set(arguments: list[bytes]) -> tuple[bytes, SetOptions]:
    """Returns the value and the options of a SET, SETEX, PSETEX, SETNX or GETSET command."""
    name = keyword(arguments[0])
    if name == b"SET":
        return arguments[2], SetOptions(arguments[3:], SET_FLAGS)
    if name.endswith(b"SETEX"):
        return arguments[3], SetOptions([b"EX" if name == b"SETEX" else b"PX", arguments[2]], SET_FLAGS)
    return arguments[2], SetOptions([b"NX" if name == b"SETNX" else b"GET"], SET_FLAGS)


def checked_expiry(name: bytes, time_ms: int, *, absolute: bool, now_ms: int) -> KeyExpiry:
    """Returns the expiry for `time_ms`, which is a Unix time if `absolute` and otherwise a duration.

    Raises: `CommandError`, which mentions the command `name`, if the time overflows 64 bits.
    """
    if not INTEGER_MIN <= time_ms <= INTEGER_MAX - (0 if absolute else now_ms):
        raise _invalid_time(name)
    return expiry_at(time_ms, now_ms=now_ms) if absolute else expiry_in(time_ms)


def unit_ms(name: bytes) -> int:
    """Returns the milliseconds per time unit of the command `name`: 1 for PEXPIRE, PTTL and the like, and 1000 for
    EXPIRE, TTL and the like.
    """
    return 1 if name[:1] in b"pP" else 1000


def increment_delta(arguments: list[bytes]) -> int:
    """Returns the signed amount that an INCR, DECR, INCRBY or DECRBY command adds. Raises: `CommandError` if it is not
    a valid integer.
    """
    delta = parse_integer(arguments[2]) if len(arguments) > 2 else 1
    if arguments[0][:1] in b"iI":
        return delta
    if delta == INTEGER_MIN:
        raise CommandError("ERR decrement would overflow")
    return -delta


def parse_decimal(value: bytes, error: str = "ERR value is not a valid float") -> Decimal:
    """Parses a stored value or an argument of INCRBYFLOAT or HINCRBYFLOAT as a number. Raises: `CommandError` with the
    text `error` if it is not a valid float.
    """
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


def parse_cursor(argument: bytes) -> int:
    """Parses the cursor of SCAN, HSCAN, SSCAN or ZSCAN as an unsigned 64-bit number. Raises: `CommandError`."""
    # Redis reads it with `strtoul`. Clients that keep a cursor in a signed integer send negative ones.
    if not re.fullmatch(rb"([+-]?\d{1,20})?", argument) or abs(int(argument or b"0")) >> 64:
        raise CommandError("ERR invalid cursor")
    return int(argument or b"0") % (1 << 64)


def _exclusive_option(word: bytes, *, before: bytes) -> bytes:
    """Checks that a command has only one of a group of options that exclude each other, such as NX and XX, and returns
    the option `word`. `before` is the group's option that was seen earlier, or empty.

    Raises: `CommandError` if they differ.
    """
    if before and before != word:
        raise CommandError(SYNTAX_ERROR)
    return word


def _invalid_time(name: bytes) -> CommandError:
    """Returns Redis' error "invalid expire time" for the command `name`."""
    return CommandError(f"ERR invalid expire time in '{text(name).lower()}' command")
