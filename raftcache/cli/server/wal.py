"""`raftcache debug log`: prints the entries of a node's write-ahead log with their commands.

Operations are printed field by field, so a new operation needs no code here. Dumps end up in bug reports, so bytes that
are not known to be keys are shown only by their size, unless `--values` is given. The values of the catalog
(shard 0) are never shown, because they hold the hashes of passwords and tokens.
"""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import fields, is_dataclass
from enum import Enum
from typing import TYPE_CHECKING, Any

import click

from raftcache.errors import RaftCacheError
from raftcache.model.ids import CATALOG_SHARD, Index
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.output import JSON, Document, bytes_document, note, output_option, write_json

if TYPE_CHECKING:
    from raftcache.raft.messages import LogEntry
    from raftcache.storage.wal.inspection import WalInspection

KEY_FIELDS = frozenset({"key", "keys", "lo", "hi", "name", "lock"})
PAGE_BYTES = 1 << 20
"""The most bytes of log entries that are held in memory at once."""


@click.command()
@click.argument("directory", type=click.Path(exists=True, file_okay=False))
@click.option("--shard", type=click.IntRange(0), metavar="N", help="Only this shard.")
@click.option("--from", "first", type=click.IntRange(0), default=0, metavar="INDEX", help="The first entry to show.")
@click.option("--to", "last", type=click.IntRange(0), default=1 << 62, metavar="INDEX", help="The last entry to show.")
@click.option(
    "--values", is_flag=True, help="Show values as well as their sizes. The values of shard 0 are never shown."
)
@output_option
@click.pass_context
def log(
    ctx: click.Context, directory: str, *, shard: int | None, first: int, last: int, values: bool, output: str
) -> None:
    """Print the entries of a write-ahead log, shard by shard.

    The command also prints the entries that follow a damaged part of the log. It changes nothing.

    Each line shows the shard, index, term, status and command. The status is `committed`, `unknown` (this node had not
    yet recorded a commit) or `remnant` (the entry follows a damaged part). JSON output has one line per entry instead
    of one per command. The exit code is 5 if the log is damaged.

    \b
    raftcache debug log ./copy-of-n2 | grep greeting
    raftcache debug log ./copy-of-n2 --shard 1 --from 100 --to 120 --values -o json
    """
    from raftcache.recovery.verify import is_in_use, require_data_directory, survey_log

    require_data_directory(directory)
    if is_in_use(directory):
        note("a node is running on this directory, so writes in progress may look like damage")
    try:
        found = survey_log(directory)
    except OSError as error:
        raise CliError(
            f"the log cannot be read: {error}", hint=f"`raftcache debug verify {directory}` shows details"
        ) from None
    with closing(found):
        for of_shard, status, entry in _read_entries(found, shard, range(first, last + 1)):
            with_values = values and of_shard != CATALOG_SHARD
            commands = [_to_json(command, "", with_values) for command in _decode_commands(entry)]
            if output == JSON:
                position = {"shard": of_shard, "index": str(entry.index), "term": str(entry.term), "status": status}
                write_json("log-entry", position | {"commands": commands})
            else:
                for command in commands or ["-"]:
                    click.echo(f"{of_shard:<3} {entry.index:<8} {entry.term:<4} {status:<9}  {_to_text(command)}")
    for damage in found.damage:
        note(f"damaged: {damage}")
    ctx.exit(ExitCode.UNHEALTHY if found.damage else ExitCode.OK)


def _read_entries(found: "WalInspection", shard: int | None, wanted: range) -> Iterator[tuple[int, str, "LogEntry"]]:
    """Yields (shard, status, entry) for the indexes in `wanted`. The status is `committed`, `unknown`, or `remnant`
    for an entry after damage. Raises: `CliError` if the log has no such shard.
    """
    logs = [each for each in found.logs.values() if shard in (None, each.shard)]
    if shard is not None and not logs:
        raise CliError(f"this log has no replica of shard {shard}", code=ExitCode.NOT_FOUND)
    for own in sorted(logs, key=lambda each: each.shard):
        for piece in (own, *found.remnants.get(own.replica, [])):
            lo, hi = max(wanted.start, piece.first_index()), min(wanted.stop, piece.last_index() + 1)
            while entries := piece.entries(Index(lo), Index(hi), PAGE_BYTES):
                lo += len(entries)
                for entry in entries:
                    status = "committed" if entry.index <= own.committed else "unknown"
                    yield own.shard, status if piece is own else "remnant", entry


def _decode_commands(entry: "LogEntry") -> list[object]:
    """Returns an entry's operations or Raft configuration, or a placeholder that says why it is undecodable."""
    from raftcache.raft.configuration import decode_configuration
    from raftcache.raft.messages import EntryKind
    from raftcache.statemachine.codec import PutRun, decode_batch

    try:
        if entry.kind is EntryKind.CONFIGURATION:
            return [decode_configuration(entry.data)]
        batch = decode_batch(entry.data)[1] if entry.kind is EntryKind.COMMANDS else []
    except (RaftCacheError, ValueError) as error:
        return [{"type": "Undecodable", "reason": str(error)}]
    return [each.operation for run in batch for each in (run.commands() if isinstance(run, PutRun) else [run])]


def _to_json(value: object, name: str, values: bool) -> Any:
    """Converts an operation, or the value of its field `name`, to JSON. Fields that have their default are left out.
    Unless `values` is set, byte strings other than keys are shown only by their length.
    """
    if isinstance(value, bytes):
        return bytes_document(value) if values or name in KEY_FIELDS else {"bytes": len(value)}
    if isinstance(value, (list, tuple)):
        return [_to_json(each, name, values) for each in value]
    if is_dataclass(value):
        document: Document = {"type": type(value).__name__}
        for field in fields(value):
            if (content := getattr(value, field.name)) != field.default:
                document[field.name] = _to_json(content, field.name, values)
        return document
    if isinstance(value, Enum):
        return value.name
    return value if value is None or isinstance(value, (bool, dict)) else str(value)


def _to_text(document: Any) -> str:
    """Formats the JSON form of an operation as compact text, such as `Put(key='a', value=<5 bytes>)`."""
    match document:
        case {"type": kind, **rest}:
            return f"{kind}({', '.join(f'{name}={_to_text(value)}' for name, value in rest.items())})"
        case {"text": text}:
            return repr(text)
        case {"b64": text}:
            return f"b64:{text}"
        case {"bytes": size}:
            return f"<{size} bytes>"
        case list():
            return f"[{', '.join(map(_to_text, document))}]"
        case _:
            return str(document)
