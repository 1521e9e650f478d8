"""Checks that a decoded result of `@cached` has the value and the types of the original, at any depth.

`==` cannot decide that. It calls an enum member equal to its value and a `Counter` equal to a dict, but NaN unequal to
itself, and a time in the hour that autumn repeats unequal to the same instant in any other time zone.
"""

from collections import deque
from collections.abc import Collection, Iterable
from datetime import datetime, time
from decimal import Decimal
from typing import Any

from raftcache.client.caching.object_state import attributes_of, has_attribute_state

_EXACT_TYPES = frozenset({type(None), bool, int, str, bytes})
"""The types whose equal values cannot be told apart."""


def check_copy(value: Any, copy: Any) -> None:
    """Raises `ValueError` if `copy` differs from `value`, other than in the class of a time zone or the order of a dict.
    The message names only the types at the first difference, since values may be secret.
    """
    kind = type(value)
    if kind is not type(copy):
        raise ValueError(f"a value of type {kind.__name__} would be decoded as {type(copy).__name__}")
    if kind is list or kind is tuple:
        is_same = _check_items(value, copy)
    elif kind is dict:
        is_same = _check_dict(value, copy)
    elif isinstance(value, float | complex | Decimal):
        is_same = repr(value) == repr(copy)
    elif isinstance(value, datetime | time):
        is_same = value.utcoffset() == copy.utcoffset() and value.replace(tzinfo=None) == copy.replace(tzinfo=None)
    else:
        is_same = _check_object(value, copy)
    if not is_same:
        raise ValueError(f"a value of type {kind.__name__} would be decoded as an unequal {kind.__name__}")


def _check_object(value: Any, copy: Any) -> bool:
    """Returns whether two objects of one class are equal, and checks the parts that it knows."""
    if value != copy:
        return False
    if isinstance(value, dict):
        return _check_dict(value, copy)
    if isinstance(value, list | tuple | deque):
        return _check_items(value, copy)
    if isinstance(value, set | frozenset):
        return _check_items(value, _in_order_of(value, copy))
    if has_attribute_state(type(value)):
        attributes, copied = attributes_of(value), attributes_of(copy)
        # The copy may lack the values of cached properties.
        for name in attributes.keys() & copied.keys():
            check_copy(attributes[name], copied[name])
    return True


def _check_items(items: Collection[Any], copies: Collection[Any]) -> bool:
    for item, copy in zip(items, copies, strict=False):
        if not (type(item) is type(copy) and type(item) in _EXACT_TYPES and item == copy):
            check_copy(item, copy)
    return len(items) == len(copies)


def _check_dict(value: dict[Any, Any], copy: dict[Any, Any]) -> bool:
    keys = list(copy)
    if list(value) == keys:
        return _check_items(value, keys) and _check_items(value.values(), copy.values())
    for key in value:
        if key not in copy:
            raise ValueError(f"a dict key of type {type(key).__name__} would not be preserved")
    return len(value) == len(copy) and _check_dict(value, {key: copy[key] for key in _in_order_of(value, copy)})


def _in_order_of(items: Iterable[Any], copies: Iterable[Any]) -> list[Any]:
    """Returns the equal element of `copies` for each of `items`."""
    by_value = {copy: copy for copy in copies}
    return [by_value[item] for item in items]
