"""The JSON lines of `raftcache export` and `raftcache import`.

    {"key": {"text": "user:1"}, "value": {"b64": "/w=="}, "expire_at_ms": 1798761600000}
    {"key": {"text": "cart:1"}, "type": "hash", "elements": [["apples", "3"]], "expire_at_ms": null}

`expire_at_ms` is a time of day, or null for never. Without the field, an imported key gets its namespace's default TTL.
A key whose TTL slides also has `sliding_ttl_ms`, which is the TTL that it begins with when it is imported.

A large collection takes consecutive lines. Each but the first has its number in `part`, and each but the last has
`more`. So a line that is missing is noticed.
"""

import base64
import json
import math
from dataclasses import dataclass
from typing import Any

from raftcache.rdb.parts import (
    COLLECTION_TYPES,
    CollectionPart,
    ConsumerState,
    Element,
    GroupState,
    PendingState,
    StreamMetadata,
    split_id,
)
from raftcache.statemachine.model.ttl import EXPIRY_MS_MAX, TIME_OF_DAY_MS_MIN, TTL_MS_MAX
from raftcache.toolkit.output import bytes_document, printable

_TYPES = (*COLLECTION_TYPES, "bitmap")
_VALUE_FIELDS = {"key", "value", "expire_at_ms", "sliding_ttl_ms"}
_PART_FIELDS = {"key", "type", "elements", "expire_at_ms", "sliding_ttl_ms", "part", "more", "changed"}
_STREAM_FIELDS = {"last_id", "entries_added", "max_deleted_id", "groups"}


@dataclass(slots=True)
class KeyLine:
    """One line of an export: a key with its plain value, or with a part of its collection."""

    key: bytes
    content: bytes | CollectionPart
    expire_at_ms: int | None = None
    """When the key expires, in milliseconds since 1970. None means never, unless `has_default_ttl` is set."""
    has_default_ttl: bool = False
    sliding_ttl_ms: int = 0
    """The duration to which a read resets the key's TTL, or 0 if the TTL does not slide."""


def encode_line(line: KeyLine) -> str:
    """Returns `line` as the JSON object that `raftcache export` prints, without a newline."""
    content = line.content
    fields = {"value": bytes_document(content)} if isinstance(content, bytes) else _part_fields(content)
    sliding = {"sliding_ttl_ms": line.sliding_ttl_ms} if line.sliding_ttl_ms else {}
    return json.dumps({"key": bytes_document(line.key), **fields, "expire_at_ms": line.expire_at_ms, **sliding})


def _part_fields(part: CollectionPart) -> dict[str, Any]:
    """Returns the JSON fields for a part of a collection. UTF-8 elements become plain strings, to keep lines short."""
    elements: list[list[Any]]
    if part.type == "bitmap":  # As text, a zero byte would take six characters.
        elements = [[int(offset), {"b64": base64.b64encode(data).decode()}] for offset, data in part.elements]
    else:
        elements = [[_short_document(word) for word in element] for element in part.elements]
    fields: dict[str, Any] = {
        "type": part.type,
        "elements": [word for (word,) in elements] if part.type in ("set", "list") else elements,
    }
    optional = {"part": part.number, "more": part.more, "changed": part.changed}
    fields |= {name: value for name, value in optional.items() if value}
    if (state := part.stream) is not None:
        fields |= {"last_id": state.last_id.decode(), "entries_added": state.entries_added}
        fields["max_deleted_id"] = state.max_deleted_id and state.max_deleted_id.decode()
        if state.groups:
            fields["groups"] = [
                dict(zip(group._fields, _nested_document(group), strict=True)) for group in state.groups
            ]
    return fields


def _nested_document(value: Any) -> Any:
    """Returns a number, bytes, or nested sequences of them in the types of JSON."""
    if isinstance(value, bytes):
        return _short_document(value)
    return value if isinstance(value, int) else [_nested_document(each) for each in value]


def _short_document(data: bytes) -> str | dict[str, str]:
    """Returns bytes as a string if they are valid UTF-8, and otherwise as `{"b64": ...}`."""
    document = bytes_document(data)
    return document.get("text", document)


def parse_line(text: str) -> KeyLine:
    """Parses one line. Raises: `ValueError` if it is malformed; `RecursionError` if it is nested too deeply."""
    fields = json.loads(text)
    names = fields.keys() if isinstance(fields, dict) else set()
    if not ({"key", "value"} <= names <= _VALUE_FIELDS or {"key", "type", "elements"} <= names):
        raise ValueError(
            'a line must be an object with "key", either "value" or "type" and "elements", and optionally '
            '"expire_at_ms" and "sliding_ttl_ms"'
        )
    key, at_ms = _parse_bytes(fields["key"]), fields.get("expire_at_ms")
    if at_ms is not None and type(at_ms) is not int:
        raise ValueError('"expire_at_ms" must be null, or a whole number without quotes or a decimal point')
    if at_ms is not None:
        _check_expiry("the key", at_ms)
    sliding_ms = fields.get("sliding_ttl_ms")
    if sliding_ms is not None and not (type(sliding_ms) is int and 0 < sliding_ms <= TTL_MS_MAX):
        raise ValueError('"sliding_ttl_ms" must be null, or a whole number of milliseconds from 1 to 100 years')
    if not key:
        raise ValueError("the key is empty")
    content = _parse_part(key, fields) if "type" in fields else _parse_bytes(fields["value"])
    return KeyLine(key, content, at_ms, "expire_at_ms" not in fields and not sliding_ms, sliding_ms or 0)


def _check_expiry(subject: str, at_ms: int) -> None:
    """Raises `ValueError` unless `at_ms` is a time in milliseconds. One in seconds would seem to have passed long ago."""
    if not TIME_OF_DAY_MS_MIN <= at_ms <= EXPIRY_MS_MAX:
        raise ValueError(
            f"{subject} is to expire at {at_ms}, which is before the year 2001 or too large: "
            "count milliseconds since 1970"
        )


def _parse_part(key: bytes, fields: dict[str, Any]) -> CollectionPart:
    """Parses the JSON object of a line that holds a part of a collection. Raises: `ValueError`."""
    name, elements, number = fields["type"], fields["elements"], fields.get("part", 0)
    if name not in _TYPES:
        raise ValueError(f'"type" must be one of {", ".join(_TYPES)}')
    if unknown := fields.keys() - _PART_FIELDS - (_STREAM_FIELDS if name == "stream" else set()):
        raise ValueError(f'a {name} has no field "{min(unknown)}"')
    if not isinstance(elements, list) or not (elements or (name == "stream" and "last_id" in fields)):
        raise ValueError('"elements" must be a list, which can be empty only in a stream with "last_id"')
    added, deleted = fields.get("entries_added"), fields.get("max_deleted_id")
    if not isinstance(number, int) or not (added is None or (isinstance(added, int) and 0 <= added < 1 << 63)):
        raise ValueError('"part" and "entries_added" must be whole numbers')
    parsed = [_parse_element(name, each) for each in elements]
    part = CollectionPart(key, name, parsed, number, bool(fields.get("more")), bool(fields.get("changed")))
    if "last_id" in fields:
        deleted_id, groups = None if deleted is None else _parse_bytes(deleted), fields.get("groups", [])
        try:
            part.stream = StreamMetadata(
                _parse_bytes(fields["last_id"]), added, deleted_id, list(map(_parse_group, groups))
            )
        except (TypeError, KeyError) as error:
            raise ValueError(
                f'each item of "groups" must have {", ".join(GroupState._fields)}, as in an export'
            ) from error
    return part


def _parse_group(fields: dict[str, Any]) -> GroupState:
    """Parses a consumer group. Raises: `ValueError`, `TypeError`, `KeyError`."""

    def number(value: Any) -> int:
        if not isinstance(value, int) or not -1 <= value < 1 << 63:
            raise ValueError("the counts and times of a consumer group must be whole numbers of at least -1")
        return value

    consumers = [ConsumerState(_parse_bytes(name), *map(number, times)) for name, *times in fields["consumers"]]
    pending = [
        PendingState(_parse_bytes(entry_id), _parse_bytes(consumer), *map(number, numbers))
        for entry_id, consumer, *numbers in fields["pending"]
    ]
    name, last_id = _parse_bytes(fields["name"]), _parse_bytes(fields["last_id"])
    if any(each.deliveries < 0 for each in pending):
        raise ValueError("the delivery count of a pending entry must not be negative")
    try:
        for entry_id in (last_id, *(each.id for each in pending)):
            split_id(entry_id)
    except ValueError as error:
        raise ValueError(f"{printable(entry_id[:80])} is not a stream id such as 5-1") from error
    return GroupState(name, last_id, number(fields["entries_read"]), consumers, pending)


def _parse_element(type_name: str, field: object) -> Element:
    """Parses one element of a collection. Raises: `ValueError`.

    A score that is not a number is refused here. By the time the server refused it, the import would already have
    deleted the old key.
    """
    match type_name, field:
        case "set" | "list", _:
            return [_parse_bytes(field)]
        case "hash", [name, value]:
            return [_parse_bytes(name), _parse_bytes(value)]
        case "hash", [name, value, str() | int() as at_ms]:
            _check_expiry(f"the field {printable(_parse_bytes(name)[:80])}", int(at_ms))
            return [_parse_bytes(name), _parse_bytes(value), b"%d" % int(at_ms)]
        case "zset", [member, str() | int() | float() as score] if not math.isnan(float(str(score))):
            return [_parse_bytes(member), repr(float(str(score))).encode()]
        case "bitmap", [int(offset), data] if 0 <= offset < 1 << 63 and (parsed := _parse_bytes(data)):
            return [b"%d" % offset, parsed]
        case "stream", [_, _, _, *rest] as entry if len(rest) % 2 == 0:
            return [_parse_bytes(word) for word in entry]
        case _:
            raise ValueError(
                "elements must be [FIELD, VALUE] or [FIELD, VALUE, EXPIRE_AT_MS] in a hash, [MEMBER, SCORE] in a zset, "
                "[OFFSET, BYTES] in a bitmap, and [ID, FIELD, VALUE, ...] in a stream"
            )


def _parse_bytes(field: object) -> bytes:
    """Parses a key or value: a string, `{"text": ...}` or `{"b64": ...}`. Raises: `ValueError`."""
    match field:
        case str(text) | {"text": str(text)}:
            return text.encode()
        case {"b64": str(encoded)}:
            return base64.b64decode(encoded, validate=True)
        case int() | float():
            raise ValueError(f'keys and values must be strings: write "{json.dumps(field)}", with the quotes')
        case _:
            raise ValueError('keys and values must be "...", {"text": "..."} or {"b64": "..."}')
