"""Reduces an argument of a `@cached` function to what decides whether it equals another, for `invalidate`.

If in doubt, this module treats two values as equal, because invalidating too much only causes a miss.
"""

import dataclasses
import math
import sys
from datetime import UTC, date, datetime, time
from decimal import Decimal
from enum import Enum
from pathlib import Path, PurePath, PurePosixPath, PureWindowsPath
from typing import Any

from raftcache.client.caching.object_state import is_model


def representative(value: Any) -> Any:
    """Returns the one value that stands for all scalars that equal `value`, such as `1` for `1.0` and `True`."""
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, int):
        return int.__int__(value)
    if isinstance(value, Enum):
        is_mixed_in = isinstance(value, type(value.value)) and not isinstance(value, tuple | list)
        return representative(value.value) if is_mixed_in and value == value.value else value
    if isinstance(value, complex):
        # Adding 0.0 turns -0.0 into 0.0.
        return complex(value.real + 0.0, value.imag) if value.imag else representative(value.real)
    if isinstance(value, float):
        return int(value) if value.is_integer() else value
    if isinstance(value, Decimal):
        return _simplest_number(value)
    if isinstance(value, datetime | time):
        return _in_utc(value)
    if isinstance(value, PureWindowsPath):
        return PureWindowsPath(str(value).lower())
    if isinstance(value, PurePosixPath) and isinstance(PurePath(), PurePosixPath):
        return Path(value)
    return value


def _simplest_number(value: Decimal) -> int | float | Decimal:
    """Returns the int or float that equals `value`, or else `value` without trailing zeros."""
    if not value.is_finite():
        return math.nan if value.is_nan() else float(value)
    # Python does not print longer ints, and would take minutes to build the one for 1e999999999.
    if not value or (value.adjusted() < sys.int_info.default_max_str_digits and value == value.to_integral_value()):
        return int(value)
    if Decimal.from_float(float(value)) == value:
        return float(value)
    # `normalize` would round to the precision of the caller's context.
    sign, digits, exponent = value.as_tuple()
    kept = len(bytes(digits).rstrip(b"\0"))
    return Decimal((sign, digits[:kept], int(exponent) + len(digits) - kept))


def _in_utc(value: datetime | time) -> datetime | time:
    """Returns the same instant in UTC, or the same time without `fold` if it has no offset."""
    offset, naive = value.utcoffset(), value.replace(tzinfo=None, fold=0)
    if offset is None:
        return naive
    if isinstance(naive, time):
        return (datetime.combine(date(2000, 1, 2), naive) - offset).time().replace(tzinfo=UTC)
    try:
        return (naive - offset).replace(tzinfo=UTC)
    except OverflowError:
        return datetime.max.replace(tzinfo=UTC)


def compared_state(value: Any) -> tuple[type, list[Any]]:
    """Returns the class and the fields that `==` compares in a pydantic model, a dataclass or a named tuple.

    An `__eq__` that the user has written may ignore any field, so all objects that have it count as equal.
    """
    kind = type(value)
    owner = next(each for each in kind.__mro__ if "__eq__" in vars(each))
    if is_model(kind) and owner.__module__.partition(".")[0] == "pydantic":
        # Private attributes are left out, because they are often filled on first use, like a cached property.
        fields = [vars(value).get(name) for name in kind.model_fields]
        return kind.__pydantic_generic_metadata__["origin"] or kind, [fields, value.__pydantic_extra__ or {}]
    # `dataclasses` compiles the methods that it generates inside a function of this name.
    code = getattr(owner.__eq__, "__code__", None)
    if owner is object or (code is not None and code.co_qualname.startswith("__create_fn__.")):
        compared = [field for field in dataclasses.fields(kind if owner is object else owner) if field.compare]
        return kind, [getattr(value, field.name, None) for field in compared]
    return owner, []
