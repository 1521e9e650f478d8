"""`raftcache txn`: reads a transaction as JSON, runs it, and prints its results.

    {"conditions": [{"key": "{u7}.name", "value": "ann"}, {"key": "{u7}.lock", "exists": false}],
     "then":       [{"put": {"key": "{u7}.name", "value": "bob"}}, {"incr": {"key": "{u7}.changes"}}],
     "otherwise":  [{"get": {"key": "{u7}.name"}}]}

Rules of this file:
- Invalid input is refused before anything is sent, with its position: `then[1].put: "value" is missing`.
- Keys and values are strings, `{"text": ...}` or `{"b64": ...}`. The output uses the last two forms.
- 64-bit numbers may be JSON numbers or strings. The output uses strings.
"""

import base64
import binascii
import difflib
import json
import math
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import click

from raftcache.cli.data.keys import entry_document
from raftcache.client import TxnResult
from raftcache.client.model import ops
from raftcache.client.model.arguments import INT64_MAX, INT64_MIN, UINT64_MAX
from raftcache.client.model.ops import Operation
from raftcache.client.model.when import Condition
from raftcache.formats.text import decode_text
from raftcache.toolkit.connect import open_client
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target, keys_options, read_file, source_name
from raftcache.toolkit.output import JSON, Document, note, output_option, plural, printable, write_json
from raftcache.toolkit.ttl_options import parse_ttl

INT_DIGITS_MAX = 20
"""The length of the longest 64-bit numbers: 18446744073709551615 and -9223372036854775808."""
COMPARISONS = ("==", "!=", ">", "<")


class OperationSyntax(NamedTuple):
    """The JSON syntax of one operation in a transaction: its required and optional fields."""

    function: str
    """The name of the function in `raftcache.ops` that builds the operation."""
    required: tuple[str, ...]
    optional: tuple[str, ...] = ()


OPERATION_SYNTAX = {
    "get": OperationSyntax("get", ("key",)),
    "put": OperationSyntax("put", ("key", "value"), ("ttl", "sliding", "keep_ttl")),
    "del": OperationSyntax("delete", ("key",)),
    "incr": OperationSyntax("incr", ("key",), ("by", "initial", "ttl", "sliding")),
    "append": OperationSyntax("append", ("key", "value"), ("ttl", "sliding")),
    "ttl": OperationSyntax("ttl", ("key",)),
    "touch": OperationSyntax("touch", ("key", "ttl"), ("sliding",)),
    "persist": OperationSyntax("persist", ("key",)),
}
PARAMETERS = {"by": "delta"}
"""Maps a JSON field to its parameter in `raftcache.ops`, where their names differ."""


@click.command()
@click.argument("file", type=click.Path(path_type=Path), required=False)
@keys_options
@output_option
def txn(file: Path | None, target: Target, output: str) -> None:
    """Run a transaction: compare, then write, atomically.

    The transaction is read as JSON from FILE or standard input. If all `conditions` are true, the operations in `then`
    run. If not, the operations in `otherwise` run and the exit code is 6. All keys must be in the same slot, so give
    them the same hash tag (a part in braces) or use a pinned namespace.

    \b
    {"conditions": [{"key": "{u7}.name", "value": "ann"},
                    {"key": "{u7}.lock", "exists": false}],
     "then":       [{"put": {"key": "{u7}.name", "value": "bob"}},
                    {"incr": {"key": "{u7}.changes", "by": 1}},
                    {"del": {"key": "{u7}.draft"}}],
     "otherwise":  [{"get": {"key": "{u7}.name"}}]}

    \b
    A condition has a key and one of
      "exists": true or false
      "value": TEXT               "version": N
      "revision": N               "create_revision": N
    and may have "compare": "==" (default), "!=", ">" or "<".
    A key or value is TEXT, {"text": TEXT} or {"b64": BASE64}.
    More operations: append, ttl, touch, persist. Writes accept "ttl": "10m".

    \b
    raftcache txn rename.json
    echo '{"then": [{"put": {"key": "a", "value": "1"}}]}' | raftcache txn -o json
    """

    if file is None and (sys.stdin is None or sys.stdin.isatty()):
        raise click.UsageError("Missing argument 'FILE': specify a file, or pipe the transaction to standard input.")
    path = file or Path("-")
    conditions, then, otherwise = parse(decode_text(read_file(path), source_name(path)))
    with translate_errors(writes=True), open_client(target) as client:
        result = client.txn(conditions, then=then, otherwise=otherwise)
    document = result_document(result, then if result.succeeded else otherwise)
    if output == JSON:
        write_json("txn", document)
    else:
        for number, line in enumerate(document["results"], 1):
            click.echo(f"{number}  {_result_line(line)}")
        branch = "then" if result.succeeded else "otherwise"
        count = len(document["results"])
        note(f"{branch}: {plural(count, 'operation')} (shard {result.shard}, revision {result.revision})")
    if not result.succeeded:
        raise CliError("a condition does not hold", code=ExitCode.PRECONDITION)


# --- Reading ------------------------------------------------------------------------------------------------------

Operations = list["Operation[Any]"]


def parse(text: str) -> tuple[list[Condition], Operations, Operations]:
    """Parses a transaction into its conditions and its `then` and `otherwise` operations. Raises: `UsageError`."""
    try:
        document = json.loads(text, object_pairs_hook=_unique_fields)
    except (ValueError, RecursionError) as error:
        raise click.UsageError(f"the transaction is not JSON: {error}") from error
    fields = _check_fields(document, "the transaction", required=(), optional=("conditions", "then", "otherwise"))
    branches = [_parse_list(fields, name, _parse_operation) for name in ("then", "otherwise")]
    conditions = _parse_list(fields, "conditions", _parse_condition)
    if not conditions and not any(branches):
        raise click.UsageError("the transaction is empty: it has neither conditions nor operations")
    return conditions, branches[0], branches[1]


def _unique_fields(pairs: list[tuple[str, Any]]) -> Document:
    """Returns the fields of a JSON object. Raises: `UsageError` for a repeated one, of which `json` keeps the last."""
    fields: Document = {}
    for name, value in pairs:
        if name in fields:
            _reject("the transaction", f"an object has {json.dumps(name)} twice; give each operation its own object")
        fields[name] = value
    return fields


def _parse_list(fields: Document, name: str, read: Callable[[Any, str], Any]) -> list[Any]:
    """Parses each item of the list `fields[name]` with `read`, which also gets the item's position."""
    items = fields.get(name, [])
    if not isinstance(items, list):
        _reject(name, "is not a list")
    return [read(item, f"{name}[{number}]") for number, item in enumerate(items)]


def _parse_condition(item: Any, where: str) -> Condition:
    """Parses one condition, such as `{"key": ..., "exists": true}`. Raises: `UsageError`."""
    targets = ("exists", "value", "version", "revision", "create_revision")
    fields = _check_fields(item, where, required=("key",), optional=(*targets, "compare"))
    given = [name for name in targets if name in fields]
    if len(given) != 1:
        _reject(where, f"needs exactly one of {', '.join(targets)}")
    name = given[0]
    comparison = fields.get("compare", "==")
    if comparison not in COMPARISONS:
        _reject(f"{where}.compare", f"{json.dumps(comparison)} is not one of {', '.join(COMPARISONS)}")
    operand: bool | int | bytes
    if name == "exists":
        operand = _parse_flag(fields[name], f"{where}.exists")
        if "compare" in fields:
            _reject(f"{where}.compare", "cannot be combined with exists")
    elif name == "value":
        operand = _parse_bytes(fields[name], f"{where}.value")
    else:
        operand = _parse_number(fields[name], f"{where}.{name}", 0, UINT64_MAX)
    target = "mod_revision" if name == "revision" else name
    return Condition(_parse_key(fields["key"], f"{where}.key"), target, comparison, operand)


def _parse_operation(item: Any, where: str) -> Operation[Any]:
    """Parses one operation, such as `{"put": {...}}`. Raises: `UsageError`."""
    if not isinstance(item, dict) or len(item) != 1:
        _reject(where, 'is not one operation; write {"put": {"key": ..., "value": ...}}')
    ((name, body),) = item.items()
    where = f"{where}.{name}"
    form = OPERATION_SYNTAX.get(name)
    if form is None:
        _reject(
            where,
            "is not an operation; the operations are "
            f"{', '.join(OPERATION_SYNTAX)}{_suggestion(name, tuple(OPERATION_SYNTAX))}",
        )
    fields = _check_fields(body, where, required=form.required, optional=form.optional)
    readers = {
        "key": _parse_key,
        "value": _parse_bytes,
        "ttl": _parse_ttl,
        "sliding": _parse_flag,
        "keep_ttl": _parse_flag,
    }  # all others are numbers
    arguments = {
        PARAMETERS.get(field, field): readers.get(field, _parse_number)(value, f"{where}.{field}")
        for field, value in fields.items()
    }
    operation: Operation[Any] = getattr(ops, form.function)(**arguments)
    return operation


def _check_fields(item: Any, where: str, *, required: tuple[str, ...], optional: tuple[str, ...] = ()) -> Document:
    """Returns `item` if it is an object with all `required` fields and no unknown ones. Raises: `UsageError`."""
    if not isinstance(item, dict):
        _reject(where, "is not an object")
    known = (*required, *optional)
    for name in item:
        if name not in known:
            _reject(
                where, f"unknown field {json.dumps(name)}; the fields are {', '.join(known)}{_suggestion(name, known)}"
            )
    for name in required:
        if name not in item:
            _reject(where, f'"{name}" is missing')
    return item


def _suggestion(name: str, known: tuple[str, ...]) -> str:
    """Returns ". Did you mean X?" for the word in `known` that is closest to `name`, or an empty string."""
    matches = difflib.get_close_matches(name, known, n=1, cutoff=0.5)
    return f". Did you mean {matches[0]}?" if matches else ""


def _parse_key(value: Any, where: str) -> bytes:
    """Parses a key. Raises: `UsageError` if it is malformed or empty."""
    key = _parse_bytes(value, where)
    if not key:
        _reject(where, "is empty; a key must have at least one byte")
    return key


def _parse_bytes(value: Any, where: str) -> bytes:
    """Parses a key or value: a string, `{"text": ...}` or `{"b64": ...}`. Raises: `UsageError`."""
    if isinstance(value, dict) and len(value) == 1:
        ((form, text),) = value.items()
        if form == "b64" and isinstance(text, str):
            try:
                return base64.b64decode(text, validate=True)
            except (binascii.Error, ValueError):
                _reject(where, "is not base64")
        value = text if form == "text" else value
    if not isinstance(value, str):
        _reject(where, 'must be text or {"b64": ...}')
    try:
        return value.encode()
    except UnicodeEncodeError:
        # JSON can write half a surrogate pair; no text has one.
        _reject(where, "is not text")


def _parse_flag(value: Any, where: str) -> bool:
    """Returns `value` if it is a boolean. Raises: `UsageError`."""
    if not isinstance(value, bool):
        _reject(where, "is not true or false")
    return value


def _parse_ttl(value: Any, where: str) -> object:
    """Parses a TTL into seconds, or into the time of expiry. Raises: `UsageError`."""
    try:
        return parse_ttl(str(value))
    except click.BadParameter as error:
        _reject(where, error.message)


def _parse_number(value: Any, where: str, lo: int = INT64_MIN, hi: int = INT64_MAX) -> int:
    """Parses an integer, or a string of digits, in the range from `lo` to `hi`. Raises: `UsageError`."""
    if isinstance(value, str) and value.removeprefix("-").isascii() and value.removeprefix("-").isdigit():
        # Python refuses to read thousands of digits, which are out of range anyway.
        value = int(value) if len(value) <= INT_DIGITS_MAX else hi + 1
    if not isinstance(value, int) or isinstance(value, bool):
        _reject(where, "is not a whole number")
    if not lo <= value <= hi:
        _reject(where, f"is out of range; it must be between {lo} and {hi}")
    return value


def _reject(where: str, what: str) -> NoReturn:
    """Raises a `UsageError` that says `what` is wrong at the position `where` in the transaction."""
    raise click.UsageError(f"{where}: {what}")


# --- Writing ------------------------------------------------------------------------------------------------------


def result_document(result: TxnResult, operations: Operations) -> Document:
    """Returns a transaction's result as a JSON document. `operations` is the branch that ran."""
    results = [
        _operation_document(operation, value) for operation, value in zip(operations, result.results, strict=True)
    ]
    return {
        "succeeded": result.succeeded,
        "shard": result.shard,
        "revision": str(result.revision),
        "results": results,
    }


def _operation_document(operation: Operation[Any], value: Any) -> Document:
    """Returns `value`, the result of one operation of a transaction, as a JSON object under the operation's name."""
    if operation.kind is ops.GET:
        return {"get": entry_document(value)}
    if operation.kind is ops.DELETE:
        return {"del": {"deleted": value.deleted}}
    if operation.kind is ops.INCR:
        return {"incr": {"value": str(value)}}
    if operation.kind is ops.APPEND:
        return {"append": {"length": value}}
    if operation.kind is ops.TOUCH:
        return {"touch": {"found": value}}
    if operation.kind is ops.TTL:
        return {"ttl": {"found": value is not None, "ttl_seconds": None if value == math.inf else value}}
    return {operation.kind.field: {}}


def _result_line(result: Document) -> str:
    """Formats the JSON result of one operation as a line of text."""
    ((name, body),) = result.items()
    match name:
        case "get":
            return f"get   {_printable_value(body['value']) if body is not None else '(no such key)'}"
        case "del":
            return f"del   {'deleted' if body['deleted'] else '(no such key)'}"
        case "incr":
            return f"incr  {body['value']}"
        case "ttl" | "touch" if not body["found"]:
            return f"{name:<5} (no such key)"
        case "ttl":
            return f"ttl   {body['ttl_seconds'] or 'never'}"
        case _:
            return f"{name:<5} ok"


def _printable_value(value: dict[str, str]) -> str:
    """Converts `{"text": ...}` or `{"b64": ...}` to text that is safe for a terminal."""
    data = base64.b64decode(value["b64"]) if "b64" in value else value["text"].encode()
    return printable(data)
