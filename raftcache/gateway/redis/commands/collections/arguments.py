"""Checks and parses the arguments that the commands of several types of collections share."""

import math
from typing import Final

from raftcache.config.settings import LimitsSection
from raftcache.gateway.redis.commands.arguments import parse_decimal
from raftcache.gateway.redis.execution.command_table import parse_integer
from raftcache.gateway.redis.protocol.replies import SYNTAX_ERROR, CommandError, keyword
from raftcache.statemachine.model.limits import INTEGER_MAX, check_value

ELEMENTS_PER_STEP: Final = 8
"""How many elements a long command adds, finds or removes between two points at which it may pause. Each may read a
page.
"""


def check_elements(arguments: list[bytes], limits: LimitsSection) -> None:
    """Raises `ValueTooLarge` if any argument of a command that adds elements exceeds `limits.value_bytes_max`."""
    for argument in arguments:
        if len(argument) > limits.value_bytes_max:
            check_value(argument, limits)


def rank_range(start: int, stop: int, length: int) -> tuple[int, int]:
    """Returns the positions `[lo, hi)` that the inclusive indexes `start` and `stop` of LRANGE or ZRANGE select among
    `length` elements. A negative index counts from the end. An empty range is returned as `(0, 0)`.
    """
    lo = max(0, start + length) if start < 0 else start
    hi = min(length, stop + length + 1 if stop < 0 else stop + 1)
    return (lo, hi) if lo < hi else (0, 0)


def parse_at_least(argument: bytes, least: int, error: str) -> int:
    """Parses an argument as an integer that is at least `least`.

    Raises: `CommandError` with the text `error` otherwise.
    """
    number = parse_integer(argument, error)
    if number < least:
        raise CommandError(error)
    return number


def parse_timeout_seconds(argument: bytes) -> int:
    """Parses the timeout of a command such as BLPOP, which is in seconds and may have a fraction, and returns it in
    milliseconds, rounded up. 0 means no timeout.

    Raises: `CommandError` if it is not a number, is negative or is too large.
    """
    timeout_ms = parse_decimal(argument, "ERR timeout is not a float or out of range") * 1000
    if not -1 < timeout_ms <= INTEGER_MAX:
        raise CommandError("ERR timeout is negative")
    return math.ceil(timeout_ms)


def _key_count_position(arguments: list[bytes]) -> int:
    """Returns the index of the argument `numkeys`: 1 in LMPOP and ZMPOP, and 2 in BLMPOP and BZMPOP, whose first
    argument is the timeout.
    """
    return 2 if arguments[0][:1] in b"bB" else 1


def counted_keys(arguments: list[bytes], at: int) -> list[bytes]:
    """Returns the keys that follow the argument `numkeys`, which is at position `at` of a command. If that is invalid, it
    returns an empty list. The command then fails when it runs, which does not abort a transaction.
    """
    count = int(arguments[at]) if len(arguments[at]) < 10 and arguments[at].isdigit() else 0
    return arguments[at + 1 : at + 1 + count] if at + count < len(arguments) else []


def mpop_keys(arguments: list[bytes]) -> list[bytes]:
    """Returns the keys of LMPOP, ZMPOP, BLMPOP or BZMPOP. If the argument `numkeys` is invalid, it returns an empty
    list, and the command fails when it runs.
    """
    return counted_keys(arguments, _key_count_position(arguments))


def parse_mpop(arguments: list[bytes], ends: tuple[bytes, bytes]) -> tuple[list[bytes], bool, int]:
    """Parses LMPOP, ZMPOP, BLMPOP or BZMPOP. `ends` are the two words for the end to pop from, such as LEFT and RIGHT.
    Returns the keys, whether the command pops from the first of `ends`, and how many elements to pop.

    Raises: `CommandError`, also for an invalid timeout.
    """
    at = _key_count_position(arguments)
    end_at = at + 1 + parse_at_least(arguments[at], 1, "ERR numkeys should be greater than 0")
    if end_at >= len(arguments) or keyword(arguments[end_at]) not in ends:
        raise CommandError(SYNTAX_ERROR)
    count, options = 1, arguments[end_at + 1 :]
    if len(options) > 1 and keyword(options[0]) == b"COUNT":
        count, options = parse_at_least(options[1], 1, "ERR count should be greater than 0"), options[2:]
    if options:
        raise CommandError(SYNTAX_ERROR)
    if at == 2:
        parse_timeout_seconds(arguments[1])
    return arguments[at + 1 : end_at], keyword(arguments[end_at]) == ends[0], count
