"""Checks and parses the arguments that the commands of several types of collections share."""

from typing import Final

from raftcache.statemachine.model.limits import KvLimits, check_value

ELEMENTS_PER_STEP: Final = 8
"""How many elements a long command adds, finds or removes between two points at which it may pause. Each may read a page."""


def check_elements(arguments: list[bytes], limits: KvLimits) -> None:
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
