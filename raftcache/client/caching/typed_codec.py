"""Stores the results of `@cached` that plain JSON cannot keep, such as pydantic models, dataclasses and tuples.

**The format** is JSON in which every value that JSON lacks becomes `{tag: state}`. For example, `(1, Decimal("2.50"))`
is stored as `{"tuple":[1,{"Decimal":"2.50"}]}`. A *record* (a pydantic model, dataclass or named tuple) is stored as its
attributes. pydantic converts the remaining types, such as URLs, and is imported only when one of them occurs.

**A stored tag never causes an import.** It can only select a standard type, a class in the function's return
annotation, or a class that the function has already returned in this process. Any other tag is a miss, after which the
function runs and its class is known. That is how subclasses, `Any` and unresolvable annotations work.

**Releases that share keys** do not read each other's results if the types differ, because the codec's name is a hash of
the annotation, and the tag of a class is a hash of its fields.

The rejected alternative is to pass the whole result through pydantic's `dump_json` and `validate_json`. Those describe
an API and do not make a copy: they drop excluded fields, run validators a second time, guess the member of a union, and
turn a subclass into its base. They also lose a `ZoneInfo` and the set of unset fields, which `==` does not notice.
"""

import base64
import dataclasses
import hashlib
import inspect
import json
import re
import sys
import typing
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property, lru_cache, partial
from importlib import import_module
from types import NoneType, SimpleNamespace, UnionType
from typing import Any, Literal, Union, get_args, get_origin
from uuid import UUID
from weakref import WeakKeyDictionary, WeakValueDictionary
from zoneinfo import ZoneInfo

from raftcache.client.caching.module_names import class_name
from raftcache.client.model.codecs import UNSTORABLE_ADVICE

if sys.version_info >= (3, 14):
    from annotationlib import Format, get_annotations

    _annotations_of = partial(get_annotations, format=Format.FORWARDREF)
else:
    _annotations_of = inspect.get_annotations

CONVERTERS_MAX = 1024
"""The most classes whose converters are kept. Only a program that creates classes at run time reaches this limit."""
ANNOTATION_ERRORS = (NameError, AttributeError, SyntaxError, TypeError, LookupError, ValueError)
"""What evaluating an annotation raises if it is no type, or uses a name that is not defined at run time."""

_JSON_SCALARS = (NoneType, bool, int, float, str)
_JSON_TYPES = (*_JSON_SCALARS, list, dict)
_MODEL_STATE = ("__dict__", "__pydantic_fields_set__", "__pydantic_extra__", "__pydantic_private__")


class TypedCodec:
    """The codec for those results of one function that do not come back equal from `codecs.JSON`."""

    def __init__(self, function: Callable[..., Any], annotation: Any) -> None:
        self._declared = Any if annotation is inspect.Signature.empty else annotation
        self._namespace = getattr(inspect.unwrap(function), "__globals__", {})
        self._tags: WeakKeyDictionary[type, str] = WeakKeyDictionary()
        self._classes: WeakValueDictionary[str, type] = WeakValueDictionary()
        self._undeclared_json_types: set[type] = set()
        """The types of the JSON results that the function has returned although its annotation rules them out."""

    def problems(self) -> list[str]:
        """Returns the reason for each class in the annotation that cannot be stored."""
        return _Annotation(self._declared, self._namespace).problems

    @cached_property
    def name(self) -> str:
        """The name of the format, like `Codec.name`. It changes with the annotation and the fields of its classes."""
        return f"typed {self._annotation.digest}"

    def round_trip(self, value: Any) -> tuple[bytes, Any]:
        """Returns `value` encoded, and decoded again. Raises: `TypeError` with advice if it cannot be stored."""
        try:
            text = json.dumps(self._flatten(value), separators=(",", ":"), ensure_ascii=False)
            data = text.encode(errors="surrogatepass")
            return data, self.decode(data)
        except (TypeError, ValueError, ArithmeticError, RecursionError) as error:
            raise TypeError(f"cached cannot store this result ({error}): {UNSTORABLE_ADVICE}") from error

    def decode(self, data: bytes) -> Any:
        """Returns the stored result. Raises: `ValueError` if it is malformed, or has a class that is unknown here."""
        try:
            return json.loads(data, object_hook=self._restore)
        except (TypeError, LookupError, AttributeError, ArithmeticError, RecursionError) as error:
            raise ValueError(f"the stored result is unreadable: {error!r}") from error

    def on_json_result(self, value: Any) -> None:
        """Notes that the function has returned `value`, which is stored as plain JSON."""
        if not self.accepts_json(value):
            self._undeclared_json_types.add(type(value))

    def accepts_json(self, value: Any) -> bool:
        """Returns whether the function could have returned `value`, which was found in the cache as plain JSON.

        A dict in the cache of a function that declares a model has two possible sources: an earlier release that
        returned dicts, or an inaccurate annotation. Only a run of the function can tell them apart.
        """
        annotation = self._annotation
        return annotation.is_json or type(value) in self._undeclared_json_types or _matches(value, annotation.hint)

    @cached_property
    def _annotation(self) -> "_Annotation":
        """The return annotation as of the first call, by which time its forward references are usually defined."""
        annotation = _Annotation(self._declared, self._namespace)
        for kind in annotation.classes:
            self._register(kind)
        return annotation

    def _register(self, kind: type) -> str:
        """Returns the tag of `kind`. From now on, that tag is decoded, as the first class that was given it."""
        if kind in _STANDARD:
            return kind.__name__
        if kind not in self._tags:
            self._tags[kind] = f"{kind.__name__}#{_Annotation(kind, {}).digest}"
        self._classes.setdefault(self._tags[kind], kind)
        return self._tags[kind]

    def _flatten(self, value: Any) -> Any:
        """Converts `value` to the types of JSON. Raises: `TypeError` if a part of it would not come back equal."""
        if type(value) in _JSON_SCALARS:
            return value
        if type(value) is list:
            return [self._flatten(item) for item in value]
        kind: type = type(value)
        converter = _converter(kind)
        state = converter.dump(value)
        # A record is equal if its attributes are, whereas its own `==` may compare identities. NaN equals nothing.
        if not _is_record(kind) and converter.load(state) != value and value == value:
            raise TypeError(f"a value of type {kind.__name__} cannot be restored to an equal value")
        tag = self._register(converter.kind)
        # Database drivers create a named tuple class for each query, and the instances of all of them compare equal.
        if self._classes.get(tag, converter.kind) is not converter.kind and not isinstance(value, tuple):
            raise TypeError(f"two different classes are named {class_name(converter.kind)}")
        return {tag: self._flatten(state)}

    def _restore(self, tagged: dict[str, Any]) -> Any:
        [(tag, state)] = tagged.items()
        return (_STANDARD_BY_TAG.get(tag) or _converter(self._classes[tag])).load(state)


@dataclasses.dataclass(frozen=True, slots=True)
class _StateConverter:
    """Converts the instances of one class to a state that consists of simpler values, and back."""

    kind: type
    dump: Callable[[Any], Any]
    load: Callable[[Any], Any]


def _dump_time(value: datetime | time) -> list[Any]:
    return [value.isoformat(), value.fold, value.tzinfo.key if isinstance(value.tzinfo, ZoneInfo) else None]


def _load_time(kind: type[datetime] | type[time], state: list[Any]) -> datetime | time:
    text, fold, zone = state
    value = kind.fromisoformat(text)
    return value.replace(fold=fold, tzinfo=ZoneInfo(zone) if zone else value.tzinfo)


_STANDARD = {
    converter.kind: converter
    for converter in (
        # These four are needed only for instances of their subclasses.
        _StateConverter(str, str.__str__, str),
        _StateConverter(int, int, int),
        _StateConverter(float, float, float),
        _StateConverter(list, list, list),
        _StateConverter(tuple, list, tuple),
        _StateConverter(set, list, set),
        _StateConverter(frozenset, list, frozenset),
        _StateConverter(dict, lambda value: [list(pair) for pair in value.items()], dict),
        _StateConverter(bytes, lambda value: base64.b64encode(value).decode(), base64.b64decode),
        _StateConverter(Decimal, str, Decimal),
        _StateConverter(UUID, str, UUID),
        _StateConverter(date, date.isoformat, date.fromisoformat),
        _StateConverter(time, _dump_time, partial(_load_time, time)),
        _StateConverter(datetime, _dump_time, partial(_load_time, datetime)),
        _StateConverter(
            timedelta, lambda span: [span.days, span.seconds, span.microseconds], lambda parts: timedelta(*parts)
        ),
    )
}
_STANDARD_BY_TAG = {kind.__name__: converter for kind, converter in _STANDARD.items()}


@lru_cache(CONVERTERS_MAX)
def _converter(kind: type[Any]) -> _StateConverter:
    """Returns the converter for instances of `kind`. Raises: `TypeError` with the reason if there is none."""
    if hasattr(kind, "get_secret_value"):
        raise TypeError(f"{kind.__name__} is a secret, and the cache is not encrypted")
    if hasattr(kind, "__mapper__"):
        raise TypeError(f"{kind.__name__} belongs to a database session")
    if has_attribute_state(kind):
        return _StateConverter(kind, attribute_state, partial(_from_attribute_state, kind))
    if _is_record(kind):
        return _StateConverter(kind, list, kind._make)
    if issubclass(kind, Enum):
        return _StateConverter(kind, lambda member: member.value, kind)
    return next((_STANDARD[base] for base in kind.__mro__ if base in _STANDARD), None) or _pydantic_converter(kind)


def _pydantic_converter(kind: type) -> _StateConverter:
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
    return _StateConverter(kind, partial(adapter.dump_python, mode="json"), adapter.validate_python)


def _is_model(kind: type) -> bool:
    return hasattr(kind, "model_construct")


def _is_record(kind: type) -> bool:
    return has_attribute_state(kind) or (issubclass(kind, tuple) and hasattr(kind, "_make"))


def has_attribute_state(kind: type) -> bool:
    """Returns whether `kind` is a pydantic model or a dataclass, and so is fully described by `attribute_state`."""
    # A base class that is written in C, such as `dict`, has state outside the attributes, and a `__new__` of its own.
    return _is_model(kind) or (dataclasses.is_dataclass(kind) and kind.__new__ is object.__new__)


def attribute_state(value: Any) -> list[Any]:
    """Returns all attributes of a pydantic model or a dataclass, including private ones."""
    if _is_model(type(value)):
        return [vars(value), sorted(value.model_fields_set), value.__pydantic_extra__, value.__pydantic_private__]
    state: Any = object.__getstate__(value)
    attributes, slots = state if isinstance(state, tuple) else (state, {})
    # `Box[int](...)` records its type arguments in the instance.
    return [{name: item for name, item in (attributes or {}).items() if name != "__orig_class__"}, slots]


def _from_attribute_state(kind: type, state: list[Any]) -> Any:
    """Rebuilds an instance as `copy.copy` does, without running its constructor or validators again."""
    value: Any = object.__new__(kind)
    if _is_model(kind):
        attributes, fields_set, *others = state
        value.__setstate__(dict(zip(_MODEL_STATE, [attributes, set(fields_set), *others], strict=True)))
        return value
    attributes, slots = state
    if attributes:
        vars(value).update(attributes)
    for name, item in slots.items():
        object.__setattr__(value, name, item)
    return value


class _Annotation:
    """What an annotation says about a result, including the fields of all classes that it mentions."""

    def __init__(self, annotation: Any, namespace: dict[str, Any]) -> None:
        self.hint = _resolve(annotation, namespace)
        self.classes: list[type] = []
        """The classes whose instances can be stored."""
        self.problems: list[str] = []
        """Why the other classes cannot be stored."""
        self.is_json = True
        """Whether the annotation demands nothing that plain JSON lacks."""
        self._seen: list[object] = []
        self.digest = hashlib.sha256(self._describe(self.hint).encode()).hexdigest()[:16]
        """A hash of the names and types, which is the same in every process of one release."""

    def _describe(self, hint: Any) -> str:
        """Returns `hint` as text, and visits the classes in it."""
        origin, arguments = get_origin(hint), get_args(hint)
        if origin is Literal:
            return repr(arguments)
        if origin in (Union, UnionType):
            # The order is unreliable, because `typing` caches unions that differ only in it.
            return "|".join(self._describe(member) for member in sorted(arguments, key=repr))
        if origin is not None:
            if origin in (dict, Mapping) and arguments[:1] in ((int,), (float,), (bool,)):
                self.is_json = False
            return f"{self._describe(origin)}[{','.join(map(self._describe, arguments))}]"
        if isinstance(hint, str):
            return hint
        name = class_name(hint) if isinstance(hint, type) else getattr(hint, "__name__", "")
        if hint is Any or hint in self._seen:
            return name
        self._seen.append(hint)
        if isinstance(hint, type):
            self._classify(hint)
        return f"{name}({','.join(f'{label}:{self._describe(part)}' for label, part in _parts(hint).items())})"

    def _classify(self, kind: type) -> None:
        """Adds `kind` to `classes` or `problems`, unless it says too little about the class of the result."""
        if getattr(kind, "_is_protocol", False) or issubclass(kind, _JSON_TYPES):
            says_too_little = not issubclass(kind, Enum)
        else:
            says_too_little = any(issubclass(each, kind) for each in _JSON_TYPES)
            self.is_json &= says_too_little
        if says_too_little:
            return
        try:
            self.classes.append(_converter(kind).kind)
        except TypeError as error:
            # The function may return a dataclass that derives from `kind`.
            if not any(map(_is_record, type.__subclasses__(kind))) and not issubclass(set, kind):
                self.problems.append(str(error))


def _parts(hint: Any) -> dict[str, Any]:
    """Returns the annotations inside a class or an alias, by label. The members of an enum count as its parts."""
    if not isinstance(hint, type):
        # These are the targets of a `NewType` and of a `type` statement.
        try:
            target = getattr(hint, "__supertype__", None) or getattr(hint, "__value__", Any)
        except NameError:
            return {"": hint.__name__}
        return {"": _resolve(target, _module_namespace(hint))}
    if issubclass(hint, Enum):
        return {f"{member.name}={member.value!r}": Any for member in hint}
    parts = dict.fromkeys(_field_names(hint), Any)
    for base in reversed(hint.__mro__ if parts else ()):
        namespace = {base.__name__: base, **_module_namespace(base)}
        parts |= {name: _resolve(each, namespace) for name, each in _annotations_of(base).items() if name in parts}
    generic_arguments = getattr(hint, "__pydantic_generic_metadata__", {}).get("args", ())
    return parts | {str(position): _resolve(each, {}) for position, each in enumerate(generic_arguments)}


def _field_names(kind: type[Any]) -> list[str]:
    """Returns the fields of a record or a `TypedDict`. Other classes have none."""
    if _is_model(kind):
        return [*kind.model_fields, *kind.__private_attributes__]
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    return list(_annotations_of(kind) if hasattr(kind, "__total__") else kind._fields if _is_record(kind) else ())


def _module_namespace(definition: object) -> dict[str, Any]:
    return getattr(sys.modules.get(getattr(definition, "__module__", "")), "__dict__", {})


def _resolve(annotation: Any, namespace: dict[str, Any]) -> Any:
    """Evaluates the forward references in `annotation`, and strips `Annotated`. Returns a string if that fails."""
    holder = SimpleNamespace(__annotations__={"hint": annotation})
    try:
        # Names such as `Sequence` are often imported only for type checkers.
        return typing.get_type_hints(holder, vars(typing) | namespace, {})["hint"]
    except ANNOTATION_ERRORS:
        return re.sub(r" at 0x\w+", "", str(annotation))


def _matches(value: Any, hint: Any) -> bool:
    """Returns whether a value from plain JSON certainly has the type `hint`, as `[]` has the type `list[User]`."""
    origin, arguments = get_origin(hint), get_args(hint)
    if origin in (Union, UnionType):
        return any(_matches(value, member) for member in arguments)
    if isinstance(value, list) and origin in (list, Sequence, Iterable) and arguments:
        return all(_matches(item, arguments[0]) for item in value)
    if isinstance(value, dict) and origin in (dict, Mapping) and len(arguments) == 2:
        return all(_matches(key, arguments[0]) and _matches(item, arguments[1]) for key, item in value.items())
    return hint is Any or type(value) is hint or (origin is Literal and value in arguments)
