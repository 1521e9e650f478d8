"""Turns the arguments of a `@cached` function into a cache key and tags.

A call is identified by two strings. Its *name* is what an invalidation removes, so equal arguments have the same name
(`equality_text`). Its *variant* holds everything that a function could notice (`canonical_text`), such as the order of a
dict, or whether a number is `1` or `1.0`. Each variant of a name has a result of its own. So two calls that differ in such
a detail never get each other's result, and invalidating one also invalidates the other.

Processes invalidate each other's results only if they agree on the names, so changing a name needs an upgrade step.

Only values whose whole state is known are accepted. Types are compared exactly, because a subclass may have more state than it shows.
"""

import hashlib
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from functools import cached_property, partial
from inspect import getattr_static
from ipaddress import IPv4Address, IPv6Address
from pathlib import PosixPath, PurePosixPath, PureWindowsPath, WindowsPath
from string import Formatter
from typing import Any
from urllib.parse import quote
from uuid import UUID
from zoneinfo import ZoneInfo

from raftcache.client.caching.equal_values import compared_state, representative
from raftcache.client.caching.module_names import class_name
from raftcache.client.caching.object_state import attribute_state, has_attribute_state

_SCALARS = frozenset(
    {type(None), bool, int, float, complex, str, bytes, Decimal, UUID, date, timedelta, IPv4Address, IPv6Address}
    | {PosixPath, PurePosixPath, WindowsPath, PureWindowsPath}
)
"""The types whose `repr` shows the whole value and is the same in every process."""
_CONTAINERS = (list, tuple, set, frozenset, dict)
_FORMATTER = Formatter()


@dataclass(frozen=True, slots=True)
class CallKey:
    """The cache key of one call of a `@cached` function."""

    name: str
    """The cache key, under which the result is stored and invalidated."""
    variant: str
    """The details that `name` leaves out, such as the order of a dict. Calls that differ only in their variant have
    separate results, but are invalidated together.
    """


def canonical_text(value: Any, *, models: bool = False, cached_properties: bool = True) -> str:
    """Converts an argument of a `@cached` function to text for its cache key. The text is the same for this value in
    every process, and different for every other value.

    With `models`, pydantic models and dataclasses are accepted too, if all their attributes are. Without
    `cached_properties`, the values that their cached properties have stored are left out.

    Raises: `TypeError` if the value, or a part of it, has an unsupported type, whose state the text might not capture.
    """
    kind = type(value)
    if kind in _SCALARS:
        return ascii(value)
    if kind in (datetime, time):
        return _time_text(value)
    text_of = partial(canonical_text, models=models, cached_properties=cached_properties)
    if kind is dict:
        pairs = [f"{text_of(key)}:{text_of(item)}" for key, item in value.items()]
        return f"dict({','.join(pairs)})"
    if kind in _CONTAINERS:
        items = [text_of(item) for item in value]
        return f"{kind.__name__}({','.join(items if kind in (list, tuple) else sorted(items))})"
    if issubclass(kind, Enum):
        # Combined flags, and members that `_missing_` makes up, differ only in their value.
        declared = kind.__members__.get(value.name) is value
        content = "" if declared and type(value.value) not in _SCALARS else canonical_text(value.value)
        return f"{class_name(kind)}({value.name!a},{content})"
    if _is_plain_named_tuple(value):
        return f"{class_name(kind)}({canonical_text(kind._fields)},{text_of(tuple(value))})"
    if models and has_attribute_state(kind):
        attributes, *others = attribute_state(value)
        if not cached_properties:
            attributes = {
                name: item
                for name, item in attributes.items()
                if not isinstance(getattr_static(kind, name, None), cached_property)
            }
        return _hashed_text(kind, text_of([attributes, *others]))
    raise TypeError(
        f"cached cannot build a key or tag from a {kind.__name__}, because its text may not identify it: "
        "pass `key` as a template with an identifying field, as in key='user:{user.id}', or as a function"
    )


def equality_text(value: Any) -> str:
    """Converts a value that `canonical_text` accepts to a text that is the same for all values that equal it."""
    kind: Any = type(value)
    if kind is dict:
        pairs = [f"{equality_text(key)}:{equality_text(item)}" for key, item in value.items()]
        return f"dict({','.join(sorted(pairs))})"
    if kind in (set, frozenset):
        return f"set({','.join(sorted(map(equality_text, value)))})"
    if isinstance(value, list | tuple) and kind.__eq__ in (list.__eq__, tuple.__eq__):
        # The members of an enum may be tuples of anything.
        with suppress(TypeError):
            return f"{'list' if isinstance(value, list) else 'tuple'}({','.join(map(equality_text, value))})"
    elif has_attribute_state(kind) or _is_plain_named_tuple(value):
        compared_class, state = compared_state(value)
        return _hashed_text(compared_class, equality_text(state))
    return canonical_text(representative(value))


def _is_plain_named_tuple(value: Any) -> bool:
    return type(value).__bases__ == (tuple,) and hasattr(value, "_fields") and not hasattr(value, "__dict__")


def _hashed_text(kind: type, state: str) -> str:
    # Keys appear in listings and logs, where the fields of an object such as the current user do not belong.
    return f"{class_name(kind)}({hashlib.sha256(state.encode()).hexdigest()[:32]})"


def _time_text(value: datetime | time) -> str:
    """Returns the canonical text of a time. Raises: `TypeError` if its time zone may have more state than it shows."""
    zone = value.tzinfo
    if zone is None or type(zone) is timezone or (type(zone) is ZoneInfo and zone.key):
        return ascii(value)
    # pydantic, and so FastAPI, parses an offset into a class of its own.
    if (type(zone).__module__.partition(".")[0], type(zone).__name__) == ("pydantic_core", "TzInfo"):
        return ascii(value.replace(tzinfo=timezone(value.utcoffset() or timedelta())))
    raise TypeError(
        f"cached cannot build a key from the time zone {zone!r}: convert to UTC or a ZoneInfo, or pass `key`"
    )


def _contains_set(value: Any) -> bool:
    """Returns whether a value that `canonical_text` accepts is a set, or has one inside."""
    if isinstance(value, dict):
        value = list(value.items())
    return isinstance(value, set | frozenset) or (isinstance(value, list | tuple) and any(map(_contains_set, value)))


class KeyTemplate:
    """A template for a key or a tag, such as `"user:{user.id}"`. Its fields name parameters of the cached function."""

    def __init__(self, text: str) -> None:
        self._parts = list(_FORMATTER.parse(text))

    def check_lossless(self) -> None:
        """Raises `TypeError` for a field such as `{price:.2f}`, which would give different arguments one key."""
        for _, field, specification, _ in self._parts:
            if specification:
                raise TypeError(
                    f"{{{field}:{specification}}} in a key may format different values as the same text: "
                    "remove the format, or pass a function as `key`"
                )

    def key(self, arguments: Mapping[str, Any]) -> CallKey:
        """Returns the cache key for a call with these arguments. Field values are percent-encoded as in a URL.

        Raises: `TypeError` if a field names no parameter, or its value has a type that cannot be part of a key.
        """
        name, variant = "", []
        for literal, field, _, conversion in self._parts:
            name += literal
            variant.append(literal)
            if field is not None:
                value = _field(field, arguments)
                variant.append(canonical_text(value))
                name += quote(_field_text(value, conversion), safe="", errors="surrogatepass")
        return CallKey(name, ascii(variant))

    def tag(self, arguments: Mapping[str, Any]) -> str:
        """Returns the invalidation tag for a call with these arguments, formatted as an f-string would format it.

        Values are not escaped, because users must write the same text for `invalidate_tag`. If different arguments give
        the same tag, the only effect is more cache misses.

        Raises: `TypeError` if a field names no parameter, or its value holds a set or has a type that cannot be part of a
        key.
        """
        text = ""
        for literal, field, specification, conversion in self._parts:
            text += literal
            if field is not None:
                value = _field(field, arguments)
                canonical_text(value)
                if _contains_set(value):
                    raise TypeError(
                        f"{{{field}}} is or contains a set, whose order differs between processes: pass a function as `tags`"
                    )
                text += format(_FORMATTER.convert_field(value, conversion), specification or "")
        return text


def custom_key(name: object, arguments: Mapping[str, Any]) -> CallKey:
    """Builds the cache key of a call from `name`, the string that the user's `key` function returned for `arguments`.

    Raises: `TypeError` if `name` is not a string, or contains the memory address of an argument.
    """
    if not isinstance(name, str):
        raise TypeError(f"the `key` function must return a str, not {name!r}")
    for parameter, value in arguments.items():
        if f"{id(value):x}" in name.lower() or str(id(value)) in name:
            raise TypeError(
                f"the key {name!r} contains the memory address of `{parameter}`, which another object may reuse later: "
                "use a field that identifies it"
            )
    return CallKey(name, ascii([name]))


def _field(field: str, arguments: Mapping[str, Any]) -> Any:
    """Returns the value of a template field, such as `user.id`. Raises: `TypeError` if it names no parameter."""
    if field.partition(".")[0].partition("[")[0] not in arguments:
        raise TypeError(f"{{{field}}} in a key or tag is not one of the function's parameters ({', '.join(arguments)})")
    return _FORMATTER.get_field(field, (), arguments)[0]


def _field_text(value: Any, conversion: str | None) -> str:
    """Formats a template's field, so that equal values get the same text."""
    if isinstance(value, _CONTAINERS):
        return equality_text(value)
    return format(_FORMATTER.convert_field(representative(value), conversion))
