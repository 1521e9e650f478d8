"""Reads and restores the attributes of an object, without running the code of its class."""

import dataclasses
from typing import Any

_MODEL_STATE = ("__dict__", "__pydantic_fields_set__", "__pydantic_extra__", "__pydantic_private__")


def is_model(kind: type) -> bool:
    """Returns whether `kind` is a pydantic model."""
    return hasattr(kind, "model_construct")


def is_named_tuple(kind: type) -> bool:
    return issubclass(kind, tuple) and hasattr(kind, "_fields")


def has_attribute_state(kind: type) -> bool:
    """Returns whether `kind` is a pydantic model or a dataclass, and so is fully described by `attribute_state`."""
    # A base class that is written in C, such as `dict`, has state outside the attributes, and a `__new__` of its own.
    return is_model(kind) or (dataclasses.is_dataclass(kind) and kind.__new__ is object.__new__)


def attribute_state(value: Any) -> list[Any]:
    """Returns all attributes of an object, including private ones. The first item is its `__dict__`."""
    if is_model(type(value)):
        return [vars(value), sorted(value.model_fields_set), value.__pydantic_extra__, value.__pydantic_private__]
    state: Any = object.__getstate__(value)
    attributes, slots = state if isinstance(state, tuple) else (state, {})
    attributes = dict(attributes or {})
    # `Box[int](...)` records its type arguments in the instance.
    attributes.pop("__orig_class__", None)
    return [attributes, slots]


def attributes_of(value: Any) -> dict[str, Any]:
    """Returns the attributes in `attribute_state` by name."""
    return {name: item for part in attribute_state(value) if isinstance(part, dict) for name, item in part.items()}


def with_attribute_state(value: Any, state: list[Any]) -> Any:
    """Gives a new object its attributes as `copy.copy` does, without running validators again, and returns it."""
    if is_model(type(value)):
        attributes, fields_set, *others = state
        value.__setstate__(dict(zip(_MODEL_STATE, [attributes, set(fields_set), *others], strict=True)))
        return value
    attributes, slots = state
    if attributes:
        vars(value).update(attributes)
    for name, item in slots.items():
        object.__setattr__(value, name, item)
    return value
