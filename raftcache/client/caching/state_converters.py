"""Converts each class that the default codec of `@cached` supports to a *state* of simpler values, and back.

Most converters copy all that an instance has, so they cannot lose anything. That includes subclasses of the standard
types, whose state is that of the base class plus their attributes. The other converters rely on foreign code: on
pydantic, which is imported only then, or on the constructor of a class that is written in C. They check every value.
"""

import base64
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from importlib import import_module
from types import BuiltinFunctionType
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from raftcache.client.caching.copy_check import check_copy
from raftcache.client.caching.object_state import attribute_state, has_attribute_state, with_attribute_state

CONVERTERS_MAX = 1024
"""The most classes whose converters are kept. Only a program that creates classes at run time reaches this limit."""


@dataclass(frozen=True, slots=True)
class StateConverter:
    """Converts the instances of one class to a state, and back."""

    dump: Callable[[Any], Any]
    load: Callable[[Any], Any]


@dataclass(frozen=True, slots=True)
class Factory:
    """The class or function that makes the missing values of a `defaultdict`, as a part of its state."""

    function: Callable[[], Any]


def _dump_time(base: Any, value: Any) -> list[Any]:
    """Returns the state of a `datetime` or `time`: its text, its `fold`, and its zone or else the name of its offset."""
    text, zone = base.isoformat(value), value.tzinfo
    if zone is None or zone is UTC:
        return [text, value.fold, None, None]
    # A subclass may need its own class of zone. pendulum's `add` silently drops any other zone.
    if type(value) is not base and type(zone) not in (timezone, ZoneInfo):
        with suppress(TypeError, ValueError, LookupError):
            converter = _zone_converter(type(zone))
            copy = converter.load(converter.dump(zone))
            if _load_time(base, [text, value.fold, copy, None]).utcoffset() == value.utcoffset():
                return [text, value.fold, zone, None]
    if isinstance(zone, ZoneInfo) and zone.key:
        state = [text, value.fold, zone.key, None]
        # A zone that was read from a file may have any key.
        with suppress(LookupError, ValueError, OSError):
            if ZoneInfo(zone.key) is zone or _load_time(base, state).utcoffset() == value.utcoffset():
                return state
    name = None
    with suppress(NotImplementedError):
        name = base.tzname(value)
    return [text, value.fold, None, name]


def _load_time(base: Any, state: list[Any]) -> Any:
    text, fold, zone, name = state
    value = base.fromisoformat(text)
    if zone is not None:
        return value.replace(fold=fold, tzinfo=ZoneInfo(zone) if isinstance(zone, str) else zone)
    if name is not None and value.tzinfo and name != value.tzname():
        value = value.replace(tzinfo=timezone(value.utcoffset(), name))
    return value.replace(fold=fold) if fold else value


def _zone_converter(kind: type) -> StateConverter:
    """Returns the converter of a time zone, whose state is the arguments of its constructor."""

    def dump(zone: Any) -> list[Any]:
        arguments = [zone.key] if isinstance(zone, ZoneInfo) else getattr(zone, "__getinitargs__", list)()
        if not arguments or arguments[0] is None:
            raise TypeError(f"the time zone {kind.__name__} cannot be created again")
        return list(arguments)

    return StateConverter(dump, lambda arguments: kind(*arguments))


def _dump_pairs(base: Any, value: Any) -> list[Any]:
    return list(map(list, base.items(value)))


def _load_distinct(base: Any, items: list[Any]) -> Any:
    """Builds a set or a dict. Times in the repeated hour are unequal between zones, but equal as fixed offsets."""
    value = base(items)
    if len(value) != len(items):
        raise ValueError(f"different keys of a {base.__name__} would become equal")
    return value


def _dump_defaultdict(value: defaultdict[Any, Any]) -> list[Any]:
    factory = value.default_factory
    return [None if factory is None else Factory(factory), dict(dict.items(value))]


def _dump_timedelta(value: timedelta) -> list[int]:
    # A subclass may give `days` and `seconds` another meaning.
    return list(timedelta.__reduce__(value)[1])


def _dump_bytes(value: bytes | bytearray) -> str:
    return base64.b64encode(value).decode()


STANDARD: dict[type, StateConverter] = {
    # JSON has these four, so only their subclasses need a converter.
    str: StateConverter(str.__str__, str),
    int: StateConverter(int.__int__, int),
    float: StateConverter(float.__float__, float),
    list: StateConverter(list.copy, list),
    tuple: StateConverter(lambda value: list(tuple.__iter__(value)), tuple),
    set: StateConverter(lambda value: list(set.__iter__(value)), partial(_load_distinct, set)),
    frozenset: StateConverter(lambda value: list(frozenset.__iter__(value)), partial(_load_distinct, frozenset)),
    deque: StateConverter(lambda value: [list(deque.__iter__(value)), value.maxlen], lambda state: deque(*state)),
    dict: StateConverter(partial(_dump_pairs, dict), partial(_load_distinct, dict)),
    OrderedDict: StateConverter(partial(_dump_pairs, OrderedDict), partial(_load_distinct, OrderedDict)),
    defaultdict: StateConverter(_dump_defaultdict, lambda state: defaultdict(*state)),
    bytes: StateConverter(_dump_bytes, base64.b64decode),
    bytearray: StateConverter(_dump_bytes, lambda text: bytearray(base64.b64decode(text))),
    Decimal: StateConverter(Decimal.__str__, Decimal),
    UUID: StateConverter(UUID.__str__, UUID),
    date: StateConverter(date.isoformat, date.fromisoformat),
    time: StateConverter(partial(_dump_time, time), partial(_load_time, time)),
    datetime: StateConverter(partial(_dump_time, datetime), partial(_load_time, datetime)),
    timedelta: StateConverter(_dump_timedelta, lambda parts: timedelta(*parts)),
}
"""The converters of the standard types. Given an instance of a subclass, `dump` ignores the methods it overrides."""
WELL_KNOWN = (*STANDARD, Counter, bool)
"""The classes that every process can decode, whatever its function's annotation says."""


@lru_cache(CONVERTERS_MAX)
def converter_of(kind: type[Any]) -> StateConverter:
    """Returns the converter for instances of `kind`. Raises: `TypeError` with the reason if there is none."""
    if hasattr(kind, "get_secret_value"):
        raise TypeError(f"{kind.__name__} is a secret, and the cache is not encrypted")
    if hasattr(kind, "__mapper__"):
        raise TypeError(f"{kind.__name__} belongs to a database session")
    if issubclass(kind, Enum):
        return StateConverter(_dump_member, lambda state: kind[state] if type(state) is str else kind(*state))
    if issubclass(kind, tzinfo):
        return _zone_converter(kind)
    if has_attribute_state(kind):
        return StateConverter(attribute_state, lambda state: with_attribute_state(object.__new__(kind), state))
    base = next((each for each in kind.__mro__ if each in STANDARD), None)
    if base is None:
        return _checked(_pydantic_converter(kind))
    # Unlike the other standard types, an `OrderedDict` can have attributes.
    if kind is base and kind is not OrderedDict:
        return STANDARD[base]
    own_classes = [each for each in kind.__mro__ if each not in base.__mro__]
    if any(isinstance(vars(each).get("__new__"), BuiltinFunctionType) for each in own_classes):
        return _checked(_native_subclass_converter(kind, base))
    return _subclass_converter(kind, base)


def _dump_member(member: Enum) -> str | list[Any]:
    """Returns the name of an enum's member. Combined flags, and members that `_missing_` makes up, have only a value."""
    return member._name_ if type(member).__members__.get(member._name_) is member else [member._value_]


def _subclass_converter(kind: type, base: type) -> StateConverter:
    """Returns the converter of a subclass that is written in Python. It runs none of that subclass's code."""
    standard = STANDARD[base]

    def dump(value: Any) -> list[Any]:
        attributes, slots = attribute_state(value)
        own_slots = {name: item for name, item in slots.items() if name not in getattr(base, "__slots__", ())}
        return [standard.dump(value), attributes, own_slots] if attributes or own_slots else [standard.dump(value)]

    def load(state: list[Any]) -> Any:
        value = _cast(kind, standard.load(state[0]))
        return with_attribute_state(value, state[1:]) if len(state) > 1 else value

    return StateConverter(dump, load)


def _cast(kind: type, plain: Any) -> Any:
    """Returns an instance of the subclass `kind` with the contents of `plain`, which has a standard type."""
    base: Any = type(plain)
    if base in (date, time, datetime, timedelta):
        # Protocol 4 is the first that includes `fold`.
        return base.__new__(kind, *plain.__reduce_ex__(4)[1])
    if base in (tuple, str, int, float, frozenset, bytes, Decimal):
        return base.__new__(kind, plain)
    value = base.__new__(kind)
    if base is OrderedDict:
        # Its `__init__` would call the subclass's `__setitem__`.
        for key, item in plain.items():
            base.__setitem__(value, key, item)
    elif base is defaultdict:
        base.__init__(value, plain.default_factory, plain)
    elif base is deque:
        base.__init__(value, plain, plain.maxlen)
    else:
        base.__init__(value, str(plain) if base is UUID else plain)
    return value


def _native_subclass_converter(kind: type, base: type) -> StateConverter:
    """Returns the converter of a subclass that is written in C, such as `time.struct_time` or `numpy.float64`. Its state
    is the arguments of its constructor: those that pickle would use, or else the value as its base type.
    """
    standard = STANDARD[base]

    def dump(value: Any) -> list[Any]:
        constructor, arguments, *more = value.__reduce_ex__(4)
        return list(arguments) if constructor is kind and not any(more) else [standard.load(standard.dump(value))]

    return StateConverter(dump, lambda arguments: kind(*arguments))


def _pydantic_converter(kind: type) -> StateConverter:
    """Returns a converter that uses pydantic. Raises: `TypeError` if that is missing, or does not know `kind`."""
    try:
        pydantic = import_module("pydantic")
        adapter = pydantic.TypeAdapter(kind)
        # This fails for classes that pydantic can only check with `isinstance`.
        adapter.json_schema()
    except ImportError as error:
        raise TypeError(f"{kind.__name__} is not a supported type (installing pydantic adds more types)") from error
    except (TypeError, NameError, RuntimeError) as error:
        raise TypeError(f"{kind.__name__} is not a supported type") from error
    if kind is pydantic.ImportString:
        raise TypeError("ImportString is unsafe, because a stored result could import any module")
    return StateConverter(partial(adapter.dump_python, mode="json"), adapter.validate_python)


def _checked(converter: StateConverter) -> StateConverter:
    """Returns `converter` with a `dump` that raises `ValueError` for a value that `load` would not restore."""

    def dump(value: Any) -> Any:
        state = converter.dump(value)
        check_copy(value, converter.load(state))
        return state

    return StateConverter(dump, converter.load)
