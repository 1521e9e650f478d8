"""What callers may give for numbers and lists: looked at before anything is sent, and refused by the argument's name.

Numbers of other libraries are taken where Python takes them for what they are: anything with `__index__` is a whole number.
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
"""Of versions and revisions."""
SECONDS_MAX: Final = 1e9
"""Thirty years. Threads cannot wait much longer (`threading.TIMEOUT_MAX`)."""


def check_seconds(name: str, value: float) -> float:
    """A number of seconds; 0 or less means that the time is over. Raises: `InvalidRequest`."""
    if isinstance(value, Real) and -SECONDS_MAX <= value <= SECONDS_MAX:
        return float(value)
    raise InvalidRequest(
        f"{name} is a number of seconds, at most {SECONDS_MAX:,.0f}, and not {value!r}", metadata={"field": name}
    )


def check_integer(name: str, value: SupportsIndex, lo: int = 0, hi: int = INT64_MAX) -> int:
    """A whole number in `[lo, hi]`. Raises: `InvalidRequest`."""
    try:
        number = index(value)
    except TypeError:
        number = lo - 1
    if lo <= number <= hi:
        return number
    raise InvalidRequest(f"{name} is a whole number from {lo} to {hi}, and not {value!r}", metadata={"field": name})


def check_list(name: str, values: Iterable[T], cls: type[T], example: str) -> list[T]:
    """A list of `cls`, as `example` makes them. Raises: `TypeError`."""
    wrong: list[object] = [values]
    if hasattr(values, "__iter__"):
        found = list(values)
        wrong = [value for value in found if not isinstance(value, cls)]
    if wrong:
        raise TypeError(f"{name} is a list of what {example} makes, and not {wrong[0]!r}")
    return found
