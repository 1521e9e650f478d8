"""Checks the numbers and lists that callers pass, before anything is sent. An error names the argument.

Number types of other libraries are accepted wherever Python accepts them: anything with `__index__` is an integer.
"""

from collections.abc import Iterable
from numbers import Real
from operator import index
from typing import Final, SupportsIndex, TypeVar

from raftcache.errors import InvalidRequest

T = TypeVar("T")

INT64_MIN: Final = -(1 << 63)
INT64_MAX: Final = (1 << 63) - 1
UINT64_MAX: Final = (1 << 64) - 1
"""The largest version or revision."""
SECONDS_MAX: Final = 1e9
"""The longest timeout, about thirty years. Threads cannot wait much longer (`threading.TIMEOUT_MAX`)."""


def check_seconds(name: str, value: float) -> float:
    """Returns `value` as a float number of seconds. 0 and negative numbers pass, and mean that the time is over.

    Raises: `InvalidRequest`, naming the argument `name`, if `value` is not a number or is too large.
    """
    if isinstance(value, Real) and -SECONDS_MAX <= value <= SECONDS_MAX:
        return float(value)
    raise InvalidRequest(
        f"{name} must be a number of seconds, at most {SECONDS_MAX:,.0f}, not {value!r}", metadata={"field": name}
    )


def check_integer(name: str, value: SupportsIndex, lo: int = 0, hi: int = INT64_MAX) -> int:
    """Returns `value` as an int. Raises: `InvalidRequest`, naming the argument `name`, unless it is an integer in `[lo,
    hi]`.
    """
    try:
        number = index(value)
    except TypeError:
        number = lo - 1
    if lo <= number <= hi:
        return number
    raise InvalidRequest(f"{name} must be an integer from {lo} to {hi}, not {value!r}", metadata={"field": name})


def check_list(name: str, values: Iterable[T], cls: type[T], example: str) -> list[T]:
    """Returns `values` as a list. Raises: `TypeError` unless it is an iterable of `cls`. The message names the argument
    `name`, and shows `example` of how to make such items.
    """
    wrong: list[object] = [values]
    if hasattr(values, "__iter__"):
        found = list(values)
        wrong = [value for value in found if not isinstance(value, cls)]
    if wrong:
        raise TypeError(f"{name} must be a list of values from {example} not {wrong[0]!r}")
    return found
