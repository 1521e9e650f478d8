"""Converts between records (dataclasses and msgspec structs) and protobuf messages, by the names of their fields.

A field that both sides declare needs no code. A field that only one side declares must be named by the caller, or every
conversion fails an assertion. So no field is lost unnoticed, and none is sent that the `.proto` file does not list.
"""

from functools import cache
from typing import Any, TypeVar

from google.protobuf.message import Message

M = TypeVar("M", bound=Message)
Record = TypeVar("Record")


def to_message(kind: type[M], /, *records: object, omit: tuple[str, ...] = (), **given: object) -> M:
    """Builds a protobuf message of type `kind`. A field that is not `given` is copied from the attribute of the same
    name in one of `records`.

    `omit` names the records' fields that are not copied. A value of None leaves a field unset.
    """
    message_type: type = kind
    for name, position in _fields_to_copy(message_type, tuple(map(type, records)), omit, tuple(given)):
        given[name] = getattr(records[position], name)
    return kind(**given)


def from_message(kind: type[Record], message: Message, /, omit: tuple[str, ...] = (), **given: object) -> Record:
    """Builds a dataclass or struct of type `kind`. A field that is not `given` is copied from `message`, and an unset
    optional one becomes None. `omit` names the message's fields that are not copied.
    """
    for field in message.DESCRIPTOR.fields:
        if field.name not in given and field.name not in omit:
            unset = field.has_presence and not message.HasField(field.name)
            given[field.name] = None if unset else getattr(message, field.name)
    unmatched = _field_names(kind) ^ given.keys()
    assert not unmatched, f"only one of {kind.__name__} and its message has {sorted(unmatched)}"
    return kind(**given)


@cache
def _fields_to_copy(
    kind: type[Message], records: tuple[type, ...], omit: tuple[str, ...], given: tuple[str, ...]
) -> list[tuple[str, int]]:
    """Returns `(name, index)` for each field of the message type `kind` that is not in `given`. The field's value comes
    from `records[index]`.
    """
    wanted = set(kind.DESCRIPTOR.fields_by_name)
    lost = {name for record in records for name in _field_names(record)}.difference(wanted, omit)
    assert not lost, f"the message {kind.__name__} lacks {sorted(lost)}: add them to it, or to `omit`"
    copied = []
    for name in wanted.difference(given):
        assert name not in omit, f"{kind.__name__}.{name} must not be copied"
        owners = [at for at, record in enumerate(records) if name in _field_names(record) or hasattr(record, name)]
        assert len(owners) == 1, f"{len(owners)} records have a value for {kind.__name__}.{name}"
        copied.append((name, owners[0]))
    return copied


def _field_names(record: Any) -> set[str]:
    return set(getattr(record, "__struct_fields__", None) or record.__dataclass_fields__)
