"""`raftcache del-range` and `raftcache random-key`: commands that span all shards."""

import sys

import click

from raftcache.cli.toolkit.connect import open_client
from raftcache.cli.toolkit.exits import CliError, ExitCode
from raftcache.cli.toolkit.failures import translate_errors
from raftcache.cli.toolkit.options import Target, confirm, keys_options, text_bytes, yes_option
from raftcache.cli.toolkit.output import JSON, bytes_document, output_option, plural, printable, write_json
from raftcache.errors import PermissionDenied


@click.command("del-range")
@click.option("--prefix", type=text_bytes, metavar="TEXT", help="The keys that begin with this.")
@click.option("--from", "start", type=text_bytes, metavar="KEY", help="First key.")
@click.option("--to", "end", type=text_bytes, metavar="KEY", help="End before this key.")
@click.option("--all", "everything", is_flag=True, help="Every key.")
@yes_option
@keys_options
@output_option
def delete_range(
    *,
    prefix: bytes | None,
    start: bytes | None,
    end: bytes | None,
    everything: bool,
    yes: bool,
    target: Target,
    output: str,
) -> None:
    """Delete the keys with a prefix, or in a range.

    Works in small steps and is not atomic; keys that are created meanwhile stay. If it is interrupted, run it again.
    Without --yes it first counts the keys, and asks.

    \b
    raftcache del-range --prefix session:
    raftcache del-range --from log:2025 --to log:2026 --yes
    """

    # An unset variable of a script must not widen the range.
    if b"" in (prefix, start, end) or [bool(prefix), bool(start or end), everything].count(True) != 1:
        raise click.UsageError("give either --prefix, or --from and --to, or --all; none of them may be empty")
    with translate_errors(writes=True), open_client(target) as client:
        if not yes:
            try:
                keys = plural(client.count(prefix=prefix, start=start, end=end), "key")
            except PermissionDenied:
                keys = "keys that you may not count"
            confirm(f"this deletes {keys} from namespace {target.namespace or 'default'}", yes=False)
        try:
            deleted = client.delete_range(
                prefix=prefix,
                start=b"\0" if everything else start,
                end=end,
                progress=lambda count: _status_line(f"deleting: {count:,}"),
            )
        finally:
            _status_line("")
    if output == JSON:
        write_json("delete-range", {"deleted": str(deleted)})
    else:
        click.echo(f"deleted {plural(deleted, 'key')}")


def _status_line(text: str) -> None:
    """Replaces the current line of standard error with `text`, if that is a terminal."""
    if sys.stderr.isatty():
        click.echo(f"\r\x1b[K{text}", nl=False, err=True)


@click.command("random-key")
@keys_options
@output_option
def random_key(target: Target, output: str) -> None:
    """Show a random key. Exit code 3: there is none.

    \b
    raftcache random-key
    raftcache random-key -o json | jq -r .key.text
    """

    with translate_errors(writes=False), open_client(target) as client:
        key = client.random_key()
    if output == JSON:
        write_json("random-key", {"key": None if key is None else bytes_document(key)})
    elif key is not None:
        click.echo(printable(key))
    if key is None:
        raise CliError("there are no keys", code=ExitCode.NOT_FOUND)
