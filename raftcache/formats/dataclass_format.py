"""`DataclassFormat`: a private format for dataclasses of compiled modules, such as operations and results.

Compiled code reads a field of its own dataclasses in 5 ns and tests their class in 2 ns. With a msgspec `Struct` that
takes 26 ns and 108 ns, which adds up on the data path. So these classes stay dataclasses, and a `Struct` is derived from
the fields of each. A value is a MessagePack array: the tag of its class, and then its fields in order.

Rules for the fields:
- An `int` or an id has the range of `U64`, unless its annotation or `_NARROW_IDS` gives another.
- A field may hold other dataclasses, also in lists, tuples and unions. A base class stands for its tagged subclasses.
  No class may contain itself, so nesting is bounded.
- A `Local` field is left out, and has its default after decoding.
- A tagged class may define `check_fields`, which raises `ValueError` if its fields contradict each other.

Encoding checks all that decoding does, because a log entry that cannot be decoded would stop every replica.

Caveat: mypyc erases the types of fields, and `deploy/spell_out.py` restores them at the end of their module. So a format
cannot be built in the module of its classes.
"""

import sys
from collections.abc import Mapping
from dataclasses import MISSING, fields, is_dataclass
from functools import reduce
from operator import or_
from types import SimpleNamespace, UnionType
from typing import Annotated, Any, Final, Generic, TypeVar, Union, get_args, get_origin, get_type_hints

from msgspec import ValidationError, convert, defstruct
from msgspec.structs import astuple

from raftcache.formats.struct_format import LOCAL, U16, U32, U64, Format, MalformedBytes, Packed
from raftcache.model.ids import ShardId, Slot, UserId

T = TypeVar("T")

_NARROW_IDS: Final[dict[object, object]] = {Slot: U16, ShardId: U32, UserId: U32}
_TAG_ATTRIBUTE: Final = "format_tag"
"""The name of the class attribute that holds a class's tag. msgspec uses it to tell the members of a union apart."""


class _ClassLayout:
    """Describes how to rebuild a dataclass instance from the msgspec `Struct` generated for its class."""

    def __init__(self, kind: Any) -> None:
        self.kind = kind
        self.check_fields: Any = getattr(kind, "check_fields", None)
        self.struct: Any = None
        self.has_declared_structs = False
        """Whether a field holds a hand-written `Struct`. msgspec validates those only when decoding, so `encode` must
        then decode its own output as a check.
        """
        self.nested: list[tuple[int, object, object]] = []
        """The encoded fields that hold dataclasses, and so must be converted after decoding. Each item is `(position,
        default as Struct, default as dataclass)`. A field that equals its default needs no conversion.
        """
        self.local: list[tuple[int, object]] = []
        """The position and default of each `Local` field. Such fields are not encoded, so decoding inserts their
        defaults. Those after the last encoded field need no entry.
        """


class DataclassFormat(Generic[T]):
    """Encodes and decodes dataclass instances, through a msgspec `Struct` that it derives from each class. `kinds` maps
    the tags in the encoding to the dataclasses. `what` names a value in error messages.
    """

    def __init__(self, what: str, kinds: Mapping[int, type]) -> None:
        self._what = what
        self._tags = {kind: tag for tag, kind in kinds.items()}
        self._by_class: dict[object, _ClassLayout] = {}
        self._by_struct: dict[object, _ClassLayout] = {}
        for tag, kind in kinds.items():
            setattr(kind, _TAG_ATTRIBUTE, tag)
        self._by_tag = {tag: self._layout_of(kind) for tag, kind in kinds.items()}
        structs: Format[Any] = Format(what, reduce(or_, [layout.struct for layout in self._by_tag.values()]))
        self._encode = structs.encode
        self._decode = structs.decode

    def encode(self, value: T) -> bytes:
        """Returns the bytes of `value`. Raises: `ValueError` if they could not be decoded again."""
        layout = self._by_tag[getattr(value, _TAG_ATTRIBUTE)]
        try:
            if layout.check_fields is not None:
                layout.check_fields(value)
            data = self._encode(convert(value, layout.struct, from_attributes=True))
            if layout.has_declared_structs:
                self._decode(data)
            return data
        except (ValidationError, ValueError, OverflowError) as error:
            raise ValueError(f"{type(value).__name__} cannot be encoded: {error}") from error

    def decode(self, data: bytes | memoryview) -> T:
        """Returns the value in `data`. Raises: `MalformedBytes` unless `data` is exactly one valid value."""
        decoded = self._decode(data)
        try:
            value: T = self._build(decoded)
        except ValueError as error:
            raise MalformedBytes(f"{self._what} is malformed: {error}") from error
        return value

    def _build(self, decoded: Any) -> Any:
        """Returns `decoded` with each derived `Struct` in it replaced by its dataclass."""
        if isinstance(decoded, list):
            return [self._build(item) for item in decoded]
        if isinstance(decoded, tuple):
            return tuple([self._build(item) for item in decoded])
        layout = self._by_struct.get(type(decoded))
        if layout is None:
            return decoded
        values: Any = astuple(decoded)
        if layout.nested or layout.local:
            items = values = list(values)
            for at, decoded_default, default in layout.nested:
                items[at] = default if items[at] == decoded_default else self._build(items[at])
            for at, default in layout.local:
                items.insert(at, default)
        value = layout.kind(*values)
        if layout.check_fields is not None:
            layout.check_fields(value)
        return value

    def _layout_of(self, kind: Any) -> _ClassLayout:
        """Returns the layout of the dataclass `kind`, and derives it at the first call."""
        if kind in self._by_class:
            return self._by_class[kind]
        layout, types = _ClassLayout(kind), _field_types(kind)
        encoded: list[tuple[str, Any]] = []
        skipped: list[tuple[int, object]] = []
        for at, field in enumerate(fields(kind)):
            if LOCAL in get_args(types[field.name]):
                skipped.append((at, field.default))
                continue
            layout.local = skipped.copy()
            derived = self._derive(types[field.name])
            inner = [self._by_struct.get(struct) for struct in _structs_in(derived)]
            layout.has_declared_structs |= any(each is None or each.has_declared_structs for each in inner)
            if any(inner):
                default: Any = field.default
                decoded = default if default is MISSING else convert(default, derived, from_attributes=True)
                layout.nested.append((len(encoded), decoded, default))
            encoded.append((field.name, derived))
        tag = self._tags.get(kind)
        tag_field = None if tag is None else _TAG_ATTRIBUTE
        layout.struct = defstruct(kind.__name__, encoded, bases=(Packed,), tag=tag, tag_field=tag_field, gc=False)
        self._by_class[kind] = self._by_struct[layout.struct] = layout
        return layout

    def _derive(self, declared: Any) -> Any:
        """Returns the type with which msgspec checks a field of the type `declared`."""
        origin: Any = get_origin(declared)
        if origin is Annotated:
            return declared
        if origin is not None:
            members = tuple([self._derive(member) for member in get_args(declared)])
            if origin in (Union, UnionType):
                return reduce(or_, members)
            container = origin[members]
            has_dataclasses = any(struct in self._by_struct for struct in _structs_in(container))
            assert origin in (list, tuple) or not has_dataclasses, (
                f"{declared} cannot be decoded: use a list or a tuple"
            )
            return container
        if getattr(declared, "__supertype__", declared) is int:
            return _NARROW_IDS.get(declared, U64)
        if is_dataclass(declared):
            return self._layout_of(declared).struct
        subclasses = [self._layout_of(kind).struct for kind in self._tags if declared in kind.__mro__]
        return reduce(or_, subclasses) if subclasses else declared


def _structs_in(derived: Any) -> list[Any]:
    """Returns the `Struct` classes that occur in the type `derived`, such as `A` and `B` in `list[A | B]`."""
    if hasattr(derived, "__struct_fields__"):
        return [derived]
    return [struct for member in get_args(derived) for struct in _structs_in(member)]


def _field_types(kind: Any) -> dict[str, Any]:
    """Returns the type of each field of the dataclass `kind`. In the compiled build they are stored as source text."""
    declared = SimpleNamespace(__annotations__={field.name: field.type for field in fields(kind)})
    return get_type_hints(declared, vars(sys.modules[kind.__module__]), include_extras=True)
