"""How commands print: tables for people, JSON for programs, and raw bytes for pipes.

Rules of this file:
- Results go to standard output. Progress, notes and errors go to standard error.
- A table has headings in capitals, aligned columns and no borders, so that grep and awk work on it.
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
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import Any, TypeVar

import click

from raftcache.cli.toolkit.exits import CliError

TABLE, JSON = "table", "json"

Document = dict[str, Any]
Decorated = TypeVar("Decorated", bound=Callable[..., Any])


def output_option(function: Decorated) -> Decorated:
    """Adds `-o table|json`, as the parameter `output`."""
    return click.option(
        "-o",
        "--output",
        type=click.Choice([TABLE, JSON]),
        default=TABLE,
        show_default=True,
        help="Output format.",
    )(function)


def write_json(schema: str, document: Document) -> None:
    """Prints `document` as one line of JSON, whose first field is `"schema": "raftcache.<schema>/v1"`."""
    click.echo(json.dumps({"schema": f"raftcache.{schema}/v1", **document}, ensure_ascii=False))


def note(text: str) -> None:
    """Prints a line for the user to standard error. Raises: `OSError` if that is closed, which ends most commands."""
    click.echo(text, err=True)


def plural(count: int, noun: str) -> str:
    """Returns a count with its noun in the right number, as in `1 key` or `2,000 keys`."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def table(headings: Sequence[str], rows: Sequence[Sequence[object]], *, right: frozenset[int] = frozenset()) -> str:
    """Returns the rows as aligned columns below their headings. The columns whose indexes are in `right` are aligned to
    the right.
    """
    cells = [[str(heading) for heading in headings], *([str(cell) for cell in row] for row in rows)]
    widths = [max(len(row[column]) for row in cells) for column in range(len(headings))]
    lines = []
    for row in cells:
        parts = [
            cell.rjust(width) if column in right else cell.ljust(width)
            for column, (cell, width) in enumerate(zip(row, widths, strict=True))
        ]
        lines.append("  ".join(parts).rstrip())
    return "\n".join(lines)


def bytes_document(data: bytes) -> dict[str, str]:
    """Returns bytes in their JSON form: `{"text": ...}` if they are valid UTF-8, otherwise `{"b64": ...}`."""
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
        text = data.decode()
    except UnicodeDecodeError:
        return "".join(_escape_byte(byte) for byte in data)
    if all(character.isprintable() or (lines and character in "\n\t") for character in text):
        return text
    return "".join(_escape_character(character) for character in text)


def _escape_byte(byte: int) -> str:
    """Returns a byte as text for a terminal: printable ASCII as it is, a backslash doubled, and anything else as a
    hexadecimal escape.
    """
    if byte == 0x5C:
        return "\\\\"
    return chr(byte) if 0x20 <= byte < 0x7F else f"\\x{byte:02x}"


def _escape_character(character: str) -> str:
    """Returns a character as text for a terminal: as it is if it is printable, a backslash doubled, and anything else
    as a Python escape.
    """
    if character == "\\":
        return "\\\\"
    return character if character.isprintable() else ascii(character)[1:-1]


def write_value(value: bytes) -> None:
    """Writes a stored value to standard output: escaped on a terminal, and otherwise as its exact bytes without a
    newline.
    """
    if sys.stdout is None:
        raise CliError("there is no standard output to write the value to")
    if not sys.stdout.isatty():
        sys.stdout.buffer.write(value)
        sys.stdout.buffer.flush()
        return
    shown = printable(value, lines=True)
    click.echo(shown)
    if shown.encode() != value:
        note(f"({len(value)} bytes, shown with escapes; a pipe or -o json gives them exactly)")


def format_timestamp(time_ms: int) -> str:
    """Formats milliseconds since 1970 in RFC 3339 and UTC, as in `2026-01-31T09:30:00.250Z`."""
    return datetime.fromtimestamp(time_ms / 1000, tz=UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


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
