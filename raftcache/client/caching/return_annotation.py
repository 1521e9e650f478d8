"""Reads the return annotation of a `@cached` function: which classes it names, and whether it has changed."""

import dataclasses
import hashlib
import inspect
import re
import sys
import typing
from enum import Enum
from functools import partial
from types import SimpleNamespace, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from raftcache.client.caching.module_names import class_name
from raftcache.client.caching.object_state import is_model, is_named_tuple

if sys.version_info >= (3, 14):
    from annotationlib import Format, get_annotations

    _annotations_of = partial(get_annotations, format=Format.FORWARDREF)
else:
    _annotations_of = inspect.get_annotations

ANNOTATION_ERRORS = (NameError, AttributeError, SyntaxError, TypeError, LookupError, ValueError)
"""What evaluating an annotation raises if it is no type, or uses a name that is not defined at run time."""


class Annotation:
    """What an annotation says about a result, including the fields of all classes that it mentions."""

    def __init__(self, annotation: Any, namespace: dict[str, Any]) -> None:
        self._seen: list[object] = []
        text = self._describe(_resolve(annotation, namespace))
        self.digest = hashlib.sha256(text.encode()).hexdigest()[:16]
        """A hash of the names and types, which is the same in every process of one release."""
        self.classes = [hint for hint in self._seen if isinstance(hint, type)]

    def _describe(self, hint: Any) -> str:
        """Returns `hint` as text, and visits the classes in it."""
        origin, arguments = get_origin(hint), get_args(hint)
        if origin is Literal:
            return repr(arguments)
        if origin is Annotated:
            # Plain metadata may be a unit. The text of other objects, such as validators, differs between processes.
            labels = [each for each in arguments[1:] if isinstance(each, str | int | float | Enum)]
            return self._describe(arguments[0]) + "".join(map(ascii, labels))
        if origin in (Union, UnionType):
            # The order is unreliable, because `typing` caches unions that differ only in it.
            return "|".join(self._describe(member) for member in sorted(arguments, key=repr))
        if origin is not None:
            return f"{self._describe(origin)}[{','.join(map(self._describe, arguments))}]"
        if isinstance(hint, str):
            return hint
        name = class_name(hint) if isinstance(hint, type) else getattr(hint, "__name__", "")
        if hint is Any or hint in self._seen:
            return name
        self._seen.append(hint)
        return f"{name}({','.join(f'{label}:{self._describe(part)}' for label, part in _parts(hint).items())})"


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
    parts |= {f"{name}?": Any for name in sorted(getattr(hint, "__optional_keys__", ()))}
    generic_arguments = getattr(hint, "__pydantic_generic_metadata__", {}).get("args", ())
    return parts | {str(position): _resolve(each, {}) for position, each in enumerate(generic_arguments)}


def _field_names(kind: type[Any]) -> list[str]:
    """Returns the fields of a record or a `TypedDict`. Other classes have none."""
    if is_model(kind):
        return [*kind.model_fields, *kind.__private_attributes__]
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    return list(_annotations_of(kind) if hasattr(kind, "__total__") else kind._fields if is_named_tuple(kind) else ())


def _module_namespace(definition: object) -> dict[str, Any]:
    return getattr(sys.modules.get(getattr(definition, "__module__", "")), "__dict__", {})


def _resolve(annotation: Any, namespace: dict[str, Any]) -> Any:
    """Evaluates the forward references in `annotation`. Returns a string if that fails."""
    holder = SimpleNamespace(__annotations__={"hint": annotation})
    try:
        # Names such as `Sequence` are often imported only for type checkers.
        return typing.get_type_hints(holder, vars(typing) | namespace, {}, include_extras=True)["hint"]
    except ANNOTATION_ERRORS:
        return re.sub(r" at 0x\w+", "", str(annotation))
