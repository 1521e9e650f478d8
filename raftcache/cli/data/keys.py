"""The basic commands on keys: `get`, `put`, `del` and `incr`.

Rules of this file:
- Input is stored byte for byte, and a pipe gets exactly the stored bytes.
- A negative result (no such key, a failed condition) has its own exit code, and with `-o json` a document, so scripts
  need not parse messages.
- A write whose outcome is unknown exits with code 7. Until `--timeout` the client retries writes, and the cluster
  applies each only once.
"""

import functools
import math
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from raftcache.cli.data.ranges import delete_range
from raftcache.client import Client, Entry, PutResult
from raftcache.client.model.errors import ConditionFailed
from raftcache.client.model.expiry import Ttl
from raftcache.client.model.options import Consistency
from raftcache.client.model.results import CasResult, Guard
from raftcache.toolkit.connect import complete_key, open_client, redis_hint
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.integers import parse_int64, parse_uint64
from raftcache.toolkit.options import (
    Decorated,
    Target,
    TextCommand,
    duration_option,
    key_option,
    keys_options,
    read_file,
    reject_extra_arguments,
    take_key,
    take_keys,
    text_bytes,
    yes_option,
)
from raftcache.toolkit.output import (
    JSON,
    Document,
    bytes_document,
    note,
    output_option,
    printable,
    show,
    write_json,
    write_value,
)
from raftcache.toolkit.ttl_options import parse_ttl, ttl_options

SHOWN_BYTES_MAX = 200
"""The most bytes of a value that an error message shows."""


consistency_option = click.option(
    "--consistency",
    type=click.Choice(["linearizable", "stale"]),
    default="linearizable",
    show_default=True,
    help="stale: read from any one replica, even without a majority; the value may be outdated.",
)


def parse_guard(value: str) -> Guard:
    """Parses `LOCK:TOKEN`, a lock's name and a fencing token. Raises: `BadParameter`."""
    name, _, token = value.rpartition(":")
    if not name:
        raise click.BadParameter(f"{value!r} is not LOCK:TOKEN")
    return Guard(name, parse_uint64(token))


def condition_options(function: Decorated) -> Decorated:
    """Adds the options for a conditional write to a command, which gets them as the dict `conditions`."""

    @functools.wraps(function)
    def run(
        *args: Any, if_absent: bool, if_exists: bool, if_version: int | None, if_revision: int | None, **options: Any
    ) -> Any:
        if if_absent and if_exists:
            raise click.UsageError("--if-absent and --if-exists cannot be combined")
        conditions = {
            "if_absent": if_absent,
            "if_exists": if_exists,
            "if_version": if_version,
            "if_revision": if_revision,
            "guard": options.pop("guard"),
        }
        return function(*args, conditions=conditions, **options)

    decorated: Any = run
    for option in (
        click.option(
            "--guard",
            type=parse_guard,
            metavar="LOCK:TOKEN",
            help="Only if no write has used a newer token of this lock.",
        ),
        click.option("--if-revision", type=parse_uint64, metavar="N", help="Only if the key has this revision."),
        click.option(
            "--if-version",
            type=parse_uint64,
            metavar="N",
            help="Only if the key has this version; 0 means it does not exist.",
        ),
        click.option("--if-exists", is_flag=True, help="Only if the key exists."),
        click.option("--if-absent", is_flag=True, help="Only if the key does not exist."),
    ):
        decorated = option(decorated)
    result: Decorated = decorated
    return result


def printable_value(entry: Entry) -> str:
    """Returns the value of `entry` for a table, or the type of a collection in the form `(hash)`."""
    return printable(entry.value) if entry.type == "string" else f"({entry.type})"


def entry_document(entry: Entry | None) -> Document | None:
    """Returns an entry as a JSON document. A collection has its type in place of a value."""
    if entry is None:
        return None
    return {
        "key": bytes_document(entry.key),
        **({"value": bytes_document(entry.value)} if entry.type == "string" else {"type": entry.type}),
        "version": str(entry.version),
        "revision": str(entry.revision),
        "create_revision": str(entry.create_revision),
        **({"ttl_seconds": entry.ttl} if math.isfinite(entry.ttl) else {}),
    }


# --- Reading ------------------------------------------------------------------------------------------------------


@click.command(cls=TextCommand)
@click.argument("words", metavar="KEY...", nargs=-1, shell_complete=complete_key)
@key_option
@duration_option("--max-age", help="Read from any replica that is at most this far behind.")
@click.option("--set", "new", metavar="VALUE", help="Replace the value, atomically with the read.")
@click.option("--touch", type=parse_ttl, metavar="TTL", help="Give the key this TTL, atomically with the read.")
@click.option("--delete", "deletes", is_flag=True, help="Delete the key, atomically with the read.")
@consistency_option
@keys_options
@output_option
def get(
    words: tuple[str, ...],
    key_b64: bytes | None,
    max_age: float | None,
    new: str | None,
    touch: Ttl | None,
    deletes: bool,
    consistency: Consistency,
    target: Target,
    output: str,
) -> None:
    """Read one or more keys.

    A value is written unchanged to a pipe or a file, and as text to a terminal. Several keys are shown in the same
    format as `scan`, or as one JSON document per key. The exit code is 3 if a key does not exist.

    \b
    raftcache get greeting
    raftcache get photo > photo.jpg
    raftcache get greeting farewell
    raftcache get greeting -o json | jq -r .value.text
    """

    keys = take_keys(words, key_b64)
    writes = sum((new is not None, touch is not None, deletes))
    if max_age is not None:
        consistency = "stale"
    if writes + (consistency == "stale") > 1:
        raise click.UsageError("--set, --touch, --delete and a stale read cannot be combined")
    missing = []
    with translate_errors(writes=bool(writes)), open_client(target, consistency) as client:
        for key in keys:
            if new is not None:
                entry = client.get_and_set(key, text_bytes(new))
            elif touch is not None:
                entry = client.get_and_touch(key, touch)
            else:
                entry = client.get_and_delete(key) if deletes else client.get(key, max_age=max_age)
            if entry is None:
                missing.append(key)
            if output == JSON:
                _print_entry_json(key, entry, consistency)
            elif entry is not None and len(keys) > 1:
                click.echo(f"{printable(key)}\t{printable(entry.value)}")
            elif entry is not None:
                write_value(entry.value)
    if missing:
        raise keys_not_found(missing, redis_hint(target))


def _print_entry_json(key: bytes, entry: Entry | None, consistency: Consistency) -> None:
    """Prints the result of reading `key` as JSON. For a stale read it says how old the entry may be."""
    document: Document = {"found": entry is not None, **(entry_document(entry) or {"key": bytes_document(key)})}
    if entry is not None and consistency == "stale":
        document["age_seconds"] = entry.age if math.isfinite(entry.age) else None
    write_json("entry", document)


def keys_not_found(keys: list[bytes], hint: str = "") -> CliError:
    """Returns the error (exit code 3) that says that these keys do not exist."""
    return CliError(f"there is no key {', '.join(printable(key) for key in keys)}", code=ExitCode.NOT_FOUND, hint=hint)


# --- Writing ------------------------------------------------------------------------------------------------------


@click.command(cls=TextCommand)
@click.argument("words", metavar="KEY [VALUE]", nargs=-1, shell_complete=complete_key)
@key_option
@click.option("--file", type=click.Path(path_type=Path), help="Read the value from this file; - is standard input.")
@ttl_options(replaces=True)
@click.option("--lease", type=parse_uint64, metavar="ID", help="Delete the key when this lease expires or is revoked.")
@click.option("--append", is_flag=True, help="Add VALUE to the end of the key's value, and print the new length.")
@click.option("--if-value", type=text_bytes, metavar="TEXT", help="Only if the key has this value (compare-and-swap).")
@click.option("--if-value-file", type=click.Path(path_type=Path), help="Like --if-value, but read from this file.")
@condition_options
@keys_options
@output_option
def put(
    words: tuple[str, ...],
    key_b64: bytes | None,
    file: Path | None,
    expiry: dict[str, Any],
    conditions: dict[str, Any],
    lease: int | None,
    append: bool,
    if_value: bytes | None,
    if_value_file: Path | None,
    target: Target,
    output: str,
) -> None:
    """Write one key.

    When the command succeeds, a majority of the replicas have the value on disk. If you specify neither VALUE nor
    --file, the value is read from standard input. Put `--` before a VALUE that begins with a dash. --append creates the
    key if it does not exist, and applies --ttl only in that case.

    \b
    raftcache put greeting hello
    raftcache put photo --file photo.jpg
    raftcache put session:7 ada --ttl 30m
    date | raftcache put now
    raftcache put lock me --if-absent            exit code 6 if the key exists
    raftcache put config new --if-version 3      only if nobody changed it
    raftcache put state closed --if-value open   compare-and-swap
    raftcache put trail:ada /home --append
    raftcache put -- offset -5
    """
    if sum((append, if_value is not None, if_value_file is not None, _any_given(conditions))) > 1:
        raise click.UsageError("--append, --if-value, --if-value-file and the other conditions cannot be combined")
    if append and (expiry.pop("keep_ttl") or lease is not None):
        raise click.UsageError(
            "--append keeps the key's TTL and lease, so it cannot be combined with --keep-ttl or --lease"
        )
    left = list(words)
    key = take_key(left, key_b64)
    expected = if_value if if_value_file is None else read_file(if_value_file)
    value = take_value(left, file)
    if append:
        _append(key, value, expiry, target, output)
    elif expected is not None:
        write_key(key, target, output, lambda client: client.cas(key, expected, value, lease=lease, **expiry))
    else:
        write_key(key, target, output, lambda client: client.put(key, value, lease=lease, **expiry, **conditions))


def _any_given(conditions: dict[str, Any]) -> bool:
    """Returns whether any option makes the write conditional. `--if-version 0` counts too."""
    return any(value is not None and value is not False for value in conditions.values())


def _append(key: bytes, value: bytes, expiry: dict[str, Any], target: Target, output: str) -> None:
    """Adds `value` to the end of the key's value, and prints the new length."""
    with translate_errors(writes=True), open_client(target) as client:
        length = client.append(key, value, **expiry)
    show(output, "append", {"key": bytes_document(key), "length": length}, str(length))


def write_key(key: bytes, target: Target, output: str, write: Callable[[Client], PutResult | CasResult]) -> None:
    """Calls `write` with a client, and prints the shard and revision of the write.

    Raises: `CliError`, with exit code 6 if a condition did not hold.
    """
    with translate_errors(writes=True), open_client(target) as client:
        try:
            result = write(client)
        except ConditionFailed as error:
            raise _condition_failed("put", key, error.current, output) from error
    if isinstance(result, CasResult) and not result.succeeded:
        raise _condition_failed("put", key, result.current, output)
    document = {"key": bytes_document(key), "succeeded": True}
    text = f"ok (shard {result.shard}, revision {result.revision})"
    show(output, "put", {**document, "shard": result.shard, "revision": str(result.revision)}, text)


def take_value(left: list[str], file: Path | None) -> bytes:
    """Returns the value to write: the content of `file`, the one remaining argument in `left`, or else standard input.
    Raises: `UsageError`.
    """
    if file is not None and left:
        raise click.UsageError("give the value as VALUE or with --file, not both")
    if file is not None:
        return read_file(file)
    if left:
        value = text_bytes(left.pop(0))
        reject_extra_arguments(left)
        return value
    if sys.stdin is None or sys.stdin.isatty():
        raise click.UsageError(
            "Missing argument 'VALUE': specify a value or --file, or pipe the value to standard input."
        )
    return read_file(Path("-"))


def _condition_failed(schema: str, key: bytes, current: Entry | None, output: str) -> CliError:
    """Returns the error (exit code 6) for a failed condition. With JSON output it first prints the `current` entry."""
    if output == JSON:
        write_json(schema, {"key": bytes_document(key), "succeeded": False, "current": entry_document(current)})
    if current is None:
        return CliError(f"nothing was changed: there is no key {printable(key)}", code=ExitCode.PRECONDITION)
    return CliError(
        f"nothing was changed: {printable(key)} has version {current.version}, revision {current.revision}",
        code=ExitCode.PRECONDITION,
        hint=f"its value: {_abbreviate(current.value)}"
        if current.type == "string"
        else f"it holds a Redis {current.type}",
    )


def _abbreviate(value: bytes) -> str:
    shown = printable(value[:SHOWN_BYTES_MAX])
    return shown if len(value) <= SHOWN_BYTES_MAX else f"{shown}... ({len(value)} bytes)"


@click.command("del", cls=TextCommand)
@click.argument("words", metavar="[KEY...]", nargs=-1, shell_complete=complete_key)
@key_option
@click.option("--ignore-missing", is_flag=True, help="Exit with 0 even if a key does not exist.")
@click.option("--prefix", type=text_bytes, metavar="TEXT", help="Delete the keys with this prefix.")
@click.option("--from", "start", type=text_bytes, metavar="KEY", help="Delete a range that starts at this key.")
@click.option("--to", "end", type=text_bytes, metavar="KEY", help="Delete a range that ends before this key.")
@click.option("--all", "everything", is_flag=True, help="Delete every key of the namespace.")
@yes_option
@condition_options
@keys_options
@output_option
def delete(
    words: tuple[str, ...],
    key_b64: bytes | None,
    ignore_missing: bool,
    prefix: bytes | None,
    start: bytes | None,
    end: bytes | None,
    everything: bool,
    yes: bool,
    conditions: dict[str, Any],
    target: Target,
    output: str,
) -> None:
    """Delete keys, by name or by range.

    Several keys are deleted one at a time, and the command stops at the first key for which a condition fails. The exit
    code is 3 if a specified key does not exist.

    For a range, the command first counts the keys and asks for confirmation, unless you use --yes. The range is deleted
    in small steps rather than atomically, and keys that are created in the meantime are kept. If the command is
    interrupted, run it again.

    \b
    raftcache del greeting
    raftcache del greeting farewell --ignore-missing
    raftcache del lock --if-version 1
    raftcache del --prefix session:
    raftcache del --from log:2025 --to log:2026 --yes
    """
    # --yes belongs to a range. If `del --yes "$key"` worked, a key named `--all` would delete everything unasked.
    if yes or everything or (prefix, start, end) != (None, None, None):
        if words or key_b64 is not None or ignore_missing or _any_given(conditions):
            raise click.UsageError(
                "--prefix, --from, --to, --all and --yes apply to a range, and cannot be combined with KEY, "
                "a condition "
                "or --ignore-missing"
            )
        delete_range(target, output, prefix=prefix, start=start, end=end, everything=everything, yes=yes)
        return
    missing = []
    keys = take_keys(words, key_b64)
    with translate_errors(writes=True), open_client(target) as client:
        for key in keys:
            try:
                result = client.delete(key, **conditions)
            except ConditionFailed as error:
                raise _condition_failed("delete", key, error.current, output) from error
            if not result.deleted:
                missing.append(key)
            document = {"key": bytes_document(key), "succeeded": True, "deleted": result.deleted}
            text = f"deleted (shard {result.shard}, revision {result.revision})" if result.deleted else None
            show(output, "delete", {**document, "shard": result.shard, "revision": str(result.revision)}, text)
    if missing and not ignore_missing:
        raise keys_not_found(missing, redis_hint(target))
    if missing and output != JSON:
        note(keys_not_found(missing).message)


# A negative number must not be parsed as an option. `parse_int64` refuses other unknown words that begin with a dash.
@click.command(context_settings={"ignore_unknown_options": True})
@click.argument("words", metavar="KEY [BY]", nargs=-1, shell_complete=complete_key)
@key_option
@click.option(
    "--initial",
    type=parse_int64,
    metavar="N",
    default=0,
    show_default=True,
    help="The value to start from if the key does not exist.",
)
@click.option("--min", "minimum", type=parse_int64, metavar="N", help="Reject a result below N (exit code 6).")
@click.option("--max", "maximum", type=parse_int64, metavar="N", help="Reject a result above N (exit code 6).")
@ttl_options(replaces=False)
@keys_options
@output_option
def incr(
    words: tuple[str, ...],
    key_b64: bytes | None,
    initial: int,
    minimum: int | None,
    maximum: int | None,
    expiry: dict[str, Any],
    target: Target,
    output: str,
) -> None:
    """Add to a number.

    Adds BY (default 1) to the number stored at KEY, and prints the result. Numbers are signed 64-bit integers, stored
    as decimal text. An automatic retry never applies the increment twice.

    \b
    raftcache incr visits
    raftcache incr stock -5
    raftcache incr stock 10 --initial 100
    raftcache incr requests:ada --max 100 --ttl 1m     100 per minute
    """
    left = list(words)
    key = take_key(left, key_b64)
    by = parse_int64(left.pop(0)) if left else 1
    reject_extra_arguments(left)
    with translate_errors(writes=True), open_client(target) as client:
        try:
            number = client.incr(key, by, initial=initial, minimum=minimum, maximum=maximum, **expiry)
        except ConditionFailed as error:
            raise _condition_failed("number", key, error.current, output) from error
    show(output, "number", {"key": bytes_document(key), "value": str(number)}, str(number))
