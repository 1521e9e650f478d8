"""Parses the scores of sorted sets. Redis reads them with C's `strtod`, which differs from Python's `float`: it takes
hexadecimal numbers, and no underscores or trailing spaces.
"""

import math
import re
from typing import Final

from raftcache.redis.protocol.replies import CommandError

SCORE_BYTES_MAX: Final = 2048
"""The longest text of a score, which bounds the time to parse it. Any double fits exactly into 1,077 bytes."""

_DECIMAL: Final = re.compile(rb"(?i)[+-]?(?:(\d+(?:\.\d*)?|\.\d+)(?:e[+-]?\d+)?|inf|infinity)")
_HEXADECIMAL: Final = re.compile(rb"(?i)[+-]?0x([\da-f]+(?:\.[\da-f]*)?|\.[\da-f]+)(?:p[+-]?\d+)?")


def parse_score(argument: bytes, error: str = "ERR value is not a valid float") -> float:
    """Parses a score, an increment or a weight, which may be infinite.

    Raises: `CommandError` with the text `error` if it is no number, or too large or too close to 0 for a double.
    """
    if len(argument) < 20 and argument.isdigit():
        return float(argument)
    number, digits = _parse_double(argument, error)
    if (not number or math.isinf(number)) and digits.strip(b"0."):
        raise CommandError(error)
    return number


def parse_score_bound(argument: bytes) -> tuple[float, bool]:
    """Parses one end of a range of scores, such as `5`, `(5` or `-inf`. Returns the score, and whether the range
    excludes it. As in Redis, a bound may be empty (which is 0), begin with spaces, or overflow. Raises: `CommandError`.
    """
    excluded = argument.startswith(b"(")
    number = argument[1:] if excluded else argument
    if len(number) <= SCORE_BYTES_MAX:
        number = number.lstrip() if number else b"0"
    return _parse_double(number, "ERR min or max is not a float")[0], excluded


def _parse_double(argument: bytes, error: str) -> tuple[float, bytes]:
    """Parses a decimal or hexadecimal float, and returns `(value, digits before the exponent)`. `inf` has no digits.

    Raises: `CommandError` with the text `error`.
    """
    if len(argument) <= SCORE_BYTES_MAX:
        if match := _DECIMAL.fullmatch(argument):
            return float(argument), match[1] or b""
        if match := _HEXADECIMAL.fullmatch(argument):
            try:
                return float.fromhex(argument.decode()), match[1]
            except OverflowError:
                return -math.inf if argument.startswith(b"-") else math.inf, match[1]
    raise CommandError(error)
