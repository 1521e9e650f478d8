"""How commands print: tables for people, JSON for programs, and raw bytes for pipes.

Rules of this file:
- Results go to standard output. Progress, notes and errors go to standard error.
- JSON output is one object with a `schema`, such as `raftcache.status/v1`. Within a version, fields are only added.
  Integers that may exceed 53 bits (ids, revisions, indexes, terms, users' numbers) are *strings*, because jq and
  JavaScript would round them.
- Bytes in JSON are `{"text": ...}` if they are UTF-8, and `{"b64": ...}` otherwise.
- Stored data is escaped on a terminal, which would obey its control characters.
- Times are in UTC, like those in the nodes' logs.
"""

import base64
import json
import sys
from collections.abc import Callable, Mapping, MutableSequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Literal, TypeVar

import click

from raftcache.toolkit.exits import CliError

if TYPE_CHECKING:
    from google.protobuf.message import Message

TABLE, JSON = "table", "json"

Document = dict[str, Any]
Decorated = TypeVar("Decorated", bound=Callable[..., Any])


def output_option(function: Decorated) -> Decorated:
    """Adds `-o table|json` to a command, which gets it as the parameter `output`."""
    return click.option(
        "-o",
        "--output",
        type=click.Choice([TABLE, JSON]),
        default=TABLE,
        show_default=True,
        help="Output format.",
    )(function)


def show(output: str, schema: str, document: Document, text: str | None) -> None:
    """Prints a command's result in the format `output`: `document` as JSON, or else `text` unless that is None."""
    if output == JSON:
        write_json(schema, document)
    elif text is not None:
        click.echo(text)


def write_json(schema: str, document: Document) -> None:
    """Prints `document` as one line of JSON, whose first field is `"schema": "raftcache.<schema>/v1"`."""
    click.echo(json.dumps({"schema": f"raftcache.{schema}/v1", **document}, ensure_ascii=not output_is_unicode()))


def output_is_unicode() -> bool:
    """Returns whether standard output can encode every character. Otherwise it prints some as question marks."""
    return (getattr(sys.stdout, "encoding", None) or "utf-8").lower().startswith("utf")


def as_document(
    message: "Message",
    /,
    *,
    nullable: tuple[str, ...] = (),
    omit: tuple[str, ...] = (),
    **given: object,
) -> Document:
    """Converts a protobuf message to a JSON document. Fields in `omit` are left out, and `given` replaces or adds
    fields.

    An unset optional field becomes None, and so does a field in `nullable` that is 0 or empty. 64-bit integers become
    strings. A bytes field must be in `given` or `omit`, because it may hold a secret.
    """
    document: Document = {}
    for field in message.DESCRIPTOR.fields:
        name, value = field.name, getattr(message, field.name)
        if name in omit:
            continue
        if name in given or (field.has_presence and not message.HasField(name)) or (name in nullable and not value):
            document[name] = None
        else:
            document[name] = _json_value(field, value)
    return document | given


def _json_value(field: Any, value: Any) -> object:
    """Converts the value of a protobuf field, or one of its elements, to JSON. `field` is the field's descriptor."""
    assert field.type != field.TYPE_BYTES, f"{field.full_name} may hold a secret"
    if isinstance(value, Mapping):
        values = field.message_type.fields_by_name["value"]
        return {key: _json_value(values, value[key]) for key in sorted(value)}
    if isinstance(value, MutableSequence):
        return [_json_value(field, each) for each in value]
    if field.message_type is not None:
        return as_document(value)
    return str(value) if field.cpp_type in (field.CPPTYPE_INT64, field.CPPTYPE_UINT64) else value


def note(text: str) -> None:
    """Prints a line for the user to standard error. Raises: `OSError` if that is closed, which ends most commands."""
    click.echo(text, err=True)


def note_if_possible(text: str) -> None:
    """Prints a `note`, unless standard error is closed. Ctrl-C also ends a `tee`, and the command may have to finish."""
    with suppress(OSError):
        note(text)


def join_names(names: list[str], shown_max: int = 5) -> str:
    """Joins the first few names with commas, and adds how many more there are."""
    more = len(names) - shown_max
    return ", ".join(names[:shown_max]) + (f" and {more} more" if more > 0 else "")


def plural(count: int, noun: str) -> str:
    """Returns a count with its noun in the right number, as in `1 key` or `2,000 keys`."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def bytes_document(data: bytes) -> dict[str, str]:
    """Returns bytes as `{"text": ...}` if they are valid UTF-8, and otherwise as `{"b64": ...}`."""
    try:
        return {"text": data.decode()}
    except UnicodeDecodeError:
        return {"b64": base64.b64encode(data).decode()}


def printable(data: bytes, *, lines: bool = False) -> str:
    """Returns bytes as text that is safe for a terminal, with everything unprintable escaped. `lines` lets newlines and
    tabs through.

    If anything is escaped, backslashes are doubled, so that the result is unambiguous.
    """
    try:
        text = data.decode("utf-8" if output_is_unicode() else "ascii")
    except UnicodeDecodeError:
        return "".join(_escape_byte(byte) for byte in data)
    if all(character.isprintable() or (lines and character in "\n\t") for character in text):
        return text
    return "".join(_escape_character(character) for character in text)


def _escape_byte(byte: int) -> str:
    """Returns a byte as text, escaped if it is a backslash or not printable ASCII."""
    if byte == 0x5C:
        return "\\\\"
    return chr(byte) if 0x20 <= byte < 0x7F else f"\\x{byte:02x}"


def _escape_character(character: str) -> str:
    if character == "\\":
        return "\\\\"
    return character if character.isprintable() else ascii(character)[1:-1]


def write_value(value: bytes) -> None:
    """Writes a stored value to standard output: escaped on a terminal, and otherwise exactly, without a newline."""
    if sys.stdout is None:
        raise CliError("there is no standard output to write the value to")
    if not sys.stdout.isatty():
        sys.stdout.buffer.write(value)
        sys.stdout.buffer.flush()
        return
    shown = printable(value, lines=True)
    click.echo(shown)
    if shown.encode() != value:
        note(f"({len(value)} bytes, shown with escapes; use a pipe or -o json for the exact bytes)")


def format_timestamp(time_ms: int, precision: Literal["seconds", "milliseconds"] = "milliseconds") -> str:
    """Formats milliseconds since 1970 in RFC 3339 and UTC, as in `2026-01-31T09:30:00.250Z`."""
    return datetime.fromtimestamp(time_ms / 1000, tz=UTC).isoformat(timespec=precision).replace("+00:00", "Z")


def format_age(passed_ms: int) -> str:
    """Formats a duration in milliseconds roughly, as in `90s`, `12m` or `3d`."""
    seconds = max(0, passed_ms) // 1000
    for unit, length in (("d", 86_400), ("h", 3_600), ("m", 60)):
        if seconds >= 2 * length:
            return f"{seconds // length}{unit}"
    return f"{seconds}s"


def format_bytes(count: int) -> str:
    """Formats a number of bytes in a binary unit, as in `1.5GiB`."""
    power = min(4, max(0, count.bit_length() - 1) // 10)
    return f"{round(count / 1024**power, 1):g}{('B', 'KiB', 'MiB', 'GiB', 'TiB')[power]}"
